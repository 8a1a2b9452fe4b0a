//! Assigns items to servers: feeds this node's view of the cluster into the pure rules of
//! [`crate::placement`], and stores the result.
//!
//! With a quorum, items are placed over all live servers. Without one, a second placement over only
//! the reachable servers ([`ReachablePlacement`]) applies to items with `"isolated": "take"`.
//!
//! *Placement* is the resulting list of holders for each item. Every node computes it for itself,
//! from the config, the membership and the *facts* that each server publishes (the items that it
//! holds, and those for which it is unfit). It is computed again when one of those changes, usually
//! through `Items::request_placement`. An item's *home* is the server to which it belongs while
//! all are up. A server's *hold-down* is the time after its start or recovery in which it gets no
//! items.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{IsolationPolicy, SystemKind};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::host_items::HostItemOwners;
use crate::node::items::queue::sweep_interval;
use crate::placement::HolderList;
use crate::placement::eligible::{EligibilitySource, SystemRules};
use crate::placement::plan::{ClusterSnapshot, ClusterState, ItemCondition, ServerCondition};

impl Items {
    /// Starts a batch of membership updates. Placement is computed only once, at its end.
    pub(crate) fn start_member_batch(&mut self) {
        debug_assert!(self.table.member_batch.is_none(), "batches of members must not nest");
        self.table.member_batch = Some(false);
    }

    /// Ends the batch, and computes placement if a member has come up.
    pub(crate) fn finish_member_batch(&mut self, base: &mut LowerLayers) {
        if self.table.member_batch.take() == Some(true) {
            self.reannounce_all(base);
            self.request_placement(base);
        }
    }

    /// Announces all items again and computes placement, because a member has come up. That member
    /// may have outdated ARP or NDP entries for the items, and may get some of the items.
    pub(crate) fn member_joined(&mut self, base: &mut LowerLayers) {
        if let Some(needed) = &mut self.table.member_batch {
            *needed = true;
            return;
        }
        self.reannounce_all(base);
        self.request_placement(base);
    }

    /// Computes placement now, unless the last computation was a moment ago. In that case a timer
    /// computes it once for all requests that arrive meanwhile.
    pub(crate) fn request_placement(&mut self, base: &mut LowerLayers) {
        if base.cx.now < self.table.next_placement {
            base.cx.timers.set_earlier(NodeTimer::DeferredPlacement, self.table.next_placement);
        } else {
            self.compute_placement(base);
        }
    }

    /// Computes placement from the present view.
    pub(crate) fn compute_placement(&mut self, base: &mut LowerLayers) {
        base.cx.timers.cancel(NodeTimer::DeferredPlacement);
        self.table.stale = false;
        self.table.next_placement =
            base.cx.now + placement_interval(&base.cx) * base.members.overload_factor(&base.cx);

        let live = base.members.usable_servers(&base.cx, true);
        for system in 0..base.cx.config.systems.len() {
            let placed = self.place_over(base, system, &live);
            let before = self.table.replace_placement(system, placed);
            self.note_previous_owners(base, system, &before);
        }

        self.on_reachability_changed();
        self.schedule_stay_check(base);
        self.note_passes(base);
        #[cfg(any(test, feature = "harness"))]
        self.compare_with_plan(base);
    }

    /// Schedules a step of every item, because the reachable servers may have changed.
    pub(crate) fn on_reachability_changed(&mut self) {
        self.same_config_placement.clear();
        self.reachable.stale = true;
        self.table.schedule_all();
    }

    /// Returns whether an item may be taken without a quorum. A node that has just started waits
    /// first: another daemon may have its id, or the holder may not have answered yet.
    pub(crate) fn may_take_without_quorum(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        base.members.is_discovery_done(&base.cx, now) && base.cx.isolation_policy(at) == IsolationPolicy::Take
    }

    /// Places the items over the reachable servers, if there is no quorum and those servers have
    /// changed.
    pub(crate) fn place_over_reachable(&mut self, base: &mut LowerLayers) {
        if base.members.has_quorum {
            self.reachable.servers.clear();
            return;
        }

        let reachable = base.members.usable_servers(&base.cx, false);
        if reachable == self.reachable.servers {
            if !self.reachable.stale {
                return;
            }
            self.reachable.stale = false;
        }

        self.reachable.placement.clear();
        for system in 0..base.cx.config.systems.len() {
            let items = &base.cx.config.systems[system].items;
            let is_needed = items.iter().any(|item| item.policy.isolated == IsolationPolicy::Take);
            let placed = if is_needed { self.place_over(base, system, &reachable) } else { Vec::new() };
            self.reachable.placement.push(placed);
        }
        self.reachable.servers = reachable;
    }

    /// Returns the servers to which an item belongs now. Without a quorum, an item that may still
    /// be taken is placed over the reachable servers.
    pub(crate) fn assigned_holders(&self, base: &LowerLayers, at: ItemRef) -> &[usize] {
        if !base.members.has_quorum
            && base.cx.isolation_policy(at) == IsolationPolicy::Take
            && let Some(placed) =
                self.reachable.placement.get(at.system).and_then(|system| system.get(at.item))
        {
            return placed;
        }
        self.table.holders(at)
    }

    /// Places a system over the `usable` servers, by the rules for who may get items.
    pub(crate) fn place_over(
        &self,
        base: &mut LowerLayers,
        system: usize,
        usable: &[bool],
    ) -> Vec<HolderList> {
        if base.cx.config.systems[system].items.is_empty() {
            return Vec::new();
        }

        let rules = self.rules_over(base, system, usable, base.cx.now);
        let placed = rules.place(base.members.uses_steady_placement(&base.cx));
        debug_assert!(
            base.cx.config.systems[system].kind == SystemKind::Replicate
                || placed.iter().all(|holders| holders.len() <= 1),
            "a sharded item is assigned to at most one server"
        );

        if let Some(end) = rules.next_hold_down_end {
            base.cx.timers.set_earlier(NodeTimer::HoldDownEnd, end);
        }
        placed
    }

    /// Returns the rules for the holders of a system's items, over the `usable` servers.
    pub(crate) fn rules_over<'a>(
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
            host_owners: self.host_item_owners(base),
            now,
        };
        SystemRules::new(&base.cx.config, system, source)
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

    /// Returns what this node knows of the cluster, as far as placement depends on it.
    pub(crate) fn cluster_state(&self, base: &LowerLayers, now: Time) -> ClusterState {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut servers = Vec::new();
        let mut hold_down_ends = Vec::new();
        for server in 0..cx.config.servers.len() {
            let hold_down_end = members.hold_down_end(cx, server, now);
            hold_down_ends.push(hold_down_end);
            servers.push(ServerCondition {
                live: members.view.is_live(server),
                drained: gossip.is_drained(cx, server),
                inactive: gossip.is_inactive(members, server),
                leaving: gossip.is_departing(cx, members, server),
                mature: hold_down_end <= now,
            });
        }

        ClusterState {
            now,
            mature: hold_down_ends,
            steady: members.uses_steady_placement(cx),
            present: ClusterSnapshot { servers, items: self.item_conditions(base) },
        }
    }

    fn item_conditions(&self, base: &LowerLayers) -> BTreeMap<ItemId, ItemCondition> {
        let cx = &base.cx;
        let mut items = published_conditions(base);

        // A server that has just started counts as `Young` for checked items, so that placement
        // waits for its first results instead of passing it over.
        for server in (0..cx.config.servers.len()).filter(|server| awaits_first_facts(base, *server)) {
            for at in cx.item_refs().filter(|at| cx.has_health_check(*at)) {
                items.entry(cx.item_id(at)).or_default().unfit.insert(server, Fitness::Young);
            }
        }

        // This node also knows what it has not published yet.
        for (item, fitness) in self.unfit(base) {
            items.entry(item).or_default().unfit.insert(cx.config.me, fitness);
        }
        for (item, (state, _)) in self.table.held(&cx.config) {
            if matches!(state, ItemState::Active | ItemState::Acquiring) {
                items.entry(item).or_default().holds.insert(cx.config.me);
            }
        }

        for at in cx.item_refs() {
            let item = cx.item_id(at);
            if base.gossip.unclean_on(cx, item).is_some() {
                items.entry(item).or_default().unclean = true;
            }
        }
        items
    }
}

/// Returns the conditions of items by the published facts. Of this node's own facts, only the
/// `Failing` items count: the caller adds the rest from the newer local state.
fn published_conditions(base: &LowerLayers) -> BTreeMap<ItemId, ItemCondition> {
    let mut items = BTreeMap::<_, ItemCondition>::new();
    for server in 0..base.cx.config.servers.len() {
        let Some(published) = base.gossip.current_facts(&base.members, server) else { continue };
        let is_peer = server != base.cx.config.me;

        for (item, (state, _)) in &published.held {
            let known = items.entry(*item).or_default();
            if *state == ItemState::Failing {
                known.failing.insert(server);
            } else if is_peer && matches!(state, ItemState::Active | ItemState::Acquiring) {
                known.holds.insert(server);
            }
        }

        if is_peer {
            for (item, fitness) in &published.unfit {
                items.entry(*item).or_default().unfit.insert(server, *fitness);
            }
        }
    }
    items
}

/// Returns the shortest pause between two placements that are not urgent.
fn placement_interval(cx: &Ctx) -> Duration {
    // A server costs about as much as ten items.
    let servers = if cx.is_large_cluster() { cx.config.servers.len() } else { 0 };
    sweep_interval(cx.item_index.len() + 10 * servers)
}

/// Returns whether another server has started, and has not published the results of its checks yet.
fn awaits_first_facts(base: &LowerLayers, server: usize) -> bool {
    server != base.cx.config.me
        && base.members.view.is_live(server)
        && base.gossip.current_facts(&base.members, server).is_none()
}

/// The inputs with which a node places items over the `usable` servers.
pub(crate) struct NodeEligibilitySource<'a> {
    items: &'a Items,
    base: &'a LowerLayers,
    usable: &'a [bool],
    host_owners: HostItemOwners,
    now: Time,
}

impl EligibilitySource for NodeEligibilitySource<'_> {
    fn now(&self) -> Time {
        self.now
    }

    fn hold_down_end(&self, server: usize) -> Option<Time> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let ready = self.usable[server] && !gossip.must_release_all(cx, members, server);
        ready.then(|| members.hold_down_end(cx, server, self.now))
    }

    fn is_only_drained(&self, server: usize) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let is_unable = gossip.is_inactive(members, server) || gossip.is_departing(cx, members, server);
        self.usable[server] && gossip.is_drained(cx, server) && !is_unable
    }

    fn is_any_unfit(&self) -> bool {
        self.items.is_any_unfit(self.base)
    }

    fn fitness(&self, server: usize, at: ItemRef) -> Fitness {
        if self.base.cx.has_health_check(at) && awaits_first_facts(self.base, server) {
            return Fitness::Young;
        }
        self.items.fitness_on(self.base, server, at)
    }

    fn check_results(&self, server: usize, at: ItemRef, ids: &[ItemId]) -> Vec<bool> {
        if server == self.base.cx.config.me {
            return self.items.own_check_results(at).take(ids.len()).collect();
        }

        let unfit = &self.base.gossip.facts.of(server).unfit;
        ids.iter().map(|id| !unfit.contains_key(id)).collect()
    }

    fn is_failing(&self, server: usize, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        gossip.facts.is_failing(server, cx.item_id(at)) && gossip.current_facts(members, server).is_some()
    }

    fn holds(&self, server: usize, at: ItemRef) -> bool {
        matches!(self.items.state_on(self.base, server, at), ItemState::Active | ItemState::Acquiring)
    }

    fn holders(&self, at: ItemRef) -> HolderList {
        let servers = self.base.other_reporters(at).chain([self.base.cx.config.me]);
        servers.filter(|server| self.holds(*server, at)).collect()
    }

    /// An item is barred while it is unclean (a failed `down` hook may have left it on a server),
    /// or while a host has it outside of flip. In a trial, another tool is expected to have it.
    fn is_barred(&self, server: usize, at: ItemRef) -> bool {
        let id = self.base.cx.item_id(at);
        let spec = &self.base.cx.config.systems[at.system];
        self.base.gossip.unclean_on(&self.base.cx, id).is_some()
            || (!spec.trial && self.host_owners.excludes(spec.kind, server, id))
    }
}

/// The placement over the reachable servers. It counts only while there is no quorum.
#[derive(Debug, Default)]
pub(crate) struct ReachablePlacement {
    /// Whether each server is reachable. Empty while there is a quorum.
    servers: Vec<bool>,
    placement: Vec<Vec<HolderList>>,
    stale: bool,
}

impl ReachablePlacement {
    /// Forgets the placement. It is computed again when it is needed.
    pub(crate) fn invalidate(&mut self) {
        *self = Self { stale: true, ..Self::default() };
    }
}
