//! Drives the leases of items with `"isolated": "drop"`, which this node may hold only while a
//! quorum of voters grants them. [`crate::node::leases`] implements the protocol. This file runs it
//! from one timer (`Items::on_lease_timer`), and releases an item whose lease ends.
//!
//! This node *claims* an item from the voters, *renews* their grants, and sends a *release* when
//! the item is down. A lease is *settled* if it is valid and its item is active. Settled leases are
//! *attached* to one shared deadline, so only the *detached* ones are checked one by one. So are
//! the leases of items that only wait for other hooks to end.
//!
//! An address can also have a *lifetime* in the kernel, which this node keeps refreshing, so that
//! the kernel removes the address if this daemon dies.
//!
//! A `position` is an item's index in `ItemIndex`. A *tick* is a 32nd of the lease's length. It is
//! the usual minimum between two runs of the timer.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Config, IsolationPolicy};
use crate::interface::Effect;
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::leases::KernelLifetime;
use crate::node::leases::releases::PendingRelease;
use crate::rules::lease::{MAX_KERNEL_EXPIRY_DELAY, max_requested_lease, quarantine_duration};

/// How long a release message waits while other hooks run, so that the releases which those hooks
/// cause can share its datagram.
const RELEASE_BATCH_DELAY: Duration = Duration::from_millis(10);
/// How long an item that has become "drop" waits for its first lease, once the voters can grant it.
const FIRST_CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of the check of one lease.
struct CheckedLease {
    is_settled: bool,
    /// When the item has to be released unless its lease is renewed; none if no such time is ahead.
    release_at: Option<Time>,
}

impl Items {
    /// Sends the releases, claims and renewals that are due, and refreshes the lifetimes of
    /// addresses. The timer is set for the next of these, at least one tick later.
    pub(crate) fn on_lease_timer(&mut self, base: &mut LowerLayers) {
        // Even if the config uses no leases any more, releases may be unsent, and addresses that
        // still have a lifetime need an infinite one.
        let is_needed = base.leases.in_use
            || !base.leases.pending_releases.is_empty()
            || base.leases.kernel_lifetimes.values().any(|expiry| matches!(expiry, KernelLifetime::Until(_)));
        if !is_needed {
            return;
        }

        self.send_releases(base);
        self.restart_stalled_claims(base);
        let me = base.cx.config.me;
        let voters = base.cx.lease_granters();
        for voter in &voters {
            base.leases.claim_missing_grants(&base.cx, &base.members, *voter);
            base.leases.claim_missed_definitions(&base.cx, &base.members, *voter);
        }

        // Renewals come first: a voter that falls behind has to keep the leases that exist.
        let other_voters = voters.iter().copied().filter(|voter| *voter != me);
        base.leases.send_renewals(&mut base.cx, &base.members, other_voters.clone());
        base.leases.send_claims(&mut base.cx, &base.members);
        // If this node is a voter, it renews its own grants without the network.
        base.leases.renew_own(&mut base.cx, &base.members);

        let are_all_settled = self.check_leases(base);
        let next_refresh = self.refresh_addresses(base);
        if let Some(next) = next_lease_round(base, other_voters, next_refresh, are_all_settled) {
            base.cx.timers.set_earlier(NodeTimer::Lease, next);
        }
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

    /// Checks the detached leases, and schedules the release of each item whose lease is over. This
    /// comes before anything else that an input causes, because a process that was paused must not
    /// act on outdated knowledge. Returns whether all leases are settled.
    pub(crate) fn check_leases(&mut self, base: &mut LowerLayers) -> bool {
        let mut are_all_settled = true;
        // If the shared deadline is near, this call detaches all leases, so the loop below sees
        // them.
        let mut next_expiry = base.leases.extend_shared_deadline(base.cx.now);

        let detached: Vec<_> = base.leases.shared.detached().iter().copied().collect();
        for position in detached {
            let checked = self.check_lease(base, position);
            are_all_settled &= checked.is_settled;
            next_expiry = [next_expiry, checked.release_at].into_iter().flatten().min();
        }

        base.leases.next_expiry = next_expiry;
        if let Some(next_expiry) = next_expiry {
            base.cx.timers.set_earlier(NodeTimer::Lease, next_expiry);
        }
        are_all_settled
    }

    /// Checks one detached lease, and attaches it if it is settled.
    fn check_lease(&mut self, base: &mut LowerLayers, position: usize) -> CheckedLease {
        let now = base.cx.now;
        let at = base.cx.item_index.item(position);
        // The lease's fencing token is updated from the grants that have arrived.
        base.leases.confirm_or_extend_token(&mut base.cx, position);

        let has_lease = base.leases.lease_allows_holding(&base.cx, at, now);
        if has_lease {
            // An item that became "drop" while it was here may stay without a lease for a while.
            // That grace ends with its first lease.
            base.leases.first_lease_deadlines.remove(&position);
        }
        base.leases.report_lease_held(&mut base.cx, position, has_lease);

        let may_hold =
            has_lease || base.leases.awaits_first_lease(&base.cx, &base.members, &base.gossip, at, now);
        let state = self.table.local_state(at);
        let is_settled = has_lease && state == ItemState::Active;
        // After a start, that may be all items of this server.
        let is_queued = has_lease && state == ItemState::Standby && self.table.queue.waits_to_start(at);
        if is_settled || is_queued {
            base.leases.try_attach(&base.cx, position);
        }

        let mut release_at = None;
        match state {
            // The item can be taken now, so its state machine has to run again. The last run may
            // have found too little of the lease left, after a wait for other hooks.
            ItemState::Standby if may_hold && !is_queued => self.table.schedule(at),
            ItemState::Active | ItemState::Acquiring if may_hold => {
                let deadline = base.leases.lease_deadline(&base.cx, at);
                // The margin leaves time to bring the item down before the deadline.
                release_at = deadline.map(|end| end - base.leases.release_margin(&base.cx, at, now));
            }
            ItemState::Active | ItemState::Acquiring => self.schedule_urgent_release(base, at),
            ItemState::Releasing => release_at = self.enforce_down_limit(base, at),
            _ => {}
        }
        CheckedLease { is_settled, release_at }
    }

    fn schedule_urgent_release(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.table.schedule(at);
        // A hook that runs on the item would delay its `down` hook.
        if let Some((hook, HookAction::Alive | HookAction::Announce)) = self.table.running_hook(at) {
            base.cx.emit(Effect::Cancel { hook });
        }
    }

    /// Sends the releases that this input has caused, together with its other messages.
    pub(crate) fn send_new_releases(&mut self, base: &mut LowerLayers) {
        if !base.leases.pending_releases.last().is_some_and(PendingRelease::is_unsent) {
            return;
        }

        if base.cx.has_many_items() && !self.table.hooks.is_empty() {
            reached!("scale: a release waited for others");
            base.cx.timers.set_earlier(NodeTimer::Lease, base.cx.now + RELEASE_BATCH_DELAY);
        } else {
            self.send_releases(base);
        }
    }

    /// Tells the voters, and the servers to which the items belong, that items are gone from here.
    pub(crate) fn send_releases(&mut self, base: &mut LowerLayers) {
        base.leases.combine_releases();
        let holders: Vec<_> =
            base.leases.pending_releases.iter().map(|release| self.next_holders(base, release)).collect();
        base.leases.send_releases(&mut base.cx, &holders);
    }

    /// Returns the servers to which the items of a release belong.
    fn next_holders(&self, base: &LowerLayers, release: &PendingRelease) -> BTreeSet<usize> {
        let known = release.items.iter().filter_map(|(id, _)| base.cx.find_item(ItemId(*id)));
        known.flat_map(|at| self.assignment.assigned_holders(base, at).iter().copied()).collect()
    }

    /// Gives up the claims that cannot become a lease, such as one with some grants but no quorum.
    /// That happens if two nodes have split the votes. Each then claims the item again after a
    /// random pause, so that one of them comes first.
    pub(crate) fn restart_stalled_claims(&mut self, base: &mut LowerLayers) {
        let stalled =
            base.leases.stalled_claims(base.cx.now).into_iter().map(|at| base.cx.item_index.item(at));
        let in_standby: Vec<_> =
            stalled.filter(|at| self.table.local_state(*at) == ItemState::Standby).collect();
        base.leases.back_off_claims(&mut base.cx, &in_standby);
    }

    /// Releases the addresses that the kernel would keep beyond their lease, because its timers
    /// stood still while the machine was suspended.
    pub(crate) fn on_suspended(&mut self, base: &mut LowerLayers, by: Duration) {
        base.cx.event(Event::Suspended { by });
        self.fitness.invalidate_running_checks();

        for (position, lifetime) in base.leases.kernel_lifetimes.clone() {
            let KernelLifetime::Until(until) = lifetime else { continue };
            // The kernel's timer did not run during the suspension, so it ends that much later.
            let until = until + by;
            base.leases.kernel_lifetimes.insert(position, KernelLifetime::Until(until));

            let at = base.cx.item_index.item(position);
            if !base.needs_lease(at) {
                continue;
            }
            let deadline = base.leases.lease_deadline(&base.cx, at);
            // The kernel may be up to `MAX_KERNEL_EXPIRY_DELAY` late in removing an address.
            if deadline.is_none_or(|deadline| until + MAX_KERNEL_EXPIRY_DELAY > deadline) {
                self.release_now(base, at, Reason::LeaseLost);
            }
        }

        self.check_leases(base);
        base.cx.timers.set_earlier(NodeTimer::Lease, base.cx.now + base.leases.tick_interval());
    }

    /// Adapts the leases to items that have become "drop" here, or have ceased to be, and to their
    /// fences. `old` is the config before, and `to` maps it to the present one.
    pub(crate) fn on_isolation_policy(&mut self, base: &mut LowerLayers, old: &Config, to: &IndexMap) {
        for (before, at) in to.modified_items() {
            let position = base.cx.item_index.at(at);
            if old.item_at(before).needs_watchdog != base.cx.config.item_at(at).needs_watchdog {
                self.on_fence_changed(base, at);
            }

            let needed_lease = old.item_at(before).policy.isolated == IsolationPolicy::Drop;
            match (needed_lease, base.needs_lease(at)) {
                (false, true) if self.table.local_state(at) == ItemState::Active => {
                    // The item is here without a lease. It may stay for as long as a voter that has
                    // just started refuses to grant one. The claim after that takes time too,
                    // because the voters write its fencing token to their disks.
                    let wait =
                        quarantine_duration(max_requested_lease(&base.cx.config)) + FIRST_CLAIM_TIMEOUT;
                    base.leases.first_lease_deadlines.insert(position, base.cx.now + wait);
                    // Recording the lifetime as infinite makes sure that the address gets a new one
                    // from its lease, whatever lifetime it had before.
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

/// Returns when the lease timer is needed again. `voters` are the other servers that grant leases.
fn next_lease_round(
    base: &LowerLayers,
    voters: impl Iterator<Item = usize>,
    next_refresh: Option<Time>,
    are_all_settled: bool,
) -> Option<Time> {
    let LowerLayers { cx, members, leases, .. } = base;
    let has_claims = leases.holder.count() > 0;
    let interval = leases.renewal_interval(cx);
    let renewals = voters.filter_map(|voter| leases.next_renewal(cx, members, voter));
    let renewals = renewals.chain(leases.next_round(cx));

    // The node notices that it was paused by a timer that fires late. If all servers probe each
    // other, the probe timers serve for that. Otherwise a holder needs this timer, unless the
    // voters wait for most of its lease.
    let needs_watchdog =
        !members.is_full_mesh(cx) && !leases.has_heartbeat && (has_claims || next_refresh.is_some());
    let other_work = [
        next_refresh,
        // Unsettled leases and pending releases need attention at every tick.
        (!are_all_settled || !leases.pending_releases.is_empty()).then_some(cx.now),
        has_claims.then(|| cx.now + interval),
        needs_watchdog.then(|| cx.now + cx.config.timing.ping_timeout / 2),
    ];
    let at_least_a_tick_later =
        renewals.chain(other_work.into_iter().flatten()).map(|due| due.max(cx.now + leases.tick_interval()));

    // Only a claim may be sent sooner than a tick from now.
    at_least_a_tick_later.chain(leases.next_claims_at(cx.now)).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReleaseMechanism;
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// Returns a cluster at rest, with addresses that outlive their daemon for a minute.
    fn at_rest(ids: &str, items: usize, isolated: IsolationPolicy) -> TestCluster {
        let mut cluster = TestCluster::fixed_config(ids, |config| {
            config.lease = config.timing.lease();
            config.systems[0].release = ReleaseMechanism::Kernel;
            config.systems[0].orphan = Some(Duration::from_secs(60));
            config.systems[0].items = testing::items(items);
            config.systems[0].items.update_all(|item| item.policy.isolated = isolated);
        });
        cluster
            .nodes_mut()
            .for_each(|node| node.parts.set_host_state(crate::interface::HostState::Fenced(true)));
        cluster.run(Duration::from_secs(20));
        assert_eq!(cluster.holders().len(), 1);
        cluster
    }

    /// The lease timer visits each claim that is pending or has its own deadline.
    #[test]
    fn leases_cost_nothing_each_while_a_voter_is_down_and_it_grants_them_when_it_is_back() {
        const ITEMS: usize = 30;
        let mut cluster = TestCluster::new("abc", |config| {
            config.timing.mature = Duration::from_secs(600);
            config.systems[0].items = testing::items(ITEMS);
            config.systems[0].items.update_all(|item| item.policy.isolated = IsolationPolicy::Drop);
        });
        cluster.run(Duration::from_secs(10));
        cluster.cut_off(&[2]);
        cluster.run(Duration::from_secs(10));

        let leases = &cluster[0].parts.base.leases;
        assert_eq!((leases.held_count(), leases.holder.granted_count(2)), (ITEMS / 2, ITEMS / 3));
        assert!(leases.pending_claims.is_empty() && leases.shared.detached().is_empty());

        cluster.heal();
        cluster.run(Duration::from_secs(10));
        let leases = &cluster[0].parts.base.leases;
        assert_eq!((leases.held_count(), leases.holder.granted_count(2)), (ITEMS / 2, ITEMS / 2));
    }

    /// Lets a minute pass, and returns how many times a second a timer woke a node.
    fn wake_ups(cluster: &mut TestCluster, node: usize) -> usize {
        let (end, mut count) = (cluster.now + Duration::from_secs(60), 0);
        while cluster.now < end {
            let next = cluster.nodes().filter_map(|node| node.poll_timeout()).min().expect("a timer");
            count += usize::from(cluster[node].poll_timeout() == Some(next));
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
            for expiry in cluster[holder].parts.base.leases.kernel_lifetimes.values() {
                assert!(matches!(expiry, KernelLifetime::Until(until) if *until > soon), "{expiry:?}");
            }
        }
    }

    #[test]
    fn a_lifetime_follows_the_quorum_long_before_it_is_due() {
        let mut cluster = at_rest("abc", 1, IsolationPolicy::Keep);
        let holder = cluster.holders()[0];
        for alone in [true, false] {
            if alone {
                cluster.isolate_all();
            } else {
                cluster.heal();
            }
            cluster.run(MS(2000));
            let expiry = cluster[holder].parts.base.leases.kernel_lifetimes.get(&0).copied();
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
}
