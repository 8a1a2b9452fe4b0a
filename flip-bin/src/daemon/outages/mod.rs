//! Records what this server sees of the addresses, for `flip outages`, and collects the records of
//! the others.
//!
//! ```text
//!  the kernel's notices of addresses ─────┐
//!  questions to the addresses of a trial ─┼─► Book ─► file in the state dir
//!  members that come and go, flip's items ┘    │
//!                                              └─► answers: GET /v1/outages, other servers
//! ```

mod log;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Config, Server, System, SystemKind};
use flip_core::event::ItemState;
use flip_core::outages::{
    self, FullOutageReport, ObservedSpan, PeerObservation, ReachabilityChange, ReachabilityTracker,
    ServerSpans, SpanKind,
};
use flip_core::record::Record;
use flip_systems::flip::ProgramRequest;
use flip_systems::interfaces::AddressWatch;
use flip_systems::witness::Witness;
use flip_systems::{Handle, clock, interfaces, join};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use log::OutageLog;

/// The shortest pause after the kernel's notices were lost, before its list is read again.
const RELIST_DELAY: Duration = Duration::from_millis(200);
/// The part of the time that reading the list may take.
const RELIST_BACKOFF_FACTOR: u32 = 100;
/// A shorter stall of the process is not recorded, in milliseconds.
const MIN_STALL_MS: u64 = 1_000;
/// How long the kernel of a server that was declared down may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between pings to an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval after a ping got no reply.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How many questions are asked a second, at most.
const MAX_PROBES_PER_SECOND: u32 = 200;
/// How many addresses are asked, at most.
const MAX_PROBED_ADDRESSES: usize = 200;
/// How long another server may take to send its record.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The record of this server. Clones are the same record.
#[derive(Clone)]
pub struct OutageRecorder {
    log: Arc<Mutex<OutageLog>>,
    clock: SteadyClock,
    node: Handle,
    config_changed: Arc<Notify>,
}

/// The time since 1970, in milliseconds, as it was at the start of the daemon. Somebody may set the
/// wall clock later, and an outage is not longer for that.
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

/// The question to another server.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OutageLogRequest {
    /// In milliseconds since 1970.
    outages_since: u64,
}

/// The answer of a server.
#[derive(Debug, Deserialize, Serialize)]
struct OutageLogResponse {
    /// The clock of that server.
    wall_ms: u64,
    spans: Vec<ObservedSpan>,
}

impl OutageRecorder {
    /// Continues the record in this folder.
    pub fn open(dir: &Path, node: Handle) -> Self {
        let steady = SteadyClock::new();
        let now = steady.now();
        let booted = now.saturating_sub(clock::now().since(Time::ZERO).as_millis() as u64);
        let mut book = OutageLog::open(dir, booted, now, move || steady.now());
        // Until it has found the others.
        book.record(SpanKind::Blind, "", true, now);
        for id in recorded_member_ids(&node.config()) {
            book.record(SpanKind::Watched, &PeerObservation::Member.subject_for(&id), true, now);
        }
        Self { log: Arc::new(Mutex::new(book)), clock: steady, node, config_changed: Arc::default() }
    }

    fn lock_log(&self) -> MutexGuard<'_, OutageLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, what: SpanKind, item: &str, is_so: bool, at: u64) {
        self.lock_log().record(what, item, is_so, at);
    }

    /// Takes in an event of the node.
    pub fn handle_event(&self, record: &Record) {
        let at = self.clock.now();
        match (&*record.kind, &record.server) {
            ("member_down", Some(server)) if record.generation == Some(0) => {
                self.record(SpanKind::Watched, &PeerObservation::NeverSeen.subject_for(server), true, at);
            }
            ("member_down", Some(server)) => {
                let since = self.silent_since(at);
                self.record(SpanKind::Lost, server, true, since);
                tokio::spawn(self.clone().probe_host(server.clone(), since));
            }
            ("member_left", Some(server)) => {
                self.record(SpanKind::Watched, &PeerObservation::Left.subject_for(server), true, at)
            }
            ("member_up", Some(server)) => {
                self.record(SpanKind::Lost, server, false, at);
                for peer in [PeerObservation::Left, PeerObservation::NeverSeen] {
                    self.record(SpanKind::Watched, &peer.subject_for(server), false, at);
                }
            }
            ("stalled", _) => {
                if let Some(late) = record.late_ms.map(|late| late as u64).filter(|late| *late > MIN_STALL_MS)
                {
                    self.lock_log().record_stall(at.saturating_sub(late), at);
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

    /// Estimates when a silence began that was noticed at `at`. The first ping without an answer
    /// left a `ping_timeout` ago, and on average a third of an interval after the failure.
    fn silent_since(&self, at: u64) -> u64 {
        let timing = &self.node.config().timing;
        at.saturating_sub((timing.ping_timeout + timing.probe_interval / 3).as_millis() as u64)
    }

    /// Records whether the host of a server that was declared down still answers. Then only its
    /// daemon is dead or frozen, and clients may have noticed nothing.
    async fn probe_host(self, id: String, since: u64) {
        let config = self.node.config();
        let Some(server) = config.servers.iter().find(|server| server.id == id) else { return };
        let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(server.addr)).await else { return };
        if connected.err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            let item = PeerObservation::HostAnswers.subject_for(&id);
            self.record(SpanKind::Watched, &item, true, since);
            self.record(SpanKind::Watched, &item, false, self.clock.now());
        }
    }

    /// Records until the daemon ends. `known` has the items of this server's last life.
    pub async fn run(self, mut known: WatchedItemNames) {
        let mut recorded_members = recorded_member_ids(&self.node.config());
        loop {
            let config = self.node.config();
            let at = self.clock.now();
            let items = WatchedItem::all(&config);
            let before = std::mem::replace(&mut known, WatchedItemNames::of_items(&items));
            for added in known.0.difference(&before.0) {
                self.lock_log().record_item_added(added, at);
            }
            for removed in before.0.difference(&known.0) {
                self.record(SpanKind::Has, removed, false, at);
            }
            let before = std::mem::replace(&mut recorded_members, recorded_member_ids(&config));
            for id in before.symmetric_difference(&recorded_members) {
                let subject = PeerObservation::Member.subject_for(id);
                self.record(SpanKind::Watched, &subject, recorded_members.contains(id), at);
            }
            let _questions = self.spawn_probes(&items);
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
        let note = |item: &WatchedItem, watch: &AddressWatch| {
            let has = item.addresses.iter().any(|ip| watch.contains(*ip));
            self.record(SpanKind::Has, &item.name, has, self.clock.now());
        };
        loop {
            let began = clock::now();
            let opened = AddressWatch::open();
            let pause = RELIST_DELAY.max(clock::now().since(began) * RELIST_BACKOFF_FACTOR);
            // A list that cannot be read now can be read in a moment.
            if let Ok(mut watch) = opened {
                for item in items {
                    note(item, &watch);
                }
                while let Ok(changed) = watch.changed().await {
                    for item in changed.iter().filter_map(|ip| by_address.get(ip)) {
                        note(item, &watch);
                    }
                }
            }
            sleep(pause.saturating_sub(clock::now().since(began))).await;
        }
    }

    /// Looks once more after an orderly end of the node: whatever it has released is not taken for
    /// an address that the host kept.
    pub fn record_shutdown(&self) {
        let Ok(here) = interfaces::addresses() else { return };
        let at = self.clock.now();
        let mut book = self.lock_log();
        for item in WatchedItem::all(&self.node.config()) {
            if !item.addresses.iter().any(|ip| here.contains(ip)) {
                book.record(SpanKind::Has, &item.name, false, at);
            }
        }
        book.set_end_time(at + 1);
        book.flush();
    }

    /// Asks the addresses of a trial. Dropping the result ends that.
    fn spawn_probes(&self, items: &[WatchedItem]) -> JoinSet<()> {
        let mut questions = JoinSet::new();
        let asked: Vec<_> = items.iter().filter(|item| item.trial).take(MAX_PROBED_ADDRESSES).collect();
        let least = Duration::from_secs(1) * asked.len() as u32 / MAX_PROBES_PER_SECOND;
        for item in asked {
            let Some(address) = item.addresses.first() else { continue };
            questions.spawn(self.clone().probe_address(item.name.clone(), *address, least));
        }
        questions
    }

    /// Asks an address again and again whether it answers, as clients do.
    async fn probe_address(self, item: String, address: IpAddr, least: Duration) {
        let Ok(witness) = Witness::open(address) else { return };
        let mut questions = ReachabilityTracker::default();
        for nonce in (0..=u16::MAX).cycle() {
            let at = self.clock.now();
            witness.ping(nonce);
            let pause =
                least.max(if questions.is_in_doubt() { PROBE_RETRY_INTERVAL } else { PROBE_INTERVAL });
            let wait = sleep(pause);
            let answered = timeout(pause, witness.answered()).await.is_ok_and(|answer| answer.is_ok());
            match questions.take(answered, at) {
                Some(ReachabilityChange::First(at)) => self.record(SpanKind::Asks, &item, true, at),
                Some(ReachabilityChange::Silent(at)) => self.record(SpanKind::Silent, &item, true, at),
                Some(ReachabilityChange::Again(at)) => self.record(SpanKind::Silent, &item, false, at),
                None => {}
            }
            wait.await;
        }
    }

    fn spans_since(&self, from: u64) -> OutageLogResponse {
        let wall_ms = self.clock.now();
        let mut spans = self.lock_log().spans_since(from, wall_ms);
        let config = self.node.config();
        let here = interfaces::addresses().unwrap_or_default();
        let is_here = |server: &&Server| server.addr.ip().is_loopback() || here.contains(&server.addr.ip());
        spans.extend(config.servers.iter().filter(is_here).map(|server| ObservedSpan {
            what: SpanKind::Watched,
            item: PeerObservation::SameHost.subject_for(&server.id),
            from: wall_ms - 1,
            to: wall_ms,
        }));
        OutageLogResponse { wall_ms, spans }
    }

    /// Answers another server, if it asks for the record.
    pub fn handle_request(&self, question: ProgramRequest) {
        let Ok(OutageLogRequest { outages_since }) = serde_json::from_str(&question.text) else { return };
        let recorder = self.clone();
        tokio::spawn(async move {
            let answer = serde_json::to_string(&recorder.spans_since(outages_since));
            recorder.node.answer(&question, answer.unwrap_or_default()).await;
        });
    }

    /// Returns the outages since a time, from the records of all servers that answer.
    pub async fn report(&self, since: u64) -> FullOutageReport {
        let config = self.node.config();
        let early = since.saturating_sub(outages::ORPHAN_TTL_MS);
        let mut asked = JoinSet::new();
        let mut missing = Vec::new();
        for server in config.servers.iter().filter(|server| server.id != config.my().id) {
            if !server.is_resolved() {
                missing.push(format!("{}: {} was not found", server.id, server.written()));
                continue;
            }
            let Server { id, addr, .. } = server.clone();
            let config = Arc::clone(&config);
            asked.spawn(async move { (id, fetch_spans(addr, &config, early).await) });
        }
        let own = self.spans_since(0);
        // The report ends here, as the records do, however long a dead server is waited for.
        let to_ms = clock::wall_millis();
        let spans = shift_to_clock(own.spans, own.wall_ms, to_ms);
        let spans = spans.into_iter().filter(|span| span.to > early).collect();
        let own = ServerSpans { server: config.my().id.clone(), spans };
        let mut records = vec![own];
        while let Some(answer) = asked.join_next().await {
            match answer {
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
        let servers: Vec<_> = records.iter().map(|record| record.server.clone()).collect();
        let unrecorded = recorded_member_ids(&config).into_iter().filter(|id| !servers.contains(id));
        records.extend(unrecorded.map(|server| ServerSpans { server, spans: Vec::new() }));
        let mut full = FullOutageReport::new(&records, &items, from_ms, to_ms);
        full.report.servers = servers;
        full.report.missing = missing;
        full
    }
}

/// Returns the ids of the servers that may have an address, and that of this one.
fn recorded_member_ids(config: &Config) -> BTreeSet<String> {
    let has_addresses = |system: &System| {
        system.kind == SystemKind::Shard && system.items.iter().any(|item| item.ip.is_some())
    };
    let systems: Vec<_> =
        (0..config.systems.len()).filter(|at| has_addresses(&config.systems[*at])).collect();
    let counts = |server: &usize| {
        *server == config.me || systems.iter().any(|system| config.takes_part(*server, *system))
    };
    (0..config.servers.len()).filter(counts).map(|server| config.servers[server].id.clone()).collect()
}

/// Returns the record of another server, by the clock of this one.
async fn fetch_spans(addr: SocketAddr, config: &Config, since: u64) -> Result<Vec<ObservedSpan>, String> {
    let text = serde_json::to_string(&OutageLogRequest { outages_since: since })
        .map_err(|error| error.to_string())?;
    let before = clock::wall_millis();
    let answer = join::ask_program(addr, (&config.key, &config.cluster_id), &text, FETCH_TIMEOUT).await?;
    // It was answered in the middle of the round trip.
    let here = before.midpoint(clock::wall_millis());
    let OutageLogResponse { wall_ms, spans } =
        serde_json::from_str(&answer).map_err(|_| "it is of another release".to_owned())?;
    Ok(shift_to_clock(spans, wall_ms, here))
}

/// Returns the times of a clock that is at `there` by one that is at `here`.
fn shift_to_clock(spans: Vec<ObservedSpan>, there: u64, here: u64) -> Vec<ObservedSpan> {
    let here = |at: u64| (at + here).saturating_sub(there);
    spans.into_iter().map(|span| ObservedSpan { from: here(span.from), to: here(span.to), ..span }).collect()
}

/// The names of the items of a config that are recorded.
pub struct WatchedItemNames(BTreeSet<String>);

impl WatchedItemNames {
    pub fn of(config: &Config) -> Self {
        Self::of_items(&WatchedItem::all(config))
    }

    fn of_items(items: &[WatchedItem]) -> Self {
        Self(items.iter().map(|item| item.name.clone()).collect())
    }
}

/// An item that only one server may have.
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
                all.push(Self {
                    name: format!("{}/{}", system.name, item.name),
                    addresses,
                    trial: system.trial,
                });
            }
        }
        all
    }
}
