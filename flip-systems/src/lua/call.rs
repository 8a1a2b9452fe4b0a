//! Runs one function of a script once, in a new Lua state. The engine calls `execute` for each
//! hook, on one of its own threads.
//!
//! Rust does not call the script directly, but through the function `run` of the *prelude*: flip's
//! own Lua code in `prelude.luau`, which is loaded into each state first. `run` executes the
//! script's *chunk*, its top-level code. If the chunk returns a table, `run` then calls the wanted
//! function of that table. Otherwise the chunk itself was the hook.
//!
//! The *meter* counts the script's time and steps, and stops the script at either limit.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_core::config::System;
use flip_runtime::os::lock;
use mlua::{FromLuaMulti, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};
use serde_json::Map;

use super::api::ApiContext;
use super::engine::{CallReport, EngineContext, ScriptCall, ScriptHook, ScriptOutcome};
use super::errors::{describe_error, prefix_with_file, returned_reason, stop_message};
use super::host::{ScriptLogLevel, ScriptLogLine};
use super::meter::{Meter, MeteredCall};
use super::sandbox::Sandbox;
use super::script::Script;
use super::{json, library};
use crate::system::token::fencing_token;

/// The error of a [`EntryPoint::SilentHook`] that has returned nothing.
pub(super) const NO_ANSWER: &str =
    "the script returned nothing, which no longer means true; add `return true`";

/// The function of a script that a call runs.
#[derive(Clone, Debug)]
pub(super) enum EntryPoint {
    /// The function that is named after the call's hook. Returning nothing means success.
    Hook,
    /// The same function, but returning nothing means failure.
    StrictHook,
    /// As `StrictHook` once the function has returned true. Until then, returning nothing is
    /// [`ScriptOutcome::Absent`].
    SilentHook,
    /// `preflight`, whatever the call's hook.
    Preflight,
    /// `items`, which lists a pool. It gets the version that its last call returned.
    Items(Option<String>),
}

impl EntryPoint {
    /// Returns the entry point for `observe` and `check` in a system.
    pub(super) const fn for_queries_of(system: &System) -> Self {
        if system.hooks.nil_means_no { Self::StrictHook } else { Self::SilentHook }
    }
}

/// The report of one call, with the results that a [`CallReport`] has no field for.
pub(super) struct Attempt {
    pub(super) report: CallReport,
    /// The time after which the script wants to be called again (`flip.later`).
    pub(super) retry_after: Option<Duration>,
    /// The results of a pool's `items` as `{ items, version }`; null for any other function.
    pub(super) pool_listing: serde_json::Value,
}

impl Attempt {
    /// Returns the attempt of a call whose task has panicked, was cancelled or never began.
    pub(super) const fn failed(why: String) -> Self {
        let report = CallReport {
            result: Err(why),
            wall: Duration::ZERO,
            cpu: Duration::ZERO,
            overrun: Duration::ZERO,
            memory: 0,
            steps: 0,
        };
        Self { report, retry_after: None, pool_listing: serde_json::Value::Null }
    }
}

/// The results of the prelude's `run`, in their order.
struct RunResults {
    /// True for yes, false for no, and `None` if the script broke the rules for a hook.
    answer: Option<bool>,
    /// The reason, unless the answer is yes.
    why: Option<LuaString>,
    /// True if the script lacks the function, and the hook is optional.
    is_function_absent: bool,
    /// The table `{ items, version }` after a call of a pool's `items`, else nil.
    pool_listing: Value,
}

impl FromLuaMulti for RunResults {
    fn from_lua_multi(values: MultiValue, lua: &Lua) -> mlua::Result<Self> {
        let (answer, why, is_function_absent, pool_listing) = FromLuaMulti::from_lua_multi(values, lua)?;
        Ok(Self { answer, why, is_function_absent, pool_listing })
    }
}

/// Creates a Lua state, runs the call in it, and reports the result with the resources used.
/// `spent` is the part of the call's timeout that earlier attempts have used.
pub(super) async fn execute(
    shared: &Arc<EngineContext>,
    call: &ScriptCall,
    entry: &EntryPoint,
    spent: Duration,
) -> Attempt {
    let start = Instant::now();
    let meter = Arc::new(Meter::new(shared.limits.steps).measuring_cpu(shared.measure_cpu));
    // An item with several addresses gets one call for each, with that address under `ip`.
    let address = item_entry(call).and_then(|entry| entry.get("ip")?.as_str());
    let context = Arc::new(ApiContext {
        system: call.system.clone(),
        item: call.item.clone(),
        address: address.unwrap_or_default().to_owned(),
        ..ApiContext::new(shared, Arc::clone(&meter), &call.script)
    });

    let mut retry_after = None;
    let mut pool_listing = serde_json::Value::Null;
    let mut memory = 0;
    let result = match shared.sandbox(call.script.libraries, &context) {
        Ok(sandbox) => {
            meter.start(call.timeout);
            meter.deduct(spent);
            let result = tokio::select! {
                result = run_in_sandbox(&context, &sandbox, call, entry, &mut pool_listing) => result,
                // `flip.later` never returns to the script. It sends this request, which ends the
                // call.
                request = context.retry_signal.wait() => {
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
    // A script that was stopped inside `flip.lock` or `flip.cached` still has that lock.
    context.locks.release_all();
    match (entry, &result) {
        (EntryPoint::Hook, Ok(ScriptOutcome::Yes)) => warn_of_ignored_failure(&context, call),
        (EntryPoint::SilentHook, Ok(ScriptOutcome::Yes)) => shared.note_affirmed(call),
        _ => {}
    }

    // The errors of a group begin with the name of a resource, which says more than the file.
    let result = if call.script.flags().iter().any(|flag| flag == "runs_groups") {
        let prefix = format!("{}: ", context.file);
        result.map_err(|error| error.strip_prefix(&prefix).map_or_else(|| error.clone(), str::to_owned))
    } else {
        result
    };

    let wall = start.elapsed();
    let report =
        CallReport { result, wall, cpu: meter.cpu(), overrun: meter.overrun(), memory, steps: meter.steps() };
    Attempt { report, retry_after, pool_listing }
}

/// Logs an `alive` or `down` that has succeeded although its last program has not. `flip.exec`
/// only returns the exit code, and many scripts forget to look at it.
fn warn_of_ignored_failure(context: &ApiContext, call: &ScriptCall) {
    // The built-in scripts ask programs whose answer is an exit code, such as "not running".
    let is_built_in = library::script(&call.script.name).is_some_and(|it| Arc::ptr_eq(it, &call.script));
    if is_built_in || !matches!(call.hook, ScriptHook::Alive | ScriptHook::Down) {
        return;
    }
    let Some(failure) = lock(&context.last_program_failure).take() else { return };

    let ApiContext { shared, file, system, item, .. } = context;
    let text = format!("`{}` succeeded, but its last program failed: {failure}", call.hook.name());
    shared.log.line(&ScriptLogLine { level: ScriptLogLevel::Warn, script: file, system, item, text: &text });
}

/// Returns the item's own entry in the config, if that has settings for the hooks or an address.
const fn item_entry(call: &ScriptCall) -> Option<&Map<String, serde_json::Value>> {
    call.own.as_ref()
}

/// Runs the function of a call until its deadline. The results of `items` go into `pool_listing`.
async fn run_in_sandbox(
    context: &ApiContext,
    sandbox: &Sandbox,
    call: &ScriptCall,
    entry: &EntryPoint,
    pool_listing: &mut serde_json::Value,
) -> Result<ScriptOutcome, String> {
    if let Some(why) = call.script.problem() {
        return Err(why);
    }

    let ApiContext { shared, meter, file, .. } = context;
    let arguments = run_arguments(shared, sandbox, call, entry)
        .map_err(|error| describe_with_hint(&error, context, &call.script))?;

    // The call gets no separately created Lua thread (coroutine), so that dropping `run` also drops
    // the futures that the script awaits, such as a running `flip.exec`.
    let run = sandbox.run.call_async::<RunResults>(arguments);
    let metered = MeteredCall { call: run, meter: Arc::clone(meter), lua: sandbox.lua.clone() };
    let result = match tokio::time::timeout_at(meter.deadline().into(), metered).await {
        Ok(result) if meter.stop_reason().is_none() => result,
        // A script that was stopped counts as stopped, whatever it returns.
        Ok(_) => return Err(finish_stopped(context, sandbox, call.timeout, stop_message(context))),
        // The deadline has passed while the script was waiting, so the meter saw no step.
        Err(_) => return Err(finish_stopped(context, sandbox, call.timeout, None)),
    };

    let RunResults { answer, why, is_function_absent, pool_listing: listing } =
        result.map_err(|error| describe_with_hint(&error, context, &call.script))?;
    *pool_listing = json::from_lua(&sandbox.lua, &listing, meter).map_err(|why| format!("{file}: {why}"))?;

    match answer {
        Some(true) if is_function_absent => Ok(ScriptOutcome::Absent),
        Some(true) => Ok(ScriptOutcome::Yes),
        Some(false) => Ok(ScriptOutcome::No(returned_reason(why, file))),
        None => Err(returned_reason(why, file)),
    }
}

/// Returns the arguments of the prelude's
/// `run(chunk, hook, optional, item, config, globals, is_question)`. `optional` allows the script
/// to lack the function, and `is_question` makes a missing result mean no.
fn run_arguments(
    shared: &EngineContext,
    sandbox: &Sandbox,
    call: &ScriptCall,
    entry: &EntryPoint,
) -> mlua::Result<impl IntoLuaMulti + use<>> {
    let chunk = sandbox.load(&call.script)?;
    let function = match entry {
        EntryPoint::Hook | EntryPoint::StrictHook | EntryPoint::SilentHook => call.hook.name(),
        EntryPoint::Preflight => "preflight",
        EntryPoint::Items(_) => "items",
    };
    // In the place of the item, the function `items` gets the version of its last list.
    let argument = match (entry, item_entry(call)) {
        (EntryPoint::Items(version), _) => version.clone().into_lua(&sandbox.lua)?,
        (_, Some(fields)) => Value::Table(json::object(&sandbox.lua, fields, &sandbox.meter)?),
        (_, None) => call.item.as_str().into_lua(&sandbox.lua)?,
    };

    let globals = globals_table(shared, sandbox, call)?;
    globals.raw_set("action", function)?;
    let config = config_table(sandbox, call)?;

    let on_nothing = match entry {
        EntryPoint::SilentHook if !shared.has_affirmed(call) => "absent",
        EntryPoint::StrictHook | EntryPoint::SilentHook => "no",
        _ => "yes",
    };
    Ok((chunk, function, call.hook.is_optional(), argument, config, globals, on_nothing))
}

/// Describes an error, with a hint if its line uses a function that scripts do not have. With
/// `unsafe_lua` there is no hint, because that setting lifts the limits of the sandbox.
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

/// Returns the error for a script that was waiting in a function of `flip` at its deadline; none if
/// it was not waiting. The prelude has noted that function, and the file and line of its call.
fn wait_timeout_message(sandbox: &Sandbox, timeout: Duration) -> Option<String> {
    type WaitLocation = (Option<String>, Option<String>, Option<u32>);
    let Ok((Some(function), Some(source), Some(line))) = sandbox.wait_location.call::<WaitLocation>(())
    else {
        return None;
    };
    Some(format!("{source}:{line}: took longer than {timeout:?} and was stopped in flip.{function}"))
}

/// Returns a system's `config`, overridden by the object under the script's name in it. For the
/// script `aws`, `{"region": "a", "aws": {"region": "b"}}` gives the region `b`.
pub(super) fn settings_of_script<'c>(
    script: &Script,
    config: &'c Map<String, serde_json::Value>,
) -> Cow<'c, Map<String, serde_json::Value>> {
    if !script.has_settings_section() {
        return Cow::Borrowed(config);
    }
    let Some(section) = config.get(&script.name).and_then(|section| section.as_object()) else {
        return Cow::Borrowed(config);
    };

    let mut settings = config.clone();
    settings.extend(section.clone());
    Cow::Owned(settings)
}

/// Returns the settings that a call gets: those of its script, overridden by those of its item.
fn config_table(sandbox: &Sandbox, call: &ScriptCall) -> mlua::Result<Table> {
    let table = json::object(&sandbox.lua, &settings_of_script(&call.script, &call.config), &sandbox.meter)?;
    for (key, value) in item_entry(call).into_iter().flatten() {
        // `name` identifies the item, and `isolated` is flip's policy for it in a partition.
        // Neither is a setting of the script.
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
    // The fencing token is passed as text: it has up to 63 bits, which a Lua number would round.
    table.raw_set("token", fencing_token().map(|token| token.to_string()))?;
    table.raw_set("item", call.item.as_str())?;
    table.raw_set("timeout", call.timeout.as_secs_f64() * 1000.0)?;
    Ok(table)
}
