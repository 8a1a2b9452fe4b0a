//! Identifies a host that has answered for one of our addresses, by its MAC address. Conflict
//! detection and the takeover check need this, because only a host outside of the cluster (a
//! *foreign* host) is a conflict.
//!
//! This file sends the requests, and the module `member_macs` keeps the answers. The other members
//! are asked for their MAC addresses. Two addresses of other hosts are resolved too: a host that
//! also answers for both of them is an ARP proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use flip_core::Time;

use super::member_macs::{MacOwner, MacQueryStatus, ReplyWanted, encode_mac_report};
use crate::ip::arp::neighbour_cache::is_host_of;
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;
use crate::linux::interfaces::Mac;

impl IpManager {
    /// Returns the owner of a MAC address that replies for one of our addresses, as far as it is
    /// known.
    ///
    /// For a MAC address that is new, this sends the requests that identify it. The members are
    /// asked for their MAC addresses, because one of them may have an unreported network card.
    /// Requests for the addresses of other hosts show whether it is an ARP proxy.
    pub(crate) fn identify_mac(
        self: &Arc<Self>,
        state: &mut AddressState,
        mac: Mac,
        address_index: usize,
    ) -> MacOwner {
        let now = clock::now();
        let owner = state.conflicts.member_macs.owner_of(mac, state.local_macs(), now);
        // `Foreign` only means so far that nothing else is known about `mac`, so it needs the
        // requests as much as `Unknown` does.
        if !matches!(owner, MacOwner::Unknown | MacOwner::Foreign) {
            return owner;
        }

        let up = self.peers_up(state);
        let test_addresses = state.proxy_test_addresses(address_index, now);
        let query = state.conflicts.member_macs.query_owner(mac, &up, &test_addresses, now);
        if query == MacQueryStatus::Started {
            self.send_mac_report(None, encode_mac_report(state.macs_to_report(), ReplyWanted::Yes));
            self.resolve_on_lan(state, address_index, &test_addresses);
        }

        if query != MacQueryStatus::Finished {
            return MacOwner::Unknown;
        }
        if owner == MacOwner::Foreign {
            return MacOwner::Foreign;
        }

        // The owner is still `Unknown`: this daemon has started only recently, and some members
        // have not reported their MAC addresses, so `mac` may belong to one of them. Such a member
        // is ruled out if it is down and the host with `mac` did not answer for that member's own
        // IP address.
        let members = &state.conflicts.member_macs;
        let are_members_ruled_out = members.unreported_members().all(|server| {
            !up.contains(&server) && members.did_not_answer_for(mac, state.peer_addresses(server), now)
        });
        if are_members_ruled_out { MacOwner::Foreign } else { MacOwner::Unknown }
    }

    /// Returns the members that are up and report MAC addresses.
    pub(crate) fn peers_up(&self, state: &AddressState) -> Vec<usize> {
        let mut up = self.members_up();
        up.retain(|server| state.peers.iter().any(|(peer, _)| peer == server));
        up
    }
}

impl AddressState {
    pub(super) fn local_macs(&self) -> impl Iterator<Item = Mac> {
        self.links.values().filter_map(|link| link.mac)
    }

    /// Returns up to two addresses of different hosts on the network of the address
    /// `address_index`: those of other servers, and this host's own address if there are too few.
    /// Only an ARP proxy replies for both.
    fn proxy_test_addresses(&mut self, address_index: usize, now: Time) -> BTreeSet<IpAddr> {
        let networks = self.lan_networks();
        let Some(lan) = self.lan_of(&self.addresses[address_index], &networks) else {
            return BTreeSet::new();
        };
        let own = self.source_address(lan).filter(|own| own.is_ipv4() && !own.is_unspecified());
        let network = lan.net;
        let mut others: Vec<_> =
            self.peer_ips.iter().copied().filter(|ip| is_host_of(&network, *ip)).collect();

        // Members without a MAC report come first: a reply then also shows whether the host is that
        // member.
        let members = &self.conflicts.member_macs;
        let unreported: Vec<_> =
            members.unreported_members().flat_map(|server| self.peer_addresses(server)).collect();
        others.sort_by_key(|ip| !unreported.contains(&ip));

        if others.is_empty() {
            // The servers reach each other by another network, and report their addresses on this
            // one. Each may have several.
            let mut by_member = BTreeMap::new();
            for (ip, mac) in self.announcer.reported_neighbours.unexpired(now) {
                if is_host_of(&network, ip)
                    && let Some(member) = members.member_with(mac)
                {
                    by_member.insert(member, ip);
                }
            }
            others.extend(by_member.into_values());
        }

        others.into_iter().chain(own).take(2).collect()
    }
}
