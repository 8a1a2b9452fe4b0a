//! Records what this server observes about the floating addresses, and merges that with the logs of
//! the other servers for `flip outages`, which shows how long an address was on no host or on two.
//!
//! The log consists of spans: periods in which one thing was true of one subject. The subject is
//! stored in a field called `item`, even where it is no item. These are the values of [`SpanKind`]:
//!
//! | kind | subject | meaning |
//! | --- | --- | --- |
//! | `Has` | an item | this host's kernel had the address (from netlink) |
//! | `Flip` | an item | flip had the item active here (from the node's events) |
//! | `Asks`, `Silent` | an item | this server pinged the address; the pings got no reply |
//! | `Lost` | a server | that server was declared down |
//! | `Blind` | empty | this server had no quorum or was stalled, so it may have missed something |
//! | `Blind` | an item | the item was not in the config yet, or was stopped |
//! | `Watched` | empty | the daemon was running |
//! | `Watched` | a `PeerObservation` | a fact about a server, such as that it left |
//!
//! Only the addresses of a trial are pinged.

mod log;
mod probes;
mod report;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Config, System, SystemKind};
use flip_core::event::ItemState;
use flip_core::internal::outages::{PeerObservation, SpanKind};
use flip_core::record::Record;
use flip_systems::Handle;
use flip_systems::internal::interfaces::AddressWatch;
use flip_systems::internal::{clock, interfaces};
use tokio::sync::Notify;
use tokio::time::sleep;

use log::OutageLog;

use super::peers::Peers;
use crate::shared::lock;

/// The shortest delay before the addresses are listed again after netlink notifications were lost.
const RELIST_DELAY: Duration = Duration::from_millis(200);
/// The delay is at least this multiple of the time that listing took.
const RELIST_BACKOFF_FACTOR: u32 = 100;
/// Shorter stalls of the process are not recorded.
const MIN_STALL_MS: u64 = 1_000;

/// Records outages on this server. Clones share one log.
#[derive(Clone)]
pub struct OutageRecorder {
    log: Arc<Mutex<OutageLog>>,
    clock: SteadyClock,
    node: Handle,
    peers: Peers,
    config_changed: Arc<Notify>,
}

/// Milliseconds since 1970: the wall clock at startup plus monotonic time, so that setting the
/// clock does not change the length of an outage.
#[derive(Clone, Copy, Debug)]
struct SteadyClock {
    start_wall_ms: u64,
    started_at: Time,
}

impl SteadyClock {
    fn new() -> Self {
        Self { start_wall_ms: clock::wall_millis(), started_at: clock::now() }
    }

    fn now(self) -> u64 {
        self.start_wall_ms + clock::now().since(self.started_at).as_millis() as u64
    }
}

impl OutageRecorder {
    /// Opens the log in this directory.
    pub fn open(dir: &Path, node: Handle) -> Self {
        let steady = SteadyClock::new();
        let now = steady.now();
        // `clock::now()` counts from the boot of the host.
        let booted = now.saturating_sub(clock::now().since(Time::ZERO).as_millis() as u64);
        let mut log = OutageLog::open(dir, booted, now, move || steady.now());

        // This server knows nothing until it sees a quorum.
        log.open_span(SpanKind::Blind, "", now);
        for id in recorded_member_ids(&node.config()) {
            log.open_span(SpanKind::Watched, &PeerObservation::Member.subject_for(&id), now);
        }
        Self {
            log: Arc::new(Mutex::new(log)),
            clock: steady,
            peers: Peers::new(node.clone(), dir),
            node,
            config_changed: Arc::default(),
        }
    }

    /// Records what an event of the node means for outages.
    pub fn handle_event(&self, record: &Record) {
        let at = self.clock.now();
        match (&*record.kind, &record.server) {
            // Generation 0 means that the peer was never heard from.
            ("member_down", Some(server)) if record.generation == Some(0) => {
                self.open_span(SpanKind::Watched, &PeerObservation::NeverSeen.subject_for(server), at);
            }
            ("member_down", Some(server)) => {
                let since = at.saturating_sub(record.after_ms.unwrap_or_default() as u64);
                self.open_span(SpanKind::Lost, server, since);
                // If the host still answers, only its daemon has failed, and clients may have
                // noticed nothing.
                tokio::spawn(self.clone().probe_host(server.clone(), since));
            }
            ("member_left", Some(server)) => {
                self.open_span(SpanKind::Watched, &PeerObservation::Left.subject_for(server), at)
            }
            ("member_up", Some(server)) => {
                self.close_span(SpanKind::Lost, server, at);
                self.close_span(SpanKind::Watched, &PeerObservation::Left.subject_for(server), at);
                self.close_span(SpanKind::Watched, &PeerObservation::NeverSeen.subject_for(server), at);
            }
            ("stalled", _) => {
                let stalled_ms = record.late_ms.unwrap_or_default() as u64;
                if stalled_ms > MIN_STALL_MS {
                    lock(&self.log).record_stall(at.saturating_sub(stalled_ms), at);
                }
            }
            ("config_changed", _) => self.config_changed.notify_one(),
            ("isolated", _) => {
                // The server has been cut off since before its last pings, which have timed out
                // now.
                let timeout_ms = self.node.config().timing.ping_timeout.as_millis() as u64;
                self.open_span(SpanKind::Blind, "", at.saturating_sub(timeout_ms));
            }
            ("quorum_seen", _) => self.close_span(SpanKind::Blind, "", at),
            _ => {}
        }

        if let (Some(system), Some(item), Some(to)) = (&record.system, &record.item, record.to) {
            self.set_span_open(SpanKind::Flip, &format!("{system}/{item}"), to == ItemState::Active, at);
        }
    }

    /// Records until the daemon stops, and starts over after each change of the config.
    /// `item_names` has the items of the daemon's previous run, so that items which were added or
    /// removed in between are recorded as such.
    pub async fn run(self, mut item_names: BTreeSet<String>) {
        let mut recorded_members = recorded_member_ids(&self.node.config());
        let mut server_ids = BTreeSet::new();
        loop {
            let config = self.node.config();
            let at = self.clock.now();
            let items = WatchedItem::all(&config);

            let before = std::mem::replace(&mut item_names, watched_item_names(&config));
            for added in item_names.difference(&before) {
                lock(&self.log).record_item_added(added, at);
            }
            for removed in before.difference(&item_names) {
                self.close_span(SpanKind::Has, removed, at);
            }

            let before = std::mem::replace(&mut recorded_members, recorded_member_ids(&config));
            for id in before.symmetric_difference(&recorded_members) {
                let subject = PeerObservation::Member.subject_for(id);
                self.set_span_open(SpanKind::Watched, &subject, recorded_members.contains(id), at);
            }

            // A server that was removed explains no later outage.
            let before = std::mem::replace(&mut server_ids, listed_server_ids(&config));
            for id in before.difference(&server_ids) {
                self.close_span(SpanKind::Watched, &PeerObservation::NeverSeen.subject_for(id), at);
            }

            // The pings end with a trial. Their last result would hide each later outage.
            for item in items.iter().filter(|item| !item.trial) {
                self.close_span(SpanKind::Asks, &item.name, at);
                self.close_span(SpanKind::Silent, &item.name, at);
            }

            let _probes = self.spawn_probes(&items);
            let record = async {
                tokio::join!(self.record_stopped_items(&items), self.watch_kernel_addresses(&items))
            };
            tokio::select! {
                () = self.config_changed.notified() => {}
                _ = record, if !items.is_empty() => {}
            }
        }
    }

    /// Records which of these items need no holder now, so that their absence is no outage.
    async fn record_stopped_items(&self, items: &[WatchedItem]) {
        let Some(status) = self.node.abridged_status().await else { return };
        // Another tool has to serve an item that is in a trial.
        let exempt = status.items.iter().filter(|item| !item.needs_holder() && !item.trial && !item.both);
        let exempt: BTreeSet<_> = exempt.map(|item| format!("{}/{}", item.system, item.item)).collect();

        for item in items {
            self.set_span_open(SpanKind::Blind, &item.name, exempt.contains(&item.name), self.clock.now());
        }
    }

    /// Records which of these items the kernel has, for as long as it is polled.
    async fn watch_kernel_addresses(&self, items: &[WatchedItem]) {
        let by_address: BTreeMap<_, _> =
            items.iter().flat_map(|item| item.addresses.iter().map(move |ip| (*ip, item))).collect();
        let record_presence = |item: &WatchedItem, watch: &AddressWatch| {
            let has = item.addresses.iter().any(|ip| watch.contains(*ip));
            self.set_span_open(SpanKind::Has, &item.name, has, self.clock.now());
        };

        loop {
            let began = clock::now();
            let opened = AddressWatch::open();
            let pause = RELIST_DELAY.max(clock::now().since(began) * RELIST_BACKOFF_FACTOR);
            // If the addresses cannot be listed, or notifications are lost, list them again after a
            // pause.
            if let Ok(mut watch) = opened {
                for item in items {
                    record_presence(item, &watch);
                }
                while let Ok(changed) = watch.changed().await {
                    for item in changed.iter().filter_map(|ip| by_address.get(ip)) {
                        record_presence(item, &watch);
                    }
                }
            }
            sleep(pause.saturating_sub(clock::now().since(began))).await;
        }
    }

    /// Checks the addresses once more after a clean shutdown, so that released ones do not count as
    /// kept by the host.
    pub fn record_shutdown(&self) {
        let Ok(here) = interfaces::addresses() else { return };
        let at = self.clock.now();
        let mut log = lock(&self.log);

        for item in WatchedItem::all(&self.node.config()) {
            if !item.addresses.iter().any(|ip| here.contains(ip)) {
                log.close_span(SpanKind::Has, &item.name, at);
            }
        }

        // The spans that are still open end with this run, just after those that were closed above.
        log.set_end_time(at + 1);
        log.flush();
    }

    fn open_span(&self, what: SpanKind, item: &str, at: u64) {
        self.set_span_open(what, item, true, at);
    }

    fn close_span(&self, what: SpanKind, item: &str, at: u64) {
        self.set_span_open(what, item, false, at);
    }

    /// Opens (`is_open`) or closes a span at the time `at`.
    fn set_span_open(&self, what: SpanKind, item: &str, is_open: bool, at: u64) {
        lock(&self.log).set_span_open(what, item, is_open, at);
    }
}

fn listed_server_ids(config: &Config) -> BTreeSet<String> {
    config.servers.iter().filter(|server| !server.retired).map(|server| server.id.clone()).collect()
}

/// Returns the ids of the servers that may hold an address, and the id of this server.
fn recorded_member_ids(config: &Config) -> BTreeSet<String> {
    let systems: Vec<_> =
        (0..config.systems.len()).filter(|at| moves_addresses(&config.systems[*at])).collect();

    let mut ids = BTreeSet::new();
    for (at, server) in config.servers.iter().enumerate() {
        if at == config.me || systems.iter().any(|system| config.takes_part(at, *system)) {
            ids.insert(server.id.clone());
        }
    }
    ids
}

/// Returns whether a system has addresses, each of which only one server may have.
fn moves_addresses(system: &System) -> bool {
    system.kind == SystemKind::Shard && system.items.iter().any(|item| item.ip.is_some())
}

/// Returns the names of the items of a config that are recorded.
pub fn watched_item_names(config: &Config) -> BTreeSet<String> {
    WatchedItem::all(config).into_iter().map(|item| item.name).collect()
}

/// An item with addresses that only one server may hold at a time (`SystemKind::Shard`).
struct WatchedItem {
    /// `system/name`.
    name: String,
    addresses: Vec<IpAddr>,
    trial: bool,
}

impl WatchedItem {
    fn all(config: &Config) -> Vec<Self> {
        let mut all = Vec::new();
        for system in config.systems.iter().filter(|system| system.kind == SystemKind::Shard) {
            for item in &system.items {
                let Some(ip) = &item.ip else { continue };
                let addresses = ip.parts.iter().map(|part| part.net.addr()).collect();
                let name = format!("{}/{}", system.name, item.name);
                all.push(Self { name, addresses, trial: system.trial });
            }
        }
        all
    }
}
