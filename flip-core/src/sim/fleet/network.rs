//! Datagrams and connections between the machines, and what keeps them from arriving.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Fleet, FleetEvent, Observation, RunEvent};
use crate::base::limits::{MAX_DATAGRAM_LEN, STREAM_TIMEOUT};
use crate::base::time::Time;
use crate::interface::Input;
use crate::io::StreamFault;
use crate::lifecycle::{ExchangeError, LifecycleInput};
use crate::sim::network::ramp_up;
use crate::wire::join::JOIN_MAGIC;

/// Pongs and answers to renewals fit into so many bytes, but a voter set does not.
const SHORT_DATAGRAM_LEN: usize = 120;
/// How long Linux asks by ARP for a host that is switched off.
const ARP_TIMEOUT: Duration = Duration::from_secs(3);
/// A partition also covers so many machines that do not exist yet.
const FUTURE_MACHINES: usize = 48;

/// The faults that the network has now.
#[derive(Default)]
pub struct NetworkFaults {
    /// Pairs of machines of which the second does not hear the first.
    pub cuts: BTreeSet<(usize, usize)>,
    /// True if the cuts are a firewall that answers with ICMP "port unreachable".
    pub(in crate::sim) rejects: bool,
    pub loss_percent: u32,
    /// A machine that gets no datagram with a voter set, and no stream.
    pub(in crate::sim) deaf_to_long: Option<usize>,
    /// A machine whose datagrams with a voter set are lost.
    pub(in crate::sim) sends_only_short: Option<usize>,
    /// True if the next machine that chooses a set is cut off before it can tell anybody.
    pub(in crate::sim) isolates_chooser: bool,
}

/// A delay of all that one machine sends, or of all links. It outlasts the other faults.
#[derive(Clone, Copy, Debug)]
pub struct Congestion {
    pub sender: Option<usize>,
    /// The time that it adds to a round trip.
    pub round_trip: Duration,
    pub since: Time,
    /// How long it takes to grow from nothing.
    pub ramp: Duration,
}

/// A datagram, or a frame of a stream.
#[derive(Clone)]
pub(crate) struct Packet {
    pub(crate) sender: usize,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) kind: PacketKind,
    pub(crate) data: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(crate) enum PacketKind {
    Datagram,
    Request(Connection),
    Reply(Connection),
}

/// A TCP connection that waits for its reply.
#[derive(Clone, Copy)]
pub(crate) struct Connection {
    pub(super) from: usize,
    pub(super) run: u64,
    pub(super) to: SocketAddr,
    pub(super) purpose: ConnectionPurpose,
}

/// The output that has asked for a connection.
#[derive(Clone, Copy)]
pub(super) enum ConnectionPurpose {
    /// That of a life cycle, with its id.
    Exchange(u64),
    Stream,
    Poll,
}

impl Fleet {
    /// Cuts the machines that `is_inside` selects off from all others, also from later ones. If the
    /// cut is `one_way`, they still hear.
    pub fn partition(&mut self, is_inside: impl Fn(usize) -> bool, one_way: bool) {
        let all = 0..self.machines.len() + FUTURE_MACHINES;
        let (inside, outside): (Vec<_>, Vec<_>) = all.partition(|at| is_inside(*at));
        let names: Vec<_> =
            inside.iter().filter_map(|at| Some(self.machines.get(*at)?.name.clone())).collect();
        self.note(None, || format!("cut off: {names:?}"));

        self.network.cuts.clear();
        for from in inside {
            for to in outside.iter().copied() {
                self.network.cuts.insert((from, to));
                if !one_way {
                    self.network.cuts.insert((to, from));
                }
            }
        }
    }

    pub(in crate::sim) fn heal_network(&mut self) {
        self.network = NetworkFaults::default();
    }

    pub(super) fn latency(&mut self) -> Duration {
        // In a lossy network, some datagrams are also very late.
        let is_late = self.network.loss_percent > 0 && self.rng.random_ratio(1, 30);
        let usual = self.rng.random_range(200..if is_late { 3_000_000 } else { 2000 });
        self.paced(Duration::from_micros(usual))
    }

    /// Returns how long a packet of a machine takes.
    fn latency_from(&mut self, from: usize) -> Duration {
        let queued = match self.congestion {
            Some(Congestion { sender, round_trip, since, ramp }) if sender.is_none_or(|it| it == from) => {
                let delay = if sender.is_some() { round_trip } else { round_trip / 2 };
                ramp_up(delay, ramp, self.now.since(since))
            }
            _ => Duration::ZERO,
        };
        self.latency() + queued
    }

    /// Returns the machine that is switched on at an address.
    fn machine_at(&self, addr: SocketAddr) -> Option<usize> {
        let is_there = |at: &usize| self.machines[*at].is_powered && self.machines[*at].addr == addr;
        self.by_addr.get(&addr).copied().filter(is_there)
    }

    pub(super) fn send(&mut self, sender: usize, to: SocketAddr, kind: PacketKind, data: Vec<u8>) {
        assert!(
            !matches!(kind, PacketKind::Datagram) || data.len() <= MAX_DATAGRAM_LEN,
            "{} bytes",
            data.len()
        );
        let packet = Packet { sender, from: self.machines[sender].addr, to, kind, data };
        if self.is_tapped {
            self.observe(sender, Observation::Sent(packet));
        } else {
            self.transmit(packet, self.machine_at(to));
        }
    }

    /// Lets a packet travel to the machine that has its address, if there is one.
    pub(super) fn transmit(&mut self, packet: Packet, receiver: Option<usize>) {
        match (packet.kind, receiver) {
            (PacketKind::Datagram, None) => {}
            (PacketKind::Datagram, Some(to)) => self.transmit_datagram(packet, to),
            (PacketKind::Request(connection), None) => {
                let error = ExchangeError::Unreachable("no route to host".into());
                self.finish(connection, ARP_TIMEOUT, Err(error));
            }
            (PacketKind::Request(connection), Some(to)) => self.transmit_request(connection, to, packet.data),
            (PacketKind::Reply(connection), _) => {
                let delay = self.latency_from(packet.sender);
                self.finish(connection, delay, Ok(packet.data));
            }
        }
    }

    fn transmit_datagram(&mut self, packet: Packet, to: usize) {
        let Packet { sender: from, data, .. } = packet;
        if self.network.rejects && self.network.cuts.contains(&(from, to)) {
            let delay = self.latency();
            return self.schedule_in_run(from, delay, RunEvent::PortClosed(packet.to));
        }

        let NetworkFaults { cuts, loss_percent, deaf_to_long, sends_only_short, .. } = &self.network;
        let is_too_long =
            data.len() > SHORT_DATAGRAM_LEN && (*sends_only_short == Some(from) || *deaf_to_long == Some(to));
        if is_too_long || cuts.contains(&(from, to)) || self.rng.random_ratio(*loss_percent, 100) {
            return;
        }

        self.machines[from].sent_datagrams += 1;
        let delay = self.latency_from(from);
        if !self.machines[to].has_process() && !self.network.cuts.contains(&(to, from)) {
            self.schedule_in_run(from, 2 * delay, RunEvent::PortClosed(packet.to));
        }
        self.schedule(to, delay, FleetEvent::Datagram { from: packet.from, data });
    }

    pub(super) fn on_datagram(&mut self, at: usize, from: SocketAddr, data: &[u8]) {
        let Some(startup) = &mut self.machines[at].startup else {
            return self.feed(at, Input::Datagram { from, data });
        };
        if std::mem::take(&mut startup.awaits_datagram) {
            self.feed_lifecycle(at, LifecycleInput::Datagram { from });
        }
    }

    pub(super) fn connect(&mut self, from: usize, to: SocketAddr, purpose: ConnectionPurpose, data: Vec<u8>) {
        let connection = Connection { from, run: self.machines[from].run, to, purpose };
        self.send(from, to, PacketKind::Request(connection), data);
    }

    fn transmit_request(&mut self, connection: Connection, to: usize, data: Vec<u8>) {
        let from = connection.from;
        let NetworkFaults { cuts, deaf_to_long, .. } = &self.network;
        let is_cut = cuts.contains(&(from, to)) || cuts.contains(&(to, from));
        if is_cut && self.network.rejects {
            let error = ExchangeError::Unreachable("a firewall has rejected the connection".into());
            let delay = self.latency();
            return self.finish(connection, delay, Err(error));
        }
        if is_cut || deaf_to_long.is_some_and(|deaf| deaf == from || deaf == to) {
            let error = ExchangeError::Unreachable("connection timed out".into());
            return self.finish(connection, STREAM_TIMEOUT, Err(error));
        }

        let delay = self.latency_from(from);
        self.schedule(to, delay, FleetEvent::Request { connection, data });
    }

    pub(super) fn on_request(&mut self, at: usize, connection: Connection, data: Vec<u8>) {
        if data.first() == Some(&JOIN_MAGIC) && connection.run != self.machines[connection.from].run {
            self.observe(at, Observation::LateJoinRequest(connection.from));
        }

        let machine = &self.machines[at];
        let is_accepting = machine.startup.as_ref().is_some_and(|startup| startup.accepts_connections);
        self.open_connection = Some((connection, at));
        if machine.node.is_some() {
            self.feed(at, Input::StreamRequest { conn: 1, data: &data });
        } else if is_accepting {
            self.feed_lifecycle(at, LifecycleInput::Request { data });
        } else if machine.is_starting() && machine.program.is_some() {
            // The library binds its port at once, so the kernel accepts what nobody reads.
            self.open_connection = None;
            self.finish(connection, STREAM_TIMEOUT, Err(ExchangeError::Stuck("timed out".into())));
        } else {
            self.reply(Err(ExchangeError::ConnectionRefused("connection refused".into())));
        }

        // The answer comes at once or never.
        self.reply(Err(ExchangeError::Closed));
    }

    /// Ends the connection whose request is being handled, unless it has its reply.
    pub(super) fn reply(&mut self, result: Result<Vec<u8>, ExchangeError>) {
        let Some((connection, server)) = self.open_connection.take() else { return };
        match result {
            Ok(data) => {
                self.send(server, self.machines[connection.from].addr, PacketKind::Reply(connection), data)
            }
            Err(error) => {
                let delay = self.latency_from(server);
                self.finish(connection, delay, Err(error));
            }
        }
    }

    pub(super) fn finish(
        &mut self,
        connection: Connection,
        delay: Duration,
        result: Result<Vec<u8>, ExchangeError>,
    ) {
        let event = FleetEvent::InRun(connection.run, RunEvent::Reply { connection, result });
        self.schedule(connection.from, delay, event);
    }

    pub(super) fn on_reply(&mut self, connection: Connection, result: Result<Vec<u8>, ExchangeError>) {
        let Connection { from, to, purpose, .. } = connection;
        match (purpose, &result) {
            (ConnectionPurpose::Exchange(id), _) => {
                return self.feed_lifecycle(from, LifecycleInput::Response { id, result });
            }
            (ConnectionPurpose::Poll, Err(ExchangeError::ConnectionRefused(_))) => {
                return self.feed(from, Input::PortClosed { addr: to });
            }
            (ConnectionPurpose::Poll, Err(_)) => return,
            (ConnectionPurpose::Poll | ConnectionPurpose::Stream, _) => {}
        }

        let fault = match result {
            Ok(data) => return self.feed(from, Input::StreamReply { data: &data }),
            Err(ExchangeError::Closed) => StreamFault::Closed,
            Err(ExchangeError::Stuck(_)) => StreamFault::Stuck,
            Err(ExchangeError::ConnectionRefused(why) | ExchangeError::Unreachable(why)) => {
                StreamFault::Unreachable(why)
            }
        };
        self.feed(from, Input::StreamFailed { to, fault });
    }
}
