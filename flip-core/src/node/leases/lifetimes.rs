//! Computes the lifetime (`valid_lft`) that an `alive` hook or a refresh gives to an address. With
//! it, the kernel removes the address even if this daemon has died:
//!
//! - An address with a lease (`"isolated": "drop"`) goes before its lease expires.
//! - Any other address goes some time after the last refresh, if the setting `orphan` says so.
//!
//! `node::items::address_refresh` decides when to refresh. A *fence* is a packet filter rule that
//! cuts an address off at an exact time. A lifetime with `seconds: 0` means that the fence does so
//! at `latest`.

use std::time::Duration;

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::IsolationPolicy;
use crate::interface::Effect;
use crate::io::{Lifetime, RefreshCall};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{KernelLifetime, MembershipSummary, NodeLeases};
use crate::node::membership::Membership;
use crate::rules::lease::{MIN_UNFENCED_LEASE_TTL, fenced_lifetime, lifetime};

impl NodeLeases {
    /// Returns the lifetime for an alive hook; none if the lease is missing or ends too soon for
    /// one.
    pub(crate) fn hook_lifetime(
        &self,
        cx: &Ctx,
        members: &Membership,
        at: ItemRef,
        now: Time,
    ) -> Option<Lifetime> {
        if !cx.released_by_kernel(at) {
            return Some(Lifetime::ENDLESS);
        }

        if cx.isolation_policy(at) == IsolationPolicy::Drop {
            let deadline = self.lease_deadline(cx, at)?;
            // Only a node with a fence asks for such short leases.
            if self.lease < MIN_UNFENCED_LEASE_TTL {
                return fenced_lifetime(deadline, now);
            }
            return lifetime(deadline, now);
        }

        Some(match self.seconds_after_daemon_death(cx, members, at) {
            Some(seconds) => Lifetime { seconds, latest: None },
            None => Lifetime::ENDLESS,
        })
    }

    /// Returns the lifetime for the refresh of an active address. An address with its own MAC
    /// address must expire soon after the daemon dies: both hosts would answer with the same MAC
    /// address, so the next holder could not override it. Nothing refreshes an address while its
    /// hook runs, so [`Self::hook_lifetime`] does not shorten the lifetime.
    pub(crate) fn refresh_lifetime(&self, cx: &Ctx, members: &Membership, at: ItemRef) -> Option<Lifetime> {
        let mut lifetime = self.hook_lifetime(cx, members, at, cx.now)?;
        let expires_with_daemon = lifetime.latest.is_none() && lifetime.seconds != Lifetime::FOREVER;
        if expires_with_daemon && cx.config.item_at(at).has_own_mac() {
            // The lifetime must outlast a silence of the daemon that the peers tolerate
            // (`ping_timeout`), even if a third of the lifetime has already passed. It is also at
            // least one lease, because the pace of the refreshes depends on the lease.
            let min_lifetime = cx.config.lease.max(2 * cx.config.timing.ping_timeout);
            let seconds = u32::try_from(min_lifetime.as_millis().div_ceil(1000));
            lifetime.seconds = lifetime.seconds.min(seconds.unwrap_or(Lifetime::FOREVER));
        }
        Some(lifetime)
    }

    /// Returns how many seconds an address outlives this daemon; none if it stays. It expires only
    /// while another server could take it over, so an isolated holder keeps it.
    pub(crate) fn seconds_after_daemon_death(
        &self,
        cx: &Ctx,
        members: &Membership,
        at: ItemRef,
    ) -> Option<u32> {
        let orphan = cx.config.systems[at.system].orphan?;
        let has_successor =
            cx.others().any(|server| cx.config.takes_part(server, at.system) && members.view.is_up(server));
        (has_successor && members.has_quorum)
            .then(|| u32::try_from(orphan.as_secs()).unwrap_or(Lifetime::FOREVER - 1))
    }

    /// Schedules the lease timer if the quorum or the view has changed, on which
    /// [`Self::seconds_after_daemon_death`] and the pace of renewals depend.
    pub(crate) fn wake_on_membership_change(&mut self, cx: &mut Ctx, members: &Membership) {
        if !self.in_use {
            return;
        }
        let membership =
            MembershipSummary { has_quorum: members.has_quorum, view_digest: members.view.digest() };
        if self.last_membership != membership {
            self.last_membership = membership;
            cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
        }
    }

    /// Records the lifetime that a hook gives an address, and schedules its first refresh.
    pub(crate) fn record_hook_lifetime(&mut self, cx: &mut Ctx, at: ItemRef, given: Lifetime) {
        self.set_lifetime(cx, at, given);
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
    }

    fn set_lifetime(&mut self, cx: &Ctx, at: ItemRef, given: Lifetime) {
        let expiry = match given.seconds {
            Lifetime::FOREVER => KernelLifetime::Forever,
            0 => KernelLifetime::Until(given.latest.unwrap_or(cx.now)),
            seconds => KernelLifetime::Until(cx.now + Duration::from_secs(u64::from(seconds))),
        };
        self.kernel_lifetimes.insert(cx.item_index.at(at), expiry);
    }

    /// Asks the driver to give items of one system a new lifetime.
    pub(crate) fn request_refresh(
        &mut self,
        cx: &mut Ctx,
        system: usize,
        items: &[usize],
        lifetime: Lifetime,
    ) {
        for item in items {
            self.set_lifetime(cx, ItemRef { system, item: *item }, lifetime);
        }

        let id = self.next_refresh_id;
        self.next_refresh_id += 1;
        let call = RefreshCall { id, system, items: items.to_vec(), lifetime };
        let pending_items = items.iter().map(|item| (*item, ItemRef { system, item: *item }));
        self.refreshes.insert(id, pending_items.collect());
        cx.emit(Effect::Refresh(call));
    }
}
