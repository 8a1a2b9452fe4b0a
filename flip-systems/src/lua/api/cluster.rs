//! The functions with which scripts read the state of the cluster and publish facts.

use std::collections::BTreeSet;
use std::sync::Arc;

use flip_core::status::Status;
use mlua::{Lua, MultiValue, Table, Value};

use super::{ApiContext, ApiResult, NativeLookup, text, to_lua_result};
use crate::lua::host::HostFuture;
use crate::lua::json;
use crate::lua::meter::Meter;

pub(super) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let host = Arc::clone(&context.shared.host);
    let context = Arc::clone(context);
    let f = match name {
        "members" => lua.create_async_function(move |lua, ()| {
            let status = host.status();
            async move {
                match status.await {
                    Ok(status) => to_lua_result(&lua, Ok(members(&lua, &status)?)),
                    Err(error) => to_lua_result::<()>(&lua, Err(format!("members: {error}"))),
                }
            }
        })?,
        "items" => lua.create_async_function(move |lua, system: Value| {
            let status = host.status();
            let system = if system.is_nil() { Ok(context.system.clone()) } else { text("items", &system) };
            async move {
                let found = match (system, status.await) {
                    (Ok(system), Ok(status)) => items(&lua, &system, &status)?,
                    (Err(error), _) => Err(error),
                    (_, Err(error)) => Err(format!("items: {error}")),
                };
                to_lua_result(&lua, found)
            }
        })?,
        "get_facts" => lua.create_async_function(move |lua, server: Value| {
            let status = host.status();
            let meter = Arc::clone(&context.meter);
            let server = if server.is_nil() { Ok(None) } else { text("get_facts", &server).map(Some) };
            async move {
                let found = match (server, status.await) {
                    (Ok(server), Ok(status)) => facts(&lua, server.as_deref(), &status, &meter)?,
                    (Err(error), _) => Err(error),
                    (_, Err(error)) => Err(format!("get_facts: {error}")),
                };
                to_lua_result(&lua, found)
            }
        })?,
        "set_fact" => lua.create_async_function(move |lua, (key, value): (Value, Value)| {
            let request = text("set_fact", &key).and_then(|key| {
                let json = (!value.is_nil()).then(|| json::from_lua(&lua, &value, &context.meter));
                let json = json.transpose().map_err(|error| format!("set_fact: {error}"))?;
                Ok(host.set_fact(key, json.map(|json| json.to_string())))
            });
            await_request(lua, "set_fact", request)
        })?,
        "active" => lua.create_async_function(move |lua, (active, reason): (Value, Value)| {
            let request = match active {
                Value::Boolean(active) => {
                    text("active: reason", &reason).map(|why| host.set_active(active, why))
                }
                other => Err(format!("active: expected true or false, found {}", other.type_name())),
            };
            await_request(lua, "active", request)
        })?,
        _ => return Ok(None),
    };
    Ok(Some((Value::Function(f), true)))
}

/// Waits for the host to carry out a request, if its arguments were valid.
async fn await_request(lua: Lua, name: &str, request: ApiResult<HostFuture<()>>) -> mlua::Result<MultiValue> {
    let result = async { request?.await.map_err(|error| format!("{name}: {error}")) }.await;
    to_lua_result(&lua, result)
}

/// Returns the name of a state, as in `flip status --json`.
fn state_name(state: impl serde::Serialize) -> String {
    serde_json::to_value(state).ok().and_then(|name| Some(name.as_str()?.to_owned())).unwrap_or_default()
}

/// Returns the list of servers.
pub(in crate::lua) fn members(lua: &Lua, status: &Status) -> mlua::Result<Table> {
    let list = lua.create_table_with_capacity(status.members.len(), 0)?;
    for member in &status.members {
        let entry = lua.create_table()?;
        entry.raw_set("id", member.id.as_str())?;
        entry.raw_set("address", member.address.as_str())?;
        entry.raw_set("state", state_name(member.state))?;
        entry.raw_set("is_self", member.is_self)?;
        entry.raw_set("arbiter", member.arbiter)?;
        entry.raw_set("drained", member.drained)?;
        entry.raw_set("generation", member.generation.to_string())?;
        entry.raw_set("inactive", lua.create_sequence_from(member.inactive.iter().map(String::as_str))?)?;
        list.raw_push(entry)?;
    }
    Ok(list)
}

fn items(lua: &Lua, system: &str, status: &Status) -> mlua::Result<ApiResult<Table>> {
    let list = lua.create_table()?;
    for item in status.items.iter().filter(|item| item.system == system) {
        let entry = lua.create_table()?;
        entry.raw_set("item", item.item.as_str())?;
        let addresses = item.addresses.iter().filter_map(|address| address.split('/').next());
        entry.raw_set("addresses", lua.create_sequence_from(addresses)?)?;
        entry.raw_set("wanted", lua.create_sequence_from(item.wanted.iter().map(String::as_str))?)?;
        let holders = lua.create_table()?;
        for holder in &item.holders {
            holders.raw_set(holder.server.as_str(), state_name(holder.state))?;
        }
        entry.raw_set("holders", holders)?;
        list.raw_push(entry)?;
    }
    if list.raw_len() == 0 {
        let known: BTreeSet<_> = status.items.iter().map(|item| item.system.as_str()).collect();
        let known = Vec::from_iter(known).join(", ");
        let why =
            format!("items: system {system:?} does not exist or has no items; available systems: {known}");
        return Ok(Err(why));
    }
    Ok(Ok(list))
}

/// Returns the facts of one server, or those of all by server.
fn facts(lua: &Lua, server: Option<&str>, status: &Status, meter: &Meter) -> mlua::Result<ApiResult<Table>> {
    let all = lua.create_table()?;
    for member in &status.members {
        let facts = lua.create_table()?;
        for (key, value) in &member.facts {
            // Scripts publish JSON. Any other value is skipped.
            let Ok(value) = serde_json::from_str::<serde_json::Value>(value) else { continue };
            facts.raw_set(key.as_str(), json::to_lua(lua, &value, meter)?)?;
        }
        if server == Some(member.id.as_str()) {
            return Ok(Ok(facts));
        }
        all.raw_set(member.id.as_str(), facts)?;
    }
    let Some(server) = server else { return Ok(Ok(all)) };
    Ok(Err(format!("get_facts: no server named {server:?}")))
}
