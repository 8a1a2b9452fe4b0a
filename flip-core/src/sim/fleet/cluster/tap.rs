//! Every packet passes the tap before it travels. A test can read, change, drop or repeat it there.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Packet, PacketKind, TestCluster};
use crate::sim::fleet::network::{Connection, ConnectionPurpose};

#[derive(Default)]
pub(crate) struct Tap {
    /// The share of datagrams that get lost from one address to another.
    pub(crate) link_loss: BTreeMap<(SocketAddr, SocketAddr), f64>,
    /// Links that carry nothing, both ways.
    pub(crate) cut_links: Vec<(SocketAddr, SocketAddr)>,
    /// Longer datagrams get lost.
    pub(crate) max_datagram_len: Option<usize>,
    /// True if streams get neither a reply nor an error.
    pub(crate) drops_streams: bool,
    /// The longest time by which the reply in a stream is later than a datagram.
    pub(crate) reply_delay: Duration,
    /// Address translation for datagrams: the real address of a host, and the one that others see.
    pub(crate) nat: Option<(SocketAddr, SocketAddr)>,

    /// The packets that have yet to pass.
    pub(crate) in_flight: VecDeque<Packet>,
    /// All packets that have passed, also those that were lost then.
    pub(crate) record: Vec<Packet>,
}

impl Packet {
    pub(crate) const fn is_datagram(&self) -> bool {
        matches!(self.kind, PacketKind::Datagram)
    }

    pub(crate) const fn is_request(&self) -> bool {
        matches!(self.kind, PacketKind::Request(_))
    }
}

/// Faults.
impl TestCluster {
    /// Cuts a group of hosts off from all others. They still reach each other.
    pub(crate) fn cut_off(&mut self, group: &[usize]) {
        let unused = self.hosts.iter().map(|host| host.partition + 1).max().unwrap_or_default();
        for at in group {
            self.hosts[*at].partition = unused;
        }
    }

    /// Cuts each host off from all others.
    pub(crate) fn isolate_all(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.cut_off(&[at]));
    }

    /// Cuts the link between two hosts. The others still reach both.
    pub(crate) fn cut_link(&mut self, one: usize, other: usize) {
        self.tap.cut_links.push((self.addr(one), self.addr(other)));
    }

    /// Connects a host to those that were never cut off.
    pub(crate) fn reconnect(&mut self, at: usize) {
        self.hosts[at].partition = 0;
    }

    /// Ends all cuts.
    pub(crate) fn heal(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.reconnect(at));
        self.tap.cut_links.clear();
    }

    pub(crate) fn is_cut_off(&self, at: usize) -> bool {
        self.hosts[at].partition != 0
    }
}

/// Packets.
impl TestCluster {
    /// Returns where the process of a host listens, or listened last.
    pub(crate) fn addr(&self, at: usize) -> SocketAddr {
        self.machines[at].addr
    }

    /// Hands a packet to the process of a host, whatever its destination.
    pub(crate) fn receive(&mut self, at: usize, packet: &Packet) {
        let Packet { from, kind, data, .. } = packet.clone();
        match kind {
            PacketKind::Datagram => self.fleet.on_datagram(at, from, &data),
            PacketKind::Request(connection) => self.fleet.on_request(at, connection, data),
            PacketKind::Reply(connection) => {
                self.fleet.on_reply(Connection { from: at, ..connection }, Ok(data))
            }
        }
        self.consult_referee();
    }

    /// Hands the first frame of a stream to the process of a host, and returns its reply.
    pub(crate) fn request(&mut self, at: usize, frame: &[u8]) -> Option<Vec<u8>> {
        // No node hears of the end of a connection from a run that never was.
        let connection =
            Connection { from: at, run: 0, to: self.addr(at), purpose: ConnectionPurpose::Stream };
        self.fleet.on_request(at, connection, frame.to_vec());
        self.consult_referee();

        let is_reply = |packet: &Packet| matches!(packet.kind, PacketKind::Reply(Connection { run: 0, .. }));
        let index = self.tap.in_flight.iter().position(is_reply)?;
        self.tap.in_flight.remove(index).map(|reply| reply.data)
    }

    /// Records the packets in the tap, and lets those travel that are not lost there.
    pub(super) fn hand_over_packets(&mut self) {
        while let Some(mut packet) = self.tap.in_flight.pop_front() {
            // A datagram leaves by the network of its destination.
            let network =
                self.hosts.iter().find_map(|host| host.more_addrs.iter().position(|at| *at == packet.to));
            if let Some(network) = network.filter(|_| packet.is_datagram()) {
                packet.from = self.hosts[packet.sender].more_addrs[network];
            }

            self.tap.record.push(packet.clone());
            match packet.kind {
                PacketKind::Datagram => self.pass_datagram(packet),
                _ if self.tap.drops_streams => {}
                PacketKind::Request(_) => {
                    let receiver = self.receiver_of(&packet);
                    self.fleet.transmit(packet, receiver);
                }
                PacketKind::Reply(connection) => {
                    let delay = self.fleet.latency() + self.tap.reply_delay.mul_f64(self.fleet.rng.random());
                    self.fleet.finish(connection, delay, Ok(packet.data));
                }
            }
        }
    }

    fn pass_datagram(&mut self, mut packet: Packet) {
        if let Some((inside, outside)) = self.tap.nat {
            packet.from = if packet.from == inside { outside } else { packet.from };
            packet.to = if packet.to == outside { inside } else { packet.to };
        }

        let is_too_long = self.tap.max_datagram_len.is_some_and(|max| packet.data.len() > max);
        let loss = self.tap.link_loss.get(&(packet.from, packet.to));
        if !is_too_long && !loss.is_some_and(|loss| self.fleet.rng.random_bool(*loss)) {
            let receiver = self.receiver_of(&packet);
            self.fleet.transmit(packet, receiver);
        }
    }

    /// Returns the host that a packet can reach. Of two with one address, one that runs gets it.
    fn receiver_of(&self, packet: &Packet) -> Option<usize> {
        let has_address =
            |at: &usize| self.addr(*at) == packet.to || self.hosts[*at].more_addrs.contains(&packet.to);
        let receiver = (0..self.hosts.len())
            .filter(|at| self.machines[*at].is_powered && has_address(at))
            .min_by_key(|at| !self.is_running(*at) || self.hosts[*at].is_frozen())?;

        let is_cut = [(packet.from, packet.to), (packet.to, packet.from)]
            .iter()
            .any(|link| self.tap.cut_links.contains(link));
        (!is_cut && self.hosts[receiver].partition == self.hosts[packet.sender].partition).then_some(receiver)
    }
}
