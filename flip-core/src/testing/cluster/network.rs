//! Datagrams, streams and DNS, and what keeps them from arriving.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;

use super::{HostState, Pending, TestCluster};
use crate::base::limits::{MAX_DATAGRAM_LEN, STREAM_TIMEOUT};
use crate::base::time::Time;
use crate::config::SeedAddress;
use crate::interface::NodeInput;
use crate::io::StreamFault;
use crate::lifecycle::{ExchangeError, LifecycleInput};

const UNKNOWN_NAME: &str = "Name or service not known";

#[derive(Default)]
pub(crate) struct Network {
    /// The share of all datagrams that get lost.
    pub(crate) loss: f64,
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
    pub(crate) dns: BTreeMap<String, Vec<IpAddr>>,

    /// In the order of arrival.
    pub(crate) in_flight: VecDeque<Packet>,
    /// All packets that have arrived or were lost.
    pub(crate) record: Vec<Packet>,
    /// The lookups of all nodes.
    pub(crate) lookups: Vec<(Time, String)>,
}

/// A datagram, or a frame of a stream.
#[derive(Clone)]
pub(crate) struct Packet {
    pub(crate) sender: usize,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) kind: PacketKind,
    pub(crate) data: Vec<u8>,
    pub(crate) due: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PacketKind {
    Datagram,
    Request(Connection),
    Reply(Connection),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connection {
    client: usize,
    server: SocketAddr,
    purpose: Purpose,
}

/// The output that has asked for a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// That of a life cycle, with its id.
    Exchange(u64),
    Stream,
    Poll,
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
        self.network.cut_links.push((self.addr(one), self.addr(other)));
    }

    /// Connects a host to those that were never cut off.
    pub(crate) fn reconnect(&mut self, at: usize) {
        self.hosts[at].partition = 0;
    }

    /// Ends all cuts.
    pub(crate) fn heal(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.reconnect(at));
        self.network.cut_links.clear();
    }

    pub(crate) fn is_cut_off(&self, at: usize) -> bool {
        self.hosts[at].partition != 0
    }
}

/// Packets.
impl TestCluster {
    /// Returns where the process of a host listens, or listened last.
    pub(crate) fn addr(&self, at: usize) -> SocketAddr {
        self.hosts[at].addrs[0]
    }

    pub(super) fn connect(&mut self, client: usize, server: SocketAddr, purpose: Purpose, data: Vec<u8>) {
        self.send(client, server, PacketKind::Request(Connection { client, server, purpose }), data);
    }

    pub(super) fn send(&mut self, sender: usize, to: SocketAddr, kind: PacketKind, data: Vec<u8>) {
        assert!(kind != PacketKind::Datagram || data.len() <= MAX_DATAGRAM_LEN, "{} bytes", data.len());
        let mut from = self.addr(sender);
        let mut due = self.now + self.draw_latency();
        match kind {
            // A datagram leaves by the network of its destination.
            PacketKind::Datagram if self.hosts[sender].addrs.len() > 1 => {
                let network = self.hosts.iter().find_map(|host| host.addrs.iter().position(|at| *at == to));
                from = self.hosts[sender].addrs[network.unwrap_or(0)];
            }
            PacketKind::Reply(_) => due += self.network.reply_delay.mul_f64(self.rng.random()),
            PacketKind::Datagram | PacketKind::Request(_) => {}
        }

        let index = self.network.in_flight.partition_point(|other| other.due <= due);
        self.network.in_flight.insert(index, Packet { sender, from, to, kind, data, due });
    }

    /// Delivers the packets that are in flight, but not the answers to them.
    pub(crate) fn hop(&mut self) {
        for packet in std::mem::take(&mut self.network.in_flight) {
            self.route(packet);
            while self.deliver_result() {}
        }
    }

    pub(super) fn deliver_packet(&mut self) -> bool {
        let is_due = self.network.in_flight.front().is_some_and(|packet| packet.due <= self.now);
        if is_due && let Some(packet) = self.network.in_flight.pop_front() {
            self.route(packet);
        }
        is_due
    }

    /// Records a packet, and delivers it or the error that it causes.
    fn route(&mut self, mut packet: Packet) {
        self.network.record.push(packet.clone());
        if self.network.drops_streams && !packet.is_datagram() {
            return;
        }
        if let Some((inside, outside)) = self.network.nat.filter(|_| packet.is_datagram()) {
            packet.from = if packet.from == inside { outside } else { packet.from };
            packet.to = if packet.to == outside { inside } else { packet.to };
        }

        let receiver = self.receiver_of(&packet).filter(|_| !self.draw_loss(&packet));
        let is_closed = receiver.is_some_and(|at| matches!(self.hosts[at].state, HostState::Idle));
        match (packet.kind, receiver) {
            (PacketKind::Datagram, None) => {}
            (PacketKind::Request(connection) | PacketKind::Reply(connection), None) => {
                self.fail(connection, STREAM_TIMEOUT, ExchangeError::Unreachable("timed out".into()));
            }
            (PacketKind::Datagram, _) if is_closed => {
                let report = NodeInput::Unreachable { addr: packet.to };
                self.schedule(packet.sender, Duration::ZERO, Pending::Input(report));
            }
            (PacketKind::Request(connection), _) if is_closed => {
                self.fail(connection, Duration::ZERO, ExchangeError::ConnectionRefused("refused".into()));
            }
            (PacketKind::Request(connection), Some(at)) if self.hosts[at].is_frozen() => {
                self.fail(connection, STREAM_TIMEOUT, ExchangeError::Stuck("timed out".into()));
            }
            (_, Some(at)) => self.deliver(at, Pending::Packet(packet)),
        }
    }

    /// Returns the host that a packet can reach. Of two with one address, one that runs gets it.
    fn receiver_of(&self, packet: &Packet) -> Option<usize> {
        let receiver = match packet.kind {
            PacketKind::Reply(connection) => connection.client,
            PacketKind::Datagram | PacketKind::Request(_) => (0..self.hosts.len())
                .filter(|at| self.hosts[*at].addrs.contains(&packet.to))
                .min_by_key(|at| !self.is_running(*at) || self.hosts[*at].is_frozen())?,
        };

        let host = &self.hosts[receiver];
        let is_on = !matches!(host.state, HostState::Off);
        (is_on && host.partition == self.hosts[packet.sender].partition).then_some(receiver)
    }

    /// Returns true if the packet gets lost on its link.
    fn draw_loss(&mut self, packet: &Packet) -> bool {
        let Network { loss, link_loss, cut_links, max_datagram_len, .. } = &self.network;
        let (from, to) = (packet.from, packet.to);
        if cut_links.contains(&(from, to)) || cut_links.contains(&(to, from)) {
            return true;
        }

        let is_too_long = max_datagram_len.is_some_and(|max| packet.data.len() > max);
        let loss = *link_loss.get(&(from, to)).unwrap_or(loss);
        packet.is_datagram() && (is_too_long || loss > 0.0 && self.rng.random_bool(loss))
    }

    /// Hands a packet to the process of a host, whatever its destination.
    pub(crate) fn receive(&mut self, at: usize, packet: &Packet) {
        let Packet { from, data, .. } = packet;
        match packet.kind {
            PacketKind::Datagram => {
                if let HostState::Starting { awaits_datagram, .. } = &mut self.hosts[at].state
                    && std::mem::take(awaits_datagram)
                {
                    return self.handle_lifecycle(at, LifecycleInput::Datagram { from: *from });
                }
                self.handle(at, NodeInput::Datagram { from: *from, data });
            }
            PacketKind::Request(connection) => match self.request(at, data) {
                Some(reply) => {
                    self.send(at, self.addr(connection.client), PacketKind::Reply(connection), reply)
                }
                None => self.fail(connection, Duration::ZERO, ExchangeError::Closed),
            },
            PacketKind::Reply(Connection { purpose: Purpose::Exchange(id), .. }) => {
                self.handle_lifecycle(at, LifecycleInput::Response { id, result: Ok(data.clone()) });
            }
            PacketKind::Reply(_) => self.handle(at, NodeInput::StreamReply { data }),
        }
    }

    /// Hands the first frame of a stream to the process of a host, and returns its reply.
    pub(crate) fn request(&mut self, at: usize, frame: &[u8]) -> Option<Vec<u8>> {
        if self.is_running(at) {
            self.handle(at, NodeInput::StreamRequest { conn: 1, data: frame });
        } else {
            self.handle_lifecycle(at, LifecycleInput::Request { data: frame.to_vec() });
        }
        self.reply.take()
    }

    fn fail(&mut self, connection: Connection, delay: Duration, error: ExchangeError) {
        let Connection { client, server, purpose } = connection;
        if let Purpose::Exchange(id) = purpose {
            let response = LifecycleInput::Response { id, result: Err(error) };
            return self.schedule(client, delay, Pending::Lifecycle(response));
        }

        if purpose == Purpose::Poll {
            if matches!(error, ExchangeError::ConnectionRefused(_)) {
                self.schedule(client, delay, Pending::Input(NodeInput::PortClosed { addr: server }));
            }
            return;
        }

        let fault = match error {
            ExchangeError::Closed => StreamFault::Closed,
            ExchangeError::Stuck(_) => StreamFault::Stuck,
            ExchangeError::ConnectionRefused(why) | ExchangeError::Unreachable(why) => {
                StreamFault::Unreachable(why)
            }
        };
        self.schedule(client, delay, Pending::Input(NodeInput::StreamFailed { to: server, fault }));
    }
}

/// DNS.
impl TestCluster {
    pub(super) fn look_up(&mut self, at: usize, name: String) {
        self.network.lookups.push((self.now, name.clone()));
        let result = self.resolve(at, &name).ok_or_else(|| UNKNOWN_NAME.to_owned());
        self.schedule(at, Duration::ZERO, Pending::Input(NodeInput::LookedUp { name, result }));
    }

    pub(super) fn look_up_seeds(&mut self, at: usize, id: u64, seeds: &[SeedAddress]) {
        let found = self.resolve_seeds(at, seeds);
        let result = if found.is_empty() { Err(UNKNOWN_NAME.to_owned()) } else { Ok(found) };
        self.schedule(at, Duration::ZERO, Pending::Lifecycle(LifecycleInput::Resolved { id, result }));
    }

    pub(super) fn resolve_seeds(&self, at: usize, seeds: &[SeedAddress]) -> Vec<SocketAddr> {
        let mut found = Vec::new();
        for seed in seeds {
            let ips = self.resolve(at, &seed.host).unwrap_or_default();
            found.extend(ips.into_iter().map(|ip| SocketAddr::new(ip, seed.port)));
        }
        found
    }

    fn resolve(&self, at: usize, name: &str) -> Option<Vec<IpAddr>> {
        match name.parse() {
            Ok(ip) => Some(vec![ip]),
            Err(_) => {
                self.network.dns.get(name).filter(|ips| self.hosts[at].has_dns && !ips.is_empty()).cloned()
            }
        }
    }
}
