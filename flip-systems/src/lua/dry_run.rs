//! Runs a script in a *dry run*: in a Lua state in which the functions of `flip` that would act or
//! wait fail instead. `validation.rs` calls `validate_config` in such a state.
//!
//! When a script is read, `inspect` uses a dry run of its *chunk*, the top-level code, to tell the
//! two forms of a script apart:
//!
//! - A script of functions returns a table, such as `{ alive = ..., down = ... }`.
//! - The *body* of a single hook does its work at the top level. In a dry run it fails at its first
//!   action, or returns no table.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flip_core::config::bounds::OBSERVE_INTERVAL;
use flip_core::internal::{DECLARES_SETTINGS, SCRIPT_FLAGS};
use mlua::thread::ThreadStatus;
use mlua::{Function, IntoLuaMulti, MultiValue, Table, Value};

use super::api::ApiContext;
use super::engine::{EngineContext, EngineSetup};
use super::errors::describe_error;
use super::host::{Log, ScriptLogLine};
use super::limits::ScriptLimits;
use super::meter::Meter;
use super::plugin::PluginRegistry;
use super::sandbox::Sandbox;
use super::script::Script;

/// The limits for a chunk that defines its functions. A *step* is a loop iteration or a function
/// call. A `Meter` counts the steps and the time, and stops the script at either limit.
const MAX_STEPS: u64 = 100_000;
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(1);

struct NullLog;

impl Log for NullLog {
    fn line(&self, _: &ScriptLogLine<'_>) {}
}

/// The values beside the functions in the table that a script returns.
#[derive(Clone, Debug, Default)]
pub(super) struct ScriptDeclarations {
    /// The keys of the config that it reads.
    pub(super) settings: Option<Vec<String>>,
    /// How often it wants `observe` to be called.
    pub(super) observe_interval: Option<Duration>,
    /// How often it wants `preflight` to be called.
    pub(super) preflight_interval: Option<Duration>,
    /// Those of `SCRIPT_FLAGS` that it sets, and `DECLARES_SETTINGS`.
    pub(super) flags: Vec<String>,
}

/// A state in which the functions of flip have no effect, and which runs on the caller's thread.
pub(super) struct DryRun {
    pub(super) sandbox: Sandbox,
    pub(super) context: Arc<ApiContext>,
}

impl DryRun {
    pub(super) fn start(script: &Script, steps: u64, timeout: Duration) -> mlua::Result<Self> {
        Self::start_as(script, steps, timeout, None)
    }

    fn start_as(
        script: &Script,
        steps: u64,
        timeout: Duration,
        plugin: Option<Arc<PluginRegistry>>,
    ) -> mlua::Result<Self> {
        let limits = ScriptLimits { steps, ..ScriptLimits::default() };
        let setup = EngineSetup { log: Arc::new(NullLog), limits, ..EngineSetup::new("") };
        let shared = Arc::new(EngineContext::new(&setup)?);

        let meter = Arc::new(Meter::new(steps));
        let context =
            Arc::new(ApiContext { is_dry_run: true, plugin, ..ApiContext::new(&shared, meter, script) });
        let sandbox = shared.sandbox(script.libraries, &context)?;
        sandbox.meter.start(timeout);
        Ok(Self { sandbox, context })
    }

    /// Runs a function to its end, or until the meter stops it.
    pub(super) fn call(&self, function: Function, arguments: impl IntoLuaMulti) -> mlua::Result<MultiValue> {
        let Sandbox { lua, meter, .. } = &self.sandbox;
        let thread = lua.create_thread(function)?;

        // The meter makes a busy script yield each millisecond, so the script is resumed in a loop.
        let mut returned = thread.resume::<MultiValue>(arguments)?;
        while thread.status() == ThreadStatus::Resumable && meter.stop_reason().is_none() && !meter.expired()
        {
            returned = thread.resume::<MultiValue>(())?;
        }

        match thread.status() {
            ThreadStatus::Finished => Ok(returned),
            _ => Err(mlua::Error::runtime("the script was stopped")),
        }
    }
}

/// The way in which the chunk of a script has ended in a dry run.
pub(super) enum ChunkResult {
    /// A table, with functions of these names.
    Table {
        functions: Vec<String>,
        declarations: ScriptDeclarations,
    },
    Nothing,
    /// The chunk has failed, tried to act, or returned a plain value.
    Other,
}

/// Runs the chunk of a script in a dry run.
pub(super) fn inspect(script: &Script) -> ChunkResult {
    let Ok(run) = DryRun::start(script, MAX_STEPS, DRY_RUN_TIMEOUT) else { return ChunkResult::Other };
    let Ok(returned) = run_chunk(&run, script) else { return ChunkResult::Other };

    let table = match returned.front() {
        None | Some(Value::Nil) => return ChunkResult::Nothing,
        Some(Value::Table(table)) => table,
        Some(_) => return ChunkResult::Other,
    };
    run.sandbox.meter.finish();

    let functions = function_names(table);
    let is_set = |flag: &&str| matches!(table.raw_get(*flag), Ok(Value::Boolean(true)));
    let settings: Option<Vec<String>> = table.raw_get("settings").ok().flatten();
    let keys_of_flip = flip_core::config::reference::keys_at(&["items"]);
    let leaves_keys_to_flip =
        settings.as_ref().is_some_and(|keys| keys.iter().all(|key| !keys_of_flip.contains(&key.as_str())));
    let flags =
        SCRIPT_FLAGS.into_iter().filter(is_set).chain(leaves_keys_to_flip.then_some(DECLARES_SETTINGS));

    let declarations = ScriptDeclarations {
        settings,
        observe_interval: interval(table, "observe_interval"),
        preflight_interval: interval(table, "preflight_interval"),
        flags: flags.map(str::to_owned).collect(),
    };
    ChunkResult::Table { functions, declarations }
}

/// Returns the error with which a plugin would fail to load on the server `node`. None if it loads,
/// or if it tries to act before it fails, because a dry run cannot tell what follows from that.
pub(super) fn plugin_error(script: &Script, node: &str) -> Option<String> {
    let run = DryRun::start_as(script, MAX_STEPS, DRY_RUN_TIMEOUT, Some(Arc::default())).ok()?;
    let globals = run.sandbox.lua.create_table_from([("node", node)]).ok()?;
    run.sandbox.set_globals.call::<()>(globals).ok()?;

    let chunk = run.sandbox.load(script).ok()?;
    let error = run.call(run.sandbox.enter.clone(), (chunk, Value::Nil)).err()?;
    let meter = &run.sandbox.meter;
    let was_stopped = meter.stop_reason().is_some() || meter.expired();
    let is_certain = !was_stopped && !run.context.has_refused_call.load(Ordering::Relaxed);
    is_certain.then(|| describe_error(&error, &run.context))
}

fn run_chunk(run: &DryRun, script: &Script) -> mlua::Result<MultiValue> {
    let chunk = run.sandbox.load(script)?;
    // A body gets an item and settings, as a hook would.
    let arguments = ("", run.sandbox.lua.create_table()?);
    run.call(chunk, arguments)
}

/// Returns the names of the functions among the first 100 entries of a table, in ascending order.
fn function_names(table: &Table) -> Vec<String> {
    let mut names = Vec::new();
    for pair in table.pairs::<Value, Value>().take(100) {
        if let Ok((Value::String(name), Value::Function(_))) = pair {
            names.push(name.to_string_lossy());
        }
    }

    names.sort();
    names
}

/// Reads a number of milliseconds, and raises it to the least that a config may set.
fn interval(table: &Table, key: &str) -> Option<Duration> {
    let ms = table.raw_get::<Option<u64>>(key).ok().flatten()?;
    Some(Duration::from_millis(ms.max(*OBSERVE_INTERVAL.start())))
}
