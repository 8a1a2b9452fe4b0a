//! Keeps an item without a lease from taking an address that a lease of a former config may still
//! cover. An edit can move an address from an item with `"isolated": "drop"`, which needs a lease,
//! to one that needs none and therefore asks no voter.
//!
//! Each voter that grants a lease promises the item and its addresses to the holder. For example,
//! an edit moves 10.0.0.1 from the `drop` item A to the item B. A server that is cut off misses the
//! edit, and keeps the address as part of A until its lease ends. Nobody may bring up B before
//! then.
//!
//! An address that has left its `drop` item counts as *vacated* for the length of one lease. Before
//! this node acquires an item without a lease, it asks `NodeLeases::former_lease_holder`, and waits
//! while that names a server.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy, Item};
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::leases::NodeLeases;
use crate::node::leases::addresses::{LeasedAddresses, address_id, ambiguous_addresses, sorted_addresses};
use crate::node::leases::quarantine::runs_this_config;
use crate::node::membership::Membership;
use crate::rules::lease::quarantine_duration;
use crate::rules::view::Liveness;

impl NodeLeases {
    /// Returns a server that may still have an address of the item `at` under the lease of a former
    /// config. The item itself needs no lease. `was_never_held` is true if this node has seen no
    /// server hold the item since it started.
    ///
    /// There are three sources, in this order:
    ///
    /// - This node, as a voter, has promised the address to a server, and the promise still holds.
    /// - The address is vacated. Then any server that is not known to run this config may have it.
    /// - This node has just started, so it may have missed the edit that vacated the address. Then
    ///   such a server counts only if `may_have_held_lease` is true for it.
    pub(crate) fn former_lease_holder(
        &self,
        cx: &Ctx,
        members: &Membership,
        gossip: &Gossip,
        at: ItemRef,
        was_never_held: bool,
        now: Time,
    ) -> Option<usize> {
        let addresses = || self.addresses.leasable(cx, at);
        // An item without addresses waits for nobody.
        addresses().next()?;

        if !self.addresses.items.is_empty()
            && let Some(position) = addresses()
                .find_map(|address| self.item_promised_with_address(cx, members, address_id(address), now))
        {
            return self.voter.promised_to(position, now);
        }

        // The time after which any earlier lease is over, with a margin. A former config may have
        // had longer leases than this one, so the longest one that this voter has promised counts
        // too.
        let longest_lease_ttl = quarantine_duration(self.longest_promise.lease().max(cx.config.lease));
        let is_vacated =
            addresses().any(|address| self.addresses.vacated.get(&address).is_some_and(|until| now < *until));
        let may_have_missed_edit = was_never_held
            && now < cx.started + longest_lease_ttl
            && cx.isolation_policy(at) == IsolationPolicy::Keep;
        if !is_vacated && !may_have_missed_edit {
            return None;
        }

        cx.others().find(|server| {
            let record = members.view.get(*server);
            // Nobody waits for a server that has stopped in order (`Left`), or that has been down
            // for so long that its leases have expired.
            let is_gone = record.life == Liveness::Left
                || (record.life == Liveness::Down && now >= record.since + longest_lease_ttl);
            !is_gone
                && !runs_this_config(members, *server)
                && (is_vacated || self.may_have_held_lease(cx, members, gossip, *server))
        })
    }

    /// Returns whether a server may have held a lease, judging by the last facts that this node has
    /// received from it. If they are missing, the server is suspected as long as this voter has a
    /// record of granting leases.
    fn may_have_held_lease(&self, cx: &Ctx, members: &Membership, gossip: &Gossip, server: usize) -> bool {
        let record = members.view.get(server);
        let facts = gossip.facts.of(server);

        // This node may learn that a server is down before other servers have passed on that
        // server's facts, so missing facts do not prove that it held nothing. Generation 0 means
        // that none is known.
        let has_run = record.life == Liveness::Unknown || record.generation > 0;
        let lacks_facts = facts.generation == 0 && has_run && !members.view.is_up(server);
        let has_granted = !self.longest_promise.lease().is_zero();
        if lacks_facts && has_granted {
            return true;
        }

        // An item that this config lacks may have been a `drop` item in a former one.
        facts
            .held
            .keys()
            .any(|id| cx.find_item(*id).is_none_or(|at| cx.isolation_policy(at) == IsolationPolicy::Drop))
    }

    /// Records which addresses have left the `drop` items of `old`, and forgets what is over.
    /// `wanted` is the new config, without the removed items that are still being released.
    pub(crate) fn record_vacated_addresses(&mut self, cx: &Ctx, old: &Config, wanted: &Config) {
        // `items` and `promised` record under which item this voter has promised each address.
        // `ambiguous` has the addresses that are on several interfaces, which leases leave out.
        let LeasedAddresses { items, promised, ambiguous, vacated } = &mut self.addresses;
        items.retain(|_, id| cx.item_index.find(*id).is_some());
        promised.retain(|id, _| cx.item_index.find(*id).is_some());
        vacated.retain(|_, until| cx.now < *until);
        *ambiguous = ambiguous_addresses(wanted);

        let until = cx.now + quarantine_duration(self.longest_promise.lease().max(old.lease));
        let leased = sorted_addresses(wanted, needs_lease);
        for address in sorted_addresses(old, needs_lease) {
            if leased.binary_search(&address).is_err() {
                vacated.insert(address, until);
            }
        }
    }
}

fn needs_lease(item: &Item) -> bool {
    !item.retired && item.policy.isolated == IsolationPolicy::Drop
}
