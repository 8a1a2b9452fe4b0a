//! Counters and gauges in the text format of Prometheus. Events and hooks are counted as they
//! happen; `scrape` reads the current state from the node when metrics are collected.
//!
//! Labels are bounded by the config (servers, systems) and by fixed sets of values; items have no
//! labels. `docs/metrics.md` is generated from the help texts.
//!
//! The event loop owns one `Metrics`.

mod failover;
mod scrape;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::{AbstainReason, CaseCause, Event, ItemState, Reason};
use flip_core::internal::counters::{RTT_BUCKETS_US, RttHistogram};
use flip_core::record::{EventLevel, Record};
use flip_core::{HookAction, Node, Time};
use flip_runtime::os::lock;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry, Unit};

use self::failover::{CaseOutcome, FailoverMetrics};

/// The content type of the text, for the header of a reply.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Labels = Vec<(&'static str, String)>;
type CounterFamily = Family<Labels, Counter>;
type GaugeFamily = Family<Labels, Gauge>;
type SecondsGauge = Gauge<f64, AtomicU64>;
type HistogramFamily = Family<Labels, Histogram, fn() -> Histogram>;

/// Upper bounds in seconds: from a turn of the loop to a hook that uses its whole timeout.
const DURATION_BUCKETS: [f64; 14] =
    [0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// Declares [`Series`] with one row for each metric: its field and type, its name, and its help
/// text.
macro_rules! series {
    ($($field:ident: $type:ty = $name:literal, $help:literal;)+) => {
        /// The counters and gauges that have no unit.
        struct Series {
            $($field: $type,)+
        }

        impl Series {
            fn register(registry: &mut Registry) -> Self {
                let series = Self { $($field: Default::default(),)+ };
                $(registry.register($name, $help, series.$field.clone());)+
                series
            }
        }
    };
}

series! {
    // Counted here from events and outputs.
    events: CounterFamily = "events", "Events by kind and level, as shown by `flip events`";
    verdicts: CounterFamily = "verdicts", "Times a quorum declared a server down, by server";
    ballots: CounterFamily = "ballots_cast", "Votes cast by this server to declare a server down, by server";
    abstained: CounterFamily = "ballots_abstained",
        "Votes withheld because this server was stalled or isolated, by reason";
    cases_opened: CounterFamily = "cases_opened",
        "Suspicions of a server failure (cases) opened by this server, by cause";
    cases_closed: CounterFamily = "cases_closed",
        "Closed cases of suspected server failure, by outcome (refuted: the server responded, verdict: \
         declared down, left: shut down cleanly, replaced: daemon restarted)";
    false_suspicions: Counter = "false_suspicions",
        "False suspicions: servers that responded after this server voted them down";
    view_changes: Counter = "view_changes", "Changes to the set of live servers";
    moves: CounterFamily = "moves",
        "Item moves to or from this server that were started, by direction (in, out) and cause";
    hook_failures: CounterFamily = "hook_failures", "Hooks that failed, by system and action";
    stalls: Counter = "stalls", "Times this process was stopped, suspended or CPU-starved";
    drifts: Counter = "drifts", "Items that were added or removed outside of flip";
    conflicts: Counter = "conflicts", "Conflicts over an item with a host outside the cluster";
    check_failures: CounterFamily = "check_failures", "Failed health checks on this server, by system";

    // Counted by the node.
    datagrams_refused: CounterFamily = "datagrams_refused", "Datagrams that were refused, by reason";
    messages: CounterFamily = "messages", "Messages by kind and direction (sent, received)";
    message_bytes: CounterFamily = "message_bytes", "Plaintext message bytes, by kind and direction";
    datagrams: CounterFamily = "datagrams", "Datagrams by direction (sent, received)";
    datagram_bytes: CounterFamily = "datagram_bytes", "Datagram bytes by direction (sent, received)";
    leases: CounterFamily = "leases",
        "Lease requests, by side (voter: answered by this server, holder: sent by this server) and result \
         (granted, refused, expired)";

    // The current state.
    members: GaugeFamily = "members", "Servers by state (unknown, up, suspect, down, left), as seen here";
    member_up: GaugeFamily = "member_up", "1 when the server is up or only suspect, else 0, by server";
    items: GaugeFamily = "items", "Items by their state on each server, as that server has reported it";
    items_wrong: GaugeFamily = "items_wrong",
        "Items in a faulty state, as seen by this server (unheld: no holder, held_twice: multiple holders, \
         unclean: release not confirmed)";
    items_exposed: GaugeFamily = "items_exposed",
        "Items that no server could take over if their holder failed, by cause (trouble: a fault, operator: \
         the others are drained, stopped or standbys, config: no other server is allowed)";
    health_level: Gauge = "health_level",
        "0 (ok) if all items are served and survive the loss of any server, 1 (warning) if they are only \
         served, 2 (critical) if some item is not";
    pool_failing: GaugeFamily = "pool_failing", "1 while the script that lists the addresses of a pool keeps failing, else 0, by system";
    quorum: Gauge = "quorum_seen", "1 when this server sees a quorum, 0 when it is isolated";
    voters_needed: Gauge = "quorum_size", "Votes needed to declare a server down";
    cases_open: Gauge = "cases_open", "Suspected server failures that are not yet resolved (open cases)";
    ballots_standing: Gauge = "ballots_standing", "Votes that have been cast against the servers that are suspected now";
    drained: Gauge = "members_drained", "Servers drained by an operator";
    config_differs: Gauge = "config_differs",
        "Servers whose server list, quorum or other cluster config differs from this server's";
    draining_connections: Gauge = "older_connections",
        "Connections that this server is still draining for items that have moved";
    held_leases: Gauge = "leases_held", "Items for which this server holds a lease";
    queue_depth: GaugeFamily = "queue_depth",
        "Queued or running work, by queue (hooks, items, checks, asks = requests to the event loop, ends = \
         task completions)";
    config_info: GaugeFamily = "config_info",
        "Always 1; the label is the hash of the shared config, and must be the same on all servers";
    catalog_version: Gauge = "catalog_version",
        "Config file version in effect in the cluster, as seen by this server";
    catalog_edits: Gauge = "catalog_edits", "Number of runtime config edits stored in the catalog";
    catalog_invalid: Gauge = "catalog_invalid",
        "1 if this server cannot apply its config file or the latest edits";
    catalog_conflicts: Gauge = "catalog_conflicts",
        "Servers whose config file has the same version as this server's but different content";
    // The format does not allow two metrics of the same name, so this counter cannot be named
    // `catalog_conflicts` like the gauge above.
    catalog_conflicts_met: Counter = "catalog_conflicts_met",
        "Config file conflicts detected (same version as this server's, different content)";
    catalog_pushes: Gauge = "catalog_pushes",
        "Edits made on this server that other servers have not yet written to disk";
}

/// All metrics of a node.
pub(super) struct Metrics {
    registry: Registry,
    series: Series,
    hook_duration: HistogramFamily,
    failover: FailoverMetrics,
    loop_lag: Histogram,
    running_hooks: BTreeMap<u64, RunningHook>,
    round_trips: RoundTripHistogram,
    view_divergence: SecondsGauge,
    uptime: SecondsGauge,
    started: Time,
}

struct RunningHook {
    system: String,
    action: &'static str,
    started: Time,
}

impl Metrics {
    pub(super) fn new(config: &Config, now: Time) -> Self {
        let mut registry = Registry::with_prefix("flip");

        let loop_lag = register_seconds(
            &mut registry,
            "loop_late",
            "Delay between a timer becoming due and the event loop handling it",
            duration_histogram(),
        );
        let hook_duration = register_seconds(
            &mut registry,
            "hook_duration",
            "Duration of hooks, by system, action (alive, down, announce, post) and result (ok, error)",
            HistogramFamily::new_with_constructor(duration_histogram),
        );
        let round_trips = register_seconds(
            &mut registry,
            "probe_round_trip",
            "Round-trip time of this server's answered probes",
            RoundTripHistogram::default(),
        );
        let view_divergence = register_seconds(
            &mut registry,
            "view_divergence",
            "How long this server's view has differed from that of any live server",
            SecondsGauge::default(),
        );
        let uptime = register_seconds(
            &mut registry,
            "uptime",
            "Time since this server started",
            SecondsGauge::default(),
        );
        let failover = FailoverMetrics::new(&mut registry);
        let series = Series::register(&mut registry);

        let metrics = Self {
            series,
            registry,
            hook_duration,
            failover,
            loop_lag,
            running_hooks: BTreeMap::new(),
            round_trips,
            view_divergence,
            uptime,
            started: now,
        };
        metrics.init_series(config);
        metrics
    }

    /// Creates the counters at zero, so that rates have a starting point.
    fn init_series(&self, config: &Config) {
        for server in config.servers.iter() {
            create_counter(&self.series.verdicts, &[("server", &server.id)]);
            create_counter(&self.series.ballots, &[("server", &server.id)]);
        }
        for reason in AbstainReason::ALL {
            create_counter(&self.series.abstained, &[("reason", reason.name())]);
        }
        for cause in CaseCause::ALL {
            create_counter(&self.series.cases_opened, &[("cause", cause.name())]);
        }
        for outcome in CaseOutcome::ALL {
            create_counter(&self.series.cases_closed, &[("outcome", outcome.name())]);
        }

        for cause in Reason::ALL {
            for direction in ["in", "out"] {
                create_counter(&self.series.moves, &[("direction", direction), ("cause", cause.name())]);
            }
        }

        for system in &config.systems {
            for action in ["alive", "down", "announce", "post"] {
                create_counter(&self.series.hook_failures, &[("system", &system.name), ("action", action)]);
            }
            create_counter(&self.series.check_failures, &[("system", &system.name)]);
            for action in ["alive", "down"] {
                let by = [("system", system.name.as_str()), ("action", action), ("result", "ok")];
                drop(self.hook_duration.get_or_create(&labels(&by)));
            }
        }
    }

    /// Counts an event. If it completes a failover to this node, returns the length of the outage.
    pub(super) fn record_event(
        &mut self,
        event: &Event,
        record: &Record,
        node: &Node,
        now: Time,
    ) -> Option<Duration> {
        self.count_event(event, record);

        if let Some(case) = self.failover.record_server_event(event, record, node, now) {
            increment(&self.series.cases_closed, &[("outcome", case.outcome.name())]);
            if case.outcome == CaseOutcome::Refuted && case.ballot_at.is_some() {
                self.series.false_suspicions.inc();
            }
        }

        self.failover.record_item_event(event, record, node, now)
    }

    fn count_event(&self, event: &Event, record: &Record) {
        let level = match record.level {
            EventLevel::Debug => "debug",
            EventLevel::Info => "info",
            EventLevel::Warning => "warning",
            EventLevel::Error => "error",
        };
        increment(&self.series.events, &[("kind", &record.kind), ("level", level)]);

        let server = record.server.as_deref().unwrap_or_default();
        let reason = record.reason.as_deref().unwrap_or_default();
        let system = record.system.as_deref().unwrap_or_default();
        match event {
            Event::MemberUp { .. } | Event::MemberLeft { .. } => {
                self.series.view_changes.inc();
            }
            Event::MemberDown { .. } => {
                self.series.view_changes.inc();
                increment(&self.series.verdicts, &[("server", server)]);
            }
            Event::CaseOpened { .. } => increment(&self.series.cases_opened, &[("cause", reason)]),
            Event::BallotCast { .. } => increment(&self.series.ballots, &[("server", server)]),
            Event::Abstained { .. } => increment(&self.series.abstained, &[("reason", reason)]),
            Event::Item { to: ItemState::Acquiring, .. } => self.count_move("in", reason),
            Event::Item { to: ItemState::Releasing, .. } => self.count_move("out", reason),
            Event::HookFailed { action, .. } => self.count_hook_failure(system, action.name()),
            Event::PostFailed { .. } => self.count_hook_failure(system, "post"),
            Event::CheckFailed { .. } => increment(&self.series.check_failures, &[("system", system)]),
            Event::Stalled { .. } | Event::Suspended { .. } => {
                self.series.stalls.inc();
            }
            Event::Drift { .. } => {
                self.series.drifts.inc();
            }
            Event::Conflict { .. } => {
                self.series.conflicts.inc();
            }
            _ => {}
        }
    }

    fn count_move(&self, direction: &str, cause: &str) {
        increment(&self.series.moves, &[("direction", direction), ("cause", cause)]);
    }

    fn count_hook_failure(&self, system: &str, action: &str) {
        increment(&self.series.hook_failures, &[("system", system), ("action", action)]);
    }

    /// Notes the start of a hook. One without an `action` is a `post` hook.
    pub(super) fn hook_started(&mut self, hook: u64, system: &str, action: Option<HookAction>, now: Time) {
        let action = action.map_or("post", HookAction::name);
        self.running_hooks.insert(hook, RunningHook { system: system.to_owned(), action, started: now });
    }

    pub(super) fn hook_ended(&mut self, hook: u64, ok: bool, now: Time) {
        let Some(RunningHook { system, action, started }) = self.running_hooks.remove(&hook) else { return };

        let result = if ok { "ok" } else { "error" };
        let by = labels(&[("system", &system), ("action", action), ("result", result)]);
        self.hook_duration.get_or_create(&by).observe(now.since(started).as_secs_f64());
    }

    /// Records how late a timer was handled.
    pub(super) fn record_loop_lag(&self, lag: Duration) {
        self.loop_lag.observe(lag.as_secs_f64());
    }
}

fn register_seconds<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}

fn duration_histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS)
}

fn labels(labels: &[(&'static str, &str)]) -> Labels {
    labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

/// Makes a counter appear with the value zero.
fn create_counter(family: &CounterFamily, by: &[(&'static str, &str)]) {
    drop(family.get_or_create(&labels(by)));
}

fn increment(family: &CounterFamily, by: &[(&'static str, &str)]) {
    family.get_or_create(&labels(by)).inc();
}

/// The round trips as counted by the node.
#[derive(Clone, Debug, Default)]
struct RoundTripHistogram(Arc<Mutex<RttHistogram>>);

impl RoundTripHistogram {
    fn set(&self, round_trips: &RttHistogram) {
        // The value is replaced as a whole, so a panic leaves no partial one.
        *lock(&self.0) = round_trips.clone();
    }
}

impl EncodeMetric for RoundTripHistogram {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let round_trips = lock(&self.0).clone();

        let bounds = RTT_BUCKETS_US.iter().map(|micros| Duration::from_micros(*micros).as_secs_f64());
        // The node has no bucket for the round trips beyond its last bound.
        let longer = round_trips.count - round_trips.buckets.iter().sum::<u64>();
        let mut buckets: Vec<_> = bounds.zip(round_trips.buckets).collect();
        buckets.push((f64::INFINITY, longer));

        encoder.encode_histogram::<NoLabelSet>(round_trips.sum, round_trips.count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
