//! Items that need a lease (`"isolated": "drop"`): this node may hold one only while a quorum of voters
//! grants it. [`crate::node::leases`] implements the protocol; this module drives it from one timer,
//! and releases an item whose lease ends.
//!
//! It also refreshes the kernel lifetime of addresses (`valid_lft`), so that the kernel removes an
//! address if the daemon dies. A `position` is an item's index in `ItemIndex`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Config, IsolationPolicy};
use crate::interface::Effect;
use crate::io::{HookAction, Lifetime};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::leases::{KernelLifetime, RELEASE_TRANSMISSIONS, SLOW_REFRESH_THRESHOLD};
use crate::rules::lease::{MAX_KERNEL_EXPIRY_DELAY, max_requested_lease, quarantine_duration};

/// How long a release waits for those of other hooks that run, to share their datagram.
const RELEASE_BATCH_DELAY: Duration = Duration::from_millis(10);

impl Items {
    /// Sends the releases that this input has caused, together with its other messages.
    pub(crate) fn send_new_releases(&mut self, base: &mut LowerLayers) {
        if base.leases.pending_releases.last().is_none_or(|(_, left)| *left != RELEASE_TRANSMISSIONS) {
            return;
        }

        let has_many_items = base.cx.item_index.len() > limits::MAX_SMALL_CONFIG_ITEMS;
        if has_many_items && !self.table.hooks.is_empty() {
            let delay = RELEASE_BATCH_DELAY * base.members.overload_factor(&base.cx);
            base.cx.timers.set_earlier(NodeTimer::Lease, base.cx.now + delay);
        } else {
            self.send_releases(base);
        }
    }

    /// Tells the voters, and the servers to which the items belong, that items are gone from here.
    pub(crate) fn send_releases(&mut self, base: &mut LowerLayers) {
        let holders = |(items, _): &(Vec<(u64, u32)>, u32)| -> BTreeSet<usize> {
            let known = items.iter().filter_map(|(id, _)| base.cx.find_item(ItemId(*id)));
            known.flat_map(|at| self.assigned_holders(base, at).iter().copied()).collect()
        };
        let holders: Vec<_> = base.leases.pending_releases.iter().map(holders).collect();
        base.leases.send_releases(&mut base.cx, &holders);
    }

    /// Gives up claims for which this node got some grants, but no quorum. If two nodes share the
    /// votes, both try again at different times.
    pub(crate) fn end_split_votes(&mut self, base: &mut LowerLayers) {
        let split = base.leases.split_votes(base.cx.now).into_iter().map(|at| base.cx.item_index.item(at));
        let unused: Vec<_> = split.filter(|at| self.item_state(*at).0 == ItemState::Standby).collect();
        base.leases.back_off_claims(&mut base.cx, &unused);
    }

    /// Takes down what the kernel would keep for too long, because its timers stood still while the
    /// machine was suspended (rule R7).
    pub(crate) fn on_suspended(&mut self, base: &mut LowerLayers, by: Duration) {
        base.cx.event(Event::Suspended { by });
        self.invalidate_running_checks();
        for (position, lifetime) in base.leases.kernel_lifetimes.clone() {
            let KernelLifetime::Until(until) = lifetime else { continue };
            let until = until + by;
            base.leases.kernel_lifetimes.insert(position, KernelLifetime::Until(until));
            let at = base.cx.item_index.item(position);
            let outlives = |deadline| until + MAX_KERNEL_EXPIRY_DELAY > deadline;
            if base.needs_lease(at) && base.leases.lease_deadline(&base.cx, at).is_none_or(outlives) {
                self.release_now(base, at, Reason::LeaseLost);
            }
        }
        self.check_leases(base);
        base.cx.timers.set_earlier(NodeTimer::Lease, base.cx.now + base.leases.tick_interval());
    }

    /// Gives the addresses that are here new lifetimes: as their lease allows, or so that they
    /// expire if this daemon dies. Returns when the next one may be due; none if time alone makes
    /// none due.
    fn refresh_addresses(&mut self, base: &mut LowerLayers) -> Option<Time> {
        let mut next: Option<Time> = None;
        let mut wake_at = |at: Time| next = Some(next.map_or(at, |next| next.min(at)));
        let mut due: Vec<(Option<Time>, ItemRef, Lifetime)> = Vec::new();
        let mut active_count = 0;
        let many = base.leases.holder.count() > SLOW_REFRESH_THRESHOLD;
        let min_gain = if many { Duration::from_millis(900) } else { base.leases.tick_interval() };
        let lifetimes: Vec<_> =
            base.leases.kernel_lifetimes.iter().map(|(at, expiry)| (*at, *expiry)).collect();
        for (position, expiry) in lifetimes {
            let at = base.cx.item_index.item(position);
            // The address is on its interface while the script under `via` runs.
            let has_via = base.cx.config.systems[at.system].hooks.via.is_some();
            if !matches!(
                (self.item_state(at).0, has_via),
                (ItemState::Active, _) | (ItemState::Acquiring, true)
            ) {
                wake_at(base.cx.now);
                continue;
            }
            if let KernelLifetime::Until(until) = expiry
                && until + MAX_KERNEL_EXPIRY_DELAY <= base.cx.now
                && !base.needs_lease(at)
            {
                // This node was stopped for longer than the old lifetime. A new one would bring
                // back an address that may be elsewhere.
                self.on_observed(base, at, false);
                wake_at(base.cx.now);
                continue;
            }
            let Some(wanted) = base.leases.refresh_lifetime(&base.cx, &base.members, at) else {
                wake_at(base.cx.now);
                continue;
            };
            active_count += 1;
            let is_due = match (expiry, wanted.seconds) {
                (KernelLifetime::Forever, Lifetime::FOREVER) => false,
                (KernelLifetime::Forever, _) | (KernelLifetime::Until(_), Lifetime::FOREVER) => true,
                (KernelLifetime::Until(until), 0) => {
                    wanted.latest.is_some_and(|latest| latest >= until + base.leases.lease / 16)
                }
                (KernelLifetime::Until(until), seconds) => {
                    let full = Duration::from_secs(u64::from(seconds));
                    // If the lifetime is one second, half of it is left for a late timer.
                    let min_gain = if wanted.latest.is_some() { min_gain.min(full / 2) } else { full / 3 };
                    let is_too_long = wanted.latest.is_none() && base.cx.now + full < until;
                    is_too_long || base.cx.now + full >= until + min_gain
                }
            };
            match (wanted.seconds, wanted.latest, expiry) {
                // A fence follows the renewals.
                (Lifetime::FOREVER | 0, ..) => {}
                // The whole seconds that fit into a lease change as time passes.
                (_, Some(_), _) => wake_at(base.cx.now),
                (seconds, None, expiry) => {
                    let full = Duration::from_secs(u64::from(seconds));
                    wake_at(match expiry {
                        KernelLifetime::Until(until) if !is_due => until + full / 3 - full,
                        _ => base.cx.now + full / 3,
                    });
                }
            }
            if is_due {
                let until = match expiry {
                    KernelLifetime::Forever => None,
                    KernelLifetime::Until(until) => Some(until),
                };
                due.push((until, at, wanted));
            }
        }
        // Many system calls at once would delay everything else. The addresses that expire first
        // come first, and one that might expire before the next round is never deferred.
        due.sort_by_key(|(until, at, _)| (until.is_none(), *until, *at));
        let soon = base.cx.now + 4 * base.leases.tick_interval();
        let urgent = due.partition_point(|(until, ..)| until.is_some_and(|until| until < soon));
        let batch_size = (active_count / 6).max(2 * limits::REFRESH_BATCH_SIZE).max(urgent);
        if due.len() > batch_size {
            due.truncate(batch_size);
            wake_at(base.cx.now);
        }
        let mut calls: BTreeMap<(usize, u32, Option<Time>), Vec<usize>> = BTreeMap::new();
        for (_, at, wanted) in due {
            calls.entry((at.system, wanted.seconds, wanted.latest)).or_default().push(at.item);
        }
        for ((system, seconds, latest), items) in calls {
            for part in items.chunks(limits::REFRESH_BATCH_SIZE) {
                base.leases.refresh(&mut base.cx, system, part, Lifetime { seconds, latest });
            }
        }
        next
    }

    /// Handles which of the refreshed addresses are gone. Either the kernel's timer was faster, or
    /// the new lifetime came so late that the driver removed the address (rule R6: it must not
    /// outlive its lease). If the lease allows it, they are brought back.
    pub(crate) fn on_refreshed(&mut self, base: &mut LowerLayers, id: u64, gone: &[usize]) {
        let Some(called) = base.leases.refreshes.remove(&id) else { return };
        for (_, at) in called.into_iter().filter(|(item, _)| gone.contains(item)) {
            if base.cx.config.systems[at.system].hooks.via.is_some()
                && self.item_state(at).0 == ItemState::Acquiring
            {
                // Its hook may not have added it yet.
                continue;
            }
            base.leases.kernel_lifetimes.remove(&base.cx.item_index.at(at));
            self.on_observed(base, at, false);
        }
    }

    /// Sends the releases, claims and renewals that are due, and refreshes the lifetimes of
    /// addresses. The timer is set for the next of these, at least one tick later.
    pub(crate) fn on_lease_timer(&mut self, base: &mut LowerLayers) {
        // Without leases, addresses that still have a lifetime need an infinite one.
        let has_lifetimes =
            || base.leases.kernel_lifetimes.values().any(|expiry| matches!(expiry, KernelLifetime::Until(_)));
        if !base.leases.in_use && base.leases.pending_releases.is_empty() && !has_lifetimes() {
            return;
        }
        self.send_releases(base);
        self.end_split_votes(base);
        let me = base.cx.config.me;
        let granters = base.cx.lease_granters();
        for granter in &granters {
            base.leases.resync_new_voter(&base.members, *granter, me, base.cx.now);
        }

        // Renewals come first: a voter that falls behind has to keep the leases that exist.
        let others = || granters.iter().copied().filter(|granter| *granter != me);
        base.leases.send_renewals(&mut base.cx, &base.members, others());
        base.leases.send_claims(&mut base.cx, &base.members);
        base.leases.renew_own(&mut base.cx, &base.members);

        let is_settled = self.check_leases(base);
        let refresh = self.refresh_addresses(base);
        let LowerLayers { cx, members, leases, .. } = base;
        let has_claims = leases.holder.count() > 0;
        let interval = leases.renewal_interval();
        let renewals = others().filter_map(|voter| leases.next_renewal(members, voter, interval));
        // A stall is noticed by a timer that is late. If all servers probe each other, the probe
        // timers do that. Otherwise a holder needs a timer of its own for that.
        let needs_watchdog = !members.is_full_mesh(cx) && (has_claims || refresh.is_some());
        let other_work = [
            refresh,
            (!is_settled || !leases.pending_releases.is_empty()).then_some(cx.now),
            has_claims.then(|| cx.now + interval),
            needs_watchdog.then(|| cx.now + cx.config.timing.ping_timeout / 2),
        ];
        let paced = renewals
            .chain(other_work.into_iter().flatten())
            .map(|due| due.max(cx.now + leases.tick_interval()));
        let next_batch = leases.next_claim_batch(cx, members).unwrap_or_default();
        let retries = leases.pending_claims.values().map(|claim| claim.retry_at);
        let pending = retries.filter(|next| *next > cx.now).map(|next| next.max(next_batch));
        if let Some(next) = paced.chain(pending).min() {
            cx.timers.set_earlier(NodeTimer::Lease, next);
        }
    }

    /// Compares the time with every deadline. This comes before anything else that an input causes
    /// (rule R8): a node that was stopped must not act on outdated knowledge. Returns whether all
    /// claimed items are up and leased.
    pub(crate) fn check_leases(&mut self, base: &mut LowerLayers) -> bool {
        let mut is_settled = true;
        let mut next_expiry = base.leases.follow_shared_deadline(base.cx.now);
        let detached: Vec<_> = base.leases.shared.detached().iter().copied().collect();
        for position in detached {
            let at = base.cx.item_index.item(position);
            base.leases.follow_token(&mut base.cx, position);
            let leased = base.leases.is_leased(&base.cx, at, base.cx.now);
            if leased {
                // From its first lease on, the item goes when the lease ends.
                base.leases.first_lease_deadlines.remove(&position);
            }
            base.leases.note_held(&mut base.cx, position, leased);
            let may_hold = leased
                || base.leases.awaits_first_lease(&base.cx, &base.members, &base.gossip, at, base.cx.now);
            let state = self.item_state(at).0;
            if leased && state == ItemState::Active {
                base.leases.try_attach(position, base.cx.now);
            } else {
                is_settled = false;
            }
            if state == ItemState::Standby && may_hold {
                // It may have waited for other hooks, and meanwhile for a renewal of its lease.
                self.table.schedule(at);
            }
            if !matches!(state, ItemState::Active | ItemState::Acquiring) {
                continue;
            }
            if may_hold {
                let deadline = base.leases.lease_deadline(&base.cx, at);
                let end = deadline.map(|end| end - base.leases.release_margin(&base.cx, at, base.cx.now));
                next_expiry = [next_expiry, end].into_iter().flatten().min();
            } else {
                self.table.schedule(at);
                // A hook that runs on the item would delay its `down` hook.
                if let Some((hook, HookAction::Alive | HookAction::Announce)) = self.table.running_hook(at) {
                    base.cx.emit(Effect::Cancel { hook });
                }
            }
        }
        base.leases.next_expiry = next_expiry;
        if let Some(next_expiry) = next_expiry {
            base.cx.timers.set_earlier(NodeTimer::Lease, next_expiry);
        }
        is_settled
    }

    /// Checks the leases if one may have ended. Runs before every input. Returns whether it
    /// checked.
    pub(crate) fn check_leases_if_due(&mut self, base: &mut LowerLayers) -> bool {
        let ended = base.leases.next_expiry.is_some_and(|ends| ends <= base.cx.now);
        if ended {
            self.check_leases(base);
        }
        ended
    }

    /// Adapts the leases to items that have become "drop" here, or have ceased to be. `old` is the
    /// config before, and `to` maps it to the present one.
    pub(crate) fn on_isolation_policy(&mut self, base: &mut LowerLayers, old: &Config, to: &IndexMap) {
        for before in old.item_refs() {
            let Some(at) = to.item(before) else { continue };
            let position = base.cx.item_index.at(at);
            let needed_lease = old.item_at(before).policy.isolated == IsolationPolicy::Drop;
            match (needed_lease, base.needs_lease(at)) {
                (false, true) if self.item_state(at).0 == ItemState::Active => {
                    let wait = quarantine_duration(max_requested_lease(&base.cx.config));
                    base.leases.first_lease_deadlines.insert(position, base.cx.now + wait);
                    // The lease will give the address a lifetime, however long the kernel was
                    // to keep it before.
                    if let Some(expiry) = base.leases.kernel_lifetimes.get_mut(&position) {
                        *expiry = KernelLifetime::Forever;
                    }
                }
                (true, false) => base.leases.end_claim(&mut base.cx, position),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReleaseMechanism;
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// Returns a cluster at rest, with addresses that outlive their daemon for a minute.
    fn at_rest(ids: &str, items: usize, isolated: IsolationPolicy) -> TestCluster {
        let mut cluster = TestCluster::new(ids, |config| {
            config.lease = config.timing.lease();
            config.systems[0].release = ReleaseMechanism::Kernel;
            config.systems[0].orphan = Some(Duration::from_secs(60));
            config.systems[0].items = testing::items(items);
            config.systems[0].items.iter_mut().for_each(|item| item.policy.isolated = isolated);
        });
        cluster.nodes.iter_mut().for_each(|node| node.set_fenced(true));
        cluster.run(Duration::from_secs(20));
        assert_eq!(cluster.holders().len(), 1);
        cluster
    }

    /// Lets a minute pass, and returns how many times a second a timer woke a node.
    fn wake_ups(cluster: &mut TestCluster, node: usize) -> usize {
        let (end, mut count) = (cluster.now + Duration::from_secs(60), 0);
        while cluster.now < end {
            let next = cluster.nodes.iter().filter_map(|node| node.poll_timeout()).min().expect("a timer");
            count += usize::from(cluster.nodes[node].poll_timeout() == Some(next));
            cluster.run(next.since(cluster.now));
        }
        count / 60
    }

    /// The pings of profile `fast` take 5 a second. A lease of 320 ms is renewed every 80 ms, at
    /// each of two voters.
    #[test]
    fn a_holder_at_rest_wakes_only_to_ping_and_to_renew() {
        for (items, isolated, batch_size) in
            [(1, IsolationPolicy::Keep, 7), (1000, IsolationPolicy::Keep, 7), (1, IsolationPolicy::Drop, 30)]
        {
            let mut cluster = at_rest("abc", items, isolated);
            let holder = cluster.holders()[0];
            cluster.events.clear();
            let count = wake_ups(&mut cluster, holder);
            assert!(count <= batch_size, "{count} a second with {items} of {isolated:?}");
            assert_eq!(cluster.events, []);
            let soon = cluster.now + if isolated == IsolationPolicy::Keep { MS(39_000) } else { MS(200) };
            for expiry in cluster.nodes[holder].parts.base.leases.kernel_lifetimes.values() {
                assert!(matches!(expiry, KernelLifetime::Until(until) if *until > soon), "{expiry:?}");
            }
        }
    }

    #[test]
    fn a_lifetime_follows_the_quorum_long_before_it_is_due() {
        let mut cluster = at_rest("abc", 1, IsolationPolicy::Keep);
        let holder = cluster.holders()[0];
        for alone in [true, false] {
            (0..3).for_each(|node| cluster.cut[node] = alone);
            cluster.run(MS(2000));
            let expiry = cluster.nodes[holder].parts.base.leases.kernel_lifetimes.get(&0).copied();
            assert_eq!(expiry.map(|expiry| expiry == KernelLifetime::Forever), Some(alone));
        }
    }

    #[test]
    fn a_holder_at_rest_notices_each_stall_for_which_it_is_declared_down() {
        for ids in ["abc", "abcdefghijkl"] {
            let mut verdicts = 0;
            for phase in (0..200).step_by(41) {
                let mut cluster = at_rest(ids, 1, IsolationPolicy::Keep);
                let holder = cluster.holders()[0];
                cluster.run(MS(phase));
                cluster.events.clear();
                cluster.freeze(holder);
                let is_verdict = |(_, event): &(usize, Event)| matches!(event, Event::MemberDown { .. });
                let end = cluster.now + Duration::from_secs(10);
                while !cluster.events.iter().any(is_verdict) && cluster.now < end {
                    cluster.run(MS(1));
                }
                verdicts += usize::from(cluster.now < end);
                cluster.thaw(holder);
                let is_stall = |(node, event): &(usize, Event)| {
                    *node == holder && matches!(event, Event::Stalled { .. })
                };
                assert!(cluster.events.iter().any(is_stall), "{ids} at {phase} ms");
            }
            assert_eq!(verdicts, 5, "{ids}");
        }
    }

    /// With the shortest lease, an address gets one second at a time, and there are more addresses
    /// than one call can refresh.
    #[test]
    fn none_of_many_addresses_ends_before_its_turn() {
        let mut cluster = TestCluster::new("abc", |config| {
            config.lease = Duration::from_secs(3);
            config.systems[0].release = ReleaseMechanism::Kernel;
            config.systems[0].items = testing::items(3_000);
            for item in &mut config.systems[0].items {
                item.policy.isolated = IsolationPolicy::Drop;
            }
        });
        cluster.run(Duration::from_secs(10));
        for _ in 0..500 {
            cluster.run(MS(10));
            for node in &cluster.nodes {
                let expiry = node.parts.base.leases.kernel_lifetimes.values();
                let ends = expiry.map(|expiry| match expiry {
                    KernelLifetime::Until(until) => *until,
                    KernelLifetime::Forever => panic!("an address without an end"),
                });
                let (count, first) = ends.fold((0, None), |(count, first): (usize, Option<Time>), end| {
                    (count + 1, Some(first.map_or(end, |first| first.min(end))))
                });
                assert!(count > 900, "{count}");
                let left = first.map(|first| first.since(cluster.now));
                assert!(left > Some(MS(100)), "{left:?} are left of an address that is up");
            }
        }
    }
}
