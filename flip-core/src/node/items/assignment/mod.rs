//! Computes the placement. An item is *assigned* to the servers that should hold it. The rules are
//! in [`crate::placement`]; this file decides when they run, and stores the result.
//!
//! Every node computes the placement for itself, from the config, the membership and the states
//! that the other servers publish. When one of those changes, the node calls
//! `Items::request_placement`.

mod cluster_state;
mod config_skew;
mod eligibility;
pub(super) mod external_copies;
pub(crate) mod failback;
mod move_cause;
mod versions;
mod without_quorum;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::balance::awaits_first_round;
use crate::config::index_map::IndexMap;
use crate::config::{Config, SystemKind};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::assignment::without_quorum::ReachablePlacement;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::ItemTable;
use crate::node::items::table::queue::sweep_interval;
use crate::placement::{Homes, Placement};

/// The servers to which the items are assigned, and when that is computed again.
#[derive(Debug, Default)]
pub(crate) struct Assignment {
    /// By system.
    placement: Vec<Placement>,
    /// The placement that applies while there is no quorum.
    reachable: ReachablePlacement,
    /// By system, the placements over the servers that may inherit stranded items. Computed when
    /// needed.
    heir_placements: SortedMap<(usize, config_skew::Heirs), Placement>,
    /// The earliest time at which placement is computed again, unless that is urgent.
    next_placement: Time,
    /// Placement was never computed, or is put off because more servers may be declared down in a
    /// moment.
    is_pending: bool,
    /// True if placement was computed during the present input.
    has_new_placement: bool,
    /// Some while a batch of membership updates is being merged: whether placement has to be
    /// computed at its end.
    member_batch: Option<bool>,
    /// By system: true until a voter has first written the homes of its items to the config.
    awaits_homes: Vec<bool>,
    /// The systems whose items this node does not take yet, because another version of the same
    /// system goes first, as in a rolling update; see [`versions`].
    waiting_versions: BTreeSet<usize>,
    /// For each item that stays here although its home is another server, the time since which its
    /// home has been eligible for the item.
    home_eligible_since: SortedMap<ItemId, Time>,
}

impl Assignment {
    /// Returns an assignment of all items to no server.
    pub(super) fn new(config: &Config) -> Self {
        Self {
            placement: Homes::of_all(config).map(Placement::nowhere).collect(),
            awaits_homes: config.systems.iter().map(awaits_first_round).collect(),
            is_pending: true,
            ..Self::default()
        }
    }

    /// Follows a change of the config. The items stay assigned as they were until placement is
    /// computed again.
    pub(super) fn reindex(&mut self, to: &IndexMap, config: &Config) {
        let Self {
            placement,
            reachable,
            heir_placements,
            next_placement: _,
            is_pending: _,
            has_new_placement: _,
            member_batch: _,
            awaits_homes,
            waiting_versions: _,
            home_eligible_since: _,
        } = self;

        let former = std::mem::take(placement);
        for (homes, (origin, changes)) in Homes::of_all(config).zip(to.origins()) {
            let new_server = (!to.keeps_servers()).then_some(|server| to.server(server));
            placement.push(match origin {
                Some(origin) => former[origin].carried_over(homes, changes, new_server),
                None => Placement::nowhere(homes),
            });
        }
        *awaits_homes = config.systems.iter().map(awaits_first_round).collect();
        reachable.invalidate();
        heir_placements.clear();
    }

    /// Returns the items that placement assigns to a server. That takes a pass over all items.
    fn assigned_to(&self, server: usize) -> impl Iterator<Item = ItemRef> {
        let systems = self.placement.iter().enumerate();
        systems.flat_map(move |(system, placed)| {
            placed.items_of(server).map(move |item| ItemRef { system, item })
        })
    }

    pub(crate) fn placement(&self, system: usize) -> &Placement {
        &self.placement[system]
    }

    /// Stores the placement of a system, and returns the one before.
    fn replace_placement(&mut self, system: usize, placed: Placement) -> Placement {
        self.has_new_placement = true;
        std::mem::replace(&mut self.placement[system], placed)
    }

    /// Returns the servers to which placement assigns an item.
    pub(crate) fn holders(&self, at: ItemRef) -> &[usize] {
        self.placement[at.system].holders(at.item)
    }

    /// Returns where an item belongs when all servers are up.
    pub(crate) fn home(&self, at: ItemRef) -> Option<usize> {
        self.placement[at.system].homes().of(at.item)
    }

    /// Returns whether placement was never computed, or is put off.
    pub(crate) const fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Puts the next placement off until this time at the latest.
    pub(super) fn put_off(&mut self, base: &mut LowerLayers, until: Time) {
        self.is_pending = true;
        base.cx.timers.set_earlier(NodeTimer::DeferredPlacement, until);
    }

    /// Returns whether placement was computed since the last call.
    pub(crate) fn take_has_new_placement(&mut self) -> bool {
        std::mem::take(&mut self.has_new_placement)
    }

    /// Returns for each system whether its items still lack their first homes.
    pub(crate) fn awaits_homes(&self) -> &[bool] {
        &self.awaits_homes
    }

    /// Returns whether the items of a system wait, because another version of it goes first.
    pub(crate) fn waits_for_other_version(&self, system: usize) -> bool {
        self.waiting_versions.contains(&system)
    }

    /// Forgets the placement among the servers that run this node's config.
    pub(super) fn on_peer_config_changed(&mut self) {
        self.heir_placements.clear();
    }

    #[cfg(any(test, feature = "sweeps"))]
    pub(crate) fn validate(&self) {
        assert_eq!(self.member_batch, None, "a batch ends within its input");
    }
}

impl Items {
    /// Computes placement now, unless the last computation was a moment ago. In that case a timer
    /// computes it once for all requests that arrive meanwhile.
    pub(crate) fn request_placement(&mut self, base: &mut LowerLayers) {
        // With many items, the datagrams that wait come first.
        if base.cx.now < self.assignment.next_placement || base.cx.has_many_items() {
            reached!("scale: a placement was put off");
            base.cx.timers.set_earlier(NodeTimer::DeferredPlacement, self.assignment.next_placement);
        } else {
            self.compute_placement(base);
        }
    }

    /// Returns whether something has changed that the present placement does not reflect yet.
    pub(super) fn is_placement_outdated(&self, base: &LowerLayers) -> bool {
        self.table.own_change_affects_placement || base.cx.timers.has(&NodeTimer::DeferredPlacement)
    }

    /// Returns whether an item's new state on a server may change its placement. Placement is
    /// sticky: an item that is away from its home stays with its present holder. So it matters if a
    /// server gets an item that is not assigned to it, or if an assigned server other than the home
    /// loses it. Beside an external copy, even the home is eligible only while it holds the item.
    pub(super) fn outdates_placement(&self, server: usize, at: ItemRef, state: Option<ItemState>) -> bool {
        let is_assigned = self.assignment.holders(at).contains(&server);
        if matches!(state, Some(ItemState::Active | ItemState::Acquiring)) {
            !is_assigned
        } else {
            is_assigned && (self.assignment.home(at) != Some(server) || self.host.knows_external_copy())
        }
    }

    /// Computes placement from the present view.
    pub(crate) fn compute_placement(&mut self, base: &mut LowerLayers) {
        base.cx.timers.cancel(NodeTimer::DeferredPlacement);
        self.assignment.is_pending = false;
        // The factor is 1, unless this node is short of processor time.
        self.assignment.next_placement =
            base.cx.now + placement_interval(&base.cx) * base.members.overload_factor(&base.cx);

        let has_link = self.fitness.has_any_link(base);
        base.members.set_link_up(&mut base.cx, has_link);

        self.fitness.rank_checks_without_result(base, &mut self.table);
        base.schedule_placement_for_partial_cuts();
        let live = base.members.live_servers(&base.cx);
        for system in 0..base.cx.config.systems.len() {
            let placed = self.place_over(base, system, &live);
            let before = self.assignment.replace_placement(system, placed);
            self.record_reassignments(base, system, &before);
        }

        // The causes of moves, and any item that waits, depend on the same inputs as placement.
        for at in self.table.moving.clone() {
            self.decide_move_cause(base, at);
        }
        self.assignment.invalidate_other_placements();
        self.table.schedule_unsettled();
        self.schedule_stay_check(base);
        self.fitness.update_pass_history(base);
        #[cfg(any(test, feature = "sweeps"))]
        self.compare_with_plan(base);
    }

    /// Returns the holders of each item of a system, chosen among the servers for which `usable` is
    /// true. It does not store them, but sets a timer if a server becomes eligible later.
    pub(crate) fn place_over(&self, base: &mut LowerLayers, system: usize, usable: &[bool]) -> Placement {
        let homes = self.assignment.placement(system).homes().clone();
        if homes.item_count() == 0 {
            return Placement::nowhere(homes);
        }

        let rules = self.eligibility_rules(base, system, usable, base.cx.now);
        let placed = rules.place(homes);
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
        for item in self.assignment.placement(system).changes_since(before) {
            let (at, previous_servers) = (ItemRef { system, item }, before.holders(item));
            self.decide_move_cause(base, at);

            let is_assigned = self.assignment.holders(at).contains(&me);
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

    /// Ends the batch, and computes placement if a member has come up.
    pub(crate) fn finish_member_batch(&mut self, base: &mut LowerLayers) {
        let has_new_member = self.assignment.member_batch.take() == Some(true);
        if has_new_member {
            self.reannounce_all(base);
            self.request_placement(base);
        }
    }

    /// Announces all items again and computes placement, because a member has come up. That member
    /// may have outdated ARP or NDP entries for the items, and may get some of the items.
    pub(crate) fn member_joined(&mut self, base: &mut LowerLayers) {
        if let Some(has_new_member) = &mut self.assignment.member_batch {
            *has_new_member = true;
            return;
        }
        self.reannounce_all(base);
        self.request_placement(base);
    }
}

impl Assignment {
    /// Returns the servers to which an item belongs now. Without a quorum, an item with
    /// `"isolated": "take"` has a placement of its own (`without_quorum.rs`).
    pub(crate) fn assigned_holders(&self, base: &LowerLayers, at: ItemRef) -> &[usize] {
        if base.is_placed_over_reachable(at)
            && let Some(placed) = self.reachable.holders(at)
        {
            return placed;
        }
        self.holders(at)
    }

    pub(crate) fn is_assigned_here(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.assigned_holders(base, at).contains(&base.cx.config.me)
    }

    /// Returns whether the start of this node is over, and an item is assigned to no server.
    pub(super) fn placement_found_no_server(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        at: ItemRef,
    ) -> bool {
        table.is_startup_done && self.assigned_holders(base, at).is_empty()
    }

    /// Starts a batch of membership updates. Placement is computed only once, at its end.
    pub(crate) fn start_member_batch(&mut self) {
        debug_assert!(self.member_batch.is_none(), "batches of members must not nest");
        self.member_batch = Some(false);
    }
}

/// Returns the shortest pause between two placements that are not urgent.
fn placement_interval(cx: &Ctx) -> Duration {
    // A server costs about as much as ten items.
    sweep_interval(cx.item_index.len() + 10 * cx.config.servers.len())
}
