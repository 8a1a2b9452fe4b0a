//! Runs the hooks of scripts. Each call gets a new Lua state, and runs on the engine's own threads.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use std::time::{Duration, Instant};

use flip_core::config::Config;
use mlua::{LuaString, StdLib, Table, Value};
use serde_json::Map;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::api::ApiContext;
use super::host::{Host, Log, NullHost, TracingLog};
use super::json;
use super::limits::{self, ScriptLimits};
use super::meter::{Meter, MeteredCall, StopReason};
use super::sandbox::{self, Sandbox};
use super::script::{Script, Scripts};
use crate::ip::ScriptAddresses;
use crate::system::token::{fencing_token, with_token};

/// The function of a script to call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptHook {
    /// Brings the item up.
    Alive,
    /// Takes the item down.
    Down,
    /// Announces an item that is here to the neighbours again.
    Announce,
    /// Checks whether the item works.
    Check,
    /// Checks whether the item is here.
    Observe,
    /// Runs once after all changes of a plan.
    Post,
}

impl ScriptHook {
    /// Returns the name of the function in a script.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Down => "down",
            Self::Announce => "announce",
            Self::Check => "check",
            Self::Observe => "observe",
            Self::Post => "post",
        }
    }

    /// Returns whether a script may lack this function.
    const fn is_optional(self) -> bool {
        matches!(self, Self::Announce | Self::Observe)
    }
}

/// One call of a script's hook.
#[derive(Clone, Debug)]
pub struct ScriptCall {
    /// The script to run.
    pub script: Arc<Script>,
    /// The function to call.
    pub hook: ScriptHook,
    /// The system's name.
    pub system: String,
    /// The item's name.
    pub item: String,
    /// The item, if it is an object in the config.
    pub own: Option<Map<String, serde_json::Value>>,
    /// Settings: cluster, then system, then server. The call adds those of the item.
    pub config: Arc<Map<String, serde_json::Value>>,
    /// The reason for the call, which the script sees as `flip.reason`.
    pub reason: String,
    /// The time from its start after which it is stopped.
    pub timeout: Duration,
}

impl ScriptCall {
    /// Creates a call for an item without settings of its own, at the start of a node, with a
    /// timeout of ten seconds.
    #[must_use]
    pub fn new(script: &Arc<Script>, hook: ScriptHook, system: &str, item: &str) -> Self {
        Self {
            script: Arc::clone(script),
            hook,
            system: system.to_owned(),
            item: item.to_owned(),
            own: None,
            config: Arc::default(),
            reason: "start".to_owned(),
            timeout: Duration::from_secs(10),
        }
    }
}

/// The outcome of a script that ran without an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptOutcome {
    /// Success.
    Yes,
    /// Failure: the reason, with the script's file.
    No(String),
    /// The script has no such function, and does not need it.
    Absent,
}

/// The result of a call, and the resources that it used.
#[derive(Clone, Debug)]
pub struct CallReport {
    /// The script's outcome, or its error: one line with file and line.
    pub result: Result<ScriptOutcome, String>,
    /// The time from its start to its end.
    pub wall: Duration,
    /// Processor time, if it is measured.
    pub cpu: Duration,
    /// Processor time after its deadline, if it is measured.
    pub overrun: Duration,
    /// Memory of its state at the end, in bytes.
    pub memory: usize,
    /// Iterations of loops, and calls.
    pub steps: u64,
}

/// Everything that calls share.
pub(super) struct EngineContext {
    pub(super) host: Arc<dyn Host>,
    pub(super) log: Arc<dyn Log>,
    pub(super) limits: ScriptLimits,
    /// The id of this server.
    pub(super) node: String,
    pub(super) measure_cpu: bool,
    siblings: usize,
    addresses: OnceLock<Result<ScriptAddresses, String>>,
    prelude: Vec<u8>,
    call_permits: Arc<Semaphore>,
}

impl EngineContext {
    /// Returns the addresses for `flip.ip`, which are opened when a script first uses them.
    pub(super) fn addresses(&self) -> Result<&ScriptAddresses, String> {
        self.addresses.get_or_init(|| ScriptAddresses::open(self.siblings)).as_ref().map_err(Clone::clone)
    }
}

/// The parts from which an engine is built.
pub struct EngineSetup {
    /// The id of this server, as `flip.node`.
    pub node: String,
    /// How many servers before this one in the list share its address, as in
    /// `system::SystemAssignment`.
    pub siblings: usize,
    /// Whether calls measure their processor time: reading the clock of a thread is slow on some
    /// machines.
    pub account: bool,
    /// The scripts that hooks may name.
    pub scripts: Scripts,
    /// The limits for each call.
    pub limits: ScriptLimits,
    /// The scripts' access to the cluster.
    pub host: Arc<dyn Host>,
    /// Receives the lines of `flip.log`.
    pub log: Arc<dyn Log>,
}

impl EngineSetup {
    /// Creates a setup without scripts and without a cluster, with the default limits, and
    /// `tracing` for the log.
    #[must_use]
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            siblings: 0,
            account: true,
            scripts: Scripts::default(),
            limits: ScriptLimits::default(),
            host: Arc::new(NullHost),
            log: Arc::new(TracingLog),
        }
    }

    /// Creates a setup for the scripts of a config, with the limits that it sets.
    #[must_use]
    pub fn of(config: &Config, scripts: Scripts) -> Self {
        let mut limits = ScriptLimits { unsafe_lua: config.lua.unsafe_lua, ..ScriptLimits::default() };
        limits.memory = config.lua.memory_mib.map_or(limits.memory, |mib| (mib as usize) << 20);
        limits.steps = config.lua.steps.unwrap_or(limits.steps);
        let siblings = config.siblings();
        Self { siblings, scripts, limits, ..Self::new(&config.my().id) }
    }
}

/// Runs scripts on threads of its own, so that none delays the caller. Dropping it cancels all
/// calls.
pub struct Engine {
    /// Set until the engine is dropped.
    runtime: Option<Runtime>,
    pub(super) shared: Arc<EngineContext>,
    /// The scripts for new calls; running calls keep theirs.
    scripts: RwLock<Scripts>,
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The engine may be dropped by a task, which must not wait.
            runtime.shutdown_background();
        }
    }
}

impl Engine {
    /// Starts the threads: one for each processor, but at least two.
    ///
    /// # Errors
    /// When threads cannot be started.
    pub fn new(setup: EngineSetup) -> std::io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 16);
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(threads).thread_name("flip-lua").enable_all().build()?;
        let shared =
            Arc::new(EngineContext::new(&setup).map_err(|error| std::io::Error::other(error.to_string()))?);
        Ok(Self { runtime: Some(runtime), shared, scripts: RwLock::new(setup.scripts) })
    }

    /// Returns the current script of this name.
    #[must_use]
    pub fn script(&self, name: &str) -> Option<Arc<Script>> {
        self.scripts.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Returns the current scripts.
    #[must_use]
    pub fn scripts(&self) -> Scripts {
        self.scripts.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces all scripts at once. Running calls finish with the version that they began with,
    /// and plugins keep theirs ([`Plugins::reload`](super::Plugins::reload)).
    pub fn replace(&self, scripts: Scripts) {
        *self.scripts.write().unwrap_or_else(PoisonError::into_inner) = scripts;
    }

    /// Runs a call. Dropping the future cancels it, and kills all processes that it started.
    pub fn call(&self, call: ScriptCall) -> impl Future<Output = CallReport> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        let work = async move {
            // The semaphore is never closed.
            let _permit = shared.call_permits.clone().acquire_owned().await;
            execute_call(&shared, &call).await
        };
        // Dropping the set aborts its task.
        let mut task = JoinSet::new();
        if let Some(runtime) = &self.runtime {
            task.spawn_on(with_token(fencing_token(), work), runtime.handle());
        }
        Box::pin(async move {
            let why = match task.join_next().await {
                Some(Ok(report)) => return report,
                Some(Err(error)) => format!("internal error: {error}"),
                None => "flip is shutting down".to_owned(),
            };
            let zero = Duration::ZERO;
            CallReport { result: Err(why), wall: zero, cpu: zero, overrun: zero, memory: 0, steps: 0 }
        })
    }

    /// Runs a future in the background, on the engine's threads.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(work);
        }
    }
}

impl EngineContext {
    pub(super) fn new(setup: &EngineSetup) -> mlua::Result<Self> {
        Ok(Self {
            host: Arc::clone(&setup.host),
            log: Arc::clone(&setup.log),
            limits: setup.limits,
            node: setup.node.clone(),
            measure_cpu: setup.account,
            siblings: setup.siblings,
            addresses: OnceLock::new(),
            prelude: sandbox::compile_prelude()?,
            call_permits: Arc::new(Semaphore::new(limits::MAX_CONCURRENT_CALLS)),
        })
    }

    /// Creates a new state for one script.
    pub(super) fn sandbox(&self, libraries: StdLib, context: &Arc<ApiContext>) -> mlua::Result<Sandbox> {
        Sandbox::new(&self.prelude, &self.limits, libraries, context)
    }
}

async fn execute_call(shared: &Arc<EngineContext>, call: &ScriptCall) -> CallReport {
    let start = Instant::now();
    let meter = Arc::new(Meter::new(shared.limits.steps, shared.measure_cpu));
    let context = ApiContext::new(shared, Arc::clone(&meter), &call.script.file);
    let context = Arc::new(ApiContext { system: call.system.clone(), item: call.item.clone(), ..context });
    let (result, memory) = match shared.sandbox(call.script.libraries, &context) {
        Ok(sandbox) => {
            let result = run_in_sandbox(&context, &sandbox, call).await;
            meter.finish();
            (result, meter.memory())
        }
        Err(error) => (Err(describe_error(&error, &context)), 0),
    };
    let wall = start.elapsed();
    CallReport { result, wall, cpu: meter.cpu(), overrun: meter.overrun(), memory, steps: meter.steps() }
}

async fn run_in_sandbox(
    context: &ApiContext,
    sandbox: &Sandbox,
    call: &ScriptCall,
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
        let item = match &call.own {
            Some(own) => Value::Table(json::object(&sandbox.lua, own, meter)?),
            None => Value::String(sandbox.lua.create_string(&call.item)?),
        };
        let config = config_table(sandbox, call)?;
        let globals = globals_table(shared, sandbox, call)?;
        Ok((chunk, call.hook.name(), call.hook.is_optional(), item, config, globals))
    };
    // Not a Lua thread of our own: dropping this future also drops the futures that it awaits
    // within the state.
    let future =
        sandbox.run.call_async::<(Option<bool>, Option<LuaString>, bool)>(arguments().map_err(describe)?);
    let future = MeteredCall { call: future, meter: Arc::clone(meter), lua: sandbox.lua.clone() };
    let result = tokio::time::timeout_at(meter.deadline().into(), future).await;
    match result {
        // A script that was stopped counts as stopped, whatever it returns.
        Ok(result) if meter.stop_reason().is_none() => {
            let (verdict, why, is_absent) = result.map_err(describe)?;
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

fn config_table(sandbox: &Sandbox, call: &ScriptCall) -> mlua::Result<Table> {
    let table = json::object(&sandbox.lua, &call.config, &sandbox.meter)?;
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
    table.raw_set("action", call.hook.name())?;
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
        mlua::Error::RuntimeError(text) => prefix_with_file(text, file),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A waiting state owns the future that it awaits, and this future refers to the state. Both
    /// must still be freed.
    #[test]
    fn the_state_of_a_call_is_freed() {
        let mut scripts = Scripts::default();
        for (name, text) in [
            ("ends", "return true"),
            ("fails", "error('x')"),
            ("sleeps", "flip.sleep(60000)"),
            ("runs", "flip.exec('/bin/sleep', {'60'})"),
            ("spins", "while true do end"),
            ("sorts", "table.sort({3, 2, 1}, function() while true do end end)"),
        ] {
            scripts.add(Script::compile(name, "t.lua", text.as_bytes()).unwrap());
        }
        let names: Vec<_> = ["ends", "fails", "sleeps", "runs", "spins", "sorts"].to_vec();
        let engine = Engine::new(EngineSetup { scripts, ..EngineSetup::new("a") }).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for name in names {
            let script = engine.script(name).unwrap();
            let call = ScriptCall {
                timeout: Duration::from_millis(50),
                ..ScriptCall::new(&script, ScriptHook::Alive, "s", "x")
            };
            runtime.block_on(engine.call(call));
            // The task that ran it drops its reference after it has answered.
            let start = Instant::now();
            while Arc::strong_count(&engine.shared) > 1 {
                assert!(start.elapsed() < Duration::from_secs(10), "{name}: its state is still there");
                std::thread::yield_now();
            }
        }
    }
}
