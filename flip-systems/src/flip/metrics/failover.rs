//! The durations of the parts of a failover, as this node saw them.
//!
//! ```text
//!  last heard ─detection─▶ ballot ─agreement─▶ verdict ─▶ alive ─hook─▶ here ─announce─▶ confirmed
//!       └─────────────────────────────total─────────────────────────────▶│
//! ```
//!
//! A node that heard of the verdict from others and cast no ballot reports neither of the first two
//! parts.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::event::{Event, ItemState, Reason};
use flip_core::record::Record;
use flip_core::{Node, Time};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::{HistogramFamily, labels};

/// Takeovers later than this after a verdict have other reasons for their delay.
const FAILOVER_WINDOW: Duration = Duration::from_secs(60);

type SystemAndItem = (String, String);

/// The ways in which a case can end.
pub(super) const CASE_OUTCOMES: [&str; 4] = ["refuted", "verdict", "left", "replaced"];
const PHASES: [&str; 5] = ["detection", "agreement", "hook", "announce", "total"];

/// Measures failovers.
pub(super) struct FailoverMetrics {
    phases: HistogramFamily,
    /// The open cases by server, with the time at which this node cast a ballot in each.
    cases: BTreeMap<String, Option<Time>>,
    /// The items that are being taken over, with the start. At most all items.
    acquiring: BTreeMap<SystemAndItem, Time>,
    /// The items that were taken over and not confirmed yet, with the start.
    unconfirmed: BTreeMap<SystemAndItem, Time>,
    /// When each server that died was last heard, and the time of the verdict. At most all servers.
    deaths: BTreeMap<String, (Time, Time)>,
    /// For how long nobody had the item of the last event.
    outage: Option<Duration>,
}

impl FailoverMetrics {
    pub(super) fn new(registry: &mut Registry, seconds: fn() -> Histogram) -> Self {
        let parts = HistogramFamily::new_with_constructor(seconds);
        let help = "Parts of failovers as this node saw them (detection, agreement, hook, announce, total)";
        registry.register_with_unit("failover", help, Unit::Seconds, parts.clone());
        for part in PHASES {
            drop(parts.get_or_create(&labels(&[("part", part)])));
        }
        Self {
            phases: parts,
            cases: BTreeMap::new(),
            acquiring: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            deaths: BTreeMap::new(),
            outage: None,
        }
    }

    fn observe(&self, part: &str, took: Duration) {
        self.phases.get_or_create(&labels(&[("part", part)])).observe(took.as_secs_f64());
    }

    /// Handles an event. If it ends a case, returns the outcome and whether this node had cast a
    /// ballot in it.
    pub(super) fn record_event(
        &mut self,
        event: &Event,
        record: &Record,
        node: &Node,
        now: Time,
    ) -> Option<(&'static str, bool)> {
        let about = record.server.clone().unwrap_or_default();
        match event {
            Event::CaseOpened { .. } => {
                self.cases.insert(about, None);
                None
            }
            Event::BallotCast { server, .. } => {
                let ballot = self.cases.entry(about).or_default();
                if ballot.is_none()
                    && let Some(heard) = node.last_heard(*server)
                {
                    self.phases
                        .get_or_create(&labels(&[("part", "detection")]))
                        .observe(now.since(heard).as_secs_f64());
                }
                ballot.get_or_insert(now);
                None
            }
            Event::MemberDown { server, .. } => {
                if let Some(heard) = node.last_heard(*server) {
                    self.deaths.insert(about.clone(), (heard, now));
                }
                let case = self.cases.remove(&about)?;
                if let Some(ballot) = case {
                    self.observe("agreement", now.since(ballot));
                }
                Some(("verdict", case.is_some()))
            }
            Event::CaseClosed { .. } => Some(("refuted", self.cases.remove(&about)?.is_some())),
            Event::MemberLeft { .. } => Some(("left", self.cases.remove(&about)?.is_some())),
            // The server came back with a newer generation.
            Event::MemberUp { .. } => Some(("replaced", self.cases.remove(&about)?.is_some())),
            Event::Item { item, from, to, reason } => {
                let name = (record.system.clone()?, record.item.clone()?);
                let dead = || node.died_with(*item).map(|server| node.config().servers[server].id.as_str());
                self.record_transition(name, (*from, *to), *reason, dead, now);
                None
            }
            Event::Confirmed { .. } => {
                let name = (record.system.clone()?, record.item.clone()?);
                if let Some(since) = self.unconfirmed.remove(&name) {
                    self.observe("announce", now.since(since));
                }
                None
            }
            _ => None,
        }
    }

    /// Returns for how long nobody had the item that was taken over in the last event, and forgets
    /// it.
    pub(super) fn take_outage(&mut self) -> Option<Duration> {
        self.outage.take()
    }

    fn record_transition<'a>(
        &mut self,
        name: SystemAndItem,
        change: (ItemState, ItemState),
        reason: Reason,
        dead: impl Fn() -> Option<&'a str>,
        now: Time,
    ) {
        self.unconfirmed.remove(&name);
        match change {
            (ItemState::Standby, ItemState::Acquiring) if reason == Reason::Failover => {
                self.acquiring.insert(name, now);
            }
            (ItemState::Acquiring, ItemState::Active) => {
                let Some(since) = self.acquiring.remove(&name) else { return };
                self.observe("hook", now.since(since));
                if let Some((heard, verdict)) = dead().and_then(|server| self.deaths.get(server)).copied()
                    && since.since(verdict) < FAILOVER_WINDOW
                {
                    self.observe("total", now.since(heard));
                    self.outage = Some(now.since(heard));
                }
                self.unconfirmed.insert(name, now);
            }
            _ => drop(self.acquiring.remove(&name)),
        }
    }
}
