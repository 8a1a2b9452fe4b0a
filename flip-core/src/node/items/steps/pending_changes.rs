//! Reacts to changes in membership, gossip and leases. Those layers cannot call the items, so they
//! queue their changes in `Ctx::changes`. The node calls [`Items::apply_pending_changes`] after
//! each message, timer and input.
//!
//! Most changes only schedule steps or a new placement.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::rules::facts::ItemStateChanges;

impl Items {
    /// Applies the changes that the parts below the items have reported.
    pub(crate) fn apply_pending_changes(&mut self, base: &mut LowerLayers) {
        let pending = std::mem::take(&mut base.cx.changes);
        for (server, changes) in &pending.fact_changes {
            self.record_moves(base, *server, changes);
        }

        // Neighbours may have learned these addresses from another server.
        for item in pending.reannounce {
            self.reannounce(base, item);
        }
        // Another server has released these items, so a request of this node for their leases can
        // succeed now, and is repeated at once.
        for item in pending.released {
            self.reannounce(base, item);
            base.leases.expedite_claim(&mut base.cx, item);
        }

        let mut is_placement_outdated = false;
        for (server, changes) in pending.fact_changes {
            is_placement_outdated |= self.apply_fact_changes(base, server, changes);
        }
        // These servers have sent their whole list of items, which may have one that is here too.
        for server in pending.replaced_facts {
            self.note_duplicates_on(base, server);
            self.note_unchanged_holder(base, server);
        }

        for item in pending.confirmed {
            self.on_release_confirmed(base, item);
        }
        for server in pending.servers_down {
            let failed_at = base.members.failed_at(server).unwrap_or(base.cx.now);
            base.gossip.record_lost_items(&mut base.cx, server, failed_at);
        }

        if pending.reachability_changed {
            self.assignment.invalidate_other_placements();
            self.table.schedule_all();
        }
        if pending.peer_config_changed {
            self.assignment.on_peer_config_changed();
            self.on_config_skew_changed(base);
        }
        for at in pending.step_items.into_iter().filter_map(|id| base.cx.find_item(id)) {
            self.table.schedule(at);
        }
        for server in pending.step_servers {
            self.schedule_items_of(base, server);
        }
        if pending.step_all_items {
            self.table.schedule_all();
        }

        if pending.server_came_up {
            self.member_joined(base);
        }
        if pending.fitness_changed {
            // Another server may have gained or lost a role such as "is primary", so the health
            // checks that test for a role run here at once.
            self.fitness.recheck_roles(base);
        }
        if pending.reannounce_all {
            self.reannounce_all(base);
        }
        if pending.quorum_gained {
            // Items may have moved while there was no quorum. So each address that another failover
            // tool once had on this host needs a probe for another holder, and this node checks
            // again which items stay here instead of moving back to their home servers.
            self.host.require_probe_for_former_copies();
            self.schedule_stay_check(base);
        }

        // If several servers fail together, placement waits (`Assignment::is_pending`) until no
        // case is near its verdict, or until the deadline below, so that their items move only
        // once.
        let is_wait_over = pending.cases_settled && self.assignment.is_pending();
        if pending.needs_placement || is_placement_outdated || is_wait_over {
            self.request_placement(base);
        }
        if let Some(until) = pending.placement_deadline {
            self.assignment.put_off(base, until);
        }
        if let Some(generation) = pending.declared_down {
            self.start_generation(base, generation);
        }
    }

    /// Applies the new states that a server has published. Returns whether placement is outdated.
    fn apply_fact_changes(&mut self, base: &LowerLayers, server: usize, changes: ItemStateChanges) -> bool {
        let mut is_placement_outdated = base.is_in_partial_cut(server);
        for (id, _, state) in changes {
            let Some(at) = base.cx.find_item(id) else { continue };
            is_placement_outdated |= self.outdates_placement(server, at, state);

            if matches!(state, Some(ItemState::Acquiring | ItemState::Active)) {
                self.copies.on_started(id);
            }

            // A successor may have confirmed an item that this node was keeping until then.
            self.table.schedule(at);
            if state == Some(ItemState::Active) {
                self.note_holder(base, at, server);
                self.note_duplicate_holder(base, id);
            } else {
                self.note_former_holder(base, at, server);
            }
        }
        is_placement_outdated
    }

    /// Ends the state `Unclean` (a failed `down` hook may have left the item on this host), because
    /// it is now certain that the item is gone.
    pub(crate) fn on_release_confirmed(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.table.local_state(at) == ItemState::Unclean {
            self.set_state(base, at, ItemState::Standby, Reason::Confirmed);
            base.leases.release_lease(&mut base.cx, at);
        }
    }

    /// Begins the next generation of this node after a quorum declared `generation` down. It starts
    /// with the same items, and asks the other servers what became of them.
    fn start_generation(&mut self, base: &mut LowerLayers, generation: u64) {
        base.members.start_generation(&mut base.cx, generation);
        // As after a start, this node gets the state from its first contact.
        base.gossip.sync.reset_first_contact();
        self.publish_facts(base);
        base.gossip.republish_script_facts(&mut base.cx, &base.members);

        // After being declared down, this node gets no items for a while, and others have taken its
        // items.
        self.compute_placement(base);
        self.table.schedule_all();
        // Those servers may have released the items again, while neighbours still send to them.
        self.reannounce_all(base);
        base.members.ping_all(&mut base.cx);
    }
}
