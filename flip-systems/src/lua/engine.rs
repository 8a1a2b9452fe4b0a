//! Runs the hooks of scripts. Each call gets a new Lua state, and runs on the engine's own threads.
//!
//! `LuaSystem`, pools, `post` hooks and health checks describe a call as a `ScriptCall`, and get a
//! `CallReport` back. The `Engine` has the threads and the current scripts. What the calls share,
//! such as the cache, is in `context.rs`, and `call.rs` runs a single call.

mod context;

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use flip_core::config::{Config, HookContext};
use flip_core::internal::ScriptRules;
use flip_runtime::os::lock;
use serde_json::Map;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) use self::context::{EngineContext, as_resource};
use super::call::{Attempt, EntryPoint};
use super::group::Groups;
use super::host::{Host, Log, NullHost, TracingLog};
use super::limits::ScriptLimits;
use super::recording::Recording;
use super::script::{Script, Scripts};
use super::validation;
use crate::linux::mark::HostMark;
use crate::process::hook_run::HookRun;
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
    /// The item's own entry in the config, if that has settings for the hooks, or the entry for one
    /// of its addresses. The script then gets this table as its argument `item`, instead of the
    /// item's name.
    pub own: Option<Map<String, serde_json::Value>>,
    /// The `config` of the cluster, of the system and of this server, merged so that later ones
    /// win. The keys of `own` are added when the call runs.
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

/// The parts from which an engine is built.
pub struct EngineSetup {
    /// The id of this server, as `flip.node`.
    pub node: String,
    /// How many servers before this one in the config have the same IP address, and so share its
    /// host. It is passed on to `ScriptAddresses`, through which scripts manage addresses.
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
        if let Some(mib) = config.lua.memory_mib {
            limits.memory = (mib as usize) << 20;
        }
        if let Some(steps) = config.lua.steps {
            limits.steps = steps;
        }

        Self { siblings: config.position_on_host(), scripts, limits, ..Self::new(&config.my().id) }
    }
}

/// Runs scripts on threads of its own, so that none delays the caller. Dropping it cancels all
/// calls.
pub struct Engine {
    /// Set until the engine is dropped.
    runtime: Option<Runtime>,
    pub(super) shared: Arc<EngineContext>,
    /// Signals that the scripts were replaced. The tasks that call a script's `preflight`, its test
    /// of whether this server could take an item over, then repeat that test.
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
    /// Starts the threads: one for each processor, but at least 2 and at most 16.
    ///
    /// # Errors
    /// When threads cannot be started.
    pub fn new(setup: EngineSetup) -> std::io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 16);
        let log = flip_runtime::internal::LogQueue::current();
        let runtime = Builder::new_multi_thread()
            .on_thread_start(move || log.attach_thread())
            .worker_threads(threads)
            .thread_name("flip-lua")
            .enable_all()
            .build()?;
        let context = EngineContext::new(&setup).map_err(|error| std::io::Error::other(error.to_string()))?;

        Ok(Self { runtime: Some(runtime), shared: Arc::new(context), reloads: watch::Sender::default() })
    }

    /// Lets scripts add addresses under the mark of a node.
    pub(crate) fn use_mark(&self, mark: &Arc<HostMark>) {
        self.shared.mark.get_or_init(|| Arc::downgrade(mark));
    }

    /// Returns the current script of this name.
    #[must_use]
    pub fn script(&self, name: &str) -> Option<Arc<Script>> {
        self.shared.script(name)
    }

    /// Returns the current scripts.
    #[must_use]
    pub fn scripts(&self) -> Scripts {
        self.shared.scripts.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces all scripts at once. Running calls finish with the version that they began with,
    /// and plugins keep theirs ([`Plugins::reload`](super::Plugins::reload)).
    pub fn replace(&self, scripts: Scripts) {
        *self.shared.scripts.write().unwrap_or_else(PoisonError::into_inner) = scripts;
        self.reloads.send_replace(());
    }

    /// Runs the programs of scripts in the context that this config gives their system.
    #[doc(hidden)]
    pub fn set_contexts(&self, config: &Config) {
        let on_host = config.systems.iter().filter(|system| system.hooks.context == HookContext::Host);
        *lock(&self.shared.host_systems) = on_host.map(|system| system.name.clone()).collect();
        self.shared.groups.configure(config);
    }

    /// Returns the state of the items that are groups of resources.
    #[doc(hidden)]
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.shared.groups
    }

    /// Returns a channel that changes whenever the scripts are replaced.
    #[doc(hidden)]
    pub fn reloads(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Returns the means by which a node asks the current scripts about a change of the config.
    pub(crate) fn rules(self: &Arc<Self>) -> Arc<dyn ScriptRules> {
        let engine = Arc::clone(self);
        validation::rules(move |name| engine.script(name))
    }

    pub(super) fn clear_item_state(&self, system: &str, item: &str) {
        self.shared.state.clear_item(system, item);
    }

    /// Passes all HTTP requests and programs of scripts through a recording. Only the first call
    /// has an effect.
    #[doc(hidden)]
    pub fn set_recording(&self, recording: Arc<Recording>) {
        self.shared.recording.get_or_init(|| recording);
    }

    /// Runs a call. If the script asks for it (`flip.later`), it is called again until its timeout
    /// is over. Dropping the future cancels it, and kills all processes that it started.
    pub fn call(&self, call: ScriptCall) -> impl Future<Output = CallReport> + Send + use<> {
        self.call_entry_point(call, EntryPoint::Hook)
    }

    /// Like `call`, but `entry` can select a function that is no `ScriptHook`, such as `preflight`.
    pub(super) fn call_entry_point(
        &self,
        call: ScriptCall,
        entry: EntryPoint,
    ) -> impl Future<Output = CallReport> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        let attempt = self.spawn_call(async move { shared.execute_with_retries(&call, &entry).await });
        Box::pin(async move { attempt.await.report })
    }

    /// Like [`Engine::call`], but leaves it to the caller to call the script again.
    pub(super) fn call_once(
        &self,
        call: ScriptCall,
        entry: EntryPoint,
    ) -> impl Future<Output = Attempt> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        self.spawn_call(async move { shared.execute(&call, &entry, Duration::ZERO).await })
    }

    /// Starts a call at once, on the engine's threads. Dropping the returned future cancels it.
    fn spawn_call<F: Future<Output = Attempt> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Attempt> + Send + use<F> {
        // Dropping the set aborts its task.
        let mut task = JoinSet::new();
        if let Some(runtime) = &self.runtime {
            // The fencing token and the run are task-local, so they have to be handed on.
            task.spawn_on(with_token(fencing_token(), HookRun::inherit(work)), runtime.handle());
        }

        async move {
            let why = match task.join_next().await {
                Some(Ok(attempt)) => return attempt,
                Some(Err(error)) => format!("internal error: {error}"),
                None => "flip is shutting down".to_owned(),
            };
            Attempt::failed(why)
        }
    }

    /// Runs a future in the background, on the engine's threads.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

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
