//! Connects the node with its surroundings: the log, plugins, the state dir, the service manager,
//! and watchers of the status.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flip_core::event::Event;
use flip_core::hint::OperatorHint;
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::stored::{StoredKeys, StoredMarks};
use flip_core::{Node, Time};
use flip_systems::clock;
use flip_systems::flip::{Program, Question, Stored};
use flip_systems::lua::Plugins;
use tokio::sync::watch;

use super::api::Snapshot;
use super::disk::Disk;
use super::farewell::Farewell;
use super::federation::Federation;
use super::host::FoundProblems;
use super::log::Log;
use super::moved::MovedMembers;
use super::outages::Recorder;
use super::plugin_events::plugin_event;
use super::pool::Troubles;
use super::privileges::Kept;
use super::reload::FileKey;
use super::state::{State, Writer};
use super::status_throttle::StatusThrottle;
use super::thaw;
use crate::shared::service::Service;

/// How long the process may take to end, once the node has left.
const ENDING: Duration = Duration::from_secs(5);

/// The parts that [`Surroundings::new`] takes.
pub struct Parts {
    pub state: State,
    pub disk: Disk,
    pub host: FoundProblems,
    pub pools: Troubles,
    pub sites: Option<Federation>,
    pub writer: Writer,
    pub plugins: Option<Arc<Mutex<Plugins>>>,
    /// How long plugins may take to end.
    pub limit: Duration,
    pub privileges: Kept,
    pub service: Option<Service>,
    pub file_key: FileKey,
    pub recorder: Recorder,
    pub members: MovedMembers,
    /// The version of the config file here and that of the cluster, if this one was ignored at the
    /// start.
    pub ignored: Option<(u64, u64)>,
}

pub struct Surroundings {
    parts: Parts,
    changes: watch::Sender<Option<Arc<Snapshot>>>,
    /// The status that watchers got last, as [`still`] leaves it.
    shown: Option<Status>,
    throttle: StatusThrottle,
    log: Log,
    /// The config has changed since `missed` was computed.
    changed: bool,
    /// A server came up, or its address may have changed, since `members` were stored.
    moved: bool,
    /// A hint about privileges that the config needs and the daemon gave up.
    missed: Option<String>,
    /// No health check runs, because somebody froze the cluster so.
    checks_pause: bool,
    farewell: Farewell,
}

impl Surroundings {
    /// Also returns a receiver that gets the status after each change.
    pub fn new(parts: Parts) -> (Self, watch::Receiver<Option<Arc<Snapshot>>>) {
        let (changes, watched) = watch::channel(None);
        let (throttle, log) = (StatusThrottle::default(), Log::default());
        (
            Self {
                parts,
                changes,
                shown: None,
                throttle,
                log,
                changed: false,
                moved: false,
                missed: None,
                checks_pause: false,
                farewell: Farewell::default(),
            },
            watched,
        )
    }
}

impl Surroundings {
    /// Sends the status to watchers if more than ages and counters has changed.
    fn show(&mut self, node: &Node, now: Time) {
        let mut status = node.status(now);
        self.picture(&mut status);
        let still = still(status.clone());
        if self.shown.as_ref() == Some(&still) {
            return;
        }
        self.shown = Some(still);
        self.changes.send_replace(Some(Snapshot::new(Arc::new(status))));
    }
}

impl Surroundings {
    /// Returns a hint if the config file here is older than the one that the cluster runs. An
    /// operator may have put it back.
    fn ignored_file(&self, status: &Status) -> Option<String> {
        let (own, running) = self.parts.ignored?;
        let is_so = status.catalog.as_ref().is_some_and(|catalog| catalog.version == running);
        is_so.then(|| {
            format!(
                "the config file here has version {own}, and the cluster runs version {running}, so it is ignored. If it \
                 is the right one, write `\"version\": {}` into it and run `flip reload`",
                running + 1
            )
        })
    }
}

impl Program for Surroundings {
    fn record(&mut self, event: &Event, record: &Record, now: Time) {
        if let Some(plugins) = &self.parts.plugins
            && let Some(event) = plugin_event(event, record)
        {
            lock(plugins).tell(&event);
        }
        self.changed |= matches!(event, Event::ConfigChanged { .. });
        self.parts.recorder.event(record);
        self.moved |= matches!(event, Event::ConfigChanged { .. } | Event::MemberUp { .. });
        self.log.record(record, now);
    }

    fn told(&mut self, record: &Record, now: Time) {
        self.log.record(record, now);
    }

    // A full disk must not cost this server its items: the daemon runs on, and `flip status` says
    // what is at risk.
    fn store_generation(&mut self, generation: u64) {
        self.parts.disk.store_generation(&self.parts.state, generation);
    }

    fn store_lease(&mut self, lease: Duration) {
        self.parts.disk.store_lease(&self.parts.state, lease);
    }

    fn commands_run(&mut self) {
        if let Err(error) = self.parts.state.note_commands() {
            tracing::warn!(
                "{error:#}: if this daemon crashes, do not move items within the length of a lease after its next start"
            );
        }
    }

    fn remembers_leases(&self) -> bool {
        self.parts.disk.remembers_leases()
    }

    fn store_keys(&mut self, keys: &StoredKeys) {
        self.parts.disk.store_keys(&self.parts.state, keys);
    }

    fn store_marks(&mut self, marks: &StoredMarks) {
        self.parts.writer.store_marks(marks);
    }

    fn store_catalog(&mut self, bytes: Vec<u8>, whole: bool, done: Stored) {
        self.parts.writer.store(bytes, whole, done);
    }

    fn asked(&mut self, question: Question) {
        self.parts.recorder.answer(question);
    }

    fn due(&self) -> Option<Time> {
        let service = self.parts.service.as_ref().map(Service::due);
        let parts = [self.parts.disk.due(), self.throttle.due(), self.log.due_at(), self.farewell.due];
        parts.into_iter().chain([service]).flatten().min()
    }

    fn picture(&self, status: &mut Status) {
        status.privileges = Some(self.parts.privileges.status.clone());
        if let Some(id) = &*self.parts.file_key.lock().unwrap_or_else(PoisonError::into_inner) {
            status.keys.iter_mut().for_each(|key| key.in_config = key.id == *id);
        }
        let hint = |frozen| thaw::hint(frozen, self.checks_pause, clock::wall_millis());
        let frozen = status.frozen.as_ref().map(hint);
        let mut others: Vec<String> = self.missed.iter().cloned().collect();
        others.extend(self.ignored_file(status));
        others.extend(self.parts.disk.hints());
        others.extend(self.parts.host.hints());
        others.extend(self.parts.pools.hints());
        others.extend(self.parts.sites.iter().flat_map(Federation::hints));
        let others = others.into_iter().map(OperatorHint::new);
        frozen.into_iter().chain(others).for_each(|hint| status.add_hint(&hint));
        status.federation = self.parts.sites.as_ref().and_then(Federation::sites);
    }

    /// Feeds the service manager, and sends the status to watchers if it has changed.
    fn turn(&mut self, node: &Node, now: Time) {
        if let Some(service) = &mut self.parts.service {
            service.turn(node, now);
        }
        self.log.write_left_out(now);
        if node.is_leaving() {
            self.farewell.turn(node, now);
        }
        self.parts.disk.turn(&self.parts.state, now);
        if std::mem::take(&mut self.moved) {
            self.parts.members.store_answers(node.host_answers());
            if let Some(all) = node.addresses() {
                self.parts.members.store(all);
            }
        }
        if std::mem::take(&mut self.changed) {
            let missed = self.parts.privileges.misses(node.config());
            if let Some(missed) = missed.as_ref().filter(|_| missed != self.missed) {
                tracing::warn!("{missed}");
            }
            self.missed = missed;
            self.checks_pause = node.config().checks_pause;
        }
        // The API itself keeps one receiver.
        if self.changes.receiver_count() <= 1 {
            (self.shown, self.throttle) = (None, StatusThrottle::default());
            return;
        }
        let began = clock::now();
        if self.throttle.allows(began) {
            self.show(node, now);
            self.throttle.made(began, clock::now());
        }
    }

    fn left(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let limit = self.parts.limit;
        Box::pin(async move {
            if let Some(plugins) = &self.parts.plugins {
                if let Some(service) = &mut self.parts.service {
                    service.extend(limit + ENDING);
                }
                let stopped = lock(plugins).stop();
                // Plugins that take longer end with the process.
                let _ = tokio::time::timeout(limit, stopped).await;
            }
        })
    }
}

fn lock(plugins: &Mutex<Plugins>) -> MutexGuard<'_, Plugins> {
    // No code panics between two changes that belong together, so the value is still good.
    plugins.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Clears the parts of a status that change all the time: ages, counters and estimates.
fn still(mut status: Status) -> Status {
    // It may have the seconds that are left until something.
    status.summary.clear();
    status.refused.clear();
    status.sent_datagrams = 0;
    status.sent_bytes = 0;
    for member in &mut status.members {
        member.since_ms = 0;
        member.loss = 0.0;
        member.immature_ms = member.immature_ms.map(|_| 0);
        if let Some(case) = &mut member.case {
            case.since_ms = 0;
        }
    }
    for site in status.federation.iter_mut().flat_map(|federation| &mut federation.sites) {
        site.since_ms = 0;
    }
    status.hint_details.iter_mut().for_each(|hint| hint.ends_ms = hint.ends_ms.map(|_| 0));
    for item in &mut status.items {
        item.lease_ms = item.lease_ms.map(|_| 0);
        item.older.iter_mut().for_each(|older| older.left_ms = 0);
        for check in &mut item.checks {
            (check.since_ms, check.failures, check.error_ms) = (0, 0, None);
        }
        if let Some(failure) = &mut item.failure {
            failure.retry_ms = failure.retry_ms.map(|_| 0);
        }
    }
    for holder in status.items.iter_mut().flat_map(|item| &mut item.holders) {
        holder.since_ms = 0;
    }
    status
}
