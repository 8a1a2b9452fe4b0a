//! Leases on addresses. A lease is granted for an item, but an edit of the config can rename the
//! item or move an address to another item. The address must still never be on two servers.
//!
//! So a lease covers the addresses that its item had when it was claimed, whatever the config calls
//! them later. An address is identified without its prefix length and its interface. A claim lists
//! each item with the counter of its claim, then its addresses:
//!
//! ```text
//!  Claim.items:  (item, counter) (address, 0) (address, 0) (item, counter) (address, 0) …
//! ```
//!
//! No claim has the counter 0, so that counter marks an address. A voter promises each address
//! under one item at a time. Because the claim itself names the addresses, this works even if two
//! claimants and the voter all run different configs, or restart.
//!
//! For a claim without address entries, the voter takes the addresses from its own config.
//!
//! `former_leases` covers an address that moves to an item without a lease.

mod former_leases;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::base::hash::finalize_u64;
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::ItemProperty;
use crate::config::{Config, Item};
use crate::node::channel::ctx::Ctx;
use crate::node::leases::definitions::ClaimedDefinition;
use crate::node::leases::quarantine::runs_this_config;
use crate::node::leases::{NodeLeases, STOP_POLL_INTERVAL};
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimEpoch};
use crate::wire::definitions::{Clearance, DefinitionStage, DefinitionTerms};
use crate::wire::voters::StopTerms;

/// The counter that marks an entry of a claim as an address of the item before it.
pub(super) const ADDRESS_ENTRY: u32 = 0;

/// The claims that fit into one datagram, and have the same fencing token and time to stop.
pub(super) struct ClaimDatagram {
    pub(super) token: Option<u64>,
    pub(super) stop: Option<StopTerms>,
    /// The items, each followed by its addresses, as in the module's documentation.
    pub(super) entries: Vec<(u64, u32)>,
    pub(super) definitions: Vec<(u64, DefinitionTerms)>,
}

impl ClaimDatagram {
    /// Returns its size in entries. A definition is as long as two.
    fn len(&self) -> usize {
        self.entries.len() + 2 * self.definitions.len()
    }
}

/// The addresses that leases cover.
#[derive(Default)]
pub(super) struct LeasedAddresses {
    /// The item under which this voter last promised each address, by [`address_id`].
    items: SortedMap<u64, ItemId>,
    /// The addresses of the last promise of each item.
    promised: SortedMap<ItemId, PromisedAddresses>,
    /// Addresses that the config has on several interfaces. Servers may call an interface
    /// differently, so only the names of the items tell such addresses apart. Claims leave them
    /// out.
    ambiguous: BTreeSet<IpAddr>,
    /// Addresses that have left the items that need a lease (`"isolated": "drop"`), each with the
    /// time at which its last lease is over. Only `former_leases` reads this.
    vacated: SortedMap<IpAddr, Time>,
}

struct PromisedAddresses {
    ids: Vec<u64>,
    /// True if they come from this voter's config, because the claim named none.
    is_from_own_config: bool,
}

/// A claim on one item, as a voter sees it.
pub(super) struct ItemClaim {
    pub(super) position: usize,
    pub(super) claimant: usize,
    pub(super) epoch: ClaimEpoch,
    pub(super) lease: Duration,
    pub(super) stop: Option<StopTerms>,
    /// By the claimant's clock.
    pub(super) sent: Time,
    /// The addresses that it names.
    pub(super) addresses: Vec<u64>,
    pub(super) definition: Option<ClaimedDefinition>,
}

impl ItemClaim {
    /// Returns whether the claimant says that it has the lease already.
    pub(super) fn is_held(&self) -> bool {
        self.stop.is_some_and(|terms| terms.is_held)
            || self.definition.is_some_and(|it| it.terms.stage != DefinitionStage::Wanted)
    }
}

impl NodeLeases {
    /// Returns the claims on the items at these positions in the `ItemIndex`, split into datagrams.
    pub(super) fn claim_datagrams(
        &self,
        cx: &Ctx,
        items: &[usize],
        has_definitions: bool,
    ) -> Vec<ClaimDatagram> {
        let mut datagrams: Vec<ClaimDatagram> = Vec::new();
        for position in items {
            let Some(epoch) = self.holder.epoch(*position) else { continue };
            let mut entries = vec![(cx.item_index.id(*position).0, epoch.counter)];
            let addresses = self.addresses.ids(cx, *position);
            // An item with too many addresses for one datagram is claimed without them. The voter
            // then takes the addresses from its own config.
            if addresses.len() < limits::CLAIMS_PER_DATAGRAM {
                entries.extend(addresses.into_iter().map(|id| (id, ADDRESS_ENTRY)));
            }

            let (token, stop) = (self.tokens[*position].proposed, self.stop_terms(cx, *position));
            let terms = if has_definitions { self.definition_terms(cx, *position) } else { None };
            let definitions = Vec::from_iter(terms.map(|terms| (cx.item_index.id(*position).0, terms)));
            let next = ClaimDatagram { token, stop, entries, definitions };
            match datagrams.last_mut() {
                Some(last)
                    if (last.token, last.stop) == (token, stop)
                        && last.len() + next.len() <= limits::CLAIMS_PER_DATAGRAM =>
                {
                    last.entries.extend(next.entries);
                    last.definitions.extend(next.definitions);
                }
                _ => datagrams.push(next),
            }
        }
        datagrams
    }

    /// Decides a claim as a voter. It is refused while one of its addresses is promised under
    /// another item. It is also refused while there are promises for another version of its system,
    /// that is, for a system which replaces it or which it replaces (see `versions`).
    ///
    /// Adds the answer about its definition to `clearances`, if it needs one.
    pub(super) fn decide_claim(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        claim: ItemClaim,
        clearances: &mut Vec<Clearance>,
    ) -> ClaimDecision {
        if self.is_refused_for_stop(cx, &claim) {
            return ClaimDecision::Refused(STOP_POLL_INTERVAL);
        }
        let wait = self.wait_for_stops(cx, &claim);
        if !wait.is_zero() {
            return ClaimDecision::Refused(wait);
        }

        let admission = match claim.definition.map(|it| self.admit_definition(cx, &claim, it)).transpose() {
            Ok(admission) => admission,
            Err(refusal) => return refusal,
        };

        let is_by_present_holder = Self::is_by_present_holder(cx, &claim);
        let ItemClaim { position, claimant, epoch, lease, stop, sent, addresses, .. } = claim;
        if let Err(wait) = self.try_switch_version(cx, cx.item_index.item(position).system) {
            return ClaimDecision::Refused(wait);
        }

        let id = cx.item_index.id(position);
        let is_from_own_config = addresses.is_empty();
        let ids = if is_from_own_config { self.addresses.ids(cx, position) } else { addresses };
        let covering =
            ids.iter().filter_map(|address| self.item_promised_with_address(cx, members, *address, cx.now));
        let rivals = covering.filter(|other| *other != position);
        if let Some(wait) = rivals.map(|other| self.voter.promised_for(other, cx.now)).max() {
            return ClaimDecision::Refused(wait);
        }

        let decision = self.voter.claim((position, id), claimant, epoch, lease, cx.now);
        if decision == ClaimDecision::Granted {
            self.voter.set_stop(
                position,
                (stop.map(StopTerms::timeout).unwrap_or_default(), sent),
                lease,
                cx.now,
            );
            self.persist_longest_stop(cx, lease);
            self.record_addresses(cx, id, PromisedAddresses { ids, is_from_own_config });
            clearances.extend(admission.and_then(|admission| self.promise_definition(cx, id, admission)));
            if is_by_present_holder {
                self.stops.on_granted_to_holder(cx, id);
            }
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
            // A renewal by the former holder would revive the expired promise of the address's
            // former item, and two items would then cover the address. So that promise is
            // forgotten.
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
    fn item_promised_with_address(
        &self,
        cx: &Ctx,
        members: &Membership,
        address: u64,
        now: Time,
    ) -> Option<usize> {
        let id = self.addresses.items.get(&address)?;
        let position = cx.item_index.find(*id)?;
        let holder = self.voter.promised_to(position, now)?;
        // If the claim named no addresses, this voter assumed those of its own config, which may
        // have been behind the holder's. The holder renews that promise indefinitely, so a wrong
        // guess would block the address for good. The guess is known to be wrong once both run the
        // same config and the item lacks the address.
        let was_wrongly_assumed = self.addresses.promised.get(id)?.is_from_own_config
            && runs_this_config(members, holder)
            && !self.addresses.ids(cx, position).contains(&address);
        (!was_wrongly_assumed).then_some(position)
    }
}

impl LeasedAddresses {
    pub(super) fn new(config: &Config) -> Self {
        Self { ambiguous: ambiguous_addresses(config), ..Self::default() }
    }

    /// Returns the addresses of an item that a lease can cover, as this node defines the item.
    fn leasable(&self, cx: &Ctx, at: ItemRef) -> impl Iterator<Item = IpAddr> {
        let item = cx.config.item_at(at);
        addresses_of(item).filter(|address| !self.ambiguous.contains(address))
    }

    /// Returns the ids of those addresses.
    pub(super) fn ids(&self, cx: &Ctx, position: usize) -> Vec<u64> {
        self.leasable(cx, cx.item_index.item(position)).map(address_id).collect()
    }
}

/// Returns the id of an address on the wire.
fn address_id(address: IpAddr) -> u64 {
    finalize_u64(blake3::Hasher::new_derive_key("flip address id v1").update(address.to_string().as_bytes()))
}

fn addresses_of(item: &Item) -> impl Iterator<Item = IpAddr> {
    item.ip.iter().flat_map(|ip| &ip.parts).map(|part| part.net.addr().to_canonical())
}

/// Returns the addresses of the items that `is_selected` selects, sorted.
fn sorted_addresses(config: &Config, is_selected: impl Fn(&Item) -> bool) -> Vec<IpAddr> {
    let items = config.items_with(ItemProperty::Addressed).map(|at| config.item_at(at));
    let mut addresses: Vec<_> = items.filter(|item| is_selected(item)).flat_map(addresses_of).collect();
    addresses.sort_unstable();
    addresses
}

fn ambiguous_addresses(config: &Config) -> BTreeSet<IpAddr> {
    let all = sorted_addresses(config, |_| true);
    all.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}
