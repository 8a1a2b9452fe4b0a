//! Refreshes the kernel lifetime of addresses (`valid_lft`), so that the kernel removes an address
//! if its lease ends or the daemon dies. The lease timer ([`super::leased`]) starts each round.
//!
//! A round finds the addresses whose refresh is due, defers some if there are many, and asks the
//! driver to refresh the rest. The driver answers with `Items::on_refreshed`.
//!
//! The timer waits at least one *tick*, a 32nd of a lease, for a round that this module asks for.
//! So `wake_at(now)` means "look again in a tick", and does not cause a busy loop.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::io::Lifetime;
use crate::node::channel::ctx::Ctx;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::leases::{KernelLifetime, NodeLeases};
use crate::rules::lease::MAX_KERNEL_EXPIRY_DELAY;

/// The least time by which a refresh extends a leased address, if there are many.
const SLOW_REFRESH_INTERVAL: Duration = Duration::from_millis(900);

impl Items {
    /// Gives the addresses that are here new lifetimes: as their lease allows, or so that they
    /// expire if this daemon dies. Returns when the next one may be due; none if time alone makes
    /// none due.
    pub(crate) fn refresh_addresses(&mut self, base: &mut LowerLayers) -> Option<Time> {
        if let Some(last) = base.leases.current_refresh_round(base.cx.now) {
            return last.next;
        }

        let mut round = self.find_due_refreshes(base);
        round.defer_excess(base.leases.tick_interval(), base.cx.now);
        base.leases.finish_refresh_round(base.cx.now, round.next);

        // One call gives the same lifetime to items of one system.
        let mut calls: SortedMap<(usize, u32, Option<Time>), Vec<usize>> = SortedMap::new();
        for Refresh { at, wanted, .. } in round.due {
            calls.entry((at.system, wanted.seconds, wanted.latest)).or_default().push(at.item);
        }
        for ((system, seconds, latest), items) in calls {
            for part in items.chunks(limits::REFRESH_BATCH_SIZE) {
                base.leases.request_refresh(&mut base.cx, system, part, Lifetime { seconds, latest });
            }
        }
        round.next
    }

    /// Looks at each address that has a lifetime. One that has expired is recorded as missing.
    fn find_due_refreshes(&mut self, base: &mut LowerLayers) -> RefreshRound {
        let now = base.cx.now;
        let lifetimes: Vec<_> =
            base.leases.kernel_lifetimes.iter().map(|(at, expiry)| (*at, *expiry)).collect();

        let mut round = RefreshRound::default();
        for (position, current) in lifetimes {
            let at = base.cx.item_index.item(position);
            if !self.is_on_interface(base, at) {
                round.wake_at(now);
                continue;
            }

            let has_expired =
                matches!(current, KernelLifetime::Until(until) if until + MAX_KERNEL_EXPIRY_DELAY <= now);
            // An expired address with a lease may be refreshed, because the lease proves that no
            // other server has it.
            if has_expired && !base.needs_lease(at) {
                // This node was stopped for longer than the old lifetime. A new one would bring
                // back an address that may be elsewhere.
                self.on_address_gone(base, at);
                round.wake_at(now);
                continue;
            }

            // There is no new lifetime if the lease is missing or ends too soon. A renewal may
            // change that before the next round.
            let Some(wanted) = base.leases.refresh_lifetime(&base.cx, &base.members, at) else {
                round.wake_at(now);
                continue;
            };
            round.active_count += 1;

            let refresh = Refresh { at, current, wanted };
            let is_due = refresh.is_due(&base.cx, &base.leases);
            if let Some(next) = refresh.next_check(is_due, now) {
                round.wake_at(next);
            }
            if is_due {
                round.due.push(refresh);
            }
        }
        round
    }

    fn is_on_interface(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.table.local_state(at) == ItemState::Active || self.is_script_at_work(base, at)
    }

    /// Returns whether a script starts or stops an item, and its address may be on its interface
    /// for any part of that time. Under `via`, the script only runs after the address was added or
    /// removed.
    fn is_script_at_work(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let system = &base.cx.config.systems[at.system];
        match self.table.local_state(at) {
            ItemState::Acquiring => system.has_script(),
            ItemState::Releasing => system.hooks.runs_groups,
            _ => false,
        }
    }

    /// Handles the result of a refresh. `gone` has the positions, in their system, of the items
    /// whose addresses no longer exist. Either the kernel's timer was faster, or the new lifetime
    /// came so late that the driver removed the address (an address must not outlive its lease).
    /// The item's next step brings the address back if the lease allows it.
    pub(crate) fn on_refreshed(&mut self, base: &mut LowerLayers, id: u64, gone: &[usize]) {
        let Some(called) = base.leases.refreshes.remove(&id) else { return };
        for (_, at) in called.into_iter().filter(|(item, _)| gone.contains(item)) {
            // The hook may not have added it yet. A changed address comes with the restart.
            if self.is_script_at_work(base, at) || self.table.item(at).hooks.restart.is_some() {
                continue;
            }

            base.leases.kernel_lifetimes.remove(&base.cx.item_index.at(at));
            self.on_address_gone(base, at);
        }
    }

    fn on_address_gone(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let is_present = false;
        self.on_observed(base, at, is_present);
    }
}

/// The meaning of a `Lifetime`.
enum LifetimeKind {
    /// The address does not expire.
    Forever,
    /// A fence cuts the address off at this time.
    Fenced { until: Option<Time> },
    /// The address gets as many whole seconds as fit into its lease.
    Leased,
    /// The address has no lease. It only has to expire some time after the daemon's death.
    ExpiresWithDaemon,
}

impl LifetimeKind {
    const fn of(lifetime: Lifetime) -> Self {
        // `seconds` is the `valid_lft` for the kernel, and is 0 if a fence has to do the job
        // instead. `latest` is set only under a lease. It is the last moment at which the address
        // may get this lifetime without outliving the lease.
        match lifetime {
            Lifetime { seconds: Lifetime::FOREVER, .. } => Self::Forever,
            Lifetime { seconds: 0, latest } => Self::Fenced { until: latest },
            Lifetime { latest: Some(_), .. } => Self::Leased,
            Lifetime { latest: None, .. } => Self::ExpiresWithDaemon,
        }
    }
}

/// An address with the lifetime that it has, and the one that it would get now.
struct Refresh {
    at: ItemRef,
    current: KernelLifetime,
    wanted: Lifetime,
}

impl Refresh {
    /// Returns when the kernel removes the address without a refresh; none if it never does.
    const fn expires_at(&self) -> Option<Time> {
        match self.current {
            KernelLifetime::Forever => None,
            KernelLifetime::Until(until) => Some(until),
        }
    }

    /// Returns whether the new lifetime differs enough from the current one for a system call. The
    /// *gain* of a refresh is the time by which it puts off the expiry.
    fn is_due(&self, cx: &Ctx, leases: &NodeLeases) -> bool {
        let now = cx.now;
        let Some(expires_at) = self.expires_at() else { return self.wanted.seconds != Lifetime::FOREVER };
        let length = Duration::from_secs(u64::from(self.wanted.seconds));

        match LifetimeKind::of(self.wanted) {
            LifetimeKind::Forever => true,
            // The fence is moved once it gains a 16th of a lease.
            LifetimeKind::Fenced { until } => {
                until.is_some_and(|until| until >= expires_at + leases.lease / 16)
            }
            // The required gain is at most half of the lifetime, so that even a lifetime of one
            // second leaves room for a late timer.
            LifetimeKind::Leased => {
                let has_many = leases.holder.count() > cx.scale.eager_refreshes;
                let min_gain = if has_many {
                    reached!("scale: addresses were refreshed rarely");
                    SLOW_REFRESH_INTERVAL
                } else {
                    leases.tick_interval()
                };
                now + length >= expires_at + min_gain.min(length / 2)
            }
            LifetimeKind::ExpiresWithDaemon => {
                let must_become_shorter = now + length < expires_at;
                // A round comes when some address has used a third. It takes others along, so that
                // addresses which came one by one do not need a round each.
                let is_a_quarter_used = now + length >= expires_at + length / 4;
                must_become_shorter || is_a_quarter_used
            }
        }
    }

    /// Returns when the address has to be looked at again; none if time alone changes nothing.
    fn next_check(&self, is_due: bool, now: Time) -> Option<Time> {
        match LifetimeKind::of(self.wanted) {
            // A fence moves only when the lease is renewed.
            LifetimeKind::Forever | LifetimeKind::Fenced { .. } => None,
            // The whole seconds that fit into a lease change as time passes, so the address is
            // looked at in every round.
            LifetimeKind::Leased => Some(now),
            // The next refresh is due when a third of the lifetime has passed.
            LifetimeKind::ExpiresWithDaemon => {
                let length = Duration::from_secs(u64::from(self.wanted.seconds));
                Some(match self.expires_at() {
                    Some(expires_at) if !is_due => expires_at + length / 3 - length,
                    _ => now + length / 3,
                })
            }
        }
    }
}

/// The result of one look at all addresses that have a lifetime.
#[derive(Default)]
struct RefreshRound {
    due: Vec<Refresh>,
    /// The number of addresses that could get a new lifetime, whether that is due or not.
    active_count: usize,
    /// When the next round is needed.
    next: Option<Time>,
}

impl RefreshRound {
    fn wake_at(&mut self, at: Time) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// Leaves some refreshes to the next round, because many system calls at once would delay
    /// everything else. The addresses that expire first come first, and one that might expire
    /// before the next round is never deferred.
    fn defer_excess(&mut self, tick: Duration, now: Time) {
        self.due.sort_by_key(|refresh| (refresh.expires_at().is_none(), refresh.expires_at(), refresh.at));

        let soon = now + 4 * tick;
        let urgent =
            self.due.partition_point(|refresh| refresh.expires_at().is_some_and(|until| until < soon));
        // A round takes a sixth of the addresses, but at least two calls of the driver, and all
        // addresses that expire within four ticks.
        let batch_size = (self.active_count / 6).max(2 * limits::REFRESH_BATCH_SIZE).max(urgent);
        if self.due.len() > batch_size {
            self.due.truncate(batch_size);
            self.wake_at(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{IsolationPolicy, ReleaseMechanism};
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// With the shortest lease, an address gets one second at a time, and there are more addresses
    /// than one call can refresh.
    #[test]
    #[ignore = "sim"]
    fn none_of_many_addresses_ends_before_its_turn() {
        let mut cluster = TestCluster::fixed_config("abc", |config| {
            config.lease = Duration::from_secs(3);
            config.systems[0].release = ReleaseMechanism::Kernel;
            config.systems[0].items = testing::items(3_000);
            config.systems[0].items.update_all(|item| {
                item.policy.isolated = IsolationPolicy::Drop;
            });
        });
        cluster.run(Duration::from_secs(10));
        for _ in 0..500 {
            cluster.run(MS(10));
            for node in cluster.nodes() {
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
