//! The daemon's side of the [hook guard](crate::guard): keeps a record of each `drop` item that a
//! script or a program may have brought up, and sends the heartbeats.

mod durations;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::{Config, DEFAULT_LEASE_TTL, IsolationPolicy, ReleaseMechanism};
use flip_core::event::{ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::lease::{LeaseTerm, guard_heartbeat_interval};
use flip_core::{HookAction, HookCall, Node, Time};
use flip_systems::internal::{HookMark, SavedEngine, SavedItem, UnitSandbox, clock};
use flip_systems::lua::Engine;
use flip_systems::system::HookFuture;
use tokio::sync::watch;

use self::durations::SlowDowns;
use self::writer::FileWriter;
use crate::cli::LogFormat;
use crate::guard::files::{GuardFiles, ItemRecord, LeaseFile};
use crate::guard::{encode_heartbeat, spawn_for_daemon};
use crate::shared::lock;

/// How long `alive` waits for its record. A disk that hangs must not keep items from starting.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the guard of the previous daemon, and removes the records that are left. Returns those
/// of their items that the `observe` of this start might miss.
pub fn take_leftovers(server_dir: &Path, config: &Config) -> io::Result<Vec<ItemRef>> {
    let files = GuardFiles::new(server_dir);
    if files.recorded_items().is_empty() {
        return Ok(Vec::new());
    }

    tracing::info!("the previous daemon has left items up: waiting for its guard, if that still runs");
    let _lock = files.lock()?;
    let is_same_boot = matches!(files.read_daemon(), Ok(Some(_)));
    let has_lease = files.read_lease().is_some_and(|term| clock::now() < term.until);

    let positions: BTreeMap<_, _> = guardable_items(config).collect();
    let mut leftovers = Vec::new();
    for id in files.recorded_items() {
        if is_same_boot && let Ok(record) = files.read_item(id) {
            record.unfinished.iter().for_each(HookMark::kill_processes);
            // Only a `down` disarms the watchdog.
            let needs_down = record.needs_watchdog || record.skips_observe(has_lease);
            leftovers.extend(positions.get(&id).filter(|_| needs_down));
        }
        files.remove_item(id)?;
    }
    Ok(leftovers)
}

/// Returns the `drop` items of the systems that may have scripts or programs.
fn guardable_items(config: &Config) -> impl Iterator<Item = (ItemId, ItemRef)> {
    let systems = config.systems.iter().enumerate().filter(|(_, spec)| spec.has_script());
    systems.flat_map(|(system, spec)| {
        let leased =
            spec.items.iter().enumerate().filter(|(_, item)| item.policy.isolated == IsolationPolicy::Drop);
        leased.map(move |(item, spec)| (spec.id, ItemRef { system, item }))
    })
}

/// The connection to the guard. Clones share their state.
#[derive(Clone)]
pub struct HookGuard(Arc<Mutex<GuardState>>);

struct GuardState {
    files: GuardFiles,
    writer: FileWriter,
    engine: Arc<Engine>,
    reloads: watch::Receiver<()>,
    log: LogFormat,
    items: BTreeMap<ItemId, GuardedItem>,
    slow_downs: SlowDowns,
    /// Locked from the first record on.
    lease_file: Option<Arc<LeaseFile>>,
    written_lease: Option<LeaseTerm>,
    process: Option<GuardProcess>,
    start_error: Option<io::Error>,
    /// None while there is nothing to guard.
    next_heartbeat: Option<Time>,
}

struct GuardedItem {
    at: ItemRef,
    record: ItemRecord,
}

struct GuardProcess {
    heartbeats: UnixStream,
    /// The last deadline that it has got.
    deadline: Option<Time>,
}

impl HookGuard {
    pub fn new(server_dir: &Path, engine: Arc<Engine>, log: LogFormat) -> Self {
        let files = GuardFiles::new(server_dir);
        let mut reloads = engine.reloads();
        reloads.mark_changed();

        Self(Arc::new(Mutex::new(GuardState {
            writer: FileWriter::start(files.clone()),
            slow_downs: SlowDowns::new(files.read_durations()),
            files,
            engine,
            reloads,
            log,
            items: BTreeMap::new(),
            lease_file: None,
            written_lease: None,
            process: None,
            start_error: None,
            next_heartbeat: None,
        })))
    }

    /// Records the item of a hook before the hook runs, and its result afterwards.
    pub fn wrap_hook(
        &self,
        node: &Node,
        config: &Config,
        call: &HookCall,
        mark: HookMark,
        hook: HookFuture,
    ) -> HookFuture {
        let spec = &config.systems[call.item.system].items[call.item.item];
        if call.action == HookAction::Announce || spec.policy.isolated != IsolationPolicy::Drop {
            return hook;
        }

        let id = spec.id;
        let mut state = lock(&self.0);
        let Some(item) = SavedItem::of(config, call.item, &state.engine, node.fencing_token(id)) else {
            return hook;
        };
        let stop = state.stop_of(node, id, call.item);
        let was_up = state.items.get(&id).is_some_and(|item| item.record.unfinished.is_none());
        state.record(
            id,
            call.item,
            ItemRecord { item, unfinished: Some(mark), stop, needs_watchdog: spec.needs_watchdog },
        );

        let guard = self.clone();
        let HookCall { action, reason, .. } = *call;
        Box::pin(async move {
            if action == HookAction::Alive {
                let written = lock(&guard.0).writer.flush();
                let _ = tokio::time::timeout(RECORD_TIMEOUT, written).await;
                return hook.await.inspect(|()| lock(&guard.0).record_up(id));
            }

            let began = clock::now();
            let result = hook.await;
            // A lost lease cuts the stop short. After any other failure, a longer lease is no remedy.
            let is_measured = result.is_ok() || reason == Reason::LeaseLost;
            let is_whole_stop = was_up && reason != Reason::LeaseLost;

            let mut state = lock(&guard.0);
            if is_measured
                && let Some(durations) = state.slow_downs.record(id, clock::now().since(began), is_whole_stop)
            {
                state.writer.queue(move |files| files.write_durations(&durations));
            }
            result.inspect(|()| state.forget(id))
        })
    }

    /// Follows a new config, in which items may have other positions or have become `drop`.
    pub fn reconfigure(&self, node: &Node, config: &Config) {
        let mut state = lock(&self.0);
        let mut obsolete: BTreeSet<_> = state.items.keys().copied().collect();
        for (id, at) in guardable_items(config).filter(|(_, at)| may_be_up(node, *at)) {
            let Some(item) = SavedItem::of(config, at, &state.engine, node.fencing_token(id)) else {
                continue;
            };
            let unfinished = state.items.get(&id).and_then(|known| known.record.unfinished.clone());
            let stop = state.stop_of(node, id, at);
            let needs_watchdog = config.systems[at.system].items[at.item].needs_watchdog;
            state.record(id, at, ItemRecord { item, unfinished, stop, needs_watchdog });
            obsolete.remove(&id);
        }

        for id in obsolete {
            state.forget(id);
        }
    }

    /// Sends the heartbeat if it is due.
    pub fn tick(&self, node: &Node, now: Time) {
        let mut state = lock(&self.0);
        if state.next_heartbeat.is_some_and(|due| due <= now) {
            state.heartbeat(node, now);
        }
    }

    pub fn next_deadline(&self) -> Option<Time> {
        lock(&self.0).next_heartbeat
    }

    /// Returns why an item may not be down when its lease ends.
    pub fn problem(&self, config: &Config) -> Option<String> {
        let state = lock(&self.0);
        let cannot_start = state.start_error.as_ref().map(|error| format!("cannot start the guard: {error}"));
        let failure = cannot_start.or_else(|| state.writer.problem()).filter(|_| !state.items.is_empty());
        failure.or_else(|| state.slow_downs.problem(config))
    }

    /// Says for each item with a `stop_timeout` how its last stop here fits that, by `system/item`.
    pub fn describe_last_stops(&self, config: &Config) -> BTreeMap<String, String> {
        lock(&self.0).slow_downs.describe_last_stops(config)
    }

    /// Ends the heartbeats, and waits until the files are up to date. Call it when the node has left.
    pub async fn finish(&self) {
        let written = {
            let mut state = lock(&self.0);
            state.send_deadline(None);
            state.writer.flush()
        };
        let _ = tokio::time::timeout(RECORD_TIMEOUT, written).await;
    }
}

pub(super) fn may_be_up(node: &Node, at: ItemRef) -> bool {
    !matches!(node.item_state(at), ItemState::Standby | ItemState::Failing)
}

impl GuardState {
    fn record(&mut self, id: ItemId, at: ItemRef, record: ItemRecord) {
        let known = self.items.insert(id, GuardedItem { at, record: record.clone() });
        if known.is_none_or(|known| known.record != record) {
            self.save_scripts_if_changed();
            self.writer.queue(move |files| files.write_item(id, &record));
        }
        // The first heartbeat is sent in this turn of the loop, and so before the hook begins.
        self.next_heartbeat.get_or_insert(Time::ZERO);
    }

    /// Returns the time to stop of an item's lease, or of its last one.
    fn stop_of(&self, node: &Node, id: ItemId, at: ItemRef) -> Option<Duration> {
        node.lease_term(at).map_or_else(|| self.items.get(&id)?.record.stop, |term| term.stop)
    }

    /// An edit changes that time only when the voters have granted the item again.
    fn update_stop_times(&mut self, node: &Node) {
        let mut changed = Vec::new();
        for (id, GuardedItem { at, record }) in &self.items {
            let stop = self.stop_of(node, *id, *at);
            if stop != record.stop {
                changed.push((*id, *at, ItemRecord { stop, ..record.clone() }));
            }
        }
        changed.into_iter().for_each(|(id, at, record)| self.record(id, at, record));
    }

    fn record_up(&mut self, id: ItemId) {
        if let Some(GuardedItem { at, record }) = self.items.get(&id) {
            let mut item = record.item.clone();
            item.update_notes(&self.engine);
            self.record(id, *at, ItemRecord { item, unfinished: None, ..*record });
        }
    }

    fn forget(&mut self, id: ItemId) {
        self.items.remove(&id);
        self.writer.queue(move |files| files.remove_item(id));
    }

    fn save_scripts_if_changed(&mut self) {
        if self.reloads.borrow_and_update().has_changed() {
            let engine = SavedEngine::of(&self.engine);
            self.writer.queue(|files| files.write_daemon(engine, UnitSandbox::is_declared()));
        }
    }

    fn heartbeat(&mut self, node: &Node, now: Time) {
        // `flip confirm-released` releases an item without a hook.
        let released = self.items.iter().filter(|(_, item)| !may_be_up(node, item.at));
        for id in released.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.forget(id);
        }
        if self.writer.take_due_retry(now) {
            self.rewrite_files();
        }
        self.update_stop_times(node);
        self.save_scripts_if_changed();
        self.start_error = self.keep_process_running().err();

        // An address with `via` is silenced by the fence, so it is no reason to kill the daemon.
        let config = node.config();
        let by_hook = self
            .items
            .values()
            .filter(|item| config.systems[item.at.system].release == ReleaseMechanism::Hook);
        let terms = by_hook.filter_map(|item| node.lease_term(item.at)).filter(|term| now < term.until);
        let first_to_end = terms.clone().min();
        self.send_deadline(terms.map(|term| term.guard_deadline(now)).min());

        if let Some((term, file)) = first_to_end.zip(self.lease_file.clone())
            && self.written_lease.replace(term) != Some(term)
        {
            self.writer.queue(move |_| file.write(term));
        }

        let interval = guard_heartbeat_interval(first_to_end.map_or(DEFAULT_LEASE_TTL, |term| term.length));
        self.next_heartbeat = (!self.items.is_empty()).then(|| now + interval);
    }

    fn rewrite_files(&mut self) {
        self.reloads.mark_changed();
        for (id, GuardedItem { at, record }) in std::mem::take(&mut self.items) {
            self.record(id, at, record);
        }
    }

    fn keep_process_running(&mut self) -> io::Result<()> {
        if let Some(process) = &mut self.process {
            // The guard sends nothing, so its socket is readable only after its end.
            if process.heartbeats.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return Ok(());
            }
            tracing::warn!("the hook guard has ended: starting another one");
            self.process = None;
        }

        let lease_file = match &self.lease_file {
            Some(file) => file,
            None => self.lease_file.insert(Arc::new(self.files.lock()?)),
        };
        let heartbeats = spawn_for_daemon(&self.files, lease_file, self.log)?;
        self.process = Some(GuardProcess { heartbeats, deadline: None });
        Ok(())
    }

    fn send_deadline(&mut self, deadline: Option<Time>) {
        // After a failure, the next heartbeat tries again.
        if let Some(process) = &mut self.process
            && process.deadline != deadline
            && process.heartbeats.write_all(&encode_heartbeat(deadline)).is_ok()
        {
            process.deadline = deadline;
        }
    }
}
