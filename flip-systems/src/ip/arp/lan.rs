//! Finds out whether clients can reach the addresses of this server: asks the hosts on their
//! networks, as [`LanWatch`] decides. What that shows is reported with the state of the links.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::Interface;
use flip_core::lan::{LanAddresses, LanQuestion, LanTroubles, LanWatch};
use ipnet::IpNet;

use super::announce;
use super::announcer::is_link_local;
use super::neighbours::is_host_of;
use super::takeover_check::{Answer, question};
use crate::ip::address::plan;
use crate::ip::item::Part;
use crate::ip::{AddressState, World};
use crate::linux::interfaces::Mac;
use crate::linux::sys;
use crate::system::bus::{Bus, topic};

/// How many other servers are asked whether a host answers them.
const WITNESSES: usize = 4;
/// Set in the numbers of these questions, so that they differ from those of the takeover check.
const OURS: u32 = 1 << 31;
/// How soon a new network is found.
const NEW: Duration = Duration::from_secs(10);

/// The index of a link, and a network on it.
pub(crate) type Lan = (u32, IpNet);

/// The networks of the items.
#[derive(Debug, Default)]
pub(crate) struct Lans {
    watches: BTreeMap<Lan, LanWatch>,
    /// What is wrong on them, as it was last reported.
    troubles: BTreeMap<Lan, LanTroubles>,
    /// When a network needs attention.
    due: Time,
    /// The number of the last question to other servers.
    number: u32,
}

impl Lans {
    /// Takes a frame in which a neighbour may answer one of this host's addresses.
    pub(crate) fn heard(&mut self, frame: &[u8], now: Time) {
        let Some((asker, neighbour, Mac(mac))) = announce::answer(frame) else { return };
        for (lan, watch) in &mut self.watches {
            watch.answered(asker, neighbour, mac, now);
            if self.troubles.get(lan).is_some_and(|before| *before != watch.troubles()) {
                self.due = now;
            }
        }
    }

    /// Takes the answer of another server about a host.
    pub(crate) fn take(&mut self, number: u32, host: IpAddr, answer: &Answer) {
        let seen = matches!(answer, Answer::Seen(macs) if !macs.is_empty());
        if seen && number == self.number | OURS {
            self.watches.values_mut().for_each(|watch| watch.seen_elsewhere(host));
        }
    }

    /// Another server sees an address that is here.
    pub(crate) fn seen(&mut self, address: IpAddr) {
        self.watches.values_mut().for_each(|watch| watch.seen(address));
    }

    /// These links have their carrier again.
    pub(crate) fn begin_anew(&mut self, links: &[u32]) {
        let anew = self.watches.iter_mut().filter(|((at, _), _)| links.contains(at));
        anew.for_each(|(_, watch)| watch.begin_anew());
        self.due = Time::ZERO;
    }

    /// An address has come to this server.
    pub(crate) fn hurry(&mut self, now: Time) {
        for watch in self.watches.values_mut() {
            watch.hurry(now);
            self.due = self.due.min(watch.due());
        }
    }

    /// Logs on which networks nobody answers any more, or somebody does again.
    fn report_silence(&self, now: &BTreeMap<Lan, LanTroubles>) {
        let silent = |all: &BTreeMap<Lan, LanTroubles>, lan| all.get(lan).is_some_and(|lan| lan.silent);
        for lan @ (_, net) in now.keys() {
            match (silent(&self.troubles, lan), silent(now, lan)) {
                (false, true) => tracing::info!("no host on {net} answers any server: nothing moves"),
                (true, false) => tracing::info!("hosts on {net} answer again"),
                _ => {}
            }
        }
    }

    /// Returns the networks of the items that can be here.
    pub(crate) fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.watches.keys().map(|(_, net)| *net)
    }

    /// Returns whether answers of this family are awaited.
    pub(crate) fn any(&self, v6: bool) -> bool {
        self.watches.keys().any(|(_, net)| net.addr().is_ipv6() == v6)
    }
}

impl World {
    /// Asks the hosts on the networks of the items if it is time, and returns when to call this
    /// again.
    pub(crate) fn watch_lans(self: &Arc<Self>, state: &mut AddressState, bus: &Bus, now: Time) -> Time {
        if now < state.voice.lans.due {
            return state.voice.lans.due;
        }
        let mut lans = std::mem::take(&mut state.voice.lans);
        let mut here = state.lans();
        // Without answers, all would seem to be silent.
        here.retain(|(_, net), _| self.listen(state, net.addr().is_ipv6()));
        lans.watches.retain(|lan, _| here.contains_key(lan));
        lans.due = now + NEW;
        for (lan, items) in here {
            let own = state.own_address(lan);
            let watch = lans.watches.entry(lan).or_default();
            let work = watch.work(LanAddresses { own, items: &items }, || state.hosts(lan, now), now);
            lans.due = lans.due.min(watch.due());
            for question in &work.questions {
                self.ask_neighbour(state, lan, question);
                state.voice.pacer.heard(1, now);
            }
            if !work.look_for.is_empty() {
                lans.number = lans.number.wrapping_add(1);
                let messages = question(lans.number | OURS, &work.look_for);
                for member in self.witnesses(state).into_iter().take(WITNESSES) {
                    for message in &messages {
                        bus.say(Some(member), topic::RESOLVE, message.clone());
                    }
                }
            }
            if let Some(item) = work.confirm {
                let parts: Vec<_> = state.others.parts_of(item).collect();
                for part in parts {
                    if state.voice.is_announcing(part) && !state.voice.proofs.is_asking(part) {
                        state.voice.proofs.start(part, now);
                    }
                }
            }
        }
        let troubles = lans.watches.iter().map(|(lan, watch)| (*lan, watch.troubles())).collect();
        let changed = lans.troubles != troubles;
        if changed {
            lans.report_silence(&troubles);
        }
        lans.troubles = troubles;
        let due = lans.due;
        state.voice.lans = lans;
        if changed {
            self.look_at_ground(state);
        }
        due
    }

    fn ask_neighbour(&self, state: &AddressState, lan: Lan, question: &LanQuestion) {
        let LanQuestion { asker, neighbour, at } = *question;
        let part = state.others.parts_of(asker).map(|part| &state.parts[part]).find(|part| part.present);
        let link = part.and_then(|part| state.link_of(part)).or_else(|| state.links.get(&lan.0));
        let Some((link, mac)) = link.and_then(|link| Some((link, link.mac?))) else { return };
        let alone = at.and_then(|at| announce::question_to(neighbour, Mac(at), asker, mac));
        let Some(frame) = alone.or_else(|| announce::question(neighbour, asker, mac)) else { return };
        if let Err(error) = sys::send_frame(&self.raw, link.index, &frame) {
            tracing::debug!(%error, interface = link.name, "cannot ask a neighbour");
        }
    }
}

impl AddressState {
    /// Returns the networks of this host's links, each once.
    pub(crate) fn lan_networks(&mut self) -> BTreeSet<Lan> {
        self.networks().iter().map(|(at, net)| (*at, net.trunc())).collect()
    }

    /// Returns the networks of the items that can be here, each with the addresses that only this
    /// server has there.
    fn lans(&mut self) -> BTreeMap<Lan, Vec<IpAddr>> {
        let networks = self.lan_networks();
        let mut lans: BTreeMap<Lan, Vec<IpAddr>> = BTreeMap::new();
        for held in self.items.iter().filter(|held| !held.vacant && !held.trial) {
            for part in held.parts.clone() {
                let Some(lan) = self.lan_of(&self.parts[part], &networks) else { continue };
                let items = lans.entry(lan).or_default();
                if held.proven && self.voice.is_announcing(part) {
                    items.push(self.parts[part].net.addr());
                }
            }
        }
        for items in lans.values_mut() {
            items.sort_unstable();
            items.dedup();
        }
        lans
    }

    /// Returns the network on which the clients of an address are; `None` if it has no neighbours,
    /// or if its link does not work anyway.
    pub(crate) fn lan_of(&self, part: &Part, networks: &BTreeSet<Lan>) -> Option<Lan> {
        let address = part.net.addr();
        let named = match &part.interface {
            Interface::Name(name) => Some(plan::named(name, &self.links)?.index),
            Interface::Auto => part.installed.filter(|_| part.own.is_none()).map(|there| there.index()),
        };
        let around = networks
            .iter()
            .filter(|(at, net)| named.is_none_or(|named| named == *at) && net.contains(&address));
        let lan = around.max_by_key(|(_, net)| net.prefix_len()).copied();
        let has_network = part.net.prefix_len() < part.net.max_prefix_len();
        let lan = lan.or_else(|| Some((named?, part.net.trunc())).filter(|_| has_network))?;
        self.links.get(&lan.0).filter(|link| link.up && link.carrier && link.announces()).map(|_| lan)
    }

    /// Returns this host's own address on a network, from which it can ask. IPv4 hosts answer also
    /// who has none yet.
    pub(crate) fn own_address(&mut self, lan: Lan) -> Option<IpAddr> {
        let v6 = lan.1.addr().is_ipv6();
        let there: Vec<_> =
            self.networks().iter().filter(|(at, _)| *at == lan.0).map(|(_, net)| net.addr()).collect();
        let mut own =
            there.into_iter().filter(|ip| ip.is_ipv6() == v6 && self.others.parts_of(*ip).next().is_none());
        let any = || (!v6).then_some(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        own.clone()
            .find(|ip| lan.1.contains(ip))
            .or_else(|| own.find(|ip| v6 && is_link_local(*ip)))
            .or_else(any)
    }

    /// Returns the hosts that may be on a network: those that this host has seen, then the other
    /// servers, then those that other servers have seen.
    fn hosts(&mut self, lan: Lan, now: Time) -> Vec<IpAddr> {
        let near = self.near(now);
        let is_there =
            |at: u32| at == lan.0 || self.links.get(&at).is_some_and(|link| link.parent == Some(lan.0));
        let seen = near.iter().filter(|one| is_there(one.index)).map(|one| one.ip);
        let told = self.voice.told.current(now).map(|(ip, _)| ip);
        let all = seen.chain(self.servers.iter().copied()).chain(told);
        let mine = |ip: IpAddr| self.own.iter().any(|net| net.addr() == ip);
        // Addresses of items are on other servers one after the other.
        let is_item = |ip: IpAddr| self.others.parts_of(ip).next().is_some();
        let mut known = BTreeSet::new();
        all.filter(|ip| is_host_of(&lan.1, *ip) && !mine(*ip) && !is_item(*ip) && known.insert(*ip)).collect()
    }

    /// Returns why clients cannot reach one of these addresses here, although their links work.
    pub(crate) fn unreachable(&self, parts: &[Part], networks: &BTreeSet<Lan>) -> Option<String> {
        let keeps = |trouble: &LanTroubles| trouble.cut_off || trouble.new || !trouble.dropped.is_empty();
        if !self.voice.lans.troubles.values().any(keeps) {
            return None;
        }
        parts.iter().find_map(|part| {
            let lan = self.lan_of(part, networks)?;
            let LanTroubles { cut_off, dropped, new, .. } = self.voice.lans.troubles.get(&lan)?;
            let link = &self.links.get(&lan.0)?.name;
            let cut_off = cut_off.then(|| match networks.contains(&lan) {
                true => {
                    format!("{link} has a carrier, but only other servers get answers there: check its VLAN")
                }
                false => format!(
                    "only other servers get answers on {} at {link}: check its VLAN, or see docs/routed.md",
                    lan.1
                ),
            });
            let new = new.then(|| format!("{link} has a carrier, but no host has answered there yet"));
            let dropped = || {
                dropped.contains(&part.net.addr()).then(|| {
                format!(
                    "the network drops virtual addresses at {link}: allow them on that port (port security)"
                )
            })
            };
            cut_off.or(new).or_else(dropped)
        })
    }
}
