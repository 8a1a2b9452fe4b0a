//! Computes the lifetime (`valid_lft`) that an `alive` hook or a refresh gives to an address. With
//! it, the kernel removes the address even if this daemon has died:
//!
//! - An address with a lease (`"isolated": "drop"`) goes before its lease expires.
//! - Any other address goes some time after the last refresh, if the setting `on_daemon_death`
//!   (`System::orphan`) says so.
//!
//! A *refresh* sets the lifetime of an active address again, and
//! `node::items::host::address_refresh` decides when. A `Lifetime` has `seconds`, which count from
//! the system call. With a lease it also has `latest`, the last moment at which that call may be
//! made without outliving the lease.
//!
//! A lease below 3 s is too short for such a lifetime. It is enforced by a fence, which cuts the
//! address off at an exact time. The `Lifetime` then has `seconds: 0`, and `latest` is that time.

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

/// A round of refreshes, with what it has depended on.
#[derive(Clone, Copy)]
pub(crate) struct FinishedRound {
    /// When time alone makes another refresh due.
    pub(crate) next: Option<Time>,
    at: Time,
    shared_deadline: Time,
    lease: Duration,
}

impl NodeLeases {
    /// Returns the last round of refreshes if another one would find nothing to do.
    pub(crate) fn current_refresh_round(&self, now: Time) -> Option<FinishedRound> {
        self.last_refresh_round.filter(|round| {
            let is_unchanged = self.shared.detached().is_empty()
                && (round.shared_deadline, round.lease) == (self.shared.until(), self.lease);
            // One slow voter can hold the shared deadline back, while other leases grow.
            let is_recent = self.holder.count() == 0 || now < round.at + self.lease / 4;
            is_unchanged && is_recent && round.next.is_none_or(|next| now < next)
        })
    }

    pub(crate) fn finish_refresh_round(&mut self, now: Time, next: Option<Time>) {
        self.last_refresh_round =
            Some(FinishedRound { next, at: now, shared_deadline: self.shared.until(), lease: self.lease });
    }

    /// Returns the lifetime for an alive hook; none if the lease is missing or ends too soon for
    /// one.
    pub(crate) fn hook_lifetime(
        &self,
        cx: &Ctx,
        members: &Membership,
        at: ItemRef,
        now: Time,
    ) -> Option<Lifetime> {
        if !cx.has_kernel_lifetime(at) {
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

    /// Returns the lifetime for the refresh of an active address: that of [`Self::hook_lifetime`],
    /// but shortened for an address that has its own MAC address and no lease.
    ///
    /// Such an address must expire soon after the daemon dies. Until then, the old and the new
    /// holder both answer with the same MAC address, so the new one cannot override the old one.
    /// Only a refresh may give the short lifetime, because nothing refreshes an address while its
    /// hook runs.
    pub(crate) fn refresh_lifetime(&self, cx: &Ctx, members: &Membership, at: ItemRef) -> Option<Lifetime> {
        // The shared deadline is much quicker to get, and as a rule it is that of each such lease.
        let shares_fence = self.lease < MIN_UNFENCED_LEASE_TTL
            && self.shared.is_attached(cx.item_index.at(at))
            && cx.has_kernel_lifetime(at);
        if shares_fence && let Some(lifetime) = fenced_lifetime(self.shared.until(), cx.now) {
            return Some(lifetime);
        }

        let mut lifetime = self.hook_lifetime(cx, members, at, cx.now)?;
        let expires_with_daemon = lifetime.latest.is_none() && lifetime.seconds != Lifetime::FOREVER;
        if expires_with_daemon && cx.config.item_at(at).has_own_mac() {
            // The peers tolerate a silence of this daemon for `ping_timeout`, so the address must
            // survive that too. The silence may begin just before a refresh, when a third of the
            // lifetime has passed, hence the factor 2. The limit is also at least one lease,
            // because the pace of the refreshes depends on the lease.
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

    /// Schedules the lease timer if this node has gained or lost its quorum, or its view of which
    /// servers are up has changed. [`Self::seconds_after_daemon_death`] and the pace of renewals
    /// depend on both.
    pub(crate) fn wake_on_membership_change(&mut self, cx: &mut Ctx, members: &Membership) {
        // `in_use` is false if no item needs a lease or has an address with a lifetime.
        if !self.in_use {
            return;
        }
        let membership =
            MembershipSummary { has_quorum: members.has_quorum, view_digest: members.view.digest() };
        if self.last_membership != membership {
            self.last_membership = membership;
            self.last_refresh_round = None;
            cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
        }
    }

    /// Records the lifetime that a hook gives an address, and schedules its first refresh.
    pub(crate) fn record_hook_lifetime(&mut self, cx: &mut Ctx, at: ItemRef, given: Lifetime) {
        self.set_lifetime(cx, at, given);
        self.last_refresh_round = None;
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
