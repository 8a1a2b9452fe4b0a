//! Finds the neighbours that get a unicast announcement when an address moves to this server. Some
//! hosts ignore gratuitous broadcasts, or never see them.
//!
//! `unicast_targets` chooses among the entries of this host's ARP and NDP caches, and those that
//! the other servers have reported. `report_neighbours` sends this host's entries to the other
//! servers, over the bus. The announcer task calls both functions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use ipnet::IpNet;

use super::FIRST_NEIGHBOUR_REPORT_DELAY;
use crate::ip::arp::neighbour_cache::{self, ReportedNeighbours, is_unicast_host};
use crate::ip::arp::pace::UnicastTarget;
use crate::ip::{AddressState, IpManager};
use crate::linux::interfaces::{Mac, address_of, has_subnet, is_link_local};
use crate::linux::netlink::NeighbourEntry;
use crate::system::bus::{Bus, topic};

/// How long a reading of the kernel's caches is reused, however many addresses move.
const NEIGHBOUR_CACHE_TTL: Duration = Duration::from_secs(1);

impl IpManager {
    /// Reports this server's neighbours to the others, when it is time.
    pub(super) fn report_neighbours(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        // The setting `arp_cache` is the interval of the reports. Zero switches them off.
        let interval = state.announcer.settings.arp_cache;
        let members = bus.members();
        // A member that has just come up may have missed the last report, so the next one comes
        // early.
        if members.iter().any(|member| !state.announcer.members_up.contains(member)) {
            state.announcer.next_neighbour_report =
                state.announcer.next_neighbour_report.min(now + FIRST_NEIGHBOUR_REPORT_DELAY);
        }
        state.announcer.members_up = members;

        if interval.is_zero() || now < state.announcer.next_neighbour_report {
            return;
        }
        state.announcer.next_neighbour_report = now + interval;

        let neighbours = state.neighbours_to_report(now);
        for message in neighbour_cache::encode(neighbours.into_iter()) {
            bus.send(None, topic::NEIGHBOURS, message);
        }
    }
}

impl AddressState {
    /// Returns this host's own addresses and its neighbours on the links of items, as many as fit
    /// into a report.
    fn neighbours_to_report(&mut self, now: Time) -> Vec<(IpAddr, Mac)> {
        let links: BTreeSet<u32> =
            self.addresses.iter().filter_map(|address| Some(self.link_of(address)?.index)).collect();
        let cached = self.cached_neighbours(now);
        let networks = self.connected_networks().to_vec();

        let own = networks
            .into_iter()
            .filter(|(ifindex, net)| links.contains(ifindex) && !self.conflicts.is_item_address(net.addr()))
            .filter_map(|(ifindex, net)| Some((net.addr(), self.links.get(&ifindex)?.mac?)));
        let neighbours =
            cached.iter().filter(|entry| links.contains(&entry.ifindex)).map(|entry| (entry.ip, entry.mac));

        // This host's own addresses come first, so that the limit never cuts them off: another
        // server may know no other host on that network.
        let all = own.chain(neighbours).filter(|(ip, _)| !is_link_local(*ip));
        all.take(neighbour_cache::MAX_NEIGHBOURS_PER_REPORT).collect()
    }

    /// Returns the neighbours that get unicast announcements of an address.
    pub(super) fn unicast_targets(&mut self, address_index: usize, now: Time) -> Vec<UnicastTarget> {
        let address = self.addresses[address_index].net;
        let Some(ifindex) = self.link_at(address_index).map(|link| link.index) else { return Vec::new() };
        let notify = Arc::clone(&self.items[self.item_of(address_index)].notify);
        // `known` selects the neighbours in the caches of all servers, and `nets` whole networks.
        if !notify.known && notify.nets.is_empty() {
            return Vec::new();
        }
        let Some(subnet) = self.subnet_of(address, ifindex) else { return Vec::new() };

        let own_ips: Vec<_> = self.connected_networks().iter().map(|(_, net)| net.addr()).collect();
        let neighbours = if notify.known { self.cached_neighbours(now) } else { Arc::default() };
        let no_reports = ReportedNeighbours::default();
        let reported = if notify.known { &self.announcer.reported_neighbours } else { &no_reports };
        let seen_here =
            neighbours.iter().filter(|entry| entry.ifindex == ifindex).map(|entry| (entry.ip, entry.mac));

        let mut targets = neighbour_cache::unicast_targets(
            address.addr(),
            subnet,
            seen_here,
            reported,
            &notify.nets,
            |ip| own_ips.contains(&ip) || self.conflicts.is_item_address(ip),
            now,
        );
        // Targets with a known MAC address come first. Within each of the two groups, clients come
        // before the other servers.
        targets.sort_by_key(|target| (target.mac.is_none(), self.peer_ips.contains(&target.ip)));
        targets
    }

    /// Returns the subnet of an address on a link: that of its prefix, or else the longest
    /// connected network that contains it.
    fn subnet_of(&mut self, address: IpNet, ifindex: u32) -> Option<IpNet> {
        if has_subnet(address) {
            return Some(address.trunc());
        }

        let networks = self.connected_networks().iter();
        let containing =
            networks.filter(|(on_link, net)| *on_link == ifindex && net.contains(&address.addr()));
        containing.map(|(_, net)| net.trunc()).max_by_key(IpNet::prefix_len)
    }

    /// Returns the directly connected networks: each address of this host that has a prefix, with
    /// the index of its link.
    pub(crate) fn connected_networks(&mut self) -> &[(u32, IpNet)] {
        if self.announcer.networks.is_none() {
            match self.netlink.addresses() {
                Ok(all) => {
                    let nets =
                        all.iter().filter_map(|message| Some((message.header.index, address_of(message)?)));
                    self.announcer.networks = Some(nets.filter(|(_, net)| has_subnet(*net)).collect());
                }
                Err(error) => tracing::warn!(%error, "cannot list the addresses"),
            }
        }
        self.announcer.networks.as_deref().unwrap_or_default()
    }

    /// Returns this host's neighbours, from a recent reading.
    pub(crate) fn cached_neighbours(&mut self, now: Time) -> Arc<[NeighbourEntry]> {
        if let Some((read, neighbours)) = &self.announcer.neighbour_cache
            && now.since(*read) < NEIGHBOUR_CACHE_TTL
        {
            return Arc::clone(neighbours);
        }

        let neighbours: Arc<[_]> = match self.netlink.neighbours() {
            Ok(all) => all.into_iter().filter(|entry| is_unicast_host(entry.ip, entry.mac)).collect(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the neighbour cache");
                Arc::default()
            }
        };
        self.announcer.neighbour_cache = Some((now, Arc::clone(&neighbours)));
        neighbours
    }
}
