//! Measures the phases of a failover as this node saw them, for the metric `flip_failover_seconds`.
//! `Metrics` passes each event of the node to this file.
//!
//! | phase | from | to |
//! | --- | --- | --- |
//! | `detection` | the failure of a server (`Node::failed_at`) | this node's ballot |
//! | `agreement` | this node's ballot | the verdict |
//! | `hook` | the start of an item's `alive` hook here | its end: the item is active |
//! | `announce` | the item is active | another server confirms that it answers |
//! | `total` | the failure of a server (`Node::failed_at`) | the item is active |
//!
//! A node that learned the verdict from others and cast no ballot reports neither of the first two
//! phases.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::event::{Event, ItemState};
use flip_core::id::ItemRef;
use flip_core::record::Record;
use flip_core::{Node, Time};
use prometheus_client::registry::{Registry, Unit};

use super::{HistogramFamily, duration_histogram, labels};
use crate::system::is_rescue;

/// A takeover that begins this long after the verdict was delayed for other reasons, so it is left
/// out of the phase `total`.
const FAILOVER_WINDOW: Duration = Duration::from_secs(60);

/// The names of an item's system and of the item.
type SystemAndItem = (String, String);

const PHASES: [&str; 5] = ["detection", "agreement", "hook", "announce", "total"];

/// How a case has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CaseOutcome {
    Refuted,
    Verdict,
    Left,
    /// The server came back with a newer generation.
    Replaced,
}

impl CaseOutcome {
    pub(super) const ALL: [Self; 4] = [Self::Refuted, Self::Verdict, Self::Left, Self::Replaced];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Refuted => "refuted",
            Self::Verdict => "verdict",
            Self::Left => "left",
            Self::Replaced => "replaced",
        }
    }
}

pub(super) struct ClosedCase {
    pub(super) outcome: CaseOutcome,
    /// When this node cast its ballot, if it did.
    pub(super) ballot_at: Option<Time>,
}

#[derive(Clone, Copy)]
struct ServerFailure {
    failed_at: Time,
    verdict_at: Time,
}

pub(super) struct FailoverMetrics {
    phases: HistogramFamily,
    /// The open cases by server, with the time at which this node cast a ballot in each.
    open_cases: BTreeMap<String, Option<Time>>,
    /// The items that are being taken over, each with its start time.
    acquiring: BTreeMap<SystemAndItem, Time>,
    /// The items that were taken over and not confirmed yet, each with the time at which it became
    /// active.
    unconfirmed: BTreeMap<SystemAndItem, Time>,
    /// The last failure of each server, by its id.
    failures: BTreeMap<String, ServerFailure>,
}

impl FailoverMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let phases = HistogramFamily::new_with_constructor(duration_histogram);
        let help = "Duration of each failover phase, as seen by this server (detection: from the server's \
            failure to this server's vote, agreement: from there to the verdict, hook: the alive hook, announce: \
            until another server confirms the item, total: from the failure until the item is active)";
        registry.register_with_unit("failover", help, Unit::Seconds, phases.clone());

        // Each series exists from the start, so that rates have a starting point.
        for phase in PHASES {
            drop(phases.get_or_create(&labels(&[("part", phase)])));
        }

        Self {
            phases,
            open_cases: BTreeMap::new(),
            acquiring: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    fn observe(&self, phase: &str, took: Duration) {
        self.phases.get_or_create(&labels(&[("part", phase)])).observe(took.as_secs_f64());
    }

    /// Follows the events about servers. Returns the case that this one closes, if any.
    pub(super) fn record_server_event(
        &mut self,
        event: &Event,
        record: &Record,
        node: &Node,
        now: Time,
    ) -> Option<ClosedCase> {
        let server_id = record.server.as_deref().unwrap_or_default();
        match event {
            Event::CaseOpened { .. } => {
                self.open_cases.insert(server_id.to_owned(), None);
                None
            }
            Event::BallotCast { .. } => {
                // Only the first ballot of a case ends the phase of detection.
                self.open_cases.entry(server_id.to_owned()).or_default().get_or_insert(now);
                None
            }
            Event::MemberDown { server, .. } => self.record_verdict(server_id, node.failed_at(*server), now),
            Event::CaseClosed { .. } => self.close_case(server_id, CaseOutcome::Refuted),
            Event::MemberLeft { .. } => self.close_case(server_id, CaseOutcome::Left),
            // A server that comes up while its case is still open has restarted.
            Event::MemberUp { .. } => self.close_case(server_id, CaseOutcome::Replaced),
            _ => None,
        }
    }

    fn record_verdict(&mut self, server_id: &str, failed_at: Option<Time>, now: Time) -> Option<ClosedCase> {
        if let Some(failed_at) = failed_at {
            self.failures.insert(server_id.to_owned(), ServerFailure { failed_at, verdict_at: now });
        }

        let case = self.close_case(server_id, CaseOutcome::Verdict)?;
        if let Some(ballot_at) = case.ballot_at {
            if let Some(failed_at) = failed_at {
                self.observe("detection", ballot_at.since(failed_at));
            }
            self.observe("agreement", now.since(ballot_at));
        }
        Some(case)
    }

    fn close_case(&mut self, server_id: &str, outcome: CaseOutcome) -> Option<ClosedCase> {
        let ballot_at = self.open_cases.remove(server_id)?;
        Some(ClosedCase { outcome, ballot_at })
    }

    /// Follows the events about items. Returns the length of the outage that this one ends, if any.
    pub(super) fn record_item_event(
        &mut self,
        event: &Event,
        record: &Record,
        node: &Node,
        now: Time,
    ) -> Option<Duration> {
        match event {
            Event::Item { item, from, to, reason } => {
                let name = item_name(record)?;
                self.unconfirmed.remove(&name);

                match (from, to) {
                    (ItemState::Standby, ItemState::Acquiring) if is_rescue(*reason) => {
                        self.acquiring.insert(name, now);
                    }
                    (ItemState::Acquiring, ItemState::Active) => {
                        return self.record_takeover(name, *item, node, now);
                    }
                    _ => {
                        self.acquiring.remove(&name);
                    }
                }
            }
            Event::Confirmed { .. } => {
                if let Some(active_since) = self.unconfirmed.remove(&item_name(record)?) {
                    self.observe("announce", now.since(active_since));
                }
            }
            _ => {}
        }
        None
    }

    /// Records that an item has become active here, if that completes a failover. Returns the
    /// length of the outage, if this node knows when it began.
    fn record_takeover(
        &mut self,
        name: SystemAndItem,
        item: ItemRef,
        node: &Node,
        now: Time,
    ) -> Option<Duration> {
        let acquiring_since = self.acquiring.remove(&name)?;
        self.observe("hook", now.since(acquiring_since));
        self.unconfirmed.insert(name, now);

        let former_holder = node.died_with(item)?;
        let failure = *self.failures.get(&node.config().servers[former_holder].id)?;
        if acquiring_since.since(failure.verdict_at) >= FAILOVER_WINDOW {
            return None;
        }

        let outage = now.since(failure.failed_at);
        self.observe("total", outage);
        Some(outage)
    }
}

fn item_name(record: &Record) -> Option<SystemAndItem> {
    Some((record.system.clone()?, record.item.clone()?))
}
