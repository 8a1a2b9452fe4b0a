//! Leases on addresses (rule R13). A lease is granted for an item, but an edit of the config can
//! rename the item or move an address to another item. The address must still never be on two
//! servers.
//!
//! So a lease covers the addresses that its item had when it was claimed, whatever the config calls
//! them later. An address is identified without its prefix length and its interface. A *claim* (a
//! holder's request for leases) lists each item with the counter of its claim, then its addresses:
//!
//! ```text
//!  Claim.items:  (item, counter) (address, 0) (address, 0) (item, counter) (address, 0) …
//! ```
//!
//! A claim names its addresses, and a voter promises each address under one item at a time. So the
//! rule holds whichever configs the two claimants and the voter run, and across their restarts. No
//! claim has the counter 0. Release a547dcd skips these entries as unknown items and sends none:
//! for its claims, the voter takes the addresses from its own config.
//!
//! An item without a lease asks no voter. It waits while this node knows of a lease that may still
//! cover one of its addresses: see [`NodeLeases::former_holder`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::base::hash::finalize_u64;
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy, Item};
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::leases::NodeLeases;
use crate::node::leases::quarantine::runs_this_config;
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimEpoch, quarantine_duration};
use crate::rules::view::Liveness;

/// The counter that marks an entry of a claim as an address of the item before it.
pub(super) const ADDRESS_ENTRY: u32 = 0;

/// The items of one claim, each followed by its addresses.
type ClaimEntries = Vec<(u64, u32)>;

/// The addresses that leases cover.
#[derive(Default)]
pub(super) struct LeasedAddresses {
    /// The item under which this voter last promised each address, by [`address_id`].
    items: BTreeMap<u64, ItemId>,
    /// The addresses of the last promise of each item.
    promised: BTreeMap<ItemId, PromisedAddresses>,
    /// Addresses that the config has on several interfaces. Servers may call an interface
    /// differently, so only the names of the items tell such addresses apart. Claims leave them
    /// out.
    ambiguous: BTreeSet<IpAddr>,
    /// Addresses that no `drop` item has any more, and when a lease from before that is over.
    vacated: BTreeMap<IpAddr, Time>,
}

struct PromisedAddresses {
    ids: Vec<u64>,
    /// True if they come from this voter's config, because the claim named none.
    assumed: bool,
}

/// A claim on one item, as a voter sees it.
pub(super) struct ItemClaim {
    pub(super) position: usize,
    pub(super) by: usize,
    pub(super) epoch: ClaimEpoch,
    pub(super) lease: Duration,
    /// The addresses that it names.
    pub(super) addresses: Vec<u64>,
}

/// Returns the id of an address on the wire.
fn address_id(address: IpAddr) -> u64 {
    finalize_u64(blake3::Hasher::new_derive_key("flip address id v1").update(address.to_string().as_bytes()))
}

fn addresses_of(item: &Item) -> impl Iterator<Item = IpAddr> {
    item.ip.iter().flat_map(|ip| &ip.parts).map(|part| part.net.addr().to_canonical())
}

/// Returns the addresses of the items that `which` selects, sorted.
fn sorted_addresses(config: &Config, which: impl Fn(&Item) -> bool) -> Vec<IpAddr> {
    let items = config.systems.iter().filter(|system| !system.is_embedded()).flat_map(|system| &system.items);
    let mut addresses: Vec<_> = items.filter(|item| which(item)).flat_map(addresses_of).collect();
    addresses.sort_unstable();
    addresses
}

fn is_leased(item: &Item) -> bool {
    !item.retired && item.policy.isolated == IsolationPolicy::Drop
}

fn ambiguous_addresses(config: &Config) -> BTreeSet<IpAddr> {
    let all = sorted_addresses(config, |_| true);
    all.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}

impl LeasedAddresses {
    pub(super) fn new(config: &Config) -> Self {
        Self { ambiguous: ambiguous_addresses(config), ..Self::default() }
    }

    /// Returns the addresses of an item that a lease can cover, as this node defines the item.
    fn of(&self, cx: &Ctx, at: ItemRef) -> impl Iterator<Item = IpAddr> {
        let item = cx.config.item_at(at);
        addresses_of(item).filter(|address| !self.ambiguous.contains(address))
    }

    /// Returns the ids of those addresses.
    pub(super) fn ids(&self, cx: &Ctx, position: usize) -> Vec<u64> {
        self.of(cx, cx.item_index.item(position)).map(address_id).collect()
    }
}

impl NodeLeases {
    /// Returns the entries of the claims on these items, split into datagrams. Each has one
    /// proposed token.
    pub(super) fn claim_entries(&self, cx: &Ctx, items: &[usize]) -> Vec<(Option<u64>, ClaimEntries)> {
        let mut parts: Vec<(_, Vec<_>)> = Vec::new();
        for position in items {
            let Some(epoch) = self.holder.epoch(*position) else { continue };
            let mut entries = vec![(cx.item_index.id(*position).0, epoch.counter)];
            let addresses = self.addresses.ids(cx, *position);
            // An item with too many addresses for one datagram is claimed without them. The voter
            // then takes the addresses from its own config.
            if addresses.len() < limits::CLAIMS_PER_DATAGRAM {
                entries.extend(addresses.into_iter().map(|id| (id, ADDRESS_ENTRY)));
            }

            let token = self.tokens[*position].proposed;
            match parts.last_mut() {
                Some((last, part))
                    if *last == token && part.len() + entries.len() <= limits::CLAIMS_PER_DATAGRAM =>
                {
                    part.extend(entries);
                }
                _ => parts.push((token, entries)),
            }
        }
        parts
    }

    /// Decides a claim as a voter. It is refused while one of its addresses is promised under
    /// another item, or another version of its system has promises.
    pub(super) fn decide_claim(&mut self, cx: &Ctx, members: &Membership, claim: ItemClaim) -> ClaimDecision {
        let ItemClaim { position, by, epoch, lease, addresses } = claim;
        if let Err(wait) = self.switch_version(cx, cx.item_index.item(position).system) {
            return ClaimDecision::Refused(wait);
        }

        let id = cx.item_index.id(position);
        let assumed = addresses.is_empty();
        let ids = if assumed { self.addresses.ids(cx, position) } else { addresses };
        let covering = ids.iter().filter_map(|address| self.covering_promise(cx, members, *address, cx.now));
        let rivals = covering.filter(|other| *other != position);
        if let Some(wait) = rivals.map(|other| self.voter.promised_for(other, cx.now)).max() {
            return ClaimDecision::Refused(wait);
        }

        let decision = self.voter.claim((position, id), by, epoch, lease, cx.now);
        if decision == ClaimDecision::Granted {
            self.record_addresses(cx, id, PromisedAddresses { ids, assumed });
        }
        decision
    }

    /// Replaces the addresses that are promised under an item.
    fn record_addresses(&mut self, cx: &Ctx, id: ItemId, addresses: PromisedAddresses) {
        let LeasedAddresses { items, promised, .. } = &mut self.addresses;
        for address in promised.remove(&id).into_iter().flat_map(|before| before.ids) {
            if items.get(&address) == Some(&id) {
                items.remove(&address);
            }
        }

        for address in &addresses.ids {
            // A renewal would revive the expired promise of the address's former item.
            if let Some(former) = items.insert(*address, id)
                && let Some(other) = cx.item_index.find(former)
                && self.voter.promised_to(other, cx.now).is_none()
            {
                self.voter.forget(other, former);
            }
        }

        if !addresses.ids.is_empty() {
            promised.insert(id, addresses);
        }
    }

    /// Returns the position of the item under which this voter has promised an address now.
    fn covering_promise(&self, cx: &Ctx, members: &Membership, address: u64, now: Time) -> Option<usize> {
        let id = self.addresses.items.get(&address)?;
        let position = cx.item_index.find(*id)?;
        let holder = self.voter.promised_to(position, now)?;
        // If the claim named no addresses, this voter assumed those of its own config, which may
        // have been behind the holder's. The holder renews that promise indefinitely, so a wrong
        // guess would block the address for good. The guess is known to be wrong once both run the
        // same config and the item lacks the address.
        let was_wrongly_assumed = self.addresses.promised.get(id)?.assumed
            && runs_this_config(members, holder)
            && !self.addresses.ids(cx, position).contains(&address);
        (!was_wrongly_assumed).then_some(position)
    }

    /// Records which addresses have left the `drop` items of `old`, and forgets what is over.
    /// `wanted` is the new config without leftovers.
    pub(crate) fn track_addresses(&mut self, cx: &Ctx, old: &Config, wanted: &Config) {
        let LeasedAddresses { items, promised, ambiguous, vacated } = &mut self.addresses;
        items.retain(|_, id| cx.item_index.find(*id).is_some());
        promised.retain(|id, _| cx.item_index.find(*id).is_some());
        vacated.retain(|_, until| cx.now < *until);
        *ambiguous = ambiguous_addresses(wanted);

        let until = cx.now + quarantine_duration(self.longest_promise.lease().max(old.lease));
        let leased = sorted_addresses(wanted, is_leased);
        for address in sorted_addresses(old, is_leased) {
            if leased.binary_search(&address).is_err() {
                vacated.insert(address, until);
            }
        }
    }

    /// Returns a server that may still have an address of an item without a lease, under the lease
    /// of a former config. `is_new` is true if no server was seen to hold the item.
    ///
    /// That is the server to which this voter has promised the address. For one lease after the
    /// address left its `drop` item, it is also any server that is not known to run this config. A
    /// node that has just started may have missed that change, and goes by the last item list of
    /// such a server.
    pub(crate) fn former_holder(
        &self,
        cx: &Ctx,
        members: &Membership,
        gossip: &Gossip,
        at: ItemRef,
        is_new: bool,
        now: Time,
    ) -> Option<usize> {
        let addresses = || self.addresses.of(cx, at);
        // An item without addresses waits for nobody.
        addresses().next()?;

        if !self.addresses.items.is_empty()
            && let Some(position) =
                addresses().find_map(|address| self.covering_promise(cx, members, address_id(address), now))
        {
            return self.voter.promised_to(position, now);
        }

        let wait = quarantine_duration(self.longest_promise.lease().max(cx.config.lease));
        let is_vacated =
            addresses().any(|address| self.addresses.vacated.get(&address).is_some_and(|until| now < *until));
        let may_have_missed_it =
            is_new && now < cx.started + wait && cx.isolation_policy(at) == IsolationPolicy::Keep;
        if !is_vacated && !may_have_missed_it {
            return None;
        }

        cx.others().find(|server| {
            let record = members.view.get(*server);
            let is_gone = record.life == Liveness::Left
                || (record.life == Liveness::Down && now >= record.since + wait);
            !is_gone
                && !runs_this_config(members, *server)
                && (is_vacated || self.may_have_held_lease(cx, members, gossip, *server))
        })
    }

    /// Returns whether a server's last item list has an item that may have had a lease, or is
    /// missing although this voter has granted leases before.
    fn may_have_held_lease(&self, cx: &Ctx, members: &Membership, gossip: &Gossip, server: usize) -> bool {
        let record = members.view.get(server);
        let facts = gossip.facts.of(server);

        // The quorum and a verdict may come before the item list that other servers pass on.
        let has_run = record.life == Liveness::Unknown || record.generation > 0;
        let lacks_facts = facts.generation == 0 && has_run && !members.view.is_up(server);
        let has_granted = !self.longest_promise.lease().is_zero();
        if lacks_facts && has_granted {
            return true;
        }

        facts
            .held
            .keys()
            .any(|id| cx.find_item(*id).is_none_or(|at| cx.isolation_policy(at) == IsolationPolicy::Drop))
    }
}
