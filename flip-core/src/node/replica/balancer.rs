//! Decides when this node spreads the items of programs (applications that embed flip) over the
//! members. An item's *home* is the server to which it belongs when all is well, and a *round* is
//! one write of new homes to the catalog, planned by [`crate::catalog::balance`].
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

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::time::Time;
use crate::catalog::balance::{self, BalanceSource, is_balanced_in_rounds};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::member_fact::{MEMBER_FACT, parse_warm_up};
use crate::rules::view::Liveness;

/// The pause that collects changes, what each server adds to it, and its limit.
const COLLECT_DELAY: Duration = Duration::from_millis(100);
const PER_SERVER_COLLECT_DELAY: Duration = Duration::from_millis(1);
const MAX_COLLECT_DELAY: Duration = Duration::from_secs(1);
/// How much longer a voter waits than the one before it.
const BACKUP_DELAY: Duration = Duration::from_secs(5);
/// How long a round waits for moves and joins that are under way, besides warm-ups. By default, a
/// handler has 10 s to return.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a large cluster counts as unsettled after a stall of this node's event loop, or after a
/// change of the config.
const CALM_PERIOD: Duration = Duration::from_secs(2);
/// How long before the end of the writer's quarantine a new system gets its homes. The quarantine
/// is the time after its start in which a voter grants no leases.
const FIRST_ROUND_LEAD_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Balancer {
    /// Since when a round has been needed, and no server has written one.
    needed_since: Option<Time>,
    /// For each item whose home has become unavailable, that server, so that it gets the item back
    /// when it returns.
    former_homes: BTreeMap<ItemId, ServerHash>,
}

impl Balancer {
    pub(super) const fn note_new_homes(&mut self) {
        self.needed_since = None;
    }

    /// Records the homes that are unavailable. Each voter does that, because it may be the next
    /// writer.
    fn remember_homes(&mut self, base: &LowerLayers, items: &Items) {
        let cx = &base.cx;
        self.former_homes
            .retain(|item, home| cx.find_item(*item).is_some() && cx.server_with(*home).is_some());

        let is_available: Vec<_> =
            (0..cx.config.servers.len()).map(|server| is_available(base, server)).collect();
        for at in cx.item_refs() {
            if let Some(home) = items.table.home(at).filter(|home| !is_available[*home]) {
                self.former_homes.insert(cx.item_id(at), cx.hash_of(home));
            }
        }
    }

    /// Forgets the homes that have returned, once all is even.
    fn forget_returned(&mut self, base: &LowerLayers) {
        self.former_homes
            .retain(|_, home| base.cx.server_with(*home).is_some_and(|home| !is_available(base, home)));
    }
}

fn is_available(base: &LowerLayers, server: usize) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    members.view.is_up(server)
        && !gossip.must_release_all(cx, members, server)
        && members.hold_down_end(cx, server, cx.now) <= cx.now
}

/// Returns whether a large cluster is overloaded, or about to be by servers that are joining.
fn is_settling(base: &LowerLayers) -> bool {
    let LowerLayers { cx, members, .. } = base;
    if !cx.is_large_cluster() {
        return false;
    }

    members.has_stalled_within(CALM_PERIOD, cx.now)
        || cx.others().any(|server| {
            members.view.get(server).life == Liveness::Unknown && !cx.config.servers[server].retired
        })
}

/// Returns whether more members may be about to join a new system, or no lease could be granted
/// anyway. If the system's first round waits for that to end, it places all items only once.
fn is_starting(base: &LowerLayers) -> bool {
    let LowerLayers { cx, leases, .. } = base;
    let is_changing = cx.is_large_cluster() && cx.now.since(cx.config_changed_at) < CALM_PERIOD;

    is_changing || leases.quarantine_remaining(cx.now) > FIRST_ROUND_LEAD_TIME
}

/// Returns the time that a member has announced for the warm-up of its handlers.
fn warm_up_of(base: &LowerLayers, server: usize) -> Option<Duration> {
    let published = base.gossip.script_facts_of(&base.members, server)?;
    parse_warm_up(published.facts.get(MEMBER_FACT)?)
}

fn longest_warm_up(base: &LowerLayers) -> Option<Duration> {
    let up = (0..base.cx.config.servers.len()).filter(|server| base.members.view.is_up(*server));
    up.filter_map(|server| warm_up_of(base, server)).max()
}

fn collect_delay(base: &LowerLayers) -> Duration {
    let servers = base.cx.config.servers.len() as u32;
    let for_servers = PER_SERVER_COLLECT_DELAY * servers * base.members.overload_factor(&base.cx);
    (COLLECT_DELAY + for_servers).min(MAX_COLLECT_DELAY)
}

impl ReplicaManager {
    /// Schedules a look at the homes, because placement was computed.
    pub(crate) fn schedule_balancing(&self, base: &mut LowerLayers) {
        let cx = &base.cx;
        if self.replica.is_some() && cx.is_voter() && cx.config.systems.iter().any(is_balanced_in_rounds) {
            let due = cx.now + collect_delay(base);
            base.cx.timers.set_earlier(NodeTimer::Balance, due);
        }
    }

    /// Handles the balancer's timer: writes the next round, or looks again later if a round is
    /// needed and has to wait.
    pub(crate) fn balance_homes(&mut self, base: &mut LowerLayers, items: &Items) {
        let Some(replica) = &mut self.replica else { return };
        let (cx, now) = (&base.cx, base.cx.now);
        if !base.balancers().any(|voter| voter == cx.config.me) {
            return;
        }

        let is_current = !replica.is_busy() && !replica.apply_pending && replica.config_error.is_none();
        let is_informed =
            base.members.has_quorum && replica.catalog.is_complete() && !base.members.is_in_startup_grace(cx);
        if !is_current || !is_informed || items.table.stale {
            return self.schedule_balancing(base);
        }

        replica.balancer.remember_homes(base, items);
        let warm_up = longest_warm_up(base);
        let source = NodeBalanceSource { base, items, former_homes: &replica.balancer.former_homes, warm_up };
        let round = balance::next_round(&cx.config, &replica.catalog, &source);
        if round.is_empty() {
            replica.balancer.needed_since = None;
            replica.balancer.forget_returned(base);
            return;
        }

        // The voters take turns by id, because positions in the config may differ between servers.
        let rank =
            base.balancers().filter(|voter| cx.config.servers[*voter].id < cx.config.my().id).count() as u32;
        let patience = source.patience();
        let is_busy = !patience.is_zero();
        let needed_since = *replica.balancer.needed_since.get_or_insert(now);
        let due = needed_since + BACKUP_DELAY * rank + patience;

        if now >= due {
            replica.balancer.needed_since = None;
            replica.queued.homes = round;
            self.write_next(base);
        }

        // The timer is needed even after a write: if that fails, no placement follows to set it.
        let pause = if rank == 0 && is_busy { collect_delay(base) } else { BACKUP_DELAY };
        base.cx.timers.set_earlier(NodeTimer::Balance, now + pause);
    }
}

struct NodeBalanceSource<'a> {
    base: &'a LowerLayers,
    items: &'a Items,
    former_homes: &'a BTreeMap<ItemId, ServerHash>,
    /// The longest warm-up of any member.
    warm_up: Option<Duration>,
}

impl NodeBalanceSource<'_> {
    /// Returns how long a round may wait for the moves, joins and warm-ups that are under way; zero
    /// if there are none.
    fn patience(&self) -> Duration {
        // No member serves a system that waits for its first round, so that round does not wait for
        // warm-ups.
        let is_urgent = self.items.table.awaits_homes.contains(&true);

        match self.warm_up {
            Some(warm_up) if !is_urgent && self.has_warm_up_under_way() => MOVE_TIMEOUT + warm_up,
            _ if self.has_move_under_way() || self.expects_more_changes() => MOVE_TIMEOUT,
            _ => Duration::ZERO,
        }
    }

    fn holder(&self, at: ItemRef) -> Option<usize> {
        self.items.table.holders(at).first().copied()
    }

    /// Returns whether an item is assigned to a member that warms up, and is not ready there.
    fn has_warm_up_under_way(&self) -> bool {
        let mut in_use =
            self.base.cx.item_refs().filter(|at| !self.items.waiting_versions.contains(&at.system));
        in_use.any(|at| {
            self.holder(at).is_some_and(|holder| {
                self.base.published_state(holder, at) != Some(ItemState::Active)
                    && warm_up_of(self.base, holder).is_some()
            })
        })
    }

    /// Returns whether a round had better wait, because it would add to the load, or be outdated at
    /// once.
    fn expects_more_changes(&self) -> bool {
        let (cx, table) = (&self.base.cx, &self.items.table);
        let mut homeless = cx.item_refs().filter(|at| {
            cx.config.item_at(*at).home.is_none() && is_balanced_in_rounds(&cx.config.systems[at.system])
        });

        // An item that is in use without a stored home would move with each join, so the round that
        // stores its home cannot wait.
        if homeless.any(|at| !table.awaits_homes[at.system] || !self.is_unserved(at)) {
            return false;
        }
        is_settling(self.base) || (table.awaits_homes.contains(&true) && is_starting(self.base))
    }

    /// Returns whether a server that is up still has an item of a program that placement assigns to
    /// another server.
    fn has_move_under_way(&self) -> bool {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let systems = cx.config.systems.iter().enumerate().filter(|(_, spec)| is_balanced_in_rounds(spec));
        let mut items = systems
            .flat_map(|(system, spec)| (0..spec.items.len()).map(move |item| ItemRef { system, item }));

        items.any(|at| {
            gossip
                .facts
                .reporters(cx.item_id(at))
                .filter(|server| Some(*server) != self.holder(at) && members.view.is_up(*server))
                .map(|server| self.base.published_state(server, at))
                .any(|state| matches!(state, Some(ItemState::Active | ItemState::Releasing)))
        })
    }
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

        // An item that fails at its home still counts there. Otherwise a member whose handlers all
        // fail would get other items instead, again and again.
        if let Some(home) = self.items.table.home(at)
            && Some(home) != holder
            && self.is_available(home)
            && self.base.published_state(home, at) == Some(ItemState::Failing)
        {
            return Some(home);
        }
        holder
    }

    fn has_warm_ups(&self) -> bool {
        self.warm_up.is_some()
    }

    fn is_unserved(&self, at: ItemRef) -> bool {
        !self.items.table.slot(at).was_held
    }
}
