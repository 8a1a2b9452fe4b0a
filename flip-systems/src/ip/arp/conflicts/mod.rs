//! Address conflict detection (RFC 5227): finds a *foreign* host, one outside of the cluster, that
//! uses one of our addresses.
//!
//! A listener passes each ARP or NDP frame about our addresses to `handle_conflict_frame`, which
//! takes three steps:
//!
//! 1. It identifies the sender (the module `identification`), because in a planned move another
//!    member rightly answers.
//! 2. It updates the address's state machine, `acd` (the module `decision`).
//! 3. If a foreign host claims an address that is here, it defends the address or gives it up.
//!
//! The module `probing` provokes such frames before an address is taken. A foreign host goes
//! unnoticed if a switch drops its frames, or if it has the MAC address of a member.
//!
//! `item` is an index into `AddressState::items`. A frame *claims* an address if its sender uses
//! the address, instead of only probing for it. To *defend* an address is to announce it once more.

mod decision;
mod identification;
mod mac_exchange;
mod member_macs;
mod probing;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use flip_core::Time;

pub(crate) use self::decision::AcdState;
use self::decision::{ConflictAction, ConflictPolicy};
pub(crate) use self::mac_exchange::run_mac_exchange;
pub(crate) use self::member_macs::MacOwner;
use self::member_macs::MemberMacs;
pub(crate) use self::settings::ConflictSettings;
use super::frame_parser::{AddressUse, ObservedAddressUse, parse_address_use};
use crate::ip::{AddressState, IpManager, ItemAddress};
use crate::linux::clock;
use crate::linux::interfaces::Mac;
use crate::system::{RespondingHost, SystemReport};

/// The state of conflict detection for all addresses of this server.
#[derive(Default)]
pub(crate) struct ConflictDetector {
    pub(crate) member_macs: MemberMacs,
    /// For each IP address, the indexes of its entries in `AddressState::addresses`.
    indexes_by_ip: BTreeMap<IpAddr, Vec<usize>>,
    /// Items that were taken although an unknown host answered, which may have been a member.
    /// `probing` probes them again once the members have reported their MAC addresses.
    inconclusive_items: BTreeSet<usize>,
    /// Items whose current holder `probing` is looking for, each with the host that has replied.
    holder_probes: BTreeMap<usize, Option<RespondingHost>>,
    /// The last report of our MAC addresses to all members. `mac_exchange` compares it to notice a
    /// change.
    last_mac_report: Vec<u8>,
    /// The members that were up when `mac_exchange` last looked. One that has come up since then
    /// has missed our reports.
    members_up: Vec<usize>,
}

impl ConflictDetector {
    pub(crate) fn new(now: Time) -> Self {
        Self { member_macs: MemberMacs::new([], now), ..Self::default() }
    }

    /// Adds the entries of `addresses` that have the indexes `address_indexes`.
    pub(crate) fn insert_addresses(&mut self, address_indexes: Range<usize>, addresses: &[ItemAddress]) {
        for address_index in address_indexes {
            self.indexes_by_ip.entry(addresses[address_index].net.addr()).or_default().push(address_index);
        }
    }

    /// Removes an item. `address_indexes` are the indexes of its entries in `addresses`.
    pub(crate) fn remove_item(
        &mut self,
        item: usize,
        address_indexes: Range<usize>,
        addresses: &[ItemAddress],
    ) {
        self.inconclusive_items.remove(&item);
        self.holder_probes.remove(&item);
        for address_index in address_indexes {
            let address = &addresses[address_index].net.addr();
            let Some(indexes) = self.indexes_by_ip.get_mut(address) else { continue };
            indexes.retain(|known| *known != address_index);
            if indexes.is_empty() {
                self.indexes_by_ip.remove(address);
            }
        }
    }

    /// Returns the indexes in `AddressState::addresses` that have this IP address.
    pub(crate) fn address_indexes_of(&self, address: IpAddr) -> impl Iterator<Item = usize> {
        self.indexes_by_ip.get(&address).into_iter().flatten().copied()
    }

    pub(crate) fn is_item_address(&self, address: IpAddr) -> bool {
        self.indexes_by_ip.contains_key(&address)
    }

    /// Returns all addresses, each once.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.indexes_by_ip.keys().copied()
    }
}

impl IpManager {
    /// Handles a frame of another host about one of our addresses, which arrived on this link.
    pub(crate) fn handle_conflict_frame(self: &Arc<Self>, ifindex: u32, frame: &[u8]) {
        let Some(observed) = parse_address_use(frame) else { return };
        let mut state = self.lock();
        let Some(indexes) = state.conflicts.indexes_by_ip.get(&observed.address).cloned() else { return };
        for address_index in indexes {
            if state.arp_link_of(&state.addresses[address_index]).is_none_or(|link| link.index != ifindex) {
                continue;
            }

            let owner = self.identify_mac(&mut state, observed.mac, address_index);
            if observed.kind == AddressUse::Claim && matches!(owner, MacOwner::Member | MacOwner::Unknown) {
                self.report_takeover_of_group(&mut state, address_index, observed.mac);
            }

            if state.on_address_use(address_index, observed, owner) != ConflictAction::Nothing {
                self.handle_conflict(&mut state, address_index, observed.mac);
            } else if self.is_claim_of_former_holder(&state, address_index, observed) {
                // The member counts as down, perhaps because its link can send but not receive. Its
                // announcements then attract clients whose requests never reach it.
                self.defend_after_delay(&mut state, address_index);
            }
        }
    }

    /// Reports that a peer uses an address of a group that is here, and spans several links. If the
    /// servers talk over one of the other links and that one has died, this is the only sign of a
    /// takeover.
    fn report_takeover_of_group(&self, state: &mut AddressState, address_index: usize, mac: Mac) {
        let item = state.item_of(address_index);
        let is_held_group = state.items[item].single_holder
            && state.items[item].addresses.len() > 1
            && state.announcer.is_announcing(address_index);
        if is_held_group && state.note_claim_for_other_links(address_index) {
            let host = RespondingHost { server: state.conflicts.member_macs.member_with(mac), mac: mac.0 };
            self.core_reports.report(state.items[item].item_ref, SystemReport::Looked(Some(host)));
        }
    }

    /// Returns whether a member that is down claims an address which only one server may hold.
    fn is_claim_of_former_holder(
        &self,
        state: &AddressState,
        address_index: usize,
        observed: ObservedAddressUse,
    ) -> bool {
        let item = &state.items[state.item_of(address_index)];
        let sender = state.conflicts.member_macs.member_with(observed.mac);
        observed.kind == AddressUse::Claim
            && item.single_holder
            && item.conflict.policy != ConflictPolicy::Ignore
            && sender.is_some_and(|member| !self.members_up().contains(&member))
    }

    /// Reacts to a foreign host that uses an address which is here.
    fn handle_conflict(&self, state: &mut AddressState, address_index: usize, mac: Mac) {
        let item = state.item_of(address_index);
        let give_up = state.items[item].conflict.policy == ConflictPolicy::Release;
        if !give_up {
            self.defend(state, address_index);
        }
        let with = format!("{} at {mac}", state.addresses[address_index].net.addr());
        self.core_reports.report(state.items[item].item_ref, SystemReport::Conflict { with, give_up });
    }
}

impl AddressState {
    /// Handles a frame about one of our addresses. `owner` is the owner of its sender's MAC
    /// address.
    fn on_address_use(
        &mut self,
        address_index: usize,
        observed: ObservedAddressUse,
        owner: MacOwner,
    ) -> ConflictAction {
        let item = self.item_of(address_index);
        if owner == MacOwner::Unknown && self.addresses[address_index].present {
            // The item is probed again once the sender can be identified.
            self.conflicts.inconclusive_items.insert(item);
        }

        if let Some(found) = self.conflicts.holder_probes.get_mut(&item)
            && owner != MacOwner::ThisHost
            && observed.kind == AddressUse::Claim
        {
            // This includes unknown hosts: a member that is cut off, or has not been started yet,
            // cannot report its MAC addresses.
            let server = self.conflicts.member_macs.member_with(observed.mac);
            let holder = RespondingHost { server, mac: observed.mac.0 };
            // An ARP proxy answers for every address, so its reply does not show a holder.
            *found = (owner != MacOwner::ArpProxy).then_some(holder);
        }

        let ItemAddress { acd, present, .. } = &mut self.addresses[address_index];
        // `acd` learns only here whether the address is held, which needs the kernel to have it
        // (`present`). If the address is also configured outside of flip (`host_copy`), it does not
        // count as held, and conflicts are left to the tool that configured it.
        if *present && self.items[item].host_copy.is_none() {
            acd.hold();
        } else {
            acd.release();
        }
        acd.on_address_use(observed.kind, observed.mac, owner, self.items[item].conflict.policy, clock::now())
    }
}
