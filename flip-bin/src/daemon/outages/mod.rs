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
//! | `Blind` | an item | the item was not in the config yet |
//! | `Watched` | empty | the daemon was running |
//! | `Watched` | a `PeerObservation` | a fact about a server, such as that it left |
//!
//! Only the addresses of a trial are pinged. In a trial, another tool still moves the addresses,
//! and flip only observes.

mod log;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Config, Server, System, SystemKind};
use flip_core::event::ItemState;
use flip_core::internal::outages::{
    self, FullOutageReport, ObservedSpan, PeerObservation, ReachabilityChange, ReachabilityTracker,
    ServerSpans, SpanKind,
};
use flip_core::record::Record;
use flip_systems::Handle;
use flip_systems::flip::ProgramRequest;
use flip_systems::internal::interfaces::AddressWatch;
use flip_systems::internal::witness::Witness;
use flip_systems::internal::{clock, interfaces, join};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use log::OutageLog;

use crate::shared::lock;

/// The shortest delay before the addresses are listed again after netlink notifications were lost.
const RELIST_DELAY: Duration = Duration::from_millis(200);
/// The delay is at least this multiple of the time that listing took.
const RELIST_BACKOFF_FACTOR: u32 = 100;
/// Shorter stalls of the process are not recorded.
const MIN_STALL_MS: u64 = 1_000;
/// How long the kernel of a server that was declared down may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between pings to an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval after a ping got no reply.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_PROBES_PER_SECOND: u32 = 200;
const MAX_PROBED_ADDRESSES: usize = 200;
/// How long another server may take to send its log.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Records outages on this server. Clones share one log.
#[derive(Clone)]
pub struct OutageRecorder {
    log: Arc<Mutex<OutageLog>>,
    clock: SteadyClock,
    node: Handle,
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

/// A request for another server's log.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OutageLogRequest {
    /// In milliseconds since 1970.
    outages_since: u64,
}

/// A server's spans, in the time of its own clock.
#[derive(Debug, Deserialize, Serialize)]
struct OutageLogResponse {
    /// The clock of that server.
    wall_ms: u64,
    spans: Vec<ObservedSpan>,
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
        log.record(SpanKind::Blind, "", true, now);
        for id in recorded_member_ids(&node.config()) {
            log.record(SpanKind::Watched, &PeerObservation::Member.subject_for(&id), true, now);
        }
        Self { log: Arc::new(Mutex::new(log)), clock: steady, node, config_changed: Arc::default() }
    }

    /// Opens (`is_open`) or closes a span at the time `at`.
    fn record(&self, what: SpanKind, item: &str, is_open: bool, at: u64) {
        lock(&self.log).record(what, item, is_open, at);
    }

    /// Records what an event of the node means for outages.
    pub fn handle_event(&self, record: &Record) {
        let at = self.clock.now();
        let observe = |peer: PeerObservation, server: &str, is_open| {
            self.record(SpanKind::Watched, &peer.subject_for(server), is_open, at)
        };
        match (&*record.kind, &record.server) {
            // Generation 0 means that the peer was never heard from.
            ("member_down", Some(server)) if record.generation == Some(0) => {
                observe(PeerObservation::NeverSeen, server, true);
            }
            ("member_down", Some(server)) => {
                let since = self.silent_since(at);
                self.record(SpanKind::Lost, server, true, since);
                tokio::spawn(self.clone().probe_host(server.clone(), since));
            }
            ("member_left", Some(server)) => observe(PeerObservation::Left, server, true),
            ("member_up", Some(server)) => {
                self.record(SpanKind::Lost, server, false, at);
                observe(PeerObservation::Left, server, false);
                observe(PeerObservation::NeverSeen, server, false);
            }
            ("stalled", _) => {
                let late = record.late_ms.unwrap_or_default() as u64;
                if late > MIN_STALL_MS {
                    lock(&self.log).record_stall(at.saturating_sub(late), at);
                }
            }
            ("config_changed", _) => self.config_changed.notify_one(),
            ("isolated", _) => self.record(SpanKind::Blind, "", true, self.silent_since(at)),
            ("quorum_seen", _) => self.record(SpanKind::Blind, "", false, at),
            _ => {}
        }

        if let (Some(system), Some(item), Some(to)) = (&record.system, &record.item, record.to) {
            self.record(SpanKind::Flip, &format!("{system}/{item}"), to == ItemState::Active, at);
        }
    }

    /// Estimates when a failure happened that was noticed at `at`, as `at - ping_timeout -
    /// probe_interval / 3`. The first unanswered ping was sent a `ping_timeout` ago, and on average
    /// a third of an interval after the failure.
    fn silent_since(&self, at: u64) -> u64 {
        let timing = &self.node.config().timing;
        at.saturating_sub((timing.ping_timeout + timing.probe_interval / 3).as_millis() as u64)
    }

    /// Records whether the host of a server that was declared down still answers. If it does, only
    /// its daemon is dead or frozen, and clients may have noticed nothing.
    async fn probe_host(self, id: String, since: u64) {
        let config = self.node.config();
        let Some(server) = config.servers.iter().find(|server| server.id == id) else { return };
        let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(server.addr)).await else { return };

        // A refusal is an answer too: it comes from the host's kernel.
        let host_answers = match connected {
            Ok(_) => true,
            Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        };
        if host_answers {
            let item = PeerObservation::HostAnswers.subject_for(&id);
            self.record(SpanKind::Watched, &item, true, since);
            self.record(SpanKind::Watched, &item, false, self.clock.now());
        }
    }

    /// Records until the daemon stops, and starts over after each change of the config. `known` has
    /// the names of the items of the previous run.
    pub async fn run(self, mut known: BTreeSet<String>) {
        let mut recorded_members = recorded_member_ids(&self.node.config());
        loop {
            let config = self.node.config();
            let at = self.clock.now();
            let items = WatchedItem::all(&config);

            let before = std::mem::replace(&mut known, watched_item_names(&config));
            for added in known.difference(&before) {
                lock(&self.log).record_item_added(added, at);
            }
            for removed in before.difference(&known) {
                self.record(SpanKind::Has, removed, false, at);
            }

            let before = std::mem::replace(&mut recorded_members, recorded_member_ids(&config));
            for id in before.symmetric_difference(&recorded_members) {
                let subject = PeerObservation::Member.subject_for(id);
                self.record(SpanKind::Watched, &subject, recorded_members.contains(id), at);
            }

            let _probes = self.spawn_probes(&items);
            tokio::select! {
                () = self.config_changed.notified() => {}
                () = self.watch_kernel_addresses(&items), if !items.is_empty() => {}
            }
        }
    }

    /// Records which of these items the kernel has, for as long as it is polled.
    async fn watch_kernel_addresses(&self, items: &[WatchedItem]) {
        let by_address: BTreeMap<_, _> =
            items.iter().flat_map(|item| item.addresses.iter().map(move |ip| (*ip, item))).collect();
        let record_presence = |item: &WatchedItem, watch: &AddressWatch| {
            let has = item.addresses.iter().any(|ip| watch.contains(*ip));
            self.record(SpanKind::Has, &item.name, has, self.clock.now());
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
                log.record(SpanKind::Has, &item.name, false, at);
            }
        }

        log.set_end_time(at + 1);
        log.flush();
    }

    /// Starts to ping the addresses of a trial. Dropping the result stops that.
    fn spawn_probes(&self, items: &[WatchedItem]) -> JoinSet<()> {
        let mut probes = JoinSet::new();
        let probed: Vec<_> = items.iter().filter(|item| item.trial).take(MAX_PROBED_ADDRESSES).collect();
        let min_interval = Duration::from_secs(1) * probed.len() as u32 / MAX_PROBES_PER_SECOND;

        for item in probed {
            let Some(address) = item.addresses.first() else { continue };
            probes.spawn(self.clone().probe_address(item.name.clone(), *address, min_interval));
        }
        probes
    }

    /// Pings an address forever, to see it as clients do.
    async fn probe_address(self, item: String, address: IpAddr, min_interval: Duration) {
        let Ok(witness) = Witness::open(address) else { return };
        let mut tracker = ReachabilityTracker::default();
        for nonce in (0..=u16::MAX).cycle() {
            let at = self.clock.now();
            witness.ping(nonce);

            let pause =
                min_interval.max(if tracker.is_in_doubt() { PROBE_RETRY_INTERVAL } else { PROBE_INTERVAL });
            let wait = sleep(pause);
            let answered = timeout(pause, witness.answered()).await.is_ok_and(|response| response.is_ok());

            match tracker.take(answered, at) {
                Some(ReachabilityChange::First(at)) => self.record(SpanKind::Asks, &item, true, at),
                Some(ReachabilityChange::Silent(at)) => self.record(SpanKind::Silent, &item, true, at),
                Some(ReachabilityChange::Again(at)) => self.record(SpanKind::Silent, &item, false, at),
                None => {}
            }
            wait.await;
        }
    }

    /// Returns this server's spans that end after `from`, and a span of 1 ms for each server that
    /// runs on this same host.
    fn spans_since(&self, from: u64) -> OutageLogResponse {
        let wall_ms = self.clock.now();
        let mut spans = lock(&self.log).spans_since(from, wall_ms);

        let config = self.node.config();
        let here = interfaces::addresses().unwrap_or_default();
        for server in &config.servers {
            let ip = server.addr.ip();
            if ip.is_loopback() || here.contains(&ip) {
                let item = PeerObservation::SameHost.subject_for(&server.id);
                spans.push(ObservedSpan { what: SpanKind::Watched, item, from: wall_ms - 1, to: wall_ms });
            }
        }
        OutageLogResponse { wall_ms, spans }
    }

    /// Responds to a request for the log, and ignores other requests.
    pub fn handle_request(&self, request: ProgramRequest) {
        let Ok(OutageLogRequest { outages_since }) = serde_json::from_str(&request.text) else { return };
        let recorder = self.clone();
        tokio::spawn(async move {
            let response = serde_json::to_string(&recorder.spans_since(outages_since));
            recorder.node.answer(&request, response.unwrap_or_default()).await;
        });
    }

    /// Returns the outages since a time, from the logs of all reachable servers.
    pub async fn report(&self, since: u64) -> FullOutageReport {
        let config = self.node.config();
        // A host may keep its addresses for `ORPHAN_TTL_MS` after its daemon has died, so the
        // report needs the records of that long before its start.
        let fetch_since = since.saturating_sub(outages::ORPHAN_TTL_MS);
        let mut fetches = JoinSet::new();
        let mut missing = Vec::new();
        for server in config.servers.iter().filter(|server| server.id != config.my().id) {
            if !server.is_resolved() {
                missing.push(format!("{}: {} was not found", server.id, server.written()));
                continue;
            }
            let Server { id, addr, .. } = server.clone();
            let config = Arc::clone(&config);
            fetches.spawn(async move { (id, fetch_spans(addr, &config, fetch_since).await) });
        }

        let own = self.spans_since(0);
        // Fix the end of the report now, so that waiting for a dead server does not extend it.
        let to_ms = clock::wall_millis();
        let spans = shift_to_clock(own.spans, own.wall_ms, to_ms);
        let spans = spans.into_iter().filter(|span| span.to > fetch_since).collect();
        let mut records = vec![ServerSpans { server: config.my().id.clone(), spans }];

        while let Some(response) = fetches.join_next().await {
            match response {
                Ok((server, Ok(spans))) => records.push(ServerSpans { server, spans }),
                Ok((server, Err(why))) => missing.push(format!("{server}: {why}")),
                Err(_) => {}
            }
        }
        records.sort_by(|a, b| a.server.cmp(&b.server));
        missing.sort();

        let first = records.iter().flat_map(|record| &record.spans).map(|span| span.from).min();
        let from_ms = first.unwrap_or(to_ms).max(since);
        let items: Vec<_> =
            WatchedItem::all(&config).into_iter().map(|item| (item.name, item.trial)).collect();
        // The report names only the servers that have answered. The others are added without spans.
        let servers: Vec<_> = records.iter().map(|record| record.server.clone()).collect();
        for server in recorded_member_ids(&config) {
            if !servers.contains(&server) {
                records.push(ServerSpans { server, spans: Vec::new() });
            }
        }

        let mut full = FullOutageReport::new(&records, &items, from_ms, to_ms);
        full.report.servers = servers;
        full.report.missing = missing;
        full
    }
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

/// Fetches another server's spans, converted to this server's clock.
async fn fetch_spans(addr: SocketAddr, config: &Config, since: u64) -> Result<Vec<ObservedSpan>, String> {
    let text = serde_json::to_string(&OutageLogRequest { outages_since: since })
        .map_err(|error| error.to_string())?;

    let before = clock::wall_millis();
    let response = join::ask_program(addr, (&config.key, &config.cluster_id), &text, FETCH_TIMEOUT).await?;
    // Assume that the response was made halfway through the round trip.
    let here = before.midpoint(clock::wall_millis());

    let OutageLogResponse { wall_ms, spans } =
        serde_json::from_str(&response).map_err(|_| "incompatible flip release".to_owned())?;
    Ok(shift_to_clock(spans, wall_ms, here))
}

/// Converts spans from a clock that reads `there` to one that reads `here` at the same moment:
/// `time + here - there`.
fn shift_to_clock(spans: Vec<ObservedSpan>, there: u64, here: u64) -> Vec<ObservedSpan> {
    let shift = |at: u64| (at + here).saturating_sub(there);
    spans
        .into_iter()
        .map(|span| ObservedSpan { from: shift(span.from), to: shift(span.to), ..span })
        .collect()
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
