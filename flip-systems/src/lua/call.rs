//! One call of a script's function in a new state, and the messages for its errors.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_core::config::System;
use mlua::{IntoLua, LuaString, Table, Value};
use serde_json::Map;

use super::api::ApiContext;
use super::engine::{CallReport, EngineContext, ScriptCall, ScriptOutcome};
use super::library::BUILT_IN_PREFIX;
use super::meter::{Meter, MeteredCall, StopReason};
use super::sandbox::Sandbox;
use super::script::Script;
use super::{json, limits};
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

/// The report of one call, with what a [`CallReport`] has no field for.
pub(super) struct Attempt {
    pub(super) report: CallReport,
    /// The time after which the script wants to be called again (`flip.later`).
    pub(super) retry_after: Option<Duration>,
    /// The results of `items`.
    pub(super) values: serde_json::Value,
}

pub(super) async fn execute(shared: &Arc<EngineContext>, call: &ScriptCall, entry: &EntryPoint) -> Attempt {
    let start = Instant::now();
    let meter = Arc::new(Meter::new(shared.limits.steps, shared.measure_cpu));
    let context = ApiContext::new(shared, Arc::clone(&meter), &call.script);
    let address = call.own.as_ref().and_then(|own| own.get("ip")?.as_str()).unwrap_or_default().to_owned();
    let context =
        Arc::new(ApiContext { system: call.system.clone(), item: call.item.clone(), address, ..context });
    let (mut retry_after, mut values, mut memory) = (None, serde_json::Value::Null, 0);
    let result = match shared.sandbox(call.script.libraries, &context) {
        Ok(sandbox) => {
            let result = tokio::select! {
                result = run_in_sandbox(&context, &sandbox, call, entry, &mut values) => result,
                (delay, why) = context.deferral.wait() => {
                    retry_after = Some(delay);
                    Ok(ScriptOutcome::No(prefix_with_file(&why, &context.file)))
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
    let describe = |error: mlua::Error| {
        let why = describe_error(&error, context);
        if shared.limits.unsafe_lua { why } else { call.script.with_hint(why) }
    };
    meter.start(call.timeout);
    let arguments = || {
        let chunk = sandbox.load(&call.script)?;
        let function = match entry {
            EntryPoint::Hook | EntryPoint::Question => call.hook.name(),
            EntryPoint::Preflight => "preflight",
            EntryPoint::Items(_) => "items",
        };
        let argument = match (entry, &call.own) {
            (EntryPoint::Items(version), _) => version.clone().into_lua(&sandbox.lua)?,
            (_, Some(own)) => Value::Table(json::object(&sandbox.lua, own, meter)?),
            (_, None) => call.item.as_str().into_lua(&sandbox.lua)?,
        };

        let globals = globals_table(shared, sandbox, call)?;
        globals.raw_set("action", function)?;
        let config = config_table(sandbox, call)?;
        let is_question = matches!(entry, EntryPoint::Question);
        Ok((chunk, function, call.hook.is_optional(), argument, config, globals, is_question))
    };
    // Not a Lua thread of our own: dropping this future also drops the futures that it awaits
    // within the state.
    let future = sandbox
        .run
        .call_async::<(Option<bool>, Option<LuaString>, bool, Value)>(arguments().map_err(describe)?);
    let future = MeteredCall { call: future, meter: Arc::clone(meter), lua: sandbox.lua.clone() };
    let result = tokio::time::timeout_at(meter.deadline().into(), future).await;
    match result {
        // A script that was stopped counts as stopped, whatever it returns.
        Ok(result) if meter.stop_reason().is_none() => {
            let (verdict, why, is_absent, list) = result.map_err(describe)?;
            *values = json::from_lua(&sandbox.lua, &list, meter).map_err(|why| format!("{file}: {why}"))?;
            let why = why.map(|why| truncate_message(why.to_string_lossy())).unwrap_or_default();
            match verdict {
                Some(true) if is_absent => Ok(ScriptOutcome::Absent),
                Some(true) => Ok(ScriptOutcome::Yes),
                Some(false) => Ok(ScriptOutcome::No(format!("{file}: {why}"))),
                None => Err(format!("{file}: {why}")),
            }
        }
        result => {
            let stopped = if result.is_ok() { stop_message(context) } else { None };
            meter.finish();
            let message = wait_timeout_message(sandbox, call.timeout).or(stopped);
            Err(message
                .unwrap_or_else(|| format!("{file}: took longer than {:?} and was stopped", call.timeout)))
        }
    }
}

/// Returns the error for a script that was waiting at its deadline, with the place.
fn wait_timeout_message(sandbox: &Sandbox, timeout: Duration) -> Option<String> {
    type WaitLocation = (Option<String>, Option<String>, Option<u32>);
    let (function, source, line) = sandbox.wait_location.call::<WaitLocation>(()).ok()?;
    let (function, source, line) = (function?, source?, line?);
    Some(format!("{source}:{line}: took longer than {timeout:?} and was stopped in flip.{function}"))
}

/// Returns a system's settings, overridden by those under the script's own name.
pub(super) fn settings_of_script<'c>(
    script: &Script,
    config: &'c Map<String, serde_json::Value>,
) -> Cow<'c, Map<String, serde_json::Value>> {
    let own = config.get(&script.name).and_then(|own| own.as_object());
    let Some(own) = own.filter(|_| script.has_own_settings()) else { return Cow::Borrowed(config) };

    let mut settings = config.clone();
    settings.extend(own.clone());
    Cow::Owned(settings)
}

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

/// Returns why the meter stopped the script, and where; `None` if it did not.
pub(super) fn stop_message(ApiContext { shared, meter, file, .. }: &ApiContext) -> Option<String> {
    let why = match meter.stop_reason()? {
        StopReason::Time => format!("took longer than {:?}", meter.timeout()),
        StopReason::Steps => format!("exceeded the limit of {} steps (`lua_steps`)", shared.limits.steps),
    };
    Some(format!("{}: {why} and was stopped", meter.stop_location().as_ref().unwrap_or(file)))
}

/// Describes an error in one line for the operator, with the script's file and line if they are
/// known. The kind of error comes from its type. Luau reports the location only as text, at the
/// start of the message or in the traceback, so that part has to be parsed.
pub(super) fn describe_error(error: &mlua::Error, context: &ApiContext) -> String {
    if let Some(message) = stop_message(context) {
        return message;
    }
    let (file, limits) = (context.file.as_str(), &context.shared.limits);
    match error {
        mlua::Error::MemoryError(_) => {
            format!("{file}: exceeded the memory limit of {} MiB (`lua_memory`)", limits.memory >> 20)
        }
        mlua::Error::RuntimeError(text) => match line_of_library_call(text, file) {
            Some(line) => {
                prefix_with_file(&format!("{file}:{line}: {}", without_library_location(text)), file)
            }
            None => prefix_with_file(text, file),
        },
        mlua::Error::CallbackError { traceback, cause } => {
            let cause = describe_error(cause, context);
            let has_location = cause.strip_prefix(file).is_some_and(|rest| rest.starts_with(':'));
            match traceback.lines().find(|line| line.starts_with(file)) {
                Some(line) if !has_location => {
                    let location: String = line.splitn(3, ':').take(2).collect::<Vec<_>>().join(":");
                    let location = location.split_whitespace().next().unwrap_or(file);
                    format!("{location}: {}", cause.strip_prefix(&format!("{file}: ")).unwrap_or(&cause))
                }
                _ => cause,
            }
        }
        other => prefix_with_file(&other.to_string(), file),
    }
}

/// Returns the script's line from which it has called a built-in module that failed.
fn line_of_library_call(error: &str, file: &str) -> Option<u32> {
    let (message, stack) = error.split_once("\nstack traceback:")?;
    let frames: Vec<_> = stack.lines().map(str::trim_start).collect();
    let own = frames.iter().position(|frame| frame.starts_with(file))?;

    let is_from_library = frames[..own].iter().any(|frame| frame.starts_with(BUILT_IN_PREFIX));
    if !is_from_library || message.starts_with(file) {
        return None;
    }
    let mut location = frames[own].strip_prefix(file)?.split(|c: char| !c.is_ascii_digit());
    location.nth(1)?.parse().ok()
}

/// Removes a place such as `@flip/api:43: `, which is of no use to the author of a script.
fn without_library_location(error: &str) -> &str {
    let located = error.strip_prefix(BUILT_IN_PREFIX).and_then(|rest| rest.split_once(": "));
    located.map_or(error, |(_, message)| message)
}

/// Returns the message without its stack, beginning with the file.
fn prefix_with_file(text: &str, file: &str) -> String {
    let message = text.split("\nstack traceback:").next().unwrap_or(text).trim_end();
    let message: String = message.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    truncate_message(if message.starts_with(file) { message } else { format!("{file}: {message}") })
}

fn truncate_message(mut text: String) -> String {
    if text.len() > limits::MAX_ERROR_BYTES {
        let end =
            (0..=limits::MAX_ERROR_BYTES).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
        text.truncate(end);
        text.push('…');
    }
    text
}
