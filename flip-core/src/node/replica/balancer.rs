//! Decides when this node spreads the items of programs (applications that embed flip) over the
//! members. A *round* is one write of new homes to the catalog, planned by
//! [`crate::catalog::balance`].
//!
//! A member that joins writes only its own entry. If it wrote homes too, members that join at once
//! would each plan without the others. So there is one writer, the first voter by id:
//!
//! 1. Each new placement sets a timer, whose short delay collects further changes.
//! 2. `balance_homes` plans a round, if this node has a quorum and an up-to-date catalog.
//! 3. The round waits, for a limited time, while moves, joins or *warm-ups* are under way. In a
//!    warm-up, an item's handler prepares before it serves the item.
//! 4. The round is written. That causes a new placement, and so the next round, until all is even.
//!
//! The other voters do the same, but each waits longer than the voter before it, and so writes only
//! if those before it cannot. No failover waits for any of this.

mod trials;
mod view;

use std::time::Duration;

use self::trials::Trials;
use self::view::{NodeBalanceSource, is_available, longest_warm_up};
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::balance::{self, is_balanced_in_rounds};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

/// The pause that collects changes before a round is planned. Each server of the cluster adds
/// `PER_SERVER_COLLECT_DELAY` to it, up to a total of `MAX_COLLECT_DELAY`.
const COLLECT_DELAY: Duration = Duration::from_millis(100);
const PER_SERVER_COLLECT_DELAY: Duration = Duration::from_millis(1);
const MAX_COLLECT_DELAY: Duration = Duration::from_secs(1);
/// How much longer a voter waits than the one before it.
const BACKUP_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Balancer {
    /// Since when a round has been needed, and no server has written one.
    needed_since: Option<Time>,
    /// For each item whose home has become unavailable, that server, so that it gets the item back
    /// when it returns.
    former_homes: SortedMap<ItemId, ServerHash>,
    trials: Trials,
}

impl ReplicaManager {
    /// Schedules a look at the homes, because placement was computed.
    pub(crate) fn schedule_balancing(&mut self, base: &mut LowerLayers, items: &Items) {
        let cx = &base.cx;
        if self.has_catalog && cx.is_voter() && cx.config.systems.iter().any(is_balanced_in_rounds) {
            // A trial may be over before the timer fires.
            self.replica.balancer.trials.note_new(base, items);
            look_again_soon(base);
        }
    }

    /// Handles the balancer's timer: writes the next round, or looks again later if a round is
    /// needed and has to wait.
    pub(crate) fn balance_homes(&mut self, base: &mut LowerLayers, items: &Items) {
        let replica = &mut self.replica;
        let (cx, now) = (&base.cx, base.cx.now);
        // The `balancers` are the voters that are up, are not leaving, and are able to write homes.
        if !base.balancers().any(|voter| voter == cx.config.me) {
            return;
        }

        // Plan only from a config that shows the whole catalog, and from a reliable picture of
        // which servers are up. Until then, try again after the next delay.
        // After a bootstrap, the first lease may begin within the startup grace.
        let knows_members = !base.members.is_in_startup_grace(cx) || base.members.view.all_up();
        let has_reliable_view = base.members.has_quorum && replica.catalog.is_complete() && knows_members;
        if !replica.is_applied() || !has_reliable_view || items.assignment.is_pending() {
            return look_again_soon(base);
        }

        replica.balancer.remember_homes(base, items);
        replica.balancer.trials.forget_ended(base, items);
        let warm_up = longest_warm_up(base);
        let (former_homes, trials) = (&replica.balancer.former_homes, &replica.balancer.trials);
        let source = NodeBalanceSource { base, items, former_homes, trials, warm_up, may_move_items: true };
        if !balance::may_need_round(&cx.config, &replica.catalog, &source) {
            return replica.balancer.note_all_even(base, items);
        }

        // The voters take turns by id, because positions in the config may differ between servers.
        let rank =
            base.balancers().filter(|voter| cx.config.servers[*voter].id < cx.config.my().id).count() as u32;
        // `max_wait` is zero unless moves, joins or warm-ups are under way. So when all is quiet,
        // the first voter (rank 0) writes at once, the second after 5 s, and the third after 10 s.
        let max_wait = source.max_wait();
        let waits_for_changes = !max_wait.is_zero();
        let needed_since = *replica.balancer.needed_since.get_or_insert(now);
        let due = needed_since + BACKUP_DELAY * rank + max_wait;

        if now >= due {
            let round = balance::next_round(&cx.config, &replica.catalog, &source);
            if round.is_empty() {
                return replica.balancer.note_all_even(base, items);
            }
            replica.balancer.needed_since = None;
            replica.queued.homes = round;
            self.write_next(base);
        } else if rank == 0
            && source.waits_only_for_warm_ups()
            && balance::has_items_away_from_home(&cx.config, &replica.catalog, &source)
        {
            // A member that restarts meanwhile would get all its items back, without a probation.
            let source = NodeBalanceSource { may_move_items: false, ..source };
            replica.queued.homes = balance::next_round(&cx.config, &replica.catalog, &source);
            self.write_next(base);
        }

        // The timer is needed even after a write: if that fails, no placement follows to set it.
        // The first voter looks again soon, so that it writes as soon as the changes are over.
        let pause = if rank == 0 && waits_for_changes { collect_delay(base) } else { BACKUP_DELAY };
        base.cx.timers.set_earlier(NodeTimer::Balance, now + pause);
    }
}

impl Balancer {
    /// Notes that some voter has written homes to the catalog, which restarts the wait for a round.
    pub(super) const fn note_new_homes(&mut self) {
        self.needed_since = None;
    }

    /// Records the homes that are unavailable. Each voter does that, because it may be the next
    /// writer.
    fn remember_homes(&mut self, base: &LowerLayers, items: &Items) {
        let cx = &base.cx;
        self.former_homes
            .retain(|item, home| cx.find_item(*item).is_some() && cx.server_with(*home).is_some());

        let availability: Vec<_> =
            (0..cx.config.servers.len()).map(|server| is_available(base, server)).collect();
        for system in 0..cx.config.systems.len() {
            let homes = items.assignment.placement(system).homes();
            for item in homes.items_of(|home| !availability[home]) {
                let id = cx.item_id(ItemRef { system, item });
                self.former_homes.extend(homes.of(item).map(|home| (id, cx.hash_of(home))));
            }
        }
    }

    /// Notes that no round is needed, and forgets the homes that have got their items back.
    fn note_all_even(&mut self, base: &mut LowerLayers, items: &Items) {
        let expects_items = |home: usize| {
            let stage = items.fitness.stage_of(base, home);
            !is_available(base, home)
                || matches!(stage, MemberStage::Probation | MemberStage::AwaitingHandover)
        };

        self.needed_since = None;
        self.former_homes.retain(|_, home| base.cx.server_with(*home).is_some_and(expects_items));

        // No placement follows when a lost item is served again.
        if self.trials.bars_any_member() {
            base.cx.timers.set_earlier(NodeTimer::Balance, base.cx.now + MAX_COLLECT_DELAY);
        }
    }
}

fn look_again_soon(base: &mut LowerLayers) {
    let due = base.cx.now + collect_delay(base);
    base.cx.timers.set_earlier(NodeTimer::Balance, due);
}

fn collect_delay(base: &LowerLayers) -> Duration {
    let servers = base.cx.config.servers.len() as u32;
    (COLLECT_DELAY + PER_SERVER_COLLECT_DELAY * servers).min(MAX_COLLECT_DELAY)
}
