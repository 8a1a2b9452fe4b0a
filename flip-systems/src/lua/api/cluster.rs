//! The functions with which scripts read the state of the cluster and publish facts.
//!
//! A script's fact is a named value that the scripts of all servers can read.
//! `flip.active(false, reason)` declares this server unfit for items. Each function asks the node's
//! event loop through the `Host`, and waits for its answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flip_core::status::{ItemStatus, Status};
use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::text;
use super::{ApiContext, ApiResult, NativeLookup, asynchronous, to_lua_result};
use crate::lua::host::HostFuture;
use crate::lua::json;
use crate::lua::meter::Meter;

type StatusRequest = HostFuture<Arc<Status>>;

pub(super) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let host = Arc::clone(&context.shared.host);
    let context = Arc::clone(context);

    let function = match name {
        "members" => lua.create_async_function(move |lua, ()| await_members(lua, host.status()))?,
        "items" => lua.create_async_function(move |lua, system: Value| {
            let system = if system.is_nil() { Ok(context.system.clone()) } else { text("items", &system) };
            await_items(lua, host.status(), system)
        })?,
        "get_facts" => lua.create_async_function(move |lua, server: Value| {
            let server = if server.is_nil() { Ok(None) } else { text("get_facts", &server).map(Some) };
            await_facts(lua, host.status(), server, Arc::clone(&context.meter))
        })?,
        "set_fact" => lua.create_async_function(move |lua, (key, value): (Value, Value)| {
            let request = request_set_fact(&lua, &context, &key, &value);
            await_request(lua, "set_fact", request)
        })?,
        "active" => lua.create_async_function(move |lua, (active, reason): (Value, Value)| {
            await_request(lua, "active", request_set_active(&context, &active, &reason))
        })?,
        _ => return Ok(None),
    };
    asynchronous(function)
}

async fn await_members(lua: Lua, status: StatusRequest) -> mlua::Result<MultiValue> {
    let found = match status.await {
        Ok(status) => Ok(members(&lua, &status)?),
        Err(error) => Err(format!("members: {error}")),
    };
    to_lua_result(&lua, found)
}

async fn await_items(lua: Lua, status: StatusRequest, system: ApiResult<String>) -> mlua::Result<MultiValue> {
    let found = match (system, status.await) {
        (Ok(system), Ok(status)) => items(&lua, &system, &status)?,
        (Err(error), _) => Err(error),
        (_, Err(error)) => Err(format!("items: {error}")),
    };
    to_lua_result(&lua, found)
}

async fn await_facts(
    lua: Lua,
    status: StatusRequest,
    server: ApiResult<Option<String>>,
    meter: Arc<Meter>,
) -> mlua::Result<MultiValue> {
    let found = match (server, status.await) {
        (Ok(server), Ok(status)) => facts(&lua, server.as_deref(), &status, &meter)?,
        (Err(error), _) => Err(error),
        (_, Err(error)) => Err(format!("get_facts: {error}")),
    };
    to_lua_result(&lua, found)
}

/// A value of nil withdraws the fact.
fn request_set_fact(
    lua: &Lua,
    context: &ApiContext,
    key: &Value,
    value: &Value,
) -> ApiResult<HostFuture<()>> {
    let key = text("set_fact", key)?;
    if value.is_nil() {
        return Ok(context.shared.host.set_fact(key, None));
    }

    let json = json::from_lua(lua, value, &context.meter).map_err(|error| format!("set_fact: {error}"))?;
    Ok(context.shared.host.set_fact(key, Some(json.to_string())))
}

fn request_set_active(context: &ApiContext, active: &Value, reason: &Value) -> ApiResult<HostFuture<()>> {
    let Value::Boolean(active) = active else {
        return Err(format!("active: expected true or false, found {}", active.type_name()));
    };
    let reason = text("active: reason", reason)?;
    Ok(context.shared.host.set_active(*active, reason))
}

/// Waits for the host to carry out a request, if its arguments were valid.
async fn await_request(lua: Lua, name: &str, request: ApiResult<HostFuture<()>>) -> mlua::Result<MultiValue> {
    let result = match request {
        Ok(request) => request.await.map_err(|error| format!("{name}: {error}")),
        Err(error) => Err(error),
    };
    to_lua_result(&lua, result)
}

/// Returns the name of a state, as in `flip status --json`.
fn state_name(state: impl serde::Serialize) -> String {
    match serde_json::to_value(state) {
        Ok(serde_json::Value::String(name)) => name,
        _ => String::new(),
    }
}

/// Returns the arguments of a plugin's `view` handler: the servers, the facts by server, and the
/// items by system.
pub(in crate::lua) fn view(lua: &Lua, status: &Status) -> mlua::Result<(Table, Table, Table)> {
    // The plugin's own meter still has the deadline of its previous call.
    let meter = Meter::new(u64::MAX);
    let facts = facts(lua, None, status, &meter)?.map_err(mlua::Error::runtime)?;

    let mut by_system: BTreeMap<&str, Vec<&ItemStatus>> = BTreeMap::new();
    for item in &status.items {
        by_system.entry(&item.system).or_default().push(item);
    }
    let items = lua.create_table()?;
    for (system, of_system) in by_system {
        items.raw_set(system, item_list(lua, of_system)?)?;
    }

    Ok((members(lua, status)?, facts, items))
}

/// Returns the list of servers.
fn members(lua: &Lua, status: &Status) -> mlua::Result<Table> {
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

fn item_list<'s>(lua: &Lua, items: impl IntoIterator<Item = &'s ItemStatus>) -> mlua::Result<Table> {
    let list = lua.create_table()?;
    for item in items {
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
    Ok(list)
}

/// Returns the list of a system's items. The outer error is a failure of Lua itself, and the inner
/// one is a message for the script.
fn items(lua: &Lua, system: &str, status: &Status) -> mlua::Result<ApiResult<Table>> {
    let list = item_list(lua, status.items.iter().filter(|item| item.system == system))?;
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

    match server {
        Some(server) => Ok(Err(format!("get_facts: no server named {server:?}"))),
        None => Ok(Ok(all)),
    }
}
