//! Why a server is no standby for an item.
//!
//! The warnings about items without a standby, and the advice of `flip plan`, quote these reasons.
//! Each reason is either *planned*, such as a drain or a recent stop, or a *fault*. Only the first
//! reason that applies to a server is reported.

use std::collections::BTreeMap;

use crate::base::fitness::FaultKind;
use crate::base::id::ItemRef;
use crate::base::limits::PLANNED_STOP_PERIOD;
use crate::config::Check;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::partial_cut::NO_QUORUM_FAULT;
use crate::report::status::PROBLEMS_FACT;
use crate::rules::view::Liveness;

/// Why a server cannot take over an item.
#[derive(Clone)]
pub(super) struct StandbyObstacle {
    pub(super) reason: String,
    /// True if it is expected, like a drain, and not a fault.
    pub(super) planned: bool,
}

impl StandbyObstacle {
    fn planned(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: true }
    }

    pub(super) fn fault(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: false }
    }
}

impl Observer<'_> {
    /// Returns what is wrong with an item on a server; none if nothing is known against it.
    pub(super) fn fault_on(&self, server: usize, at: ItemRef) -> Option<FaultKind> {
        self.items.fitness.fault_on(self.base, &self.items.table, server, at)
    }

    /// Returns why a server cannot take an item now, although the config allows it there.
    pub(super) fn standby_obstacle(&self, at: ItemRef, server: usize) -> StandbyObstacle {
        let base = self.base;
        let LowerLayers { cx, gossip, members, .. } = base;

        if let Some(gone) = self.absence_reason(server) {
            return gone;
        }
        if gossip.is_drained(cx, server) {
            let id = &cx.config.servers[server].id;
            return StandbyObstacle::planned(format!("drained until `flip undrain {id}`"));
        }
        if gossip.is_departing(cx, members, server) {
            return StandbyObstacle::planned("shutting down");
        }
        // The server has declared itself inactive, and has published its reasons.
        if gossip.is_inactive(members, server) {
            return StandbyObstacle::fault(gossip.inactive_reasons(members, server).join(", "));
        }

        let Some(kind) = self.fault_on(server, at) else {
            // A server that has not reported on its items since it came up may yet turn out unfit.
            let is_unknown = server != cx.config.me && gossip.current_facts(members, server).is_none();
            return StandbyObstacle::fault(if is_unknown {
                "waiting for health checks"
            } else {
                "not eligible"
            });
        };

        let reason = self.describe_fault(at, server, kind);
        StandbyObstacle { reason, planned: false }
    }

    /// Phrases a server's fault: first its kind, which all clients may read, and then the server's
    /// own words.
    pub(super) fn describe_fault(&self, at: ItemRef, server: usize, kind: FaultKind) -> String {
        let what = match kind {
            FaultKind::Unusable => "unusable",
            FaultKind::Check => "health check fails",
            FaultKind::NoResult | FaultKind::StaleResult => "health check cannot run",
            FaultKind::Role => "does not have the role",
            FaultKind::Old => "recovering",
            FaultKind::Preflight => "not ready",
            FaultKind::Notify => return "waiting for the `notify` program".to_owned(),
            FaultKind::Returning => return "its link has only just come back".to_owned(),
            FaultKind::Pending => return "waiting for health checks".to_owned(),
            FaultKind::Missing => "`observe` does not find it",
            FaultKind::Observe => "`observe` fails",
            FaultKind::Hooks => "hooks are failing",
            FaultKind::Unknown => "not fit",
            FaultKind::NoQuorum => return NO_QUORUM_FAULT.to_owned(),
        };
        self.reported_problem(at, server)
            .map_or_else(|| what.to_owned(), |detail| format!("{what}: {detail}"))
    }

    /// Returns whether a server would take an item over although it is unhealthy there: it only
    /// lacks the role that the item follows, or its failure is over.
    pub(super) fn is_standby_although_unhealthy(&self, at: ItemRef, server: usize) -> bool {
        match self.fault_on(server, at) {
            Some(FaultKind::Old) => {
                !self.base.gossip.must_release_all(&self.base.cx, &self.base.members, server)
            }
            // A daemon reports a problem for all that fails but a role, such as a missing program.
            // Nothing more is known.
            Some(FaultKind::Role | FaultKind::Unknown) => {
                self.base.cx.config.item_checks(at).any(Check::tests_a_role)
                    && self.reported_problem(at, server).is_none()
            }
            _ => false,
        }
    }

    /// Returns why a voter that is up would not vote a dead server down.
    pub(super) fn vote_obstacle(&self, voter: usize) -> Option<String> {
        let LowerLayers { gossip, members, .. } = self.base;
        if self.base.is_in_partial_cut(voter) {
            return Some(NO_QUORUM_FAULT.to_owned());
        }
        let witness = gossip.silent_witness(members, voter).filter(|_| members.view.is_up(voter))?;
        Some(format!("its witness {witness} does not answer pings"))
    }

    /// Returns why a server is absent; none unless it is down or has left.
    pub(super) fn absence_reason(&self, server: usize) -> Option<StandbyObstacle> {
        let record = self.base.members.view.get(server);
        match record.life {
            Liveness::Down => Some(StandbyObstacle::fault("down")),
            // A long stop counts as a fault: the operator may have forgotten the server, or its
            // service does not start at boot.
            Liveness::Left if !self.is_stopped_as_planned(server) => Some(StandbyObstacle::fault(
                "stopped over 15 minutes ago; on that server, run: systemctl enable --now flip",
            )),
            Liveness::Left => Some(StandbyObstacle::planned("stopped")),
            Liveness::Up | Liveness::Unknown => None,
        }
    }

    /// Returns whether a server was stopped cleanly, and so recently that it is expected back.
    pub(super) fn is_stopped_as_planned(&self, server: usize) -> bool {
        let record = self.base.members.view.get(server);
        record.life == Liveness::Left && self.base.cx.now.since(record.since) < PLANNED_STOP_PERIOD
    }

    /// Returns the problem that a server reported for an item or its system.
    pub(crate) fn reported_problem(&self, at: ItemRef, server: usize) -> Option<String> {
        let system = &self.base.cx.config.systems[at.system];
        let mut reported = self.reported_problems(server);
        let own = format!("{}/{}", system.name, system.items[at.item].name);
        reported.remove(&own).or_else(|| reported.remove(&system.name))
    }

    /// Like `reported_problems`, but without the errors of failures that are over. The kinds of
    /// faults spread at once, and their texts only a moment later.
    pub(super) fn current_problems(&self, server: usize) -> BTreeMap<String, String> {
        let cx = &self.base.cx;
        let mut problems = self.reported_problems(server);
        for (subject, text) in &mut problems {
            let (system, item) =
                subject.split_once('/').map_or((&subject[..], None), |(system, item)| (system, Some(item)));
            let items = cx.item_refs().filter(|at| {
                cx.config.systems[at.system].name == system
                    && item.is_none_or(|item| cx.config.item_at(*at).name == item)
            });

            let mut faults = items.filter_map(|at| self.fault_on(server, at)).peekable();
            if faults.peek().is_some() && faults.all(|kind| kind == FaultKind::Old) {
                *text = "waits after an earlier failure".to_owned();
            }
        }
        problems
    }

    /// Returns the problems that a server reported about itself, by system or `system/item`.
    pub(crate) fn reported_problems(&self, server: usize) -> BTreeMap<String, String> {
        let facts = self.base.gossip.script_facts_of(&self.base.members, server);
        let text = facts.and_then(|facts| facts.get(PROBLEMS_FACT));
        // A program that embeds a node may publish something else under this name, so a text that
        // does not parse counts as no problems.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
