//! `flip.group`: the daemon's part of the script for groups of resources. It is not for other
//! scripts, and may change in any release. `library/resource_group.lua` describes each function.

use std::pin::Pin;
use std::sync::Arc;

use flip_core::config::HookContext;
use flip_core::id::ItemId;
use flip_core::internal::text::one_line;
use flip_core::internal::{PASSIVE_KEYS, ResourceKind};
use flip_core::time::parse_duration;
use mlua::{FromLuaMulti, IntoLuaMulti, Lua, Table, Value};
use serde_json::Map;

use super::{ApiContext, ApiResult, NativeLookup, async_function, exec, synchronous, to_lua_result};
use crate::lua::call::EntryPoint;
use crate::lua::engine::{ScriptCall, ScriptHook, ScriptOutcome, as_resource};
use crate::lua::group::Group;
use crate::lua::json;

pub(super) fn create_function(lua: &Lua, name: &str, context: Arc<ApiContext>) -> NativeLookup {
    match name {
        "group.get" => wrap(lua, context, |lua, context, key: String| {
            let note = with_group(context, |group| group.notes.get(&key).cloned()).filter(|it| !it.is_null());
            note.map(|note| json::to_lua(lua, &note, &context.meter))
                .transpose()
                .map_err(|error| error.to_string())
        }),
        "group.set" => wrap(lua, context, |lua, context, (key, value): (String, Value)| {
            let value = json::from_lua(lua, &value, &context.meter)?;
            with_group(context, |group| group.notes.insert(key, value));
            Ok(())
        }),
        "group.get_all" => wrap(lua, context, |lua, context, key: String| {
            let notes = context.shared.groups.notes_called(&key).into();
            json::to_lua(lua, &notes, &context.meter).map_err(|error| error.to_string())
        }),
        "group.answer" => wrap(lua, context, |lua, context, (question, value): (String, Value)| {
            let value = json::from_lua(lua, &value, &context.meter)?;
            with_group(context, |group| group.answers.insert(question, value));
            Ok(())
        }),
        "group.watch" => async_function(lua, context, |context, (unit, pid): (String, i32)| async move {
            Ok(with_group(&context, |group| group.watches.watch(unit, pid)))
        }),
        "group.has_script" => {
            wrap(lua, context, |_, context, name: String| Ok(context.shared.script(&name).is_some()))
        }
        "group.list" => wrap(lua, context, |_, context, names: Vec<String>| {
            with_group(context, |group| group.set_resources(names));
            Ok(())
        }),
        "group.report" => {
            wrap(lua, context, |_, context, (name, state, why): (String, String, Option<mlua::BString>)| {
                let why = why.map(|why| one_line(&String::from_utf8_lossy(&why)));
                with_group(context, |group| group.report(&name, state, why));
                Ok(())
            })
        }
        "group.clone_count" => {
            wrap(lua, context, |_, context, ()| Ok(with_group(context, |group| group.clone_count)))
        }
        "group.duration" => wrap(lua, context, |_, _, text: String| {
            Ok(parse_duration(&text).map(|duration| duration.as_millis() as u64))
        }),
        "group.kind" => wrap(lua, context, |_, _, spec: Table| {
            Ok(ResourceKind::of(|key| spec.contains_key(key).unwrap_or(false)).map(ResourceKind::key))
        }),
        "group.passive_keys" => wrap(lua, context, |_, _, ()| Ok(PASSIVE_KEYS)),
        "group.addresses" => async_function(lua, context, addresses),
        "group.exec" => async_function(lua, context, |context, arguments| {
            as_resource(HookContext::Host, exec::exec(context, arguments))
        }),
        "group.call" => async_function(lua, context, call_script),
        _ => Ok(None),
    }
}

fn wrap<A: FromLuaMulti + 'static, T: IntoLuaMulti + 'static>(
    lua: &Lua,
    context: Arc<ApiContext>,
    function: fn(&Lua, &ApiContext, A) -> ApiResult<T>,
) -> NativeLookup {
    synchronous(
        lua.create_function(move |lua, arguments| to_lua_result(lua, function(lua, &context, arguments)))?,
    )
}

fn with_group<T>(context: &ApiContext, change: impl FnOnce(&mut Group) -> T) -> T {
    context.shared.groups.with(ItemId::of(&context.system, &context.item), change)
}

/// Adds or removes the item's addresses, or only looks. Returns whether they are here afterwards;
/// none if no node runs the item.
async fn addresses(context: Arc<ApiContext>, action: String) -> ApiResult<Option<bool>> {
    let Some(addresses) = with_group(&context, |group| group.addresses.clone()) else { return Ok(None) };
    let are_present = match action.as_str() {
        "add" => addresses.add().await.map(|()| true),
        "remove" => addresses.remove().await.map(|()| false),
        _ => addresses.are_present().await,
    };
    are_present.map(Some)
}

type Answer = Pin<Box<dyn Future<Output = ApiResult<(Option<bool>, Option<String>)>> + Send>>;

/// Calls a function of another script. Returns its answer and its reason; no answer if it lacks an
/// optional function. The settings are JSON.
fn call_script(
    context: Arc<ApiContext>,
    (name, function, reason, own, config): (String, String, String, String, String),
) -> Answer {
    Box::pin(async move {
        let Some(script) = context.shared.script(&name) else {
            // The script may come with the config that is being tried.
            return if reason == "precheck" {
                Ok((None, None))
            } else {
                Err("there is no such script".to_owned())
            };
        };
        let (hook, entry) = match function.as_str() {
            "alive" => (ScriptHook::Alive, EntryPoint::Hook),
            "down" => (ScriptHook::Down, EntryPoint::Hook),
            "observe" => (ScriptHook::Observe, EntryPoint::StrictHook),
            _ => (ScriptHook::Observe, EntryPoint::Preflight),
        };
        if hook.is_optional() && !script.has_function(&function) {
            return Ok((None, None));
        }

        let settings = |text: &str| serde_json::from_str::<Map<_, _>>(text).unwrap_or_default();
        let call = ScriptCall {
            own: Some(settings(&own)),
            config: Arc::new(settings(&config)),
            reason,
            timeout: context.meter.time_left(),
            ..ScriptCall::new(&script, hook, &context.system, &context.item)
        };
        let needs_host = script.flags().iter().any(|flag| flag == "needs_host");
        let hook_context = if needs_host { HookContext::Host } else { HookContext::Daemon };

        match as_resource(hook_context, context.shared.execute_with_retries(&call, &entry))
            .await
            .report
            .result?
        {
            ScriptOutcome::Yes | ScriptOutcome::Absent => Ok((Some(true), None)),
            ScriptOutcome::No(why) => Ok((Some(false), Some(why))),
        }
    })
}
