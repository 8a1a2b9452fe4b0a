//! Runs the [`LanWatch`] of each daemon. This is the counterpart of `ip/arp/lan.rs` in
//! flip-systems.

use std::net::IpAddr;

use rand::RngExt;

use super::Story;
use super::plan::{GATEWAY, ItemKind};
use super::truth::Fault;
use crate::base::time::Time;
use crate::interface::Input;
use crate::rules::lan::{LanAddresses, LanWatch};
use crate::sim::fleet::files::address_of;

/// How many requests a daemon sends when it probes a host for another one.
const WITNESS_REQUESTS: usize = 4;

/// The watch of one daemon, and the problem that its node was last told.
#[derive(Default)]
pub(super) struct LinkMonitor {
    /// None without a daemon or a carrier.
    watch: Option<LanWatch>,
    problem: Option<&'static str>,
}

impl Story {
    /// Returns when the next watch has work.
    pub(super) fn next_probe(&self) -> Option<Time> {
        self.links.iter().filter_map(|link| Some(link.watch.as_ref()?.due())).min()
    }

    /// Sends the probes of a server that are due, and tells its node what follows from them.
    pub(super) fn watch_link(&mut self, at: usize) {
        if self.fleet.machines[at].node.is_none() {
            self.links[at] = LinkMonitor::default();
            return;
        }

        let problem = if self.truth.has(at, Fault::NoCarrier) {
            self.links[at].watch = None;
            Some("eth0 has no carrier")
        } else {
            let mut watch = self.links[at].watch.take().unwrap_or_default();
            self.probe(at, &mut watch);
            let problems = watch.problems();
            self.links[at].watch = Some(watch);
            let is_broken = problems.cut_off || problems.new || !problems.dropped.is_empty();
            is_broken.then_some("no neighbour responds")
        };

        if std::mem::replace(&mut self.links[at].problem, problem) != problem {
            self.fleet.note(Some(at), || format!("link: {problem:?}"));
            self.report_link(at, problem);
        }
    }

    /// Brings the next probes of a server forward, because it has got an address.
    pub(super) fn hurry_probes(&mut self, at: usize) {
        if let Some(watch) = self.links.get_mut(at).and_then(|link| link.watch.as_mut()) {
            watch.hurry(self.fleet.now);
        }
    }

    fn report_link(&mut self, at: usize, problem: Option<&str>) {
        let Some(node) = &self.fleet.machines[at].node else { return };
        let config = node.config();
        let addresses: Vec<_> =
            config.item_refs().filter(|item| config.item_at(*item).ip.is_some()).collect();
        for item in addresses {
            self.fleet.feed(at, Input::Usable { item, trouble: problem.map(str::to_owned) });
        }
    }

    fn probe(&mut self, at: usize, watch: &mut LanWatch) {
        let now = self.fleet.now;
        if now < watch.due() {
            return;
        }

        let addresses = self.plan.items.iter().filter(|item| item.kind != ItemKind::Service);
        let held = addresses.filter(|item| self.fleet.machines[at].held.contains(&item.name));
        let items: Vec<IpAddr> = held.map(|item| item.name.parse().expect("it is an address")).collect();
        let peers = (0..self.plan.servers).filter(|other| *other != at).map(|other| address_of(other).ip());
        let neighbours = std::iter::once(GATEWAY.into()).chain(peers).collect();

        let here = LanAddresses { own: Some(address_of(at).ip()), items: &items };
        let actions = watch.work(here, || neighbours, now);
        for probe in actions.questions {
            if self.is_probe_answered(at, probe.neighbour) {
                watch.answered(probe.asker, probe.neighbour, [2; 6], now);
            }
        }

        for host in actions.look_for {
            if !self.is_reached_by_witness(at, host) {
                continue;
            }
            if host == address_of(at).ip() {
                watch.reached_on_link();
            } else if self.plan.has_one_network {
                watch.seen_by_peer_on_link(host);
            } else {
                watch.seen_elsewhere(host);
            }
        }
        if let Some(item) = actions.confirm
            && self.is_reached_by_witness(at, address_of(at).ip())
        {
            watch.seen(item);
        }
    }

    /// Asks the other daemons to probe a host. Returns whether a success is reported back.
    fn is_reached_by_witness(&mut self, at: usize, host: IpAddr) -> bool {
        self.fleet.running().into_iter().filter(|witness| *witness != at).any(|witness| {
            let is_asked = !self.plan.has_one_network || self.is_probe_answered(at, address_of(witness).ip());
            let may_probe = is_asked && host != address_of(witness).ip();
            may_probe && (0..WITNESS_REQUESTS).any(|_| self.is_probe_answered(witness, host))
        })
    }

    /// Returns whether a request on the clients' network and its reply both arrive.
    fn is_probe_answered(&mut self, from: usize, host: IpAddr) -> bool {
        let is_there = match (0..self.plan.servers).find(|server| address_of(*server).ip() == host) {
            Some(server) => self.truth.is_on_lan(server),
            None => host == IpAddr::from(GATEWAY) && !self.truth.has(from, Fault::GatewayLost),
        };
        let is_lost = (0..2).any(|_| self.fleet.rng.random_ratio(self.lan_loss_percent, 100));
        is_there && self.truth.is_on_lan(from) && !is_lost
    }
}
