//! The protocol on two and three servers, with a model of their kernels and an unreliable network.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use flip_core::Time;

use super::driver::{FIRST_POLL_DELAY, POLL_INTERVAL};
use super::forwarder::EthernetDevice;
use super::hidden_address::HiddenAddress;
use super::message::{self, DrainMessage, DrainMessageBody, DrainReport};
use super::protocol::{
    DrainAction, DrainHost, DrainProtocol, DrainingAddress, FORWARD_REQUEST_TIMEOUT, ForwardingSession,
    HOLDER_QUERY_TIMEOUT, PendingRequest, REPORT_TIMEOUT,
};
use crate::linux::mac::Mac;
use crate::linux::sockdiag::TcpConnection;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const FINISH: Duration = Duration::from_secs(40);
const TICK: Duration = Duration::from_millis(5);
const SECOND: Duration = Duration::from_secs(1);

fn device(server: usize) -> EthernetDevice {
    EthernetDevice { index: 1, name: "eth0".to_owned(), mac: Mac([2, 0, 0, 0, 0, server as u8]) }
}

fn server_of(mac: Mac) -> usize {
    mac.0[5].into()
}

#[derive(Default)]
struct Kernel {
    server: usize,
    holds: bool,
    hides: bool,
    has_table: bool,
    forwards_to: Option<usize>,
    connections: usize,
}

impl DrainHost for Kernel {
    fn drain_timeout(&self, _: IpAddr) -> Option<Duration> {
        Some(FINISH)
    }

    fn device_for(&self, _: IpAddr) -> Option<EthernetDevice> {
        Some(device(self.server))
    }

    fn device_holding(&self, _: IpAddr) -> Option<EthernetDevice> {
        self.holds.then(|| device(self.server))
    }

    fn has_mac(&self, mac: Mac) -> bool {
        server_of(mac) == self.server
    }
}

#[derive(Default)]
struct Server {
    protocol: DrainProtocol,
    kernel: Kernel,
    poll_at: Option<Time>,
}

impl Server {
    fn start_forwarding(&mut self, session: ForwardingSession) {
        self.kernel.has_table = true;
        self.kernel.forwards_to = Some(server_of(session.path.to));
        self.protocol.set_table_may_exist(true);
        self.protocol.on_forwarding_started(session);
    }

    fn poll(&mut self, now: Time) {
        if let Some(draining) = self.protocol.draining.get(&ADDRESS) {
            if draining.until <= now {
                self.kernel.connections = 0;
            }
            let connection = TcpConnection::without_socket((ADDRESS, 80), ([198, 51, 100, 7].into(), 4000));
            self.protocol
                .on_connections_counted(&vec![(ADDRESS, vec![connection; self.kernel.connections])], now);
        }
        self.protocol.expire_silent_holders(now);
    }
}

#[derive(Clone)]
enum Packet {
    Datagram(Vec<u8>),
    PathProbe,
}

/// The faults of the network. Random delays also reorder packets.
#[derive(Clone, Copy, Default)]
struct Faults {
    loss_percent: u64,
    duplicate_percent: u64,
    max_delay_ms: u64,
    drops_path_probes: bool,
}

struct Cluster {
    servers: Vec<Server>,
    /// Arrival, sender, receiver and content.
    in_flight: Vec<(Time, usize, usize, Packet)>,
    faults: Faults,
    random: u64,
    now: Time,
    /// The server to which clients send.
    holder: usize,
    /// How long some open connection was unreachable. Its client would have got a reset.
    unreachable: Duration,
}

impl Cluster {
    /// Server 0 holds the address, and has one connection.
    fn new(count: usize, faults: Faults, seed: u64) -> Self {
        let mut servers: Vec<_> = (0..count)
            .map(|server| Server { kernel: Kernel { server, ..Kernel::default() }, ..Server::default() })
            .collect();
        servers[0].kernel.holds = true;
        servers[0].kernel.connections = 1;
        let now = Time::ZERO + 100 * SECOND;
        Self {
            servers,
            in_flight: Vec::new(),
            faults,
            random: seed,
            now,
            holder: 0,
            unreachable: Duration::ZERO,
        }
    }

    fn random(&mut self, below: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % below
    }

    fn transmit(&mut self, from: usize, to: usize, packet: &Packet) {
        let copies = if self.random(100) < self.faults.duplicate_percent { 2 } else { 1 };
        for _ in 0..copies {
            if self.random(100) >= self.faults.loss_percent {
                let delay = Duration::from_millis(self.random(self.faults.max_delay_ms + 1));
                self.in_flight.push((self.now + delay, from, to, packet.clone()));
            }
        }
    }

    fn perform_actions(&mut self, me: usize) {
        while let Some(action) = self.servers[me].protocol.next_action() {
            let server = &mut self.servers[me];
            match action {
                DrainAction::Send { to, messages } => {
                    let packet = Packet::Datagram(message::pack(&messages).remove(0));
                    for peer in
                        (0..self.servers.len()).filter(|peer| *peer != me && to.is_none_or(|to| to == *peer))
                    {
                        self.transmit(me, peer, &packet);
                    }
                }
                DrainAction::ProbePath(path) => {
                    if !self.faults.drops_path_probes {
                        self.transmit(me, server_of(path.to), &Packet::PathProbe);
                    }
                }
                DrainAction::StartForwarding(session) => {
                    server.start_forwarding(session);
                    server.protocol.confirm_forwarding(ADDRESS, device(me).mac);
                }
                DrainAction::Redirect { path, .. } => server.kernel.forwards_to = Some(server_of(path.to)),
                DrainAction::StopForwarding(_) => server.kernel.forwards_to = None,
                DrainAction::DeleteTable => {
                    server.kernel.has_table = false;
                    server.kernel.forwards_to = None;
                    server.protocol.set_table_may_exist(false);
                }
                DrainAction::RemoveHiddenAddress { .. } => server.kernel.hides = false,
                DrainAction::AddSender { .. } | DrainAction::RestoreRouting => {}
            }
        }
    }

    fn tick(&mut self) {
        self.now += TICK;
        let now = self.now;
        let (due, later): (Vec<_>, _) = self.in_flight.drain(..).partition(|(arrival, ..)| *arrival <= now);
        self.in_flight = later;
        for (_, from, to, packet) in due {
            let Server { protocol, kernel, .. } = &mut self.servers[to];
            match packet {
                Packet::Datagram(bytes) => protocol.receive(from, &message::unpack(&bytes), kernel, now),
                Packet::PathProbe => protocol.on_path_probe(ADDRESS, device(from).mac),
            }
            self.perform_actions(to);
        }
        for me in 0..self.servers.len() {
            let server = &mut self.servers[me];
            if server.protocol.is_idle() {
                server.poll_at = None;
            } else if *server.poll_at.get_or_insert(now + FIRST_POLL_DELAY) <= now {
                server.poll_at = Some(now + POLL_INTERVAL);
                server.poll(now);
            }
            self.perform_actions(me);
        }
        if (0..self.servers.len())
            .any(|server| self.servers[server].kernel.connections > 0 && !self.reaches(server))
        {
            self.unreachable += TICK;
        }
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.tick();
        }
    }

    /// Returns whether clients reach their connections on a server, in at most two hops.
    fn reaches(&self, server: usize) -> bool {
        let kernel = &self.servers[server].kernel;
        let hops = std::iter::successors(Some(self.holder), |hop| self.servers[*hop].kernel.forwards_to);
        (kernel.holds || kernel.hides) && hops.take(3).any(|hop| hop == server)
    }

    fn await_answers(&mut self, me: usize, mut request: PendingRequest, timeout: Duration) {
        let start = self.now;
        loop {
            let Server { protocol, kernel, .. } = &mut self.servers[me];
            if protocol.poll_request(&mut request, kernel, self.now).is_none() {
                return;
            }
            assert!(self.now.since(start) < timeout, "the request delays the move");
            self.perform_actions(me);
            self.tick();
        }
    }

    /// Does what the hook does that brings an item up.
    fn take(&mut self, me: usize) {
        let peers = (0..self.servers.len()).filter(|peer| *peer != me).collect();
        let request = self.servers[me].protocol.query_holder(vec![ADDRESS], peers);
        self.await_answers(me, request, HOLDER_QUERY_TIMEOUT);
        while self.servers[me].protocol.path_probe_deadline(ADDRESS, self.now).is_some() {
            self.tick();
        }
        let server = &mut self.servers[me];
        if let Some(session) =
            server.protocol.take_forward_request(ADDRESS, Some(device(me)), &server.kernel, self.now)
        {
            server.start_forwarding(session);
        }
        server.kernel.holds = true;
        server.protocol.on_address_taken(ADDRESS, device(me).mac);
        self.holder = me;
        self.perform_actions(me);
    }

    /// Does what the hook does that takes an item down.
    fn release(&mut self, me: usize) {
        let connections = self.servers[me].kernel.connections as u32;
        if connections > 0 {
            let request = self.servers[me].protocol.request_forwarding(vec![ADDRESS]);
            self.await_answers(me, request, FORWARD_REQUEST_TIMEOUT);
        }
        let Server { protocol, kernel, .. } = &mut self.servers[me];
        kernel.holds = false;
        kernel.hides = connections > 0 && protocol.is_confirmed(ADDRESS);
        if kernel.hides {
            let hidden = HiddenAddress {
                address: ADDRESS,
                device: device(me),
                host_address: None,
                has_local_clients: false,
            };
            protocol.on_address_hidden(DrainingAddress { hidden, until: self.now + FINISH, connections });
        } else {
            kernel.connections = 0;
        }
        protocol.on_addresses_released(&[ADDRESS], self.now);
        self.perform_actions(me);
    }

    /// Moves the address, opens a connection to its new holder, and lets two seconds pass.
    fn move_to(&mut self, server: usize) {
        let former = self.holder;
        self.take(server);
        self.release(former);
        self.servers[server].kernel.connections += 1;
        self.run(2 * SECOND);
    }

    fn inject(&mut self, from: usize, to: usize, body: DrainMessageBody) {
        let datagram = message::pack(&[DrainMessage { address: ADDRESS, body }]).remove(0);
        self.in_flight.push((self.now, from, to, Packet::Datagram(datagram)));
    }

    fn connections(&self) -> Vec<usize> {
        self.servers.iter().map(|server| server.kernel.connections).collect()
    }

    fn is_clean(&self) -> bool {
        self.servers.iter().all(|Server { protocol, kernel, .. }| {
            protocol.is_idle() && !kernel.hides && !kernel.has_table && kernel.forwards_to.is_none()
        })
    }
}

const JITTER: Faults =
    Faults { loss_percent: 0, duplicate_percent: 30, max_delay_ms: 60, drops_path_probes: false };

#[test]
fn connections_survive_moves_back_and_forth_with_duplicated_and_reordered_messages() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(2, JITTER, seed);
        for server in [1, 0, 1] {
            cluster.move_to(server);
        }
        assert_eq!((cluster.connections(), cluster.unreachable), (vec![2, 2], Duration::ZERO), "seed {seed}");
        cluster.servers[0].kernel.connections = 0;
        cluster.run(REPORT_TIMEOUT + 2 * SECOND);
        assert!(cluster.is_clean(), "seed {seed}");
    }
}

#[test]
fn a_chain_of_three_is_shortened_when_its_middle_has_drained() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(3, JITTER, seed);
        cluster.move_to(1);
        cluster.move_to(2);
        assert_eq!(cluster.connections(), [1, 1, 1], "seed {seed}");
        cluster.servers[1].kernel.connections = 0;
        cluster.run(2 * SECOND);
        assert_eq!(cluster.servers[2].kernel.forwards_to, Some(0), "seed {seed}");
        cluster.servers[0].kernel.connections = 0;
        cluster.run(3 * SECOND);
        assert!(cluster.is_clean() && cluster.unreachable.is_zero(), "seed {seed}");
    }
}

#[test]
fn a_drain_that_has_begun_survives_lost_messages() {
    let mut drained = 0;
    for seed in 0..50 {
        let mut cluster = Cluster::new(2, Faults { loss_percent: 20, ..JITTER }, seed);
        cluster.move_to(1);
        // The clients of a move that fell back to resets are not counted.
        cluster.unreachable = Duration::ZERO;
        let connections = cluster.connections();
        cluster.run(FINISH / 2);
        assert_eq!(
            (cluster.connections(), cluster.unreachable),
            (connections.clone(), Duration::ZERO),
            "seed {seed}"
        );
        drained += connections[0];
    }
    assert!(drained >= 35, "only {drained} of 50 moves kept their connection");
}

#[test]
fn moves_finish_in_time_and_nothing_is_left_whatever_the_network_does() {
    for seed in 0..120 {
        let count = 2 + seed as usize % 2;
        let loss_percent = [0, 10, 40, 100][seed as usize / 2 % 4];
        let max_delay_ms = [20, 300, 5000][seed as usize % 3];
        let mut cluster = Cluster::new(count, Faults { loss_percent, max_delay_ms, ..JITTER }, seed);
        for _ in 0..5 {
            let step = 1 + cluster.random(count as u64 - 1) as usize;
            cluster.move_to((cluster.holder + step) % count);
        }
        cluster.run(FINISH + 3 * REPORT_TIMEOUT);
        assert!(cluster.is_clean(), "seed {seed}");
        assert!(cluster.servers[cluster.holder].kernel.connections > 0, "seed {seed}");
    }
}

#[test]
fn nothing_is_drained_over_a_path_that_drops_the_probe() {
    let mut cluster = Cluster::new(2, Faults { drops_path_probes: true, ..Faults::default() }, 0);
    cluster.move_to(1);
    assert_eq!(cluster.connections(), [0, 1]);
    assert!(cluster.is_clean());
}

#[test]
fn a_restarted_holder_adopts_its_table_from_the_next_report() {
    let mut cluster = Cluster::new(2, Faults::default(), 0);
    cluster.move_to(1);
    cluster.servers[1].protocol = DrainProtocol::default();
    cluster.servers[1].protocol.on_recovered(true, cluster.now);
    cluster.run(2 * REPORT_TIMEOUT);
    assert_eq!((cluster.connections(), cluster.unreachable), (vec![1, 1], Duration::ZERO));
}

#[test]
fn another_server_can_terminate_a_drain() {
    let mut cluster = Cluster::new(3, Faults::default(), 0);
    cluster.move_to(1);
    cluster.servers[2].protocol.terminate(Some(0), cluster.now);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.connections(), [0, 1, 0]);
    assert!(cluster.is_clean());
}

/// A known limit: `Report(0)` is sent once, and only it names the next hop of a server that had no
/// connections of its own.
#[test]
fn a_lost_final_report_in_a_chain_interrupts_forwarding_until_the_next_report() {
    let mut cluster = Cluster::new(3, Faults::default(), 0);
    cluster.move_to(1);
    cluster.servers[1].kernel.connections = 0;
    cluster.take(2);
    cluster.faults.loss_percent = 100;
    cluster.release(1);
    cluster.faults.loss_percent = 0;
    cluster.run(REPORT_TIMEOUT + 3 * SECOND);
    assert!((TICK..=POLL_INTERVAL + 4 * TICK).contains(&cluster.unreachable), "{:?}", cluster.unreachable);
    assert_eq!(cluster.servers[2].kernel.forwards_to, Some(0));
}

/// A known limit: messages do not name the move to which they belong.
#[test]
fn a_message_from_an_earlier_move_counts_for_the_current_one() {
    let mut cluster = Cluster::new(2, Faults::default(), 0);
    cluster.move_to(1);
    cluster.inject(0, 1, DrainMessageBody::Report(DrainReport::NONE));
    cluster.run(2 * SECOND);
    assert!(!cluster.unreachable.is_zero() && cluster.reaches(0));
    cluster.inject(1, 0, DrainMessageBody::ForwardRefused);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.connections(), [0, 1]);
}
