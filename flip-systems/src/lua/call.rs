//! One call of a script's function in a new state.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_core::config::System;
use mlua::{IntoLua, IntoLuaMulti, LuaString, Table, Value};
use serde_json::Map;

use super::api::ApiContext;
use super::engine::{CallReport, EngineContext, ScriptCall, ScriptOutcome};
use super::errors::{describe_error, prefix_with_file, stop_message, truncate_message};
use super::json;
use super::meter::{Meter, MeteredCall};
use super::sandbox::Sandbox;
use super::script::Script;
use crate::system::token::fencing_token;

/// The function of a script that a call runs.
#[derive(Clone, Debug)]
pub(super) enum EntryPoint {
    /// The one for the call's hook.
    Hook,
    /// The same, but the hook says no if it returns nothing.
    Question,
    /// `preflight`, whatever the call's hook.
    Preflight,
    /// `items` of a pool, with the version of its last list.
    Items(Option<String>),
}

impl EntryPoint {
    /// Returns the entry point for `observe` and `check` in a system.
    pub(super) const fn question_of(system: &System) -> Self {
        if system.hooks.nil_means_no { Self::Question } else { Self::Hook }
    }
}

/// The report of one call, with the results that a [`CallReport`] has no field for.
pub(super) struct Attempt {
    pub(super) report: CallReport,
    /// The time after which the script wants to be called again (`flip.later`).
    pub(super) retry_after: Option<Duration>,
    /// The results of `items`.
    pub(super) values: serde_json::Value,
}

impl Attempt {
    /// Returns the attempt of a call that has not run to its end.
    pub(super) const fn failed(why: String) -> Self {
        let report = CallReport {
            result: Err(why),
            wall: Duration::ZERO,
            cpu: Duration::ZERO,
            overrun: Duration::ZERO,
            memory: 0,
            steps: 0,
        };
        Self { report, retry_after: None, values: serde_json::Value::Null }
    }
}

/// The results of the prelude's `run`: yes, no, or none for an error; the reason; whether the
/// script lacks the function; and the results of `items`.
type RunResults = (Option<bool>, Option<LuaString>, bool, Value);

pub(super) async fn execute(shared: &Arc<EngineContext>, call: &ScriptCall, entry: &EntryPoint) -> Attempt {
    let start = Instant::now();
    let meter = Arc::new(Meter::new(shared.limits.steps, shared.measure_cpu));
    let address = call.own.as_ref().and_then(|own| own.get("ip")?.as_str());
    let context = Arc::new(ApiContext {
        system: call.system.clone(),
        item: call.item.clone(),
        address: address.unwrap_or_default().to_owned(),
        ..ApiContext::new(shared, Arc::clone(&meter), &call.script)
    });

    let mut retry_after = None;
    let mut values = serde_json::Value::Null;
    let mut memory = 0;
    let result = match shared.sandbox(call.script.libraries, &context) {
        Ok(sandbox) => {
            let result = tokio::select! {
                result = run_in_sandbox(&context, &sandbox, call, entry, &mut values) => result,
                request = context.deferral.wait() => {
                    retry_after = Some(request.delay);
                    Ok(ScriptOutcome::No(prefix_with_file(&request.why, &context.file)))
                }
            };
            meter.finish();
            memory = meter.memory();
            result
        }
        Err(error) => Err(describe_error(&error, &context)),
    };
    context.cache_locks.release_all();

    let wall = start.elapsed();
    let report =
        CallReport { result, wall, cpu: meter.cpu(), overrun: meter.overrun(), memory, steps: meter.steps() };
    Attempt { report, retry_after, values }
}

/// Runs the function of a call until its deadline. The results of `items` go into `values`.
async fn run_in_sandbox(
    context: &ApiContext,
    sandbox: &Sandbox,
    call: &ScriptCall,
    entry: &EntryPoint,
    values: &mut serde_json::Value,
) -> Result<ScriptOutcome, String> {
    if let Some(why) = call.script.problem() {
        return Err(why);
    }

    let ApiContext { shared, meter, file, .. } = context;
    meter.start(call.timeout);
    let arguments = run_arguments(shared, sandbox, call, entry)
        .map_err(|error| describe_with_hint(&error, context, &call.script))?;

    // This uses no Lua thread of its own, so that dropping the future also drops the futures that
    // it awaits within the state.
    let run = sandbox.run.call_async::<RunResults>(arguments);
    let metered = MeteredCall { call: run, meter: Arc::clone(meter), lua: sandbox.lua.clone() };
    let result = match tokio::time::timeout_at(meter.deadline().into(), metered).await {
        Ok(result) if meter.stop_reason().is_none() => result,
        // A script that was stopped counts as stopped, whatever it returns.
        Ok(_) => return Err(finish_stopped(context, sandbox, call.timeout, stop_message(context))),
        Err(_) => return Err(finish_stopped(context, sandbox, call.timeout, None)),
    };

    let (verdict, why, is_absent, list) =
        result.map_err(|error| describe_with_hint(&error, context, &call.script))?;
    *values = json::from_lua(&sandbox.lua, &list, meter).map_err(|why| format!("{file}: {why}"))?;

    let why = why.map(|why| truncate_message(why.to_string_lossy())).unwrap_or_default();
    match verdict {
        Some(true) if is_absent => Ok(ScriptOutcome::Absent),
        Some(true) => Ok(ScriptOutcome::Yes),
        Some(false) => Ok(ScriptOutcome::No(format!("{file}: {why}"))),
        None => Err(format!("{file}: {why}")),
    }
}

/// Returns the arguments for the prelude's `run`.
fn run_arguments(
    shared: &EngineContext,
    sandbox: &Sandbox,
    call: &ScriptCall,
    entry: &EntryPoint,
) -> mlua::Result<impl IntoLuaMulti + use<>> {
    let chunk = sandbox.load(&call.script)?;
    let function = match entry {
        EntryPoint::Hook | EntryPoint::Question => call.hook.name(),
        EntryPoint::Preflight => "preflight",
        EntryPoint::Items(_) => "items",
    };
    let argument = match (entry, &call.own) {
        (EntryPoint::Items(version), _) => version.clone().into_lua(&sandbox.lua)?,
        (_, Some(own)) => Value::Table(json::object(&sandbox.lua, own, &sandbox.meter)?),
        (_, None) => call.item.as_str().into_lua(&sandbox.lua)?,
    };

    let globals = globals_table(shared, sandbox, call)?;
    globals.raw_set("action", function)?;
    let config = config_table(sandbox, call)?;

    let is_question = matches!(entry, EntryPoint::Question);
    Ok((chunk, function, call.hook.is_optional(), argument, config, globals, is_question))
}

/// Describes an error. The hints are about the limits of the sandbox, which `unsafe_lua` lifts.
fn describe_with_hint(error: &mlua::Error, context: &ApiContext, script: &Script) -> String {
    let why = describe_error(error, context);
    if context.shared.limits.unsafe_lua { why } else { script.with_hint(why) }
}

/// Ends a call that was stopped, and returns the most precise error that is known for it.
fn finish_stopped(
    context: &ApiContext,
    sandbox: &Sandbox,
    timeout: Duration,
    from_meter: Option<String>,
) -> String {
    // Asking where the script has waited runs Lua code, which the meter must not stop.
    context.meter.finish();

    wait_timeout_message(sandbox, timeout)
        .or(from_meter)
        .unwrap_or_else(|| format!("{}: took longer than {timeout:?} and was stopped", context.file))
}

/// Returns the error for a script that was waiting at its deadline, with the place.
fn wait_timeout_message(sandbox: &Sandbox, timeout: Duration) -> Option<String> {
    type WaitLocation = (Option<String>, Option<String>, Option<u32>);
    let Ok((Some(function), Some(source), Some(line))) = sandbox.wait_location.call::<WaitLocation>(())
    else {
        return None;
    };
    Some(format!("{source}:{line}: took longer than {timeout:?} and was stopped in flip.{function}"))
}

/// Returns a system's settings, overridden by those under the script's own name.
pub(super) fn settings_of_script<'c>(
    script: &Script,
    config: &'c Map<String, serde_json::Value>,
) -> Cow<'c, Map<String, serde_json::Value>> {
    if !script.has_own_settings() {
        return Cow::Borrowed(config);
    }
    let Some(own) = config.get(&script.name).and_then(|own| own.as_object()) else {
        return Cow::Borrowed(config);
    };

    let mut settings = config.clone();
    settings.extend(own.clone());
    Cow::Owned(settings)
}

/// Returns the settings that a call gets: those of its script, overridden by those of its item.
fn config_table(sandbox: &Sandbox, call: &ScriptCall) -> mlua::Result<Table> {
    let table = json::object(&sandbox.lua, &settings_of_script(&call.script, &call.config), &sandbox.meter)?;
    for (key, value) in call.own.iter().flatten() {
        if key != "name" && key != "isolated" {
            table.raw_set(key.as_str(), json::to_lua(&sandbox.lua, value, &sandbox.meter)?)?;
        }
    }
    Ok(table)
}

/// Returns the values of `flip` that are not functions.
fn globals_table(shared: &EngineContext, sandbox: &Sandbox, call: &ScriptCall) -> mlua::Result<Table> {
    let table = sandbox.lua.create_table_with_capacity(0, 6)?;
    table.raw_set("node", shared.node.as_str())?;
    table.raw_set("system", call.system.as_str())?;
    table.raw_set("reason", call.reason.as_str())?;
    // A Lua number would round it.
    table.raw_set("token", fencing_token().map(|token| token.to_string()))?;
    table.raw_set("item", call.item.as_str())?;
    table.raw_set("timeout", call.timeout.as_secs_f64() * 1000.0)?;
    Ok(table)
}
