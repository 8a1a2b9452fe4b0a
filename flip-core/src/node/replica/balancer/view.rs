//! This node's view of the cluster, as the balancer needs it: where the items are, which members
//! may get more, and whether the next *round* (one write of new homes) should wait.
//!
//! The balancer handles the items of *programs*, applications that embed flip. In a *warm-up*, a
//! program's handler prepares before it serves an item.
//!
//! A new system with many items is not served until its *first round* has stored their homes, and
//! `awaits_homes` is true for it until then.

use std::time::Duration;

use super::trials::Trials;
use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::balance::{BalanceSource, Pace, is_balanced_in_rounds};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::probation::is_suspect;
use crate::rules::member_fact::{MEMBER_FACT, parse_warm_up};
use crate::rules::view::Liveness;

/// How long a round waits for moves and joins that are under way, not counting warm-ups. This
/// covers the 10 s that a handler has by default to give up its item.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a large cluster counts as unsettled after a stall of this node's event loop, or after a
/// change of the config.
const CALM_PERIOD: Duration = Duration::from_secs(2);

/// A voter grants no leases during its quarantine, so no item could be served anyway. A first round
/// is put off until only this much of this node's quarantine is left.
const FIRST_ROUND_LEAD_TIME: Duration = Duration::from_millis(500);

pub(super) struct NodeBalanceSource<'a> {
    pub(super) base: &'a LowerLayers,
    pub(super) items: &'a Items,
    /// For each item whose home has become unavailable, that server, which gets the item back when
    /// it returns.
    pub(super) former_homes: &'a SortedMap<ItemId, ServerHash>,
    pub(super) trials: &'a Trials,
    /// The longest warm-up of any member.
    pub(super) warm_up: Option<Duration>,
    /// False for a round that only records where the items are.
    pub(super) may_move_items: bool,
}

impl BalanceSource for NodeBalanceSource<'_> {
    fn is_available(&self, server: usize) -> bool {
        is_available(self.base, server)
    }

    fn former_home(&self, at: ItemRef) -> Option<usize> {
        let cx = &self.base.cx;
        cx.server_with(*self.former_homes.get(&cx.item_id(at))?)
    }

    fn assignee(&self, at: ItemRef) -> Option<usize> {
        let holder = self.holder(at);
        let Some(home) = self.items.assignment.home(at).filter(|home| Some(*home) != holder) else {
            return holder;
        };
        if !self.is_available(home) || self.base.published_state(home, at) != Some(ItemState::Failing) {
            return holder;
        }

        // An item that fails at its home still counts there. Otherwise a member whose handlers all
        // fail would get other items instead, again and again. One on probation gets none anyway.
        if self.stage(home) != MemberStage::Probation {
            return Some(home);
        }

        // After a failed trial, it counts where it came from. It may fail on each member in turn,
        // and served items would then move to make up for it.
        let cx = &self.base.cx;
        let former_holder = self.trials.former_holder(cx.item_id(at)).and_then(|it| cx.server_with(it));
        former_holder.filter(|it| self.is_available(*it)).or(holder)
    }

    fn away_items(&self, system: usize) -> impl Iterator<Item = usize> {
        self.items.assignment.placement(system).away_items()
    }

    fn held_since(&self, at: ItemRef) -> Option<Time> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        gossip.published_state(members, self.holder(at)?, cx.item_id(at)).map(|(_, since)| since)
    }

    fn has_failed(&self, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        gossip.facts.failing_items().next().is_some()
            && gossip.facts.reporters(cx.item_id(at)).any(|server| {
                members.view.is_up(server)
                    && self.base.published_state(server, at) == Some(ItemState::Failing)
            })
    }

    fn stage(&self, server: usize) -> MemberStage {
        self.items.fitness.stage_of(self.base, server)
    }

    fn is_suspect(&self, server: usize) -> bool {
        is_suspect(self.base, server)
    }

    fn has_lost_too_many(&self, server: usize) -> bool {
        self.trials.has_lost_too_many(self.base.cx.hash_of(server))
    }

    fn pace(&self) -> Pace {
        match self.warm_up {
            _ if !self.may_move_items => Pace::Halted,
            Some(_) => Pace::Slow,
            None => Pace::Fast,
        }
    }

    fn was_never_held(&self, at: ItemRef) -> bool {
        self.items.table.slot(at).last_holder.is_none()
    }
}

impl NodeBalanceSource<'_> {
    /// Returns how long a round may wait for the moves, joins and warm-ups that are under way; zero
    /// if there are none.
    pub(super) fn max_wait(&self) -> Duration {
        // No member serves a system that waits for its first round, so that round does not wait for
        // warm-ups.
        let is_urgent = self.items.assignment.awaits_homes().contains(&true);

        match self.warm_up {
            Some(warm_up) if !is_urgent && self.has_warm_up_under_way() => MOVE_TIMEOUT + warm_up,
            _ if self.has_move_under_way() || self.expects_more_changes() => MOVE_TIMEOUT,
            _ => Duration::ZERO,
        }
    }

    /// Returns whether a round waits for warm-ups alone.
    pub(super) fn waits_only_for_warm_ups(&self) -> bool {
        self.warm_up.is_some() && !self.has_move_under_way() && !self.expects_more_changes()
    }

    /// Returns the server to which an item is assigned. That server need not have the item yet.
    fn holder(&self, at: ItemRef) -> Option<usize> {
        self.items.assignment.holders(at).first().copied()
    }

    /// Returns whether an item is assigned to a member that warms up, and is not ready there.
    fn has_warm_up_under_way(&self) -> bool {
        // A system that waits for another version of itself is not served, so its items do not warm
        // up.
        let mut in_use =
            self.base.cx.item_refs().filter(|at| !self.items.assignment.waits_for_other_version(at.system));
        in_use.any(|at| {
            let Some(holder) = self.holder(at) else { return false };
            let is_under_way = match self.base.published_state(holder, at) {
                Some(state) => state != ItemState::Active,
                // At a cold start, the first member would get all items while the round waits.
                None => !self.was_never_held(at),
            };
            // An item that fails everywhere is always warming up somewhere.
            is_under_way && warm_up_of(self.base, holder).is_some() && !self.has_failed(at)
        })
    }

    /// Returns whether a round had better wait, because it would burden a cluster that is
    /// overloaded, or because further joins would make it outdated at once.
    fn expects_more_changes(&self) -> bool {
        let (cx, assignment) = (&self.base.cx, &self.items.assignment);
        let systems = cx.config.systems.iter().enumerate().filter(|(_, spec)| is_balanced_in_rounds(spec));
        let mut without_stored_home = systems.flat_map(|(system, spec)| {
            spec.items.without_home().into_iter().map(move |item| ItemRef { system, item })
        });

        // Without a stored home, an item's home depends on the list of members. If the item is
        // already in use, it would move with each join, so the round that stores its home cannot
        // wait.
        if without_stored_home.any(|at| !assignment.awaits_homes()[at.system] || !self.was_never_held(at)) {
            return false;
        }
        is_large_cluster_unsettled(self.base)
            || (assignment.awaits_homes().contains(&true) && should_delay_first_round(self.base))
    }

    /// Returns whether a server that is up still has an item of a program that placement assigns to
    /// another server.
    fn has_move_under_way(&self) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut items = self.items.table.moving.iter().copied();

        items.any(|at| {
            is_balanced_in_rounds(&cx.config.systems[at.system])
                && gossip
                    .facts
                    .reporters(cx.item_id(at))
                    .filter(|server| Some(*server) != self.holder(at) && members.view.is_up(*server))
                    .map(|server| self.base.published_state(server, at))
                    .any(|state| matches!(state, Some(ItemState::Active | ItemState::Releasing)))
        })
    }
}

/// Returns whether a server may get items. It must be up, and must not be giving up all its items,
/// as in a drain. It must also be past its hold-down.
pub(super) fn is_available(base: &LowerLayers, server: usize) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    members.view.is_up(server)
        && !gossip.must_release_all(cx, members, server)
        && members.hold_down_end(cx, server, cx.now) <= cx.now
}

/// Returns whether a large cluster is overloaded, or about to be by servers that are joining.
fn is_large_cluster_unsettled(base: &LowerLayers) -> bool {
    let LowerLayers { cx, members, .. } = base;
    if !cx.is_large_cluster() {
        return false;
    }
    reached!("large library cluster: a round asked whether joins are over");

    members.has_stalled_within(CALM_PERIOD, cx.now)
        || cx.others().any(|server| {
            members.view.get(server).life == Liveness::Unknown && !cx.config.servers[server].retired
        })
}

/// Returns whether a first round should wait, because more members may be about to join, or because
/// no lease could be granted yet anyway. By waiting, the round includes the late members, and the
/// items need not move again.
fn should_delay_first_round(base: &LowerLayers) -> bool {
    let LowerLayers { cx, leases, .. } = base;
    let is_changing = cx.is_large_cluster() && cx.now.since(cx.config_changed_at) < CALM_PERIOD;

    is_changing || leases.quarantine_remaining(cx.now) > FIRST_ROUND_LEAD_TIME
}

pub(super) fn longest_warm_up(base: &LowerLayers) -> Option<Duration> {
    let up = (0..base.cx.config.servers.len()).filter(|server| base.members.view.is_up(*server));
    up.filter_map(|server| warm_up_of(base, server)).max()
}

/// Returns the time that a member has announced for the warm-up of its handlers.
fn warm_up_of(base: &LowerLayers, server: usize) -> Option<Duration> {
    let published = base.gossip.script_facts_of(&base.members, server)?;
    parse_warm_up(published.facts.get(MEMBER_FACT)?)
}
