//! Faults that cost no item its last standby, such as a dead service on one of three servers.
//! Nobody would repair them before the next one, unless the cluster counts as degraded.

use std::collections::BTreeSet;

use crate::base::fitness::FaultKind;
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::node::explain::Observer;
use crate::node::explain::census::Census;
use crate::node::items::base::LowerLayers;
use crate::report::hint::join_first_names;
use crate::report::status::{ExposureCause, ExposureStatus};

impl Observer<'_> {
    /// Returns such faults, except on the servers that the status has `named` already. They list
    /// no items, because none is exposed.
    pub(super) fn spare_faults(&self, census: &Census, named: &BTreeSet<usize>) -> Vec<ExposureStatus> {
        let cx = &self.base.cx;
        let mut texts = Vec::new();
        for &voter in cx.config.voters.iter().filter(|voter| !named.contains(voter)) {
            let obstacle = self.vote_obstacle(voter);
            texts.extend(obstacle.map(|why| format!("{} cannot vote ({why})", cx.server_name(voter))));
        }

        let mut groups: SortedMap<(usize, FaultKind), Vec<ItemRef>> = SortedMap::new();
        for (server, at) in self.possible_faults(census).filter(|(server, _)| !named.contains(server)) {
            if let Some(kind) = self.unexpected_fault(server, at) {
                groups.entry((server, kind)).or_default().push(at);
            }
        }

        for ((server, kind), items) in groups {
            let names: Vec<_> = items.iter().map(|at| cx.config.item_at(*at).name.as_str()).collect();
            let is_active = |at: &ItemRef| self.is_active_on(server, *at);
            let lack = if kind.may_leave_fit() {
                "does not fully check"
            } else if items.iter().any(is_active) {
                "could not bring up"
            } else {
                "is no standby for"
            };
            let why = self.describe_fault(items[0], server, kind);
            texts.push(format!("{} {lack} {} ({why})", cx.server_name(server), join_first_names(&names)));
        }

        let status = |text| ExposureStatus { by: ExposureCause::Trouble, text, items: Vec::new() };
        texts.into_iter().map(status).collect()
    }

    /// Returns the served items that may have a fault, with each server that could hold them. For
    /// an item that is not served, the status names the cause anyway.
    fn possible_faults(&self, census: &Census) -> impl Iterator<Item = (usize, ItemRef)> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let irregular = census.examined().iter().copied().filter(|at| census.class_of(*at).is_none());
        let managed = irregular.filter(|at| cx.config.needs_holder(*at));

        let is_ready = move |server: &usize| {
            (*server == cx.config.me || members.view.is_up(*server))
                && !gossip.must_release_all(cx, members, *server)
        };
        managed.filter(|at| self.is_served(*at)).flat_map(move |at| {
            cx.config.allowed_servers(at).filter(is_ready).map(move |server| (server, at))
        })
    }

    fn is_served(&self, at: ItemRef) -> bool {
        let mut reporters = self.base.other_reporters(at).chain([self.base.cx.config.me]);
        reporters.any(|server| self.is_active_on(server, at) && !self.is_unhealthy(at, server))
    }

    /// Returns a server's fault, if somebody has to repair it. A standby is expected to lack a
    /// role.
    fn unexpected_fault(&self, server: usize, at: ItemRef) -> Option<FaultKind> {
        self.fault_on(server, at).filter(|kind| match kind {
            FaultKind::Check
            | FaultKind::Unusable
            | FaultKind::Preflight
            | FaultKind::NoResult
            | FaultKind::StaleResult => true,
            // The daemon reports all that fails beside the role.
            FaultKind::Role => self.reported_problem(at, server).is_some(),
            _ => false,
        })
    }
}
