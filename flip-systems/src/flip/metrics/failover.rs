//! The durations of the phases of a failover, as this node saw them.
//!
//! ```text
//!  last seen ──detection─▶ ballot ─agreement─▶ verdict ─▶ alive ─hook─▶ here ─announce─▶ confirmed
//!       └─────────────────────────────total─────────────────────────────▶│
//! ```
//!
//! A *ballot* is this node's vote that a server is down, and the *verdict* is the quorum's decision.
//! A node that learned the verdict from others and cast no ballot reports neither of the first two
//! phases.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::ItemRef;
use flip_core::record::Record;
use flip_core::{Node, Time};
use prometheus_client::registry::{Registry, Unit};

use super::{HistogramFamily, duration_histogram, labels};

/// Takeovers later than this after a verdict have other reasons for their delay.
const FAILOVER_WINDOW: Duration = Duration::from_secs(60);

type SystemAndItem = (String, String);

/// The possible outcomes of a case, which is the suspicion that a server has failed.
pub(super) const CASE_OUTCOMES: [&str; 4] = ["refuted", "verdict", "left", "replaced"];
const PHASES: [&str; 5] = ["detection", "agreement", "hook", "announce", "total"];

pub(super) struct FailoverMetrics {
    phases: HistogramFamily,
    /// The open cases by server, with the time at which this node cast a ballot in each.
    cases: BTreeMap<String, Option<Time>>,
    /// The items that are being taken over, each with its start time.
    acquiring: BTreeMap<SystemAndItem, Time>,
    /// The items that were taken over and not confirmed yet, each with the time at which it became
    /// active.
    unconfirmed: BTreeMap<SystemAndItem, Time>,
    /// For each failed server: the time of its last message, and the time of the verdict.
    deaths: BTreeMap<String, (Time, Time)>,
    /// The length of the outage that the last event ended, if any.
    outage: Option<Duration>,
}

impl FailoverMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let phases = HistogramFamily::new_with_constructor(duration_histogram);
        let help = "Duration of each failover phase, as seen by this node (detection: from the failed \
            server's last message to this node's vote, agreement: from there to the verdict, hook: the alive \
            hook, announce: until another server confirms the item, total: from the last message until the \
            item is active)";
        registry.register_with_unit("failover", help, Unit::Seconds, phases.clone());
        for phase in PHASES {
            drop(phases.get_or_create(&labels(&[("part", phase)])));
        }
        let (cases, deaths, acquiring, unconfirmed) = Default::default();
        Self { phases, cases, deaths, acquiring, unconfirmed, outage: None }
    }

    fn observe(&self, phase: &str, took: Duration) {
        self.phases.get_or_create(&labels(&[("part", phase)])).observe(took.as_secs_f64());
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
        let server_id = record.server.clone().unwrap_or_default();
        match event {
            Event::CaseOpened { .. } => {
                self.cases.insert(server_id, None);
                None
            }
            Event::BallotCast { server, .. } => {
                let ballot = self.cases.entry(server_id).or_default();
                let is_first_ballot = ballot.is_none();
                ballot.get_or_insert(now);
                if is_first_ballot && let Some(last_seen) = node.last_heard(*server) {
                    self.observe("detection", now.since(last_seen));
                }
                None
            }
            Event::MemberDown { server, .. } => {
                if let Some(last_seen) = node.last_heard(*server) {
                    self.deaths.insert(server_id.clone(), (last_seen, now));
                }
                let case = self.cases.remove(&server_id)?;
                if let Some(ballot) = case {
                    self.observe("agreement", now.since(ballot));
                }
                Some(("verdict", case.is_some()))
            }
            Event::CaseClosed { .. } => Some(("refuted", self.cases.remove(&server_id)?.is_some())),
            Event::MemberLeft { .. } => Some(("left", self.cases.remove(&server_id)?.is_some())),
            // The server came back with a newer generation.
            Event::MemberUp { .. } => Some(("replaced", self.cases.remove(&server_id)?.is_some())),
            Event::Item { item, from, to, reason } => {
                let name = (record.system.clone()?, record.item.clone()?);
                self.unconfirmed.remove(&name);
                match (from, to) {
                    (ItemState::Standby, ItemState::Acquiring) if *reason == Reason::Failover => {
                        self.acquiring.insert(name, now);
                    }
                    (ItemState::Acquiring, ItemState::Active) => self.record_takeover(name, *item, node, now),
                    _ => drop(self.acquiring.remove(&name)),
                }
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

    /// Takes the length of the outage that the last event ended, if any.
    pub(super) fn take_outage(&mut self) -> Option<Duration> {
        self.outage.take()
    }

    /// Records that an item has become active here, if that completes a failover.
    fn record_takeover(&mut self, name: SystemAndItem, item: ItemRef, node: &Node, now: Time) {
        let Some(since) = self.acquiring.remove(&name) else { return };
        self.observe("hook", now.since(since));
        if let Some(server) = node.died_with(item)
            && let Some(&(last_seen, verdict)) = self.deaths.get(&node.config().servers[server].id)
            && since.since(verdict) < FAILOVER_WINDOW
        {
            self.observe("total", now.since(last_seen));
            self.outage = Some(now.since(last_seen));
        }
        self.unconfirmed.insert(name, now);
    }
}
