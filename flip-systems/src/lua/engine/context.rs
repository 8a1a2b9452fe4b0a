//! The data that all calls of an engine share, and the limits on how many run at a time. The
//! *engine* runs the Lua scripts of the config, and a *call* is one run of a script's hook, such as
//! `observe`.
//!
//! A *recording* is a file of HTTP responses and program outputs, with which `flip hook run` tests
//! a script without its provider. While a recording is *replayed*, pauses are skipped.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use flip_core::config::HookContext;
use flip_runtime::os::lock;
use mlua::StdLib;
use tokio::sync::Semaphore;

use super::{CallReport, EngineSetup, ScriptCall, ScriptHook, ScriptOutcome};
use crate::ip::ScriptAddresses;
use crate::linux::mark::HostMark;
use crate::lua::api::ApiContext;
use crate::lua::api::cache::Cache;
use crate::lua::api::locks::LockTable;
use crate::lua::api::state::StateStore;
use crate::lua::call::{self, Attempt, EntryPoint};
use crate::lua::group::Groups;
use crate::lua::host::{Host, Log, ScriptLogLevel, ScriptLogLine};
use crate::lua::limits::{self, ScriptLimits};
use crate::lua::recording::Recording;
use crate::lua::sandbox::{self, Sandbox};
use crate::lua::script::{Script, Scripts};
use crate::process::launcher::Launcher;

tokio::task_local!(static RESOURCE_CONTEXT: HookContext);

/// Runs work for one resource of a group, within a call that has its permit already. Its programs
/// run outside the sandbox if the resource or its system asks for that.
pub(in crate::lua) fn as_resource<F: Future>(
    context: HookContext,
    work: F,
) -> impl Future<Output = F::Output> {
    RESOURCE_CONTEXT.scope(context, work)
}

/// Everything that calls share.
pub(in crate::lua) struct EngineContext {
    pub(in crate::lua) host: Arc<dyn Host>,
    pub(in crate::lua) log: Arc<dyn Log>,
    pub(in crate::lua) limits: ScriptLimits,
    /// The questions that have been answered with true, each by its script and its function.
    affirmed: Mutex<BTreeSet<(String, &'static str)>>,
    /// The id of this server.
    pub(in crate::lua) node: String,
    pub(in crate::lua) measure_cpu: bool,
    /// The mark of the addresses that scripts add, if no node runs them.
    pub(in crate::lua) siblings: usize,
    pub(super) mark: OnceLock<Weak<HostMark>>,
    /// The names of the systems with `"context": "host"`.
    pub(in crate::lua) host_systems: Mutex<BTreeSet<String>>,
    addresses: OnceLock<Result<ScriptAddresses, String>>,
    /// The bytecode of `prelude.luau`, flip's own Lua code that sets up each new Lua interpreter.
    prelude: Vec<u8>,
    call_permits: Semaphore,
    /// Separate, so that calls of `observe` that hang hold up no other hook.
    observe_permits: Semaphore,
    pub(in crate::lua) cache: Cache,
    pub(in crate::lua) locks: LockTable,
    /// The values that scripts keep from call to call (`flip.state` and `flip.item_state`).
    pub(in crate::lua) state: StateStore,
    pub(in crate::lua) groups: Groups,
    /// The scripts for new calls; running calls keep theirs.
    pub(super) scripts: RwLock<Scripts>,
    /// The directory at which relative paths begin.
    config_dir: Option<PathBuf>,
    /// The sum of the pauses that were skipped because answers are replayed.
    skipped_time: Mutex<Duration>,
    /// The answers that replace the network, or are copied from it.
    pub(in crate::lua) recording: OnceLock<Arc<Recording>>,
}

impl EngineContext {
    pub(in crate::lua) fn has_affirmed(&self, call: &ScriptCall) -> bool {
        lock(&self.affirmed).contains(&(call.script.name.clone(), call.hook.name()))
    }

    pub(in crate::lua) fn note_affirmed(&self, call: &ScriptCall) {
        lock(&self.affirmed).insert((call.script.name.clone(), call.hook.name()));
    }

    pub(in crate::lua) fn new(setup: &EngineSetup) -> mlua::Result<Self> {
        Ok(Self {
            host: Arc::clone(&setup.host),
            affirmed: Mutex::default(),
            log: Arc::clone(&setup.log),
            limits: setup.limits,
            node: setup.node.clone(),
            measure_cpu: setup.account,
            siblings: setup.siblings,
            mark: OnceLock::new(),
            host_systems: Mutex::default(),
            addresses: OnceLock::new(),
            prelude: sandbox::compile_prelude()?,
            call_permits: Semaphore::new(limits::MAX_CONCURRENT_CALLS),
            observe_permits: Semaphore::new(limits::MAX_CONCURRENT_OBSERVATIONS),
            cache: Cache::default(),
            locks: LockTable::default(),
            state: StateStore::default(),
            groups: Groups::default(),
            scripts: RwLock::new(setup.scripts.clone()),
            config_dir: setup.scripts.config_dir().map(PathBuf::from),
            skipped_time: Mutex::default(),
            recording: OnceLock::new(),
        })
    }

    pub(in crate::lua) fn script(&self, name: &str) -> Option<Arc<Script>> {
        self.scripts.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Returns the addresses for `flip.ip`, which are opened when a script first uses them.
    pub(in crate::lua) fn addresses(&self) -> Result<&ScriptAddresses, String> {
        let open = || {
            let claimed = self.mark.get().and_then(Weak::upgrade).map(|mark| mark.claim()).transpose();
            ScriptAddresses::open(claimed.map_err(|error| error.to_string())?.unwrap_or(self.siblings))
        };
        self.addresses.get_or_init(open).as_ref().map_err(Clone::clone)
    }

    /// Returns the way to start the programs of a system's scripts.
    pub(in crate::lua) fn launcher(&self, system: &str) -> Launcher {
        let is_on_host = lock(&self.host_systems).contains(system)
            || RESOURCE_CONTEXT.try_with(|context| *context == HookContext::Host).unwrap_or(false);
        Launcher::new(system, if is_on_host { HookContext::Host } else { HookContext::Daemon })
    }

    /// Runs a call once, as soon as it gets a permit. `spent` is the part of its timeout that
    /// earlier attempts have used.
    pub(super) async fn execute(
        self: &Arc<Self>,
        call: &ScriptCall,
        entry: &EntryPoint,
        spent: Duration,
    ) -> Attempt {
        let permits =
            if call.hook == ScriptHook::Observe { &self.observe_permits } else { &self.call_permits };
        // Calls that each waited for a second permit could block each other. The semaphores are
        // never closed.
        let has_permit = RESOURCE_CONTEXT.try_with(|_| ()).is_ok();
        let _permit = if has_permit { None } else { Some(permits.acquire().await) };
        call::execute(self, call, entry, spent).await
    }

    /// Runs a call, and repeats it after a pause for as long as the script ends with `flip.later`.
    /// The attempts and pauses share the call's timeout.
    pub(in crate::lua) async fn execute_with_retries(
        self: &Arc<Self>,
        call: &ScriptCall,
        entry: &EntryPoint,
    ) -> Attempt {
        let mut spent = Duration::ZERO;
        let mut previous = None;
        loop {
            let attempt = self.execute(call, entry, spent).await;

            // The last attempt may get only moments. Then the script's reason for waiting explains
            // the failure, and the line at which the deadline has stopped it does not.
            let CallReport { result, wall, .. } = &attempt.report;
            let is_cut_short = result.is_err() && spent + *wall >= call.timeout && *wall < spent;
            if is_cut_short && let Some(previous) = previous {
                return previous;
            }

            let Some(delay) = attempt.retry_after else { return attempt };
            let Ok(ScriptOutcome::No(why)) = &attempt.report.result else { return attempt };

            spent += attempt.report.wall + delay;
            if spent >= call.timeout || self.has_diverged_from_recording() {
                return attempt;
            }

            self.log.line(&ScriptLogLine {
                level: ScriptLogLevel::Debug,
                script: &call.script.file,
                system: &call.system,
                item: &call.item,
                text: &format!("{why}; calling it again in {} ms", delay.as_millis()),
            });
            self.sleep(delay).await;
            previous = Some(attempt);
        }
    }

    fn has_diverged_from_recording(&self) -> bool {
        self.recording.get().is_some_and(|recording| recording.has_diverged())
    }

    /// Waits, unless recorded answers stand in for the network.
    pub(in crate::lua) async fn sleep(&self, pause: Duration) {
        match self.replay() {
            Some(_) => *lock(&self.skipped_time) += pause,
            None => tokio::time::sleep(pause).await,
        }
    }

    /// Returns the present time, against which the values in `state` expire. It includes the pauses
    /// that were skipped.
    pub(in crate::lua) fn now(&self) -> Instant {
        Instant::now() + *lock(&self.skipped_time)
    }

    /// Returns the recorded answers, if they stand in for the network and for programs.
    pub(in crate::lua) fn replay(&self) -> Option<&Recording> {
        self.recording.get().map(Arc::as_ref).filter(|recording| recording.is_replay())
    }

    /// Resolves a relative path against the directory of the config.
    pub(in crate::lua) fn resolve_path(&self, path: PathBuf) -> PathBuf {
        self.config_dir.as_ref().map(|dir| dir.join(&path)).unwrap_or(path)
    }

    /// Creates a new Lua interpreter for one script.
    pub(in crate::lua) fn sandbox(
        &self,
        libraries: StdLib,
        context: &Arc<ApiContext>,
    ) -> mlua::Result<Sandbox> {
        Sandbox::new(&self.prelude, &self.limits, libraries, context)
    }
}
