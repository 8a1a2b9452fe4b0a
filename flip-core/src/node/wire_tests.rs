//! Tests of whole nodes with recorded, forged and foreign datagrams, which must not change
//! anything.

mod keys;
mod names;
mod paths;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::event::{Event, Refusal};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{ClusterKey, Config, default_key};
use crate::io::{Command, Input, Output, StreamFault};
use crate::node::{Node, Start};
use crate::report::status::PROBLEMS_FACT;
use crate::rules::view::Liveness;
use crate::testing;
use crate::wire::message::DuplicateNotice;
use crate::wire::ring::{KeyRing, key_id};
use crate::wire::seal::{HEADER_LEN, PacketSealer, WIRE_VERSION};
use crate::wire::stored::StoredKeys;

/// A datagram, or a frame of a stream.
#[derive(Clone)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    data: Vec<u8>,
    /// For a stream: the index of the node that opened it, and whether this is the answer.
    stream: Option<(usize, bool)>,
    /// When it arrives.
    due: Time,
}

/// Nodes with their real addresses, on a network that records all packets.
struct RecordedLan {
    nodes: Vec<(SocketAddr, Node)>,
    now: Time,
    air: VecDeque<Packet>,
    record: Vec<Packet>,
    events: Vec<(usize, Event)>,
    refused: Vec<(usize, SocketAddr)>,
    /// If set, each packet takes up to 50 ms, so packets overtake each other.
    jitter: Option<StdRng>,
    /// Links that carry nothing, both ways.
    cut: Vec<(SocketAddr, SocketAddr)>,
    /// The share of datagrams that get lost between two addresses, in this direction.
    loss: Vec<(SocketAddr, SocketAddr, f64)>,
    chance: StdRng,
    /// Address translation for datagrams: the real address of a node, and the one that the others
    /// see.
    nat: Option<(SocketAddr, SocketAddr)>,
    done: Vec<Result<String, String>>,
    stored: BTreeMap<usize, StoredKeys>,
}

fn node(config: Config, seed: u8, now: Time) -> Node {
    Node::new(Arc::new(config), Start { generation: u64::from(seed), seed: [seed; 32], keys: None }, now)
}

impl RecordedLan {
    /// Returns a network without nodes.
    fn empty() -> Self {
        Self {
            nodes: Vec::new(),
            now: Time::from_millis(1_000_000),
            air: VecDeque::new(),
            record: Vec::new(),
            events: Vec::new(),
            refused: Vec::new(),
            jitter: None,
            cut: Vec::new(),
            loss: Vec::new(),
            chance: StdRng::seed_from_u64(7),
            nat: None,
            done: Vec::new(),
            stored: BTreeMap::new(),
        }
    }

    /// Starts one node for each letter, and waits until they know each other.
    fn new(ids: &str) -> Self {
        let mut lan = Self::empty();
        for id in ids.chars() {
            lan.add(testing::config(ids, &id.to_string()), None);
        }
        lan.run(Duration::from_secs(2));
        for (_, node) in &lan.nodes {
            assert!(node.parts.base.members.view.iter().all(|record| record.life == Liveness::Up));
        }
        lan
    }

    /// Starts a node, at another address than in its config if one is given.
    fn add(&mut self, config: Config, at: Option<SocketAddr>) -> usize {
        let n = self.nodes.len();
        let at = at.unwrap_or(config.my().addr);
        self.nodes.push((at, node(config, u8::try_from(n + 1).expect("few"), self.now)));
        self.feed(n, Input::Timeout);
        n
    }

    /// Runs a command and returns its answer, which may take eight seconds at most.
    fn command(&mut self, n: usize, command: Command) -> Result<String, String> {
        self.feed(n, Input::Command { asker: 5, command });
        let end = self.now + 8 * SECOND;
        while self.done.is_empty() && self.now < end {
            self.run(Duration::from_millis(10));
        }
        assert_eq!(self.done.len(), 1, "one answer");
        self.done.remove(0)
    }

    /// Replaces a node by another generation of it, which has sent nothing yet.
    fn restart(&mut self, n: usize, seed: u8) {
        let config = self.nodes[n].1.config().clone();
        let keys = self.stored.get(&n).cloned();
        let start = Start { generation: seed.into(), seed: [seed; 32], keys };
        self.nodes[n].1 = Node::new(Arc::new(config), start, self.now);
        self.air.clear();
    }

    /// Gives a node an input, and collects its outputs.
    fn feed(&mut self, n: usize, input: Input<'_>) {
        self.nodes[n].1.handle(input, self.now);
        let from = self.nodes[n].0;
        while let Some(output) = self.nodes[n].1.poll_output() {
            let due = self.now
                + self.jitter.as_mut().map_or(Duration::ZERO, |rng| rng.random_range(MILLI..MAX_DELAY));
            match output {
                Output::Datagram { to, data } => {
                    let from = self
                        .network_of(to)
                        .map_or(from, |network| self.nodes[n].1.config().my().more[network]);
                    self.air.push_back(Packet { from, to, data, stream: None, due });
                }
                Output::Stream { to, data } => {
                    self.air.push_back(Packet { from, to, data, stream: Some((n, false)), due });
                }
                Output::StreamReply { conn, data } => {
                    let asker = usize::try_from(conn).expect("an index");
                    let to = self.nodes[asker].0;
                    self.air.push_back(Packet { from, to, data, stream: Some((asker, true)), due });
                }
                Output::Event(event) => self.events.push((n, event)),
                Output::Refused { other } => self.refused.push((n, other)),
                Output::Done { result, .. } => self.done.push(result),
                Output::StoreKeys(keys) => drop(self.stored.insert(n, keys)),
                _ => {}
            }
        }
    }

    /// Returns in which further network an address is.
    fn network_of(&self, address: SocketAddr) -> Option<usize> {
        let mut all = self.nodes.iter().map(|(_, node)| &node.config().my().more);
        all.find_map(|more| more.iter().position(|other| *other == address))
    }

    /// Gives a node a packet.
    fn receive(&mut self, n: usize, packet: &Packet) {
        let data = &packet.data;
        match packet.stream {
            None => self.feed(n, Input::Datagram { from: packet.from, data }),
            Some((asker, false)) => {
                self.feed(n, Input::StreamRequest { conn: asker as u64, data });
            }
            Some((_, true)) => self.feed(n, Input::StreamReply { data }),
        }
    }

    /// Delivers the packets that are on their way, but not the answers to them.
    fn hop(&mut self) {
        for packet in std::mem::take(&mut self.air) {
            self.arrive(&packet);
        }
    }

    /// Records a packet, and delivers it unless its link is cut.
    fn arrive(&mut self, packet: &Packet) {
        self.record.push(packet.clone());
        let mut packet = packet.clone();
        if let Some((inside, outside)) = self.nat.filter(|_| packet.stream.is_none()) {
            packet.from = if packet.from == inside { outside } else { packet.from };
            packet.to = if packet.to == outside { inside } else { packet.to };
        }
        let (from, to) = (packet.from, packet.to);
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        let loss =
            self.loss.iter().find(|(a, b, _)| (*a, *b) == (from, to)).map_or(0.0, |(_, _, share)| *share);
        let lost = cut || packet.stream.is_none() && loss > 0.0 && self.chance.random_bool(loss);
        let has = |(addr, node): &(SocketAddr, Node)| *addr == to || node.config().my().more.contains(&to);
        if let Some(n) = self.nodes.iter().position(has).filter(|_| !lost) {
            let replies = |air: &VecDeque<Packet>| {
                air.iter().filter(|packet| matches!(packet.stream, Some((_, true)))).count()
            };
            let before = replies(&self.air);
            self.receive(n, &packet);
            // A node that has no answer closes the connection.
            if let Some((asker, false)) = packet.stream
                && replies(&self.air) == before
            {
                self.feed(asker, Input::StreamFailed { to, fault: StreamFault::Closed });
            }
        }
    }

    /// Runs all nodes for a while: packets and timers in the order of time.
    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        loop {
            // Packets that arrive at the same time keep their order.
            let next = (0..self.air.len()).min_by_key(|at| (self.air[*at].due, *at));
            let arrival = next.map(|at| (self.air[at].due, at)).filter(|(due, _)| *due <= end);
            let timers =
                self.nodes.iter().enumerate().filter_map(|(n, (_, node))| Some((node.poll_timeout()?, n)));
            let timer = timers.min().filter(|(at, _)| *at <= end);
            match (arrival, timer) {
                (Some((due, at)), timer) if timer.is_none_or(|(timer, _)| due <= timer) => {
                    self.now = self.now.max(due);
                    if let Some(packet) = self.air.remove(at) {
                        self.arrive(&packet);
                    }
                }
                (_, Some((at, n))) => {
                    self.now = self.now.max(at);
                    self.feed(n, Input::Timeout);
                }
                _ => break,
            }
        }
        self.now = end;
    }

    fn duplicates(&self, n: usize) -> usize {
        let is = |event: &Event| matches!(event, Event::DuplicateId { .. });
        self.events.iter().filter(|(at, event)| *at == n && is(event)).count()
    }

    /// Returns how many datagrams a node refused for this reason.
    fn count(&self, n: usize, why: Refusal) -> u64 {
        self.nodes[n]
            .1
            .parts
            .base
            .cx
            .channel
            .refused
            .counts()
            .get(&format!("{why:?}").to_lowercase())
            .copied()
            .unwrap_or(0)
    }

    /// Returns everything that a datagram could change in a node, as text.
    fn state(&self, n: usize) -> String {
        let node = &self.nodes[n].1;
        let liveness: Vec<_> = (0..node.parts.base.cx.config.servers.len())
            .map(|server| {
                (
                    node.parts.base.members.view.get(server).clone(),
                    node.parts.base.gossip.facts.of(server).clone(),
                )
            })
            .collect();
        let sessions: Vec<_> = (0..liveness.len())
            .map(|server| node.parts.base.cx.channel.sessions.live_session(server))
            .collect();
        let cases: Vec<_> = node.parts.base.members.cases.keys().collect();
        format!(
            "{liveness:?} {sessions:?} {cases:?} {:?} {}",
            node.parts.base.members.swim.poll_timeout(),
            node.parts.base.cx.generation
        )
    }

    fn unopened(&self) -> u64 {
        let each = |n| self.count(n, Refusal::Cluster) + self.count(n, Refusal::Seal);
        (0..self.nodes.len()).map(each).sum()
    }

    fn verdicts(&self) -> usize {
        let is = |event: &Event| matches!(event, Event::BallotCast { .. } | Event::MemberDown { .. });
        self.events.iter().filter(|(_, event)| is(event)).count()
    }
}

fn addr(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

const SECOND: Duration = Duration::from_secs(1);

const MILLI: Duration = Duration::from_millis(1);

const MAX_DELAY: Duration = Duration::from_millis(50);

/// "Recorded last week, replayed after a restart": fault matrix row 50.
#[test]
fn what_was_recorded_before_a_restart_changes_nothing() {
    let mut lan = RecordedLan::new("abc");
    let recorded: Vec<_> = lan.record.iter().filter(|packet| packet.to == lan.nodes[1].0).cloned().collect();
    assert!(recorded.len() > 20 && recorded.iter().any(|packet| packet.stream.is_some()));
    lan.now += Duration::from_secs(7 * 24 * 3600);
    lan.restart(1, 77);
    let before = lan.state(1);
    for packet in &recorded {
        lan.receive(1, packet);
        for answer in std::mem::take(&mut lan.air) {
            assert!(answer.to == lan.nodes[0].0 || answer.to == lan.nodes[2].0);
            assert!(answer.data.len() <= packet.data.len());
        }
        lan.now += Duration::from_millis(15);
    }
    assert_eq!(lan.state(1), before);
    assert_eq!(lan.count(1, Refusal::Session), recorded.iter().filter(|p| p.stream.is_none()).count() as u64);
    // The same packets are replayed once more beside the real ones. The nodes still find each
    // other.
    lan.air.extend(recorded);
    lan.run(SECOND);
    assert!(lan.nodes[1].1.parts.base.members.view.iter().all(|record| record.life == Liveness::Up));
}

/// Neither packets of old sessions nor recorded ones of the live session can end the live session.
#[test]
fn a_replay_of_former_generations_leaves_the_live_session_alone() {
    let mut lan = RecordedLan::new("abc");
    for run in 0..3 {
        lan.restart(1, 50 + run);
        lan.run(2 * SECOND);
    }
    let from_b: Vec<_> = lan
        .record
        .iter()
        .filter(|packet| packet.from == lan.nodes[1].0 && packet.to == lan.nodes[0].0)
        .cloned()
        .collect();
    let before = lan.state(0);
    let replays = lan.count(0, Refusal::Replay);
    for packet in &from_b {
        lan.receive(0, packet);
    }
    lan.air.clear();
    assert_eq!(lan.state(0), before);
    assert!(lan.count(0, Refusal::Replay) > replays, "its own packets are seen by the window");
    lan.run(SECOND);
    assert_eq!(lan.state(0).split('[').next(), before.split('[').next());
    assert!(
        lan.duplicates(0) == 0
            && lan.nodes[0].1.parts.base.members.view.iter().all(|record| record.life == Liveness::Up)
    );
}

/// A start costs one round trip more than it would without the challenge.
#[test]
fn a_start_costs_one_round_trip_more() {
    let mut lan = RecordedLan::new("abc");
    lan.run(Duration::from_millis(5));
    lan.restart(0, 99);
    lan.feed(0, Input::Timeout);
    let mut hops = 0;
    while lan.nodes[0].1.parts.base.members.view.get(1).life != Liveness::Up {
        lan.hop();
        hops += 1;
        assert!(hops <= 4, "greeting, challenge, proof with the greeting again, answer");
    }
    assert_eq!(lan.nodes[1].1.parts.base.members.view.get(0).generation, 99);
}

/// A sender that has not proven itself gets no answer that is longer than its packet. Only a
/// challenge goes to a source address that is not in the config, and only rarely.
#[test]
fn answers_to_the_unproven_are_no_longer_than_what_was_sent() {
    let mut lan = RecordedLan::new("abc");
    let recorded: Vec<_> = lan.record.iter().filter(|packet| packet.to == lan.nodes[1].0).cloned().collect();
    lan.restart(1, 66);
    let mut rng = StdRng::seed_from_u64(4);
    let (mut answers, mut elsewhere) = (0, 0);
    for round in 0..20_000u32 {
        let mut packet = recorded[rng.random_range(0..recorded.len())].clone();
        packet.stream = packet.stream.filter(|_| round % 2 == 0);
        if rng.random_bool(0.3) {
            packet.from = SocketAddr::from((rng.random::<[u8; 4]>(), rng.random()));
        }
        match rng.random_range(0..4) {
            0 => {
                let at = rng.random_range(0..packet.data.len());
                packet.data[at] ^= 1 << rng.random_range(0..8);
            }
            1 => packet.data.truncate(rng.random_range(0..=packet.data.len())),
            2 => packet.data.resize(rng.random_range(0..2_000), rng.random()),
            _ => {}
        }
        lan.now += Duration::from_millis(rng.random_range(0..30));
        lan.receive(1, &packet);
        let out: usize = lan.air.iter().map(|answer| answer.data.len()).sum();
        assert!(out <= packet.data.len(), "{out} bytes for {}", packet.data.len());
        // An empty frame only says that a datagram has arrived by TCP.
        for answer in lan.air.drain(..).filter(|answer| !answer.data.is_empty()) {
            answers += 1;
            let known = answer.to == lan.nodes[0].0 || answer.to == lan.nodes[2].0;
            assert!(known || (answer.to == packet.from && answer.data.len() == limits::MIN_DATAGRAM_LEN));
            elsewhere += usize::from(!known);
        }
    }
    assert!(answers > 1_000, "{answers} answers");
    assert!(elsewhere > 100);
    assert!(
        lan.nodes[1].1.parts.base.members.view.iter().filter(|record| record.life == Liveness::Up).count()
            <= 1
    );
}

/// A flood in which everything but the seal is right costs a bounded number of decryptions, and
/// does not keep the real sender from being heard.
#[test]
fn a_flood_spends_its_own_budget() {
    let mut lan = RecordedLan::new("abc");
    let (b, stranger) = (lan.nodes[1].0, addr("198.51.100.9:2200"));
    let mut rng = StdRng::seed_from_u64(5);
    let real = lan.record.iter().rev().find(|p| p.from == b && p.to == lan.nodes[0].0).expect("one").clone();
    // After a restart, the receiver does not know the counters of that datagram.
    lan.restart(0, 9);
    for n in 0..50_000 {
        let mut forged = real.data.clone();
        rng.fill(&mut forged[HEADER_LEN..]);
        let from = if n % 2 == 0 { b } else { stranger };
        lan.feed(0, Input::Datagram { from, data: &forged });
    }
    assert_eq!(lan.count(0, Refusal::Seal), 2 * u64::from(limits::DECRYPT_BURST));
    assert_eq!(lan.count(0, Refusal::Budget), 50_000 - 2 * u64::from(limits::DECRYPT_BURST));
    let datagrams = lan.air.len();
    lan.feed(0, Input::Timeout);
    lan.run(3 * SECOND);
    assert!(
        datagrams == 0
            && lan.nodes[0].1.parts.base.members.view.iter().all(|record| record.life == Liveness::Up)
    );
    let events = lan.events.iter().filter(|(n, event)| *n == 0 && matches!(event, Event::Refused { .. }));
    assert!(events.count() < 20, "refusals are counted, not reported one by one");
}

/// An eavesdropper can copy the header of a live session, or whole datagrams. Neither keeps the
/// real sender from being heard.
#[test]
fn a_listener_spends_nobodys_budget() {
    let mut lan = RecordedLan::new("abc");
    let (from, to) = (lan.nodes[0].0, lan.nodes[1].0);
    let captured =
        lan.record.iter().rfind(|packet| (packet.from, packet.to) == (from, to) && packet.stream.is_none());
    let captured = captured.expect("they speak").clone();
    for counter in 0..50_000u64 {
        let mut forged = captured.clone();
        if counter % 2 == 0 {
            forged.data[16..24].copy_from_slice(&(1_000_000 + counter).to_be_bytes());
        }
        lan.receive(1, &forged);
    }
    assert_eq!((lan.count(1, Refusal::Cluster), lan.count(1, Refusal::Replay)), (25_000, 25_000));
    assert_eq!(lan.count(1, Refusal::Budget), 0);
    let before = lan.nodes[1].1.parts.base.members.last_heard(0);
    lan.now += MILLI;
    lan.feed(0, Input::Command { asker: 5, command: Command::Drain { server: "c".to_owned() } });
    lan.hop();
    assert!(lan.nodes[1].1.parts.base.members.last_heard(0) > before);
}

/// The servers get a new key file one after the other, as config management does it.
#[test]
fn a_new_key_in_the_file_cuts_nobody_off() {
    let mut lan = RecordedLan::new("abc");
    for n in 0..3 {
        let config = Config { key: ClusterKey([9; 32]), ..lan.nodes[n].1.config().clone() };
        let keys = lan.stored.get(&n).cloned();
        assert!(keys.is_some(), "it is known which key the config had");
        let seed = 90 + u8::try_from(n).expect("few");
        let start = Start { generation: seed.into(), seed: [seed; 32], keys };
        lan.nodes[n].1 = Node::new(Arc::new(config), start, lan.now);
        lan.feed(n, Input::Timeout);
        lan.run(3 * SECOND);
        assert!(lan.nodes.iter().all(|(_, node)| node.parts.base.members.view.all_up()), "{n}");
    }
}

/// A machine that continues from a snapshot also continues its old counters, so all others refuse
/// its datagrams as replays.
#[test]
fn a_resumed_snapshot_is_accepted_again() {
    let mut lan = RecordedLan::new("abc");
    // These are more datagrams than the window of a session has counters.
    lan.run(150 * SECOND);
    lan.nodes[0].1.parts.base.cx.channel.seals.rewind();
    lan.run(2 * SECOND);
    assert!(!lan.nodes[0].1.has_quorum() && !lan.nodes[1].1.parts.base.members.view.is_up(0));
    lan.run(10 * SECOND);
    assert!(lan.nodes[0].1.has_quorum() && lan.nodes[1].1.parts.base.members.view.is_up(0));
    assert!(lan.refused.is_empty());
}

/// A server that restarts at another address is no second daemon beside its earlier generation.
#[test]
fn a_server_may_restart_at_another_address() {
    let mut lan = RecordedLan::new("abc");
    let elsewhere = addr("127.0.0.1:2998");
    let mut config = testing::config("abc", "a");
    config.servers[0].addr = elsewhere;
    lan.now += MILLI;
    lan.nodes[0] = (elsewhere, node(config, 60, lan.now));
    lan.feed(0, Input::Timeout);
    lan.run(12 * SECOND);
    assert!(lan.refused.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    for (_, node) in &lan.nodes {
        assert!(node.parts.base.members.view.all_up());
        assert!(node.status(lan.now).members[0].address == "127.0.0.1:2998");
    }
}

/// A NAT rule gives all datagrams of one server another source port. All servers hear each other,
/// and a hint names the port.
#[test]
fn a_rewritten_port_is_heard_and_named() {
    let mut lan = RecordedLan::empty();
    let inside = testing::config("abc", "a").my().addr;
    lan.nat = Some((inside, SocketAddr::new(inside.ip(), 50123)));
    for id in ["a", "b", "c"] {
        lan.add(testing::config("abc", id), None);
    }
    lan.run(5 * SECOND);
    for (_, node) in &lan.nodes {
        assert!(node.parts.base.members.view.iter().all(|record| record.life == Liveness::Up));
    }
    assert!(lan.refused.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    let hints = lan.nodes[1].1.status(lan.now).hints;
    let named = format!(
        "messages from server a are accepted, but come from port 50123 instead of port {}",
        inside.port()
    );
    assert!(matches!(&hints[..], [one] if one.starts_with(&named)), "{hints:?}");
}

/// A port forward delivers datagrams to another port than the one that they were sealed for.
#[test]
fn the_address_that_datagrams_were_sealed_for_is_found() {
    let mut lan = RecordedLan::new("abc");
    let (b, here) = (lan.nodes[1].0, lan.nodes[0].0);
    lan.nodes.truncate(1);
    lan.air.clear();
    // The next datagrams of b come later than the last one that was opened.
    lan.now += MILLI;
    let mut seals = {
        let config = Arc::new(testing::config("abc", "b"));
        PacketSealer::new(Arc::clone(&config), KeyRing::new(config.key.clone()), 9)
    };
    for random in 0..100 {
        let data = seals.seal(SocketAddr::new(here.ip(), 40_000), WIRE_VERSION, 0, &[0; 40], random);
        lan.feed(0, Input::Datagram { from: b, data: &data });
    }
    let hints = lan.nodes[0].1.status(lan.now).hints;
    let named = format!("were sent to port 40000 but arrived on port {}", here.port());
    assert!(hints.iter().any(|hint| hint.contains(&named)), "{hints:?}");
}

/// One member may belong to a copy of the cluster with the same key and ids. Its report alone must
/// not stop a server that others accept.
#[test]
fn the_report_of_one_member_stops_no_server_that_others_accept() {
    let mut lan = RecordedLan::new("abc");
    let other = addr("127.0.0.1:2999");
    let node = &mut lan.nodes[0].1;
    let notice = DuplicateNotice { session: 1, known_ms: 1_000_000, other };
    node.parts.base.members.on_duplicate(&mut node.parts.base.cx, 1, other, notice);
    assert!(!node.is_leaving(), "c accepts it");
    node.parts.base.members.on_duplicate(&mut node.parts.base.cx, 2, other, notice);
    assert!(node.is_leaving(), "nobody does");
}

/// Fault matrix row 33, at another address: the second daemon takes nothing and reports the reason.
#[test]
fn a_second_daemon_gives_way() {
    let mut lan = RecordedLan::new("abc");
    let before: Vec<_> = (1..3).map(|n| lan.state(n)).collect();
    let elsewhere = addr("127.0.0.1:2999");
    let mut config = testing::config("abc", "a");
    config.systems[0].items = testing::items(3);
    config.servers[0].addr = elsewhere;
    let second = lan.add(config, None);
    lan.run(SECOND);
    assert_eq!(lan.refused, [(second, lan.nodes[0].0)]);
    assert!(
        [second, 0, 1].iter().all(|n| lan.duplicates(*n) == 1),
        "both daemons report it, and so does a server that hears both"
    );
    assert!(!lan.nodes[second].1.parts.base.members.ever_had_quorum);
    for (n, before) in (1..3).zip(before) {
        let (was, is) = (before.split_once('[').expect("liveness"), lan.state(n));
        assert_eq!(Some(was.0), is.split('[').next());
        assert_eq!(lan.nodes[n].1.parts.base.members.view.get(0).generation, 1, "the first keeps all");
    }
    for n in [0, 1] {
        let hints = lan.nodes[n].1.status(lan.now).hints;
        assert!(hints.iter().any(|hint| hint.contains("daemons are running at both 127.0.0.1:2999")));
    }

    // The second daemon is silent from then on, and the hint disappears.
    lan.nodes.truncate(3);
    lan.run(70 * SECOND);
    assert_eq!(lan.nodes[1].1.status(lan.now).hints, Vec::<String>::new());
}

/// An eavesdropper without the key copies everything that a server sends, is faster than the
/// network, and forwards the answers. The others must not take the server for a second daemon, and
/// it must not believe that it is one.
#[test]
fn a_copy_is_no_second_daemon() {
    let mut lan = RecordedLan::new("abc");
    let (own, copier) = (lan.nodes[0].0, addr("198.51.100.1:9"));
    let old: Vec<_> =
        lan.record.iter().filter(|packet| packet.from == own && packet.stream.is_none()).cloned().collect();
    lan.restart(0, 50);
    lan.feed(0, Input::Timeout);
    let copies = |lan: &mut RecordedLan, packets: &[Packet]| {
        for packet in packets.iter().filter(|packet| packet.from == own && packet.stream.is_none()) {
            lan.air.push_front(Packet { from: copier, ..packet.clone() });
        }
    };
    copies(&mut lan, &old);
    let mut answers = 0;
    for _ in 0..12 {
        let in_flight: Vec<_> = lan.air.iter().cloned().collect();
        copies(&mut lan, &in_flight);
        for packet in lan.air.iter_mut().filter(|packet| packet.to == copier) {
            (packet.from, packet.to) = (copier, own);
            answers += 1;
        }
        lan.hop();
    }
    assert!(answers > 0, "he is answered");
    lan.run(SECOND);
    assert!(lan.refused.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    for n in 1..3 {
        assert_eq!(lan.nodes[n].1.parts.base.members.view.get(0).generation, 50);
        assert_eq!(lan.nodes[n].1.status(lan.now).hints, Vec::<String>::new());
    }
}

/// Two daemons with one id also share an address, like two hosts with the same IP address. The one
/// that proves itself again after the other did was first.
#[test]
fn two_that_share_an_address_are_told_apart() {
    let mut lan = RecordedLan::new("abc");
    let at = lan.nodes[0].0;
    // Neighbours learn the MAC address of the second host, and later that of the first one again.
    let first = std::mem::replace(&mut lan.nodes[0].1, node(testing::config("abc", "a"), 9, lan.now));
    lan.feed(0, Input::Timeout);
    lan.run(Duration::from_millis(20));
    assert_eq!(
        lan.nodes[1].1.parts.base.members.view.get(0).generation,
        9,
        "for all they know it was restarted"
    );
    let second = std::mem::replace(&mut lan.nodes[0].1, first);
    lan.run(SECOND);
    assert_eq!(lan.duplicates(1), 1);
    lan.nodes.push((at, second));
    lan.air.clear();
    // Everything that the second daemon sends from here on is answered by a challenge, and its
    // proof by a report of the first one. Both daemons receive these answers.
    lan.feed(3, Input::Timeout);
    for _ in 0..2 {
        for packet in std::mem::take(&mut lan.air) {
            if let Some(n) = (1..3).find(|n| lan.nodes[*n].0 == packet.to) {
                lan.receive(n, &packet);
            }
        }
        for answer in std::mem::take(&mut lan.air) {
            lan.receive(3, &answer);
            lan.receive(0, &answer);
        }
    }
    assert!(lan.refused.iter().any(|(n, _)| *n == 3), "the younger gives way though it had joined");
    assert!(lan.refused.iter().all(|(n, _)| *n == 3), "the older does not");
    lan.nodes.truncate(3);
    lan.run(8 * SECOND);
    assert!(lan.nodes[1].1.parts.base.members.view.is_up(0), "the first is back");
    assert!(lan.nodes[0].1.parts.base.cx.generation > 9);
}

/// A stream of an unknown session is answered by a challenge, and the request is repeated.
#[test]
fn a_refused_stream_is_asked_again() {
    let mut lan = RecordedLan::new("abc");
    lan.restart(1, 88);
    let now = lan.now;
    let node = &mut lan.nodes[0].1;
    node.parts.base.gossip.sync.reset_first_contact();
    node.parts.base.cx.now = now + 10 * SECOND;
    node.parts.base.gossip.request_state(&mut node.parts.base.cx, &node.parts.base.members, 1);
    lan.now += 10 * SECOND;
    // The node sends the request with the next input.
    lan.feed(0, Input::Unreachable { addr: addr("192.0.2.99:1") });
    assert!(lan.air.iter().any(|packet| packet.stream.is_some()));
    lan.hop();
    assert!(lan.air.iter().all(|packet| packet.stream.is_none()), "no answer but a challenge");
    let mut asked = 0;
    for _ in 0..6 {
        asked += lan.air.iter().filter(|packet| packet.stream == Some((0, false))).count();
        lan.hop();
    }
    assert!(asked >= 1, "asked again as soon as the session is known");
}

/// Fault matrix row 36: datagrams under another key are dropped and counted, and both sides show a
/// hint as long as they arrive.
#[test]
fn a_wrong_key_is_hinted_at() {
    let mut lan = RecordedLan::new("abc");
    let mut config = testing::config("abcd", "d");
    config.key = ClusterKey([8; 32]);
    for n in 0..3 {
        let letter = char::from(b'a' + u8::try_from(n).expect("few"));
        lan.nodes[n].1 = node(testing::config("abcd", &letter.to_string()), 20, lan.now);
    }
    lan.air.clear();
    let d = lan.add(config, None);
    lan.run(2 * SECOND);
    let hints = lan.nodes[0].1.status(lan.now).hints;
    assert_eq!(
        hints,
        [
            "datagrams from 127.0.0.1 (server d) cannot be decrypted: key or cluster_id mismatch; copy the key \
          file of a working server to the servers with a different key, and restart them. In a new \
          cluster, copy it from any server"
        ]
    );
    assert_eq!(lan.nodes[d].1.status(lan.now).hints.len(), 3, "and on the other side");
    assert!(lan.count(0, Refusal::Cluster) > 2);
    lan.nodes.truncate(3);
    lan.run(65 * SECOND);
    let hints = lan.nodes[0].1.status(lan.now).hints;
    assert!(hints.len() == 1 && hints[0].starts_with("d does not answer. Start it"), "{hints:?}");
}

/// Every kind of refusal occurs, and each check comes before the work of the next one.
#[test]
fn refusals_come_in_the_order_of_the_work() {
    let mut lan = RecordedLan::new("abc");
    let b = lan.nodes[1].0;
    let real = lan.record.iter().rev().find(|p| p.from == b && p.to == lan.nodes[0].0).expect("one").clone();
    let mut fresh = lan.nodes[1].1.parts.seal_for(0, Vec::new());
    fresh[HEADER_LEN] ^= 0x55;
    let stranger = Arc::new(testing::config("abcx", "x"));
    let mut stranger = PacketSealer::new(Arc::clone(&stranger), KeyRing::new(stranger.key.clone()), 9);
    let stranger = stranger.seal(lan.nodes[0].0, WIRE_VERSION, 0, &[0; 40], 1);
    let mut seen = BTreeMap::new();
    let mut send = |data: &[u8]| {
        let before = lan.nodes[0].1.parts.base.cx.channel.refused.counts();
        lan.feed(0, Input::Datagram { from: b, data });
        let after = lan.nodes[0].1.parts.base.cx.channel.refused.counts();
        let why = after.into_iter().find(|(why, count)| before.get(why) != Some(count)).expect("refused").0;
        *seen.entry(why.clone()).or_insert(0) += 1;
        why
    };
    let changed = |at: usize| {
        let mut data = real.data.clone();
        data[at] ^= 0x55;
        data
    };
    assert_eq!(send(&real.data[..limits::MIN_DATAGRAM_LEN - 1]), "length");
    assert_eq!(send(&[0xF1; 1201]), "length");
    assert_eq!(send(&changed(0)), "version");
    assert_eq!(send(&changed(1)), "cluster");
    assert_eq!(send(&changed(4)), "cluster");
    assert_eq!(send(&changed(8)), "cluster", "nobody else makes a header");
    assert_eq!(send(&stranger), "sender");
    assert_eq!(send(&real.data), "replay");
    assert_eq!(send(&changed(HEADER_LEN)), "replay", "the window is asked before the cipher");
    assert_eq!(send(&fresh), "seal");
}

const NEW: ClusterKey = ClusterKey([42; 32]);

/// In a rolling upgrade, a server that knows the next version speaks the old one until all voters
/// know the next one.
#[test]
fn a_rolling_upgrade_loses_nothing() {
    let mut lan = RecordedLan::new("abc");
    let versions = |lan: &RecordedLan| {
        let tail = lan.record.iter().rev().take(30);
        tail.map(|packet| packet.data[0]).collect::<std::collections::BTreeSet<_>>()
    };
    for n in 0..3 {
        assert_eq!(versions(&lan), [0xF1].into(), "before {n} is upgraded");
        lan.restart(n, u8::try_from(40 + n).expect("few"));
        lan.nodes[n].1.speak_next_version();
        lan.feed(n, Input::Timeout);
        lan.run(3 * SECOND);
        assert!(lan.nodes.iter().all(|(_, node)| node.parts.base.members.has_quorum
            && node.parts.base.members.view.iter().all(|r| r.life == Liveness::Up)));
    }
    lan.run(3 * SECOND);
    assert_eq!(versions(&lan), [0xF2].into());
    assert_eq!(lan.verdicts(), 0);
    assert_eq!((0..3).map(|n| lan.count(n, Refusal::Version)).sum::<u64>(), 0);
    // After a downgrade, a server that speaks only the old version is understood, and all others
    // speak it again.
    lan.restart(1, 60);
    lan.feed(1, Input::Timeout);
    lan.run(3 * SECOND);
    assert_eq!(versions(&lan), [0xF1].into());
    assert_eq!(lan.verdicts(), 0);
}

fn fact(key: &str, value: Option<&str>) -> Command {
    Command::SetFact { key: key.into(), value: value.map(Into::into) }
}

fn active(active: bool, reason: &str) -> Command {
    Command::SetActive { active, reason: reason.into() }
}

#[test]
fn script_facts_reach_all_servers_despite_loss() {
    let mut lan = RecordedLan::new("abc");
    let (a, c) = (lan.nodes[0].0, lan.nodes[2].0);
    lan.cut.push((a, c));
    lan.command(0, fact("load", Some("0.5"))).expect("accepted");
    lan.command(0, fact("gone", Some("1"))).expect("accepted");
    lan.command(0, fact("gone", None)).expect("accepted");
    lan.command(0, active(false, "disk full")).expect("accepted");
    assert_eq!(lan.command(0, active(false, "disk full")).expect("accepted"), "unchanged");
    // With its digests, b passes on the script facts that c missed.
    lan.run(10 * SECOND);
    for n in 0..3 {
        let node = &lan.nodes[n].1;
        assert_eq!(
            node.parts.base.gossip.script_facts(&node.parts.base.members, 0),
            [("load".to_owned(), "0.5".to_owned())].into(),
            "at {n}"
        );
        assert_eq!(
            node.parts.base.gossip.inactive_reasons(&node.parts.base.members, 0),
            ["disk full"],
            "at {n}"
        );
        assert!(
            node.parts.base.gossip.is_inactive(&node.parts.base.members, 0)
                && !node.parts.base.gossip.is_inactive(&node.parts.base.members, 1),
            "at {n}"
        );
    }
    let event = Event::Inactive { server: 0, reason: "disk full".into(), inactive: true };
    assert_eq!(lan.events.iter().filter(|(n, e)| *n == 2 && *e == event).count(), 1);
    lan.cut.clear();
    lan.command(0, active(true, "disk full")).expect("accepted");
    lan.run(SECOND);
    assert!((0..3).all(|n| !lan.nodes[n].1.is_inactive(0)));
}

#[test]
fn facts_of_the_daemon_make_room_for_script_facts() {
    let mut lan = RecordedLan::new("ab");
    let long = "x".repeat(limits::MAX_SCRIPT_FACTS_LEN / 2);
    lan.command(0, fact(PROBLEMS_FACT, Some(&long))).expect("there is room");
    lan.command(0, fact("a", Some(&long[..200]))).expect("there is room");
    lan.command(0, fact("b", Some(&long))).expect("room is made");
    assert!(lan.command(0, fact(PROBLEMS_FACT, Some(&long))).is_err(), "scripts keep theirs");
    lan.run(SECOND);
    let facts = |lan: &RecordedLan| {
        lan.nodes[1].1.status(lan.now).members[0].facts.keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(facts(&lan), ["a", "b"]);
}

#[test]
fn script_facts_of_an_earlier_generation_are_void() {
    let mut lan = RecordedLan::new("abc");
    lan.command(0, active(false, "disk")).expect("accepted");
    lan.command(0, fact("x", Some("1"))).expect("accepted");
    lan.run(SECOND);
    assert!(lan.nodes[1].1.is_inactive(0));
    lan.restart(0, 9);
    lan.feed(0, Input::Timeout);
    lan.run(5 * SECOND);
    for n in 0..3 {
        assert!(!lan.nodes[n].1.is_inactive(0), "at {n}");
        assert!(script_facts_of_first(&lan.nodes[n].1).is_empty(), "at {n}");
    }
}

#[test]
fn script_facts_have_limits() {
    let mut lan = RecordedLan::new("abc");
    for name in ["", "a\nb", "ä", &"x".repeat(limits::MAX_SCRIPT_FACT_NAME_LEN + 1)] {
        let error = lan.command(0, fact(name, Some("1"))).expect_err("no name");
        assert!(error.contains("is not a valid name"), "{error}");
    }
    for n in 0..limits::MAX_SCRIPT_FACTS {
        lan.command(0, fact(&n.to_string(), Some("1"))).expect("accepted");
    }
    assert!(lan.command(0, fact("one more", Some("1"))).is_err());
    assert!(lan.command(0, fact("0", Some(&"x".repeat(limits::MAX_SCRIPT_FACTS_LEN)))).is_err());
    assert_eq!(
        script_facts_of_first(&lan.nodes[0].1).len(),
        limits::MAX_SCRIPT_FACTS,
        "what was refused changes nothing"
    );
    // The longest script facts that are allowed fit into one datagram.
    let rest = limits::MAX_SCRIPT_FACTS_LEN
        - script_facts_of_first(&lan.nodes[0].1).iter().map(|(k, v)| k.len() + v.len() + 4).sum::<usize>();
    lan.command(0, fact("0", Some(&"x".repeat(rest + 1)))).expect("accepted");
    lan.run(SECOND);
    assert_eq!(script_facts_of_first(&lan.nodes[2].1).len(), limits::MAX_SCRIPT_FACTS);
}

/// Returns the facts that the first server published, as this node knows them.
fn script_facts_of_first(node: &Node) -> std::collections::BTreeMap<String, String> {
    node.parts.base.gossip.script_facts(&node.parts.base.members, 0)
}
