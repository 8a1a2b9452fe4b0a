//! Checks whether clients can reach the floating addresses on this server. A link can have a
//! carrier and still be useless, for example if its VLAN is missing on the switch. A *LAN* is one
//! IP network on one link.
//!
//! This file keeps a [`LanWatch`] for each LAN that the items use. The watch decides when to ask
//! and draws the conclusions, while this file sends its requests (`watch_lans`) and passes the
//! replies back. `LanWatch::work` returns three kinds of request, each in its own field:
//!
//! 1. `questions`: this server *probes* other hosts on the LAN by ARP or NDP. The items' addresses
//!    take turns as the source, because those are the addresses that clients use.
//! 2. `look_for`: if no host replies, the hosts may simply be off. So other servers, the
//!    *witnesses*, are asked to probe the same hosts, and this server.
//! 3. `confirm`: if hosts reply to another address of this server, but not to an item's address,
//!    the network may be filtering that address. So another server is asked to probe the address
//!    itself. If that succeeds, the address is reachable after all.
//!
//! From the replies, a watch derives these `LanProblems`. The first three are reported like a fault
//! of the link (`lan_problem`), which keeps the affected items off this server.
//!
//! - `cut_off`: no host answers this server, but a host answers a witness, or a peer uses the item
//!   on its other link.
//! - `dropped`: probes from an item's address stay unanswered, and `confirm` has not succeeded.
//! - `new`: the link has just come up, and no host has answered yet.
//! - `silent`: no host answers, and no witness contradicts that. This is only logged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::Interface;
use flip_core::internal::lan::{LanAddresses, LanProbe, LanProblems, LanWatch};
use ipnet::IpNet;

use super::frame_parser::NeighbourReply;
use super::neighbour_cache::is_host_of;
use super::probe::NeighbourRequest;
use super::takeover_check::{ResolveResult, encode_request};
use crate::ip::address::plan;
use crate::ip::{AddressState, IpManager, ItemAddress};
use crate::linux::interfaces::{Mac, has_subnet, is_link_local};
use crate::system::bus::{Bus, topic};

/// How many other servers are asked whether a host answers them.
const MAX_WITNESSES: usize = 4;
/// Set in the ids of requests to witnesses. The check behind `confirm` (`takeover_check`) sends the
/// same kind of message, and this bit tells the responses apart.
const LAN_REQUEST_BIT: u32 = 1 << 31;
/// The longest time until a new network is noticed.
const NETWORK_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// A network on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkNetwork {
    pub(crate) ifindex: u32,
    pub(crate) net: IpNet,
}

/// One watch for each network with addresses of items.
#[derive(Debug, Default)]
pub(crate) struct LanWatches {
    watches: BTreeMap<LinkNetwork, LanWatch>,
    /// This server's own address in each network, and the MAC address that answers for it there.
    own_addresses: BTreeMap<LinkNetwork, (IpAddr, Mac)>,
    /// The last reported problems.
    problems: BTreeMap<LinkNetwork, LanProblems>,
    /// When to call [`IpManager::watch_lans`] next.
    due: Time,
    /// The id of the last request to other servers.
    last_request_id: u32,
}

impl IpManager {
    /// Sends the probes that are due, and returns when to call this again.
    pub(crate) fn watch_lans(self: &Arc<Self>, state: &mut AddressState, bus: &Bus, now: Time) -> Time {
        if now < state.announcer.lan_watches.due {
            return state.announcer.lan_watches.due;
        }

        // The watches are taken out of the state, which they need to borrow while they work.
        let mut lans = std::mem::take(&mut state.announcer.lan_watches);
        let mut lans_of_items = state.lans_of_items();
        // Without a listener, every network would appear silent.
        lans_of_items.retain(|lan, _| self.ensure_reply_listener(state, lan.net.addr().is_ipv6()));
        lans.watches.retain(|lan, _| lans_of_items.contains_key(lan));
        lans.own_addresses.clear();
        lans.due = now + NETWORK_SCAN_INTERVAL;

        for (lan, items) in lans_of_items {
            self.run_lan_watch(state, &mut lans, lan, &items, bus, now);
        }

        let problems = lans.watches.iter().map(|(lan, watch)| (*lan, watch.problems())).collect();
        let changed = lans.problems != problems;
        lans.log_silence_changes(&problems);
        lans.problems = problems;
        let due = lans.due;
        state.announcer.lan_watches = lans;

        if changed {
            self.check_links(state);
        }
        due
    }

    /// Asks the watch of one LAN what is due, and sends that. `items` are the floating addresses
    /// that this server holds there.
    fn run_lan_watch(
        &self,
        state: &mut AddressState,
        lans: &mut LanWatches,
        lan: LinkNetwork,
        items: &[IpAddr],
        bus: &Bus,
        now: Time,
    ) {
        let own = state.source_address(lan);
        let mac = state.links.get(&lan.ifindex).and_then(|link| link.mac);
        lans.own_addresses.extend(own.zip(mac).map(|address| (lan, address)));

        let watch = lans.watches.entry(lan).or_default();
        let work = watch.work(LanAddresses { own, items }, || state.candidate_hosts(lan, now), now);
        lans.due = lans.due.min(watch.due());

        let requests: Vec<_> =
            work.questions.iter().filter_map(|probe| state.lan_request(lan.ifindex, probe)).collect();
        self.send_requests(state, &requests, now);

        // The witnesses' responses arrive in `handle_witness_response`.
        if !work.look_for.is_empty() {
            lans.ask_witnesses(&work.look_for, &state.witnesses(), bus);
        }
        // `confirm` reuses the takeover check: another server probes the address, and reports which
        // MAC address answers. A success arrives in `on_takeover_confirmed`.
        //
        // That check identifies an address by its index in `state.addresses`. The map from IP
        // addresses to these indexes is kept by the detector of address conflicts, so this file
        // uses `state.conflicts` for lookups that have nothing to do with conflicts.
        for address_index in work.confirm.into_iter().flat_map(|ip| state.conflicts.address_indexes_of(ip)) {
            if state.announcer.is_announcing(address_index)
                && !state.announcer.takeover_checks.is_pending(address_index)
            {
                state.announcer.takeover_checks.start(address_index, now);
            }
        }
    }
}

impl LanWatches {
    /// Passes an ARP or NDP reply to all watches. If it changes the problems of a watch,
    /// `watch_lans` becomes due at once to report that.
    pub(crate) fn handle_reply(&mut self, reply: &NeighbourReply, now: Time) {
        // A reply is addressed to the source of the probe, so `to_ip` tells which address of this
        // server got an answer. It is none for an overheard ARP request, which answers no probe.
        let Some(asker) = reply.to_ip else { return };
        for (lan, watch) in &mut self.watches {
            watch.answered(asker, reply.ip, reply.mac.0, now);
            if self.problems.get(lan).is_some_and(|before| *before != watch.problems()) {
                self.due = now;
            }
        }
    }

    /// Handles a witness's response to a `look_for` request. If `host` has replied to the witness,
    /// the host is running, so further silence here means `cut_off`. That does not hold for a LAN
    /// that evidently works: the response has arrived on it (`arrived_on`), or `host` is this
    /// server.
    pub(crate) fn handle_witness_response(
        &mut self,
        request_id: u32,
        host: IpAddr,
        result: &ResolveResult,
        arrived_on: Option<LinkNetwork>,
    ) {
        let ResolveResult::Responders(macs) = result else { return };

        // A response may take longer than a round, in which each watch may send another request.
        let later_requests = self.last_request_id.wrapping_sub(request_id) & !LAN_REQUEST_BIT;
        if macs.is_empty()
            || request_id & LAN_REQUEST_BIT == 0
            || later_requests as usize > self.watches.len()
        {
            return;
        }

        for (lan, watch) in &mut self.watches {
            // Linux also answers for an address on its other links, so the MAC address has to
            // match.
            let own = self.own_addresses.get(lan);
            if own.is_some_and(|(ip, mac)| *ip == host && macs.contains(mac)) {
                watch.reached_on_link();
            } else if arrived_on == Some(*lan) {
                watch.seen_by_peer_on_link(host);
            } else {
                watch.seen_elsewhere(host);
            }
        }
    }

    /// Handles a successful takeover check: another server has reached this item's address on this
    /// server (`seen`), so the address does not count as `dropped`.
    pub(crate) fn on_takeover_confirmed(&mut self, address: IpAddr) {
        for watch in self.watches.values_mut() {
            watch.seen(address);
        }
    }

    /// Restarts the watches on links that have regained their carrier.
    pub(crate) fn restart(&mut self, links: &[u32]) {
        for (lan, watch) in &mut self.watches {
            if links.contains(&lan.ifindex) {
                watch.begin_anew();
            }
        }
        self.due = Time::ZERO;
    }

    /// Brings the next probes forward, because an address has moved to this server.
    pub(crate) fn probe_soon(&mut self, now: Time) {
        for watch in self.watches.values_mut() {
            watch.hurry(now);
            self.due = self.due.min(watch.due());
        }
    }

    /// Logs the networks that have fallen silent, and those that have recovered.
    fn log_silence_changes(&self, current: &BTreeMap<LinkNetwork, LanProblems>) {
        for (lan, problems) in current {
            let net = lan.net;
            let was_silent = self.problems.get(lan).is_some_and(|before| before.silent);
            if problems.silent && !was_silent {
                tracing::info!(
                    "no host on {net} responds, and no other server reports that one does; not failing over"
                );
            } else if was_silent && !problems.silent {
                tracing::info!("hosts on {net} are responding again");
            }
        }
    }

    /// Returns the watched networks.
    pub(crate) fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.watches.keys().map(|lan| lan.net)
    }

    /// Returns whether any network of this address family is watched.
    pub(crate) fn awaits_replies(&self, v6: bool) -> bool {
        self.watches.keys().any(|lan| lan.net.addr().is_ipv6() == v6)
    }

    /// Asks the first few witnesses to probe these hosts.
    fn ask_witnesses(&mut self, hosts: &[IpAddr], witnesses: &[usize], bus: &Bus) {
        self.last_request_id = self.last_request_id.wrapping_add(1);
        let messages = encode_request(self.last_request_id | LAN_REQUEST_BIT, hosts);
        for member in witnesses.iter().take(MAX_WITNESSES) {
            for message in &messages {
                bus.send(Some(*member), topic::RESOLVE, message.clone());
            }
        }
    }
}

impl AddressState {
    /// Returns the LAN through which this host talks to another server; none unless all addresses
    /// of that server are in one LAN of this host, and in no other.
    pub(crate) fn lan_to_peer(&mut self, number: usize) -> Option<LinkNetwork> {
        let mut networks = self.lan_networks();
        let peer_ips = self.peer_addresses(number);
        networks.retain(|lan| peer_ips.iter().any(|ip| lan.net.contains(ip)));

        let lan = networks.pop_first().filter(|_| networks.is_empty())?;
        peer_ips.iter().all(|ip| lan.net.contains(ip)).then_some(lan)
    }

    /// Tells the watches of an item's other links that another host uses one of its addresses.
    /// Returns false if the item has no other link.
    pub(crate) fn note_claim_for_other_links(&mut self, address_index: usize) -> bool {
        let networks = self.lan_networks();
        let link_of = |index: usize| self.arp_link_of(&self.addresses[index]).map(|link| link.index);
        let mut others = self.items[self.item_of(address_index)].addresses.clone().collect::<Vec<_>>();
        others.retain(|other| link_of(*other) != link_of(address_index));

        for other in &others {
            if let Some(lan) = self.lan_of(&self.addresses[*other], &networks)
                && let Some(watch) = self.announcer.lan_watches.watches.get_mut(&lan)
            {
                watch.item_claimed_on_other_link();
            }
        }
        !others.is_empty()
    }

    /// Returns the request for a probe on the link `ifindex`. A probe from an item's address is
    /// sent on the link that has that address, which may be a macvlan.
    fn lan_request(&self, ifindex: u32, probe: &LanProbe) -> Option<NeighbourRequest> {
        let item_link =
            self.present_index_of(probe.asker).and_then(|address_index| self.link_at(address_index));
        let link = item_link.or_else(|| self.links.get(&ifindex))?;
        let request = NeighbourRequest::new(link.index, link.mac?, probe.asker, probe.neighbour);
        Some(NeighbourRequest { unicast_to: probe.at.map(Mac), ..request })
    }

    /// Returns the LANs in which this host has an address, each once.
    pub(crate) fn lan_networks(&mut self) -> BTreeSet<LinkNetwork> {
        let networks = self.connected_networks().iter();
        networks.map(|(ifindex, net)| LinkNetwork { ifindex: *ifindex, net: net.trunc() }).collect()
    }

    /// Returns the LANs to watch: those of all items that this server is configured to serve. Items
    /// that another server holds now count too, so that none moves into a broken LAN.
    ///
    /// Each LAN comes with the addresses to use as sources of probes: those that this server holds
    /// (`is_announcing`) and that no other server is meant to hold as well (`single_holder`).
    fn lans_of_items(&mut self) -> BTreeMap<LinkNetwork, Vec<IpAddr>> {
        let networks = self.lan_networks();
        let mut lans: BTreeMap<LinkNetwork, Vec<IpAddr>> = BTreeMap::new();
        // A `vacant` entry is an unused slot, and an item in a `trial` is still managed by another
        // failover tool, such as keepalived.
        for managed in self.items.iter().filter(|managed| !managed.vacant && !managed.trial) {
            for address_index in managed.addresses.clone() {
                let Some(lan) = self.lan_of(&self.addresses[address_index], &networks) else { continue };
                let items = lans.entry(lan).or_default();
                if managed.single_holder && self.announcer.is_announcing(address_index) {
                    items.push(self.addresses[address_index].net.addr());
                }
            }
        }

        for items in lans.values_mut() {
            items.sort_unstable();
            items.dedup();
        }
        lans
    }

    /// Returns the LAN on which the clients of an address are: the most specific of this host's
    /// `networks` that contains the address, or else the network of the address's own prefix.
    /// Returns `None` if there is neither, or if the link is down or does not use ARP.
    pub(crate) fn lan_of(
        &self,
        address: &ItemAddress,
        networks: &BTreeSet<LinkNetwork>,
    ) -> Option<LinkNetwork> {
        let ip = address.net.addr();
        // The search is limited to one link, if that is known. An address with a macvlan is
        // installed on that macvlan, whereas its network is on the host's interface.
        let required_ifindex = match &address.interface {
            Interface::Name(name) => Some(plan::link_by_name(name, &self.links)?.index),
            Interface::Auto if address.macvlan.is_some() => None,
            Interface::Auto => address.installed.map(|installed| installed.ifindex),
        };

        let on_link = networks
            .iter()
            .filter(|lan| required_ifindex.is_none_or(|required_ifindex| required_ifindex == lan.ifindex));
        let containing = on_link.filter(|lan| lan.net.contains(&ip));
        let lan = match containing.max_by_key(|lan| lan.net.prefix_len()) {
            Some(lan) => *lan,
            None if has_subnet(address.net) => {
                LinkNetwork { ifindex: required_ifindex?, net: address.net.trunc() }
            }
            None => return None,
        };

        let link = self.links.get(&lan.ifindex)?;
        (link.is_operational() && link.has_arp()).then_some(lan)
    }

    /// Returns this host's own address on a network, as the source of requests. IPv4 falls back to
    /// the unspecified address, which hosts answer too.
    pub(crate) fn source_address(&mut self, lan: LinkNetwork) -> Option<IpAddr> {
        let v6 = lan.net.addr().is_ipv6();
        let on_link = self.connected_networks().iter().filter(|(ifindex, _)| *ifindex == lan.ifindex);
        let mut own: Vec<_> = on_link.map(|(_, net)| net.addr()).collect();
        own.retain(|ip| ip.is_ipv6() == v6 && !self.conflicts.is_item_address(*ip));

        if let Some(ip) = own.iter().find(|ip| lan.net.contains(*ip)) {
            return Some(*ip);
        }
        if v6 { own.into_iter().find(|ip| is_link_local(*ip)) } else { Some(Ipv4Addr::UNSPECIFIED.into()) }
    }

    /// Returns the hosts that may be on a network: those that this host has seen, then the other
    /// servers, then those that other servers have seen.
    fn candidate_hosts(&mut self, lan: LinkNetwork, now: Time) -> Vec<IpAddr> {
        let neighbours = self.cached_neighbours(now);
        let on_lan = neighbours.iter().filter(|entry| {
            let parent = self.links.get(&entry.ifindex).and_then(|link| link.parent);
            entry.ifindex == lan.ifindex || parent == Some(lan.ifindex)
        });
        let seen = on_lan.map(|entry| entry.ip);
        let reported = self.announcer.reported_neighbours.unexpired(now).map(|(ip, _)| ip);

        let mut hosts = Vec::new();
        let mut listed = BTreeSet::new();
        for ip in seen.chain(self.peer_ips.iter().copied()).chain(reported) {
            // Addresses of items do not count, because they move between servers.
            let is_other_host = is_host_of(&lan.net, ip)
                && !self.host_addresses.iter().any(|own| own.addr() == ip)
                && !self.conflicts.is_item_address(ip);
            if is_other_host && listed.insert(ip) {
                hosts.push(ip);
            }
        }
        hosts
    }

    /// Returns why clients cannot reach one of these addresses here, although their links work.
    pub(crate) fn lan_problem(
        &self,
        addresses: &[ItemAddress],
        networks: &BTreeSet<LinkNetwork>,
    ) -> Option<String> {
        let mut all = self.announcer.lan_watches.problems.values();
        if !all.any(|problems| problems.cut_off || problems.new || !problems.dropped.is_empty()) {
            return None;
        }

        addresses.iter().find_map(|address| self.lan_problem_of(address, networks))
    }

    fn lan_problem_of(&self, address: &ItemAddress, networks: &BTreeSet<LinkNetwork>) -> Option<String> {
        let lan = self.lan_of(address, networks)?;
        let problems = self.announcer.lan_watches.problems.get(&lan)?;
        let link = &self.links.get(&lan.ifindex)?.name;

        // The two `cut_off` messages differ in their advice. If this host has an address in the LAN
        // (`networks`), it is meant to be attached there, so the VLAN is the suspect. Otherwise the
        // LAN is known only from the prefix of the item's address, and this server may also be in
        // another network altogether, which needs routing.
        if problems.cut_off && networks.contains(&lan) {
            Some(format!(
                "{link} has a carrier, but neighbours respond only to other servers: check its VLAN"
            ))
        } else if problems.cut_off {
            let net = lan.net;
            Some(format!(
                "hosts on {net} respond to other servers, but not to this one on {link}: check the \
                 interface's VLAN, or see docs/routed.md"
            ))
        } else if problems.new {
            Some(format!("{link} has a carrier, but no neighbour has responded yet"))
        } else if problems.dropped.contains(&address.net.addr()) {
            Some(format!(
                "the network on {link} drops traffic for virtual addresses: allow them in the port \
                 security settings of the switch"
            ))
        } else {
            None
        }
    }
}
