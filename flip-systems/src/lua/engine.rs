//! Runs the hooks of scripts. Each call gets a new Lua state, and runs on the engine's own threads.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use flip_core::config::Config;
use flip_core::internal::SystemValidator;
use flip_runtime::os::lock;
use mlua::StdLib;
use serde_json::Map;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::api::ApiContext;
use super::api::cache::Cache;
use super::api::state::StateStore;
use super::call::{self, Attempt, EntryPoint};
use super::host::{Host, Log, NullHost, ScriptLogLevel, ScriptLogLine, TracingLog};
use super::limits::{self, ScriptLimits};
use super::recording::Recording;
use super::sandbox::{self, Sandbox};
use super::script::{Script, Scripts};
use super::validation;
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
    pub(super) const fn is_optional(self) -> bool {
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
    call_permits: Semaphore,
    /// Separate, so that calls of `observe` that hang hold up no other hook.
    observe_permits: Semaphore,
    pub(super) cache: Cache,
    pub(super) state: StateStore,
    /// The directory at which relative paths begin.
    config_dir: Option<PathBuf>,
    /// The sum of the pauses that were skipped because answers are replayed.
    skipped_time: Mutex<Duration>,
    /// The answers that replace the network, or are copied from it.
    pub(super) recording: OnceLock<Arc<Recording>>,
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
    reloads: watch::Sender<()>,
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
        Ok(Self {
            runtime: Some(runtime),
            shared,
            scripts: RwLock::new(setup.scripts),
            reloads: watch::Sender::default(),
        })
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
        self.reloads.send_replace(());
    }

    /// Returns a channel that changes whenever the scripts are replaced.
    pub(super) fn reloads(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Returns the function by which a node asks the current scripts whether they accept an edit.
    pub(crate) fn validator(self: &Arc<Self>) -> SystemValidator {
        let engine = Arc::clone(self);
        Arc::new(move |system| validation::validate(system, |name| engine.script(name)))
    }

    pub(super) fn clear_item_state(&self, system: &str, item: &str) {
        self.shared.state.clear_item(system, item);
    }

    /// Passes all HTTP requests and programs of scripts through a recording. Only the first call has an effect.
    #[doc(hidden)]
    pub fn set_recording(&self, recording: Arc<Recording>) {
        self.shared.recording.get_or_init(|| recording);
    }

    /// Runs a call. If the script asks for it (`flip.later`), it is called again until its timeout is
    /// over. Dropping the future cancels it, and kills all processes that it started.
    pub fn call(&self, call: ScriptCall) -> impl Future<Output = CallReport> + Send + use<> {
        self.call_at(call, EntryPoint::Hook)
    }

    pub(super) fn call_at(
        &self,
        call: ScriptCall,
        entry: EntryPoint,
    ) -> impl Future<Output = CallReport> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        let attempt = self.run(async move {
            let mut spent = Duration::ZERO;
            let has_diverged = || shared.recording.get().is_some_and(|it| it.has_diverged());
            loop {
                let attempt = shared.execute(&call, &entry).await;
                spent += attempt.report.wall + attempt.retry_after.unwrap_or_default();
                match (attempt.retry_after, &attempt.report.result) {
                    (Some(delay), Ok(ScriptOutcome::No(why))) if spent < call.timeout && !has_diverged() => {
                        let ScriptCall { script, system, item, .. } = &call;
                        let text = &format!("{why}; calling it again in {} ms", delay.as_millis());
                        shared.log.line(&ScriptLogLine {
                            level: ScriptLogLevel::Debug,
                            script: &script.file,
                            system,
                            item,
                            text,
                        });
                        shared.sleep(delay).await;
                    }
                    _ => return attempt,
                }
            }
        });
        Box::pin(async move { attempt.await.report })
    }

    /// Like [`Engine::call`], but leaves it to the caller to call the script again.
    pub(super) fn call_once(
        &self,
        call: ScriptCall,
        entry: EntryPoint,
    ) -> impl Future<Output = Attempt> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        self.run(async move { shared.execute(&call, &entry).await })
    }

    fn run<F: Future<Output = Attempt> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Attempt> + Send + use<F> {
        // Dropping the set aborts its task.
        let mut task = JoinSet::new();
        if let Some(runtime) = &self.runtime {
            task.spawn_on(with_token(fencing_token(), work), runtime.handle());
        }
        async move {
            let why = match task.join_next().await {
                Some(Ok(attempt)) => return attempt,
                Some(Err(error)) => format!("internal error: {error}"),
                None => "flip is shutting down".to_owned(),
            };
            let zero = Duration::ZERO;
            let report =
                CallReport { result: Err(why), wall: zero, cpu: zero, overrun: zero, memory: 0, steps: 0 };
            Attempt { report, retry_after: None, values: serde_json::Value::Null }
        }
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
            call_permits: Semaphore::new(limits::MAX_CONCURRENT_CALLS),
            observe_permits: Semaphore::new(limits::MAX_CONCURRENT_OBSERVATIONS),
            cache: Cache::default(),
            state: StateStore::default(),
            config_dir: setup.scripts.config_dir().map(PathBuf::from),
            skipped_time: Mutex::default(),
            recording: OnceLock::new(),
        })
    }

    async fn execute(self: &Arc<Self>, call: &ScriptCall, entry: &EntryPoint) -> Attempt {
        let permits =
            if call.hook == ScriptHook::Observe { &self.observe_permits } else { &self.call_permits };
        // The semaphores are never closed.
        let _permit = permits.acquire().await;
        call::execute(self, call, entry).await
    }

    /// Waits, unless recorded answers stand in for the network.
    pub(super) async fn sleep(&self, pause: Duration) {
        match self.replay() {
            Some(_) => *lock(&self.skipped_time) += pause,
            None => tokio::time::sleep(pause).await,
        }
    }

    /// Returns the time by which values of the state expire. It includes the pauses that were skipped.
    pub(super) fn now(&self) -> Instant {
        Instant::now() + *lock(&self.skipped_time)
    }

    /// Returns the recorded answers, if they stand in for the network and for programs.
    pub(super) fn replay(&self) -> Option<&Recording> {
        self.recording.get().map(Arc::as_ref).filter(|recording| recording.is_replay())
    }

    /// Lets a relative path begin at the config. If it exists only in the working directory, it stays as
    /// it is, because earlier releases looked there.
    pub(super) fn resolve_path(&self, path: PathBuf) -> PathBuf {
        let Some(dir) = self.config_dir.as_ref().filter(|_| path.is_relative()) else { return path };
        let beside_config = dir.join(&path);
        if !beside_config.exists() && path.exists() { path } else { beside_config }
    }

    /// Creates a new state for one script.
    pub(super) fn sandbox(&self, libraries: StdLib, context: &Arc<ApiContext>) -> mlua::Result<Sandbox> {
        Sandbox::new(&self.prelude, &self.limits, libraries, context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A waiting state owns the future that it awaits, and this future refers to the state. Both
    /// must still be freed.
    #[test]
    #[ignore = "system"]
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
