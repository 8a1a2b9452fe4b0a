//! The length of the leases that this node asks for. It is the config's `lease`, with two
//! exceptions:
//!
//! - While a cluster of programs that embed flip is overloaded, the length is doubled.
//! - A host asks for 4 s if it has addresses whose lifetime in the kernel would not fit the lease:
//!   the lease is below 3 s and the host has no fence, or long round trips leave too little of it.
//!
//! Neither exception exceeds [`max_requested_lease`], which is the config's lease or 4 s, whichever
//! is longer. So a lease of 4 s or more never grows. The limit exists because a voter that restarts
//! has forgotten the leases that it granted, and waits that long before it grants again.

use std::time::Duration;

use crate::config::{Config, ReleaseMechanism, System};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;
use crate::rules::lease::{MIN_UNFENCED_LEASE_TTL, fits_lifetime, max_requested_lease};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LeaseConditions {
    /// True if a fence cuts addresses off when their lease expires.
    pub(super) is_fenced: bool,
    pub(super) is_overloaded: bool,
    /// True if the round trip leaves too little of the config's lease for an address lifetime.
    pub(super) is_path_slow: bool,
}

impl LeaseConditions {
    pub(super) fn lease(self, config: &Config) -> Duration {
        // An overloaded node may renew too late, and each lease that ends moves an item, which adds
        // to the load. Google's lock service Chubby lengthens its leases under load too.
        if self.is_overloaded && config.systems.iter().all(System::is_embedded) {
            return (2 * config.lease).min(max_requested_lease(config));
        }

        // An address's lifetime in the kernel is at least a second, and may expire late. Below 3 s,
        // a fence can take its place.
        let lacks_time =
            if config.lease < MIN_UNFENCED_LEASE_TTL { !self.is_fenced } else { self.is_path_slow };
        let is_too_short = lacks_time
            && config.systems.iter().any(|system| {
                let has_lifetimes = system.release == ReleaseMechanism::Kernel && !system.is_embedded();
                (has_lifetimes || system.has_addresses()) && system.has_leases()
            });

        if is_too_short { max_requested_lease(config) } else { config.lease }
    }
}

impl NodeLeases {
    /// Sets whether a fence cuts off this host's addresses exactly when their lease expires, even
    /// if this program is not running. Without one, this node asks for 4 s instead of a lease below
    /// 3 s.
    pub(crate) fn set_fenced(&mut self, cx: &mut Ctx, is_fenced: bool) {
        self.set_conditions(cx, LeaseConditions { is_fenced, ..self.conditions });
    }

    /// Asks for longer leases while a cluster of programs is overloaded, or the network is slow.
    pub(crate) fn adapt_length(&mut self, cx: &mut Ctx, members: &Membership) {
        let is_overloaded = members.overload_factor(cx) > 1;
        let lease = cx.config.lease;
        let is_path_slow = lease >= MIN_UNFENCED_LEASE_TTL
            && members.pings.overall().is_some_and(|round_trip| !fits_lifetime(lease, round_trip.expected()));
        self.set_conditions(cx, LeaseConditions { is_overloaded, is_path_slow, ..self.conditions });
    }

    fn set_conditions(&mut self, cx: &mut Ctx, conditions: LeaseConditions) {
        if self.conditions == conditions {
            return;
        }
        self.conditions = conditions;

        let lease = conditions.lease(&cx.config);
        self.holder.set_lease(lease, cx.now);
        self.set_length(lease);
        cx.timers.set_earlier(NodeTimer::Lease, cx.now);
    }

    pub(super) fn set_length(&mut self, lease: Duration) {
        if lease > self.lease {
            // A longer lease begins only with the next renewal. Forgetting when each voter was last
            // asked makes all renewals due at once.
            self.renewals.values_mut().for_each(|renewal| renewal.sent = None);
        }
        self.lease = lease;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{self, balance::tests::library_catalog};
    use crate::testing;

    #[test]
    fn overload_doubles_the_leases_of_programs_up_to_what_a_new_voter_waits_for() {
        let overloaded = LeaseConditions { is_fenced: true, is_overloaded: true, is_path_slow: false };
        let (catalog, local) = library_catalog(3, &[("carts", 8, "auto")]);
        let mut config = catalog::config(&catalog, &local).expect("a config");

        for (configured, expected) in [(1, 2), (2, 4), (3, 4), (10, 10)] {
            config.lease = Duration::from_secs(configured);
            assert_eq!(overloaded.lease(&config), Duration::from_secs(expected));
        }

        let of_daemon = testing::config("abc", "a");
        assert_eq!(overloaded.lease(&of_daemon), of_daemon.lease);
    }
}
