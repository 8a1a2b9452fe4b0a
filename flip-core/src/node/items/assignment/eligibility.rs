//! Answers the questions that the pure rules of `placement::eligible` ask about each server, from
//! this node's view of the cluster. The rules then decide which servers may hold an item. The trait
//! `EligibilitySource` documents each question.
//!
//! Of other servers, this node knows the facts that they publish.

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::member_stage::MemberStage;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::assignment::external_copies::ExternalCopyOwners;
use crate::node::items::base::LowerLayers;
use crate::placement::HolderList;
use crate::placement::eligible::{EligibilitySource, SystemRules};

impl Items {
    /// Returns the rules for the holders of a system's items, over the `usable` servers.
    pub(crate) fn eligibility_rules<'a>(
        &'a self,
        base: &'a LowerLayers,
        system: usize,
        usable: &'a [bool],
        now: Time,
    ) -> SystemRules<'a, NodeEligibilitySource<'a>> {
        let source = NodeEligibilitySource {
            items: self,
            base,
            usable,
            external_owners: self.host.host_item_owners(base),
            now,
        };
        SystemRules::new(&base.cx.config, system, source)
    }
}

/// The inputs with which a node places items over the `usable` servers.
pub(crate) struct NodeEligibilitySource<'a> {
    items: &'a Items,
    base: &'a LowerLayers,
    /// By server: true if it may hold items, as far as the membership is concerned.
    usable: &'a [bool],
    external_owners: ExternalCopyOwners,
    now: Time,
}

impl EligibilitySource for NodeEligibilitySource<'_> {
    fn now(&self) -> Time {
        self.now
    }

    /// Returns none if the server is not ready for items: it is not usable, is drained, is leaving,
    /// or has declared itself inactive.
    fn hold_down_end(&self, server: usize) -> Option<Time> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let may_get_items = self.usable[server] && !gossip.must_release_all(cx, members, server);
        may_get_items.then(|| members.hold_down_end(cx, server, self.now))
    }

    /// The config may allow such a server to hold an item that no other server can hold.
    fn is_drained_but_otherwise_ready(&self, server: usize) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let is_inactive_or_leaving =
            gossip.is_inactive(members, server) || gossip.is_departing(cx, members, server);
        self.usable[server] && gossip.is_drained(cx, server) && !is_inactive_or_leaving
    }

    fn stage(&self, server: usize) -> MemberStage {
        self.items.fitness.stage_of(self.base, server)
    }

    fn is_any_unfit(&self) -> bool {
        self.items.fitness.items_with_faults(self.base).next().is_some()
    }

    fn fitness(&self, server: usize, at: ItemRef) -> Fitness {
        let is_starting = self.base.cx.has_health_check(at) && awaits_first_facts(self.base, server);
        if is_starting && !self.base.lacks_quorum_for(server, at) {
            // The server counts as warming up, so that placement waits for its first results.
            return Fitness::Young;
        }
        self.items.fitness.fitness_on(self.base, server, at)
    }

    fn check_results(&self, server: usize, at: ItemRef) -> Vec<bool> {
        self.items.fitness.check_results_on(self.base, server, at)
    }

    /// Returns whether the item's hooks have failed too often on the server. Facts from before the
    /// server's last restart do not count.
    fn is_failing(&self, server: usize, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        gossip.facts.is_failing(server, cx.item_id(at)) && gossip.current_facts(members, server).is_some()
    }

    fn holds(&self, server: usize, at: ItemRef) -> bool {
        matches!(self.items.table.state_on(self.base, server, at), ItemState::Active | ItemState::Acquiring)
    }

    fn holders(&self, at: ItemRef) -> HolderList {
        let servers = self.base.other_reporters(at).chain([self.base.cx.config.me]);
        servers.filter(|server| self.holds(*server, at)).collect()
    }

    /// Returns whether the server must not get the item, because a host may still have it: either
    /// the item is unclean, or a host has it outside of flip. The latter does not count for a
    /// system in trial mode, nor for a holder that defends its copy.
    fn may_be_held_elsewhere(&self, server: usize, at: ItemRef) -> bool {
        let id = self.base.cx.item_id(at);
        let spec = &self.base.cx.config.systems[at.system];
        let is_blocked_by_copy = !spec.trial
            && self.external_owners.excludes(spec.kind, server, id)
            && !self.items.defends_copy(self.base, server, at);
        is_blocked_by_copy || self.base.gossip.unclean_on(&self.base.cx, id).is_some()
    }

    fn server_with_sole_copy(&self, at: ItemRef) -> Option<usize> {
        let may_have_copy = self.base.cx.config.systems[at.system].probes_before_start();
        may_have_copy.then(|| self.items.server_with_sole_copy(self.base, at)).flatten()
    }

    fn troubled_items(&self, system: usize) -> Option<Vec<usize>> {
        let LowerLayers { cx, gossip, .. } = self.base;
        let ids =
            gossip.facts.failing_items().chain(gossip.unclean_items()).chain(self.external_owners.items());
        Some(
            ids.filter_map(|id| cx.find_item(id))
                .chain(self.items.copies.all(self.base).map(|(at, ..)| at))
                .filter(|at| at.system == system)
                .map(|at| at.item)
                .collect(),
        )
    }
}

/// Returns whether another server has started, and has not published the results of its checks yet.
pub(super) fn awaits_first_facts(base: &LowerLayers, server: usize) -> bool {
    server != base.cx.config.me
        && base.members.view.is_live(server)
        && base.gossip.current_facts(&base.members, server).is_none()
}
