//! Computes the placement. An item is *assigned* to the servers that should hold it. The rules are
//! in [`crate::placement`]; this file decides when they run, and stores the result.
//!
//! Every node computes the placement for itself, from the config, the membership and the states
//! that the other servers publish. When one of those changes, the node calls
//! `Items::request_placement`.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::config::{IsolationPolicy, SystemKind};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::queue::sweep_interval;
use crate::placement::Placement;

impl Items {
    /// Computes placement now, unless the last computation was a moment ago. In that case a timer
    /// computes it once for all requests that arrive meanwhile.
    pub(crate) fn request_placement(&mut self, base: &mut LowerLayers) {
        // With many items, the datagrams that wait come first.
        if base.cx.now < self.table.next_placement || base.cx.has_many_items() {
            reached!("scale: a placement was put off");
            base.cx.timers.set_earlier(NodeTimer::DeferredPlacement, self.table.next_placement);
        } else {
            self.compute_placement(base);
        }
    }

    /// Returns whether something has changed that the present placement does not reflect yet.
    pub(super) fn is_placement_outdated(&self, base: &LowerLayers) -> bool {
        self.table.own_change_affects_placement || base.cx.timers.has(&NodeTimer::DeferredPlacement)
    }

    /// Computes placement from the present view.
    pub(crate) fn compute_placement(&mut self, base: &mut LowerLayers) {
        base.cx.timers.cancel(NodeTimer::DeferredPlacement);
        self.table.is_placement_pending = false;
        // The factor is 1, unless this node is short of processor time.
        self.table.next_placement =
            base.cx.now + placement_interval(&base.cx) * base.members.overload_factor(&base.cx);

        let has_link = self.has_any_link(base);
        base.members.set_link_up(&mut base.cx, has_link);

        base.schedule_placement_for_partial_cuts();
        let live = base.members.live_servers(&base.cx);
        for system in 0..base.cx.config.systems.len() {
            let placed = self.place_over(base, system, &live);
            let before = self.table.replace_placement(system, placed);
            self.record_reassignments(base, system, &before);
        }

        // The causes of moves, and any item that waits, depend on the same inputs as placement.
        for at in self.table.moving.clone() {
            self.decide_move_cause(base, at);
        }
        self.invalidate_other_placements();
        self.table.schedule_unsettled();
        self.schedule_stay_check(base);
        self.update_pass_history(base);
        #[cfg(any(test, feature = "sweeps"))]
        self.compare_with_plan(base);
    }

    /// Returns the holders of each item of a system, chosen among the servers for which `usable` is
    /// true. It does not store them, but sets a timer if a server becomes eligible later.
    pub(crate) fn place_over(&self, base: &mut LowerLayers, system: usize, usable: &[bool]) -> Placement {
        let homes = self.table.placement(system).homes().clone();
        if homes.item_count() == 0 {
            return Placement::nowhere(homes);
        }

        let rules = self.eligibility_rules(base, system, usable, base.cx.now);
        // *Steady* placement leaves items with their present holders. It is used only if the
        // releases of all members that are up support it.
        let placed = rules.place(homes, base.members.uses_steady_placement(&base.cx));
        debug_assert!(
            base.cx.config.systems[system].kind == SystemKind::Replicate
                || placed.away_items().all(|item| placed.holders(item).len() <= 1),
            "a sharded item is assigned to at most one server"
        );

        if let Some(end) = rules.next_hold_down_end {
            // A server that has just started or recovered gets no items until then.
            base.cx.timers.set_earlier(NodeTimer::HoldDownEnd, end);
        }
        placed
    }

    /// Compares the new placement of a system with the one `before`, and decides the cause of each
    /// move. For an item that is newly assigned here, it also records the previous server.
    fn record_reassignments(&mut self, base: &LowerLayers, system: usize, before: &Placement) {
        let me = base.cx.config.me;
        for item in self.table.placement(system).changes_since(before) {
            let (at, previous_servers) = (ItemRef { system, item }, before.holders(item));
            self.decide_move_cause(base, at);

            let is_assigned = self.table.holders(at).contains(&me);
            let was_assigned = previous_servers.contains(&me);
            if is_assigned != was_assigned {
                // The item comes or goes, so it does not wait for the next sweep.
                self.table.schedule(at);
            }
            if is_assigned != was_assigned || !self.can_skip_step(base, at) {
                self.table.unsettled.insert(at);
            }

            if !is_assigned {
                if let Some(item) = self.table.item_mut_if_allocated(at) {
                    item.previously_assigned_to = None;
                }
            } else if !was_assigned && let Some(previous) = previous_servers.first() {
                self.table.item_mut(at).previously_assigned_to = Some(base.cx.hash_of(*previous));
            }
        }
    }

    /// Returns the servers to which an item belongs now. Without a quorum, an item with
    /// `"isolated": "take"` has a placement of its own (`without_quorum.rs`).
    pub(crate) fn assigned_holders(&self, base: &LowerLayers, at: ItemRef) -> &[usize] {
        if !base.members.has_quorum
            && base.cx.isolation_policy(at) == IsolationPolicy::Take
            && let Some(placed) = self.reachable.holders(at)
        {
            return placed;
        }
        self.table.holders(at)
    }

    pub(crate) fn is_assigned_here(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.assigned_holders(base, at).contains(&base.cx.config.me)
    }

    /// Returns whether the start of this node is over, and an item is assigned to no server.
    pub(crate) fn placement_found_no_server(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.table.is_startup_done && self.assigned_holders(base, at).is_empty()
    }

    /// Returns whether an item's new state on a server may change its placement. Placement is
    /// sticky: an item that is away from its home stays with its present holder. So it matters if a
    /// server gets an item that is not assigned to it, or if an assigned server other than the home
    /// loses it.
    pub(crate) fn outdates_placement(&self, server: usize, at: ItemRef, state: Option<ItemState>) -> bool {
        let is_assigned = self.table.holders(at).contains(&server);
        if matches!(state, Some(ItemState::Active | ItemState::Acquiring)) {
            !is_assigned
        } else {
            is_assigned && self.table.home(at) != Some(server)
        }
    }

    /// Starts a batch of membership updates. Placement is computed only once, at its end.
    pub(crate) fn start_member_batch(&mut self) {
        debug_assert!(self.table.member_batch.is_none(), "batches of members must not nest");
        self.table.member_batch = Some(false);
    }

    /// Ends the batch, and computes placement if a member has come up.
    pub(crate) fn finish_member_batch(&mut self, base: &mut LowerLayers) {
        let has_new_member = self.table.member_batch.take() == Some(true);
        if has_new_member {
            self.reannounce_all(base);
            self.request_placement(base);
        }
    }

    /// Announces all items again and computes placement, because a member has come up. That member
    /// may have outdated ARP or NDP entries for the items, and may get some of the items.
    pub(crate) fn member_joined(&mut self, base: &mut LowerLayers) {
        if let Some(has_new_member) = &mut self.table.member_batch {
            *has_new_member = true;
            return;
        }
        self.reannounce_all(base);
        self.request_placement(base);
    }
}

/// Returns the shortest pause between two placements that are not urgent.
fn placement_interval(cx: &Ctx) -> Duration {
    // A server costs about as much as ten items.
    sweep_interval(cx.item_index.len() + 10 * cx.config.servers.len())
}
