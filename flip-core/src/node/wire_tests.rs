//! Tests of whole nodes with recorded, forged and foreign datagrams, which must not change
//! anything.

mod keys;
mod names;
mod paths;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::event::{Event, Refusal};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{ClusterKey, Config, default_key};
use crate::interface::{Input, StopReason};
use crate::io::Command;
use crate::node::Node;
use crate::report::status::PROBLEMS_FACT;
use crate::rules::view::Liveness;
use crate::testing;
use crate::testing::cluster::{Packet, PacketKind, SECOND, TestCluster};
use crate::wire::message::DuplicateNotice;
use crate::wire::ring::{KeyRing, key_id};
use crate::wire::seal::{HEADER_LEN, PacketSealer, WIRE_VERSION};

/// Returns a network without nodes, which uses the real cipher.
fn empty_lan() -> TestCluster {
    let mut lan = TestCluster::from_configs([]);
    testing::use_real_seal();
    lan.now = Time::from_millis(1_000_000);
    lan
}

/// Starts one node for each letter, and waits until they know each other.
fn lan_of(ids: &str) -> TestCluster {
    let mut lan = empty_lan();
    for id in ids.chars() {
        lan.add_node(testing::config(ids, &id.to_string()));
    }
    lan.run(2 * SECOND);
    assert!(lan.all_up());
    lan
}

impl TestCluster {
    /// Replaces a node by another generation of it, which has sent nothing yet.
    fn restore_as(&mut self, n: usize, generation: u64) {
        self.machines[n].disk.generation = Some(generation - 1);
        self.restore(n);
        self.tap.in_flight.clear();
    }

    fn duplicates(&self, n: usize) -> usize {
        let is = |event: &Event| matches!(event, Event::DuplicateId { .. });
        self.events.iter().filter(|(at, event)| *at == n && is(event)).count()
    }

    /// Returns how many datagrams a node refused for this reason.
    fn count(&self, n: usize, why: Refusal) -> u64 {
        let counts = self[n].parts.base.cx.channel.refused.counts();
        counts.get(&format!("{why:?}").to_lowercase()).copied().unwrap_or(0)
    }

    /// Returns everything that a datagram could change in a node, as text.
    fn wire_state(&self, n: usize) -> String {
        let node = &self[n];
        let liveness: Vec<_> = (0..node.parts.base.cx.config.servers.len())
            .map(|server| (node.view().get(server).clone(), node.parts.base.gossip.facts.of(server).clone()))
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
        (0..self.hosts.len()).map(each).sum()
    }

    fn verdicts(&self) -> usize {
        let is = |event: &Event| matches!(event, Event::BallotCast { .. } | Event::MemberDown { .. });
        self.events.iter().filter(|(_, event)| is(event)).count()
    }
}

fn addr(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

const MILLI: Duration = Duration::from_millis(1);

const MAX_DELAY: Duration = Duration::from_millis(50);

/// "Recorded last week, replayed after a restart": fault matrix row 50.
#[test]
fn what_was_recorded_before_a_restart_changes_nothing() {
    let mut lan = lan_of("abc");
    let recorded: Vec<_> = lan.tap.record.iter().filter(|packet| packet.to == lan.addr(1)).cloned().collect();
    assert!(recorded.len() > 20 && recorded.iter().any(|packet| !packet.is_datagram()));
    lan.now += Duration::from_secs(7 * 24 * 3600);
    lan.restore_as(1, 77);
    let before = lan.wire_state(1);
    for packet in &recorded {
        lan.receive(1, packet);
        for answer in std::mem::take(&mut lan.tap.in_flight) {
            assert!(answer.to == lan.addr(0) || answer.to == lan.addr(2));
            assert!(answer.data.len() <= packet.data.len());
        }
        lan.now += Duration::from_millis(15);
    }
    assert_eq!(lan.wire_state(1), before);
    assert_eq!(lan.count(1, Refusal::Session), recorded.iter().filter(|p| p.is_datagram()).count() as u64);
    // The same packets are replayed once more beside the real ones. The nodes still find each
    // other.
    lan.tap.in_flight.extend(recorded);
    lan.run(SECOND);
    assert!(lan[1].view().all_up());
}

/// Neither packets of old sessions nor recorded ones of the live session can end the live session.
#[test]
fn a_replay_of_former_generations_leaves_the_live_session_alone() {
    let mut lan = lan_of("abc");
    for run in 0..3 {
        lan.restore_as(1, 50 + run);
        lan.run(2 * SECOND);
    }
    let from_b: Vec<_> = lan
        .tap
        .record
        .iter()
        .filter(|packet| packet.from == lan.addr(1) && packet.to == lan.addr(0))
        .cloned()
        .collect();
    let before = lan.wire_state(0);
    let replays = lan.count(0, Refusal::Replay);
    for packet in &from_b {
        lan.receive(0, packet);
    }
    lan.tap.in_flight.clear();
    assert_eq!(lan.wire_state(0), before);
    assert!(lan.count(0, Refusal::Replay) > replays, "its own packets are seen by the window");
    lan.run(SECOND);
    assert_eq!(lan.wire_state(0).split('[').next(), before.split('[').next());
    assert!(lan.duplicates(0) == 0 && lan[0].view().all_up());
}

/// A start costs one round trip more than it would without the challenge.
#[test]
fn a_start_costs_one_round_trip_more() {
    let mut lan = lan_of("abc");
    lan.run(Duration::from_millis(5));
    lan.restore_as(0, 99);
    lan.handle(0, Input::Timeout);
    let mut hops = 0;
    while lan[0].view().get(1).life != Liveness::Up {
        lan.hop();
        hops += 1;
        assert!(hops <= 4, "greeting, challenge, proof with the greeting again, answer");
    }
    assert_eq!(lan[1].view().get(0).generation, 99);
}

/// A sender that has not proven itself gets no answer that is longer than its packet. Only a
/// challenge goes to a source address that is not in the config, and only rarely.
#[test]
fn answers_to_the_unproven_are_no_longer_than_what_was_sent() {
    let mut lan = lan_of("abc");
    let recorded: Vec<_> = lan.tap.record.iter().filter(|packet| packet.to == lan.addr(1)).cloned().collect();
    lan.restore_as(1, 66);
    let mut rng = StdRng::seed_from_u64(4);
    let members = [lan.addr(0), lan.addr(2)];
    let (mut answers, mut elsewhere) = (0, 0);
    for round in 0..20_000u32 {
        let mut packet = recorded[rng.random_range(0..recorded.len())].clone();
        if round % 2 == 1 {
            packet.kind = PacketKind::Datagram;
        }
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
        let out: usize = lan.tap.in_flight.iter().map(|answer| answer.data.len()).sum();
        assert!(out <= packet.data.len(), "{out} bytes for {}", packet.data.len());
        // An empty frame only says that a datagram has arrived by TCP.
        for answer in lan.tap.in_flight.drain(..).filter(|answer| !answer.data.is_empty()) {
            answers += 1;
            let known = members.contains(&answer.to);
            assert!(known || (answer.to == packet.from && answer.data.len() == limits::MIN_DATAGRAM_LEN));
            elsewhere += usize::from(!known);
        }
    }
    assert!(answers > 1_000, "{answers} answers");
    assert!(elsewhere > 100);
    assert!(lan[1].view().iter().filter(|record| record.life == Liveness::Up).count() <= 1);
}

/// A flood in which everything but the seal is right costs a bounded number of decryptions, and
/// does not keep the real sender from being heard.
#[test]
fn a_flood_spends_its_own_budget() {
    let mut lan = lan_of("abc");
    let (b, stranger) = (lan.addr(1), addr("198.51.100.9:2200"));
    let mut rng = StdRng::seed_from_u64(5);
    let real = lan.tap.record.iter().rev().find(|p| p.from == b && p.to == lan.addr(0)).expect("one").clone();
    // After a restart, the receiver does not know the counters of that datagram.
    lan.restore_as(0, 9);
    for n in 0..50_000 {
        let mut forged = real.data.clone();
        rng.fill(&mut forged[HEADER_LEN..]);
        let from = if n % 2 == 0 { b } else { stranger };
        lan.handle(0, Input::Datagram { from, data: &forged });
    }
    assert_eq!(lan.count(0, Refusal::Seal), 2 * u64::from(limits::DECRYPT_BURST));
    assert_eq!(lan.count(0, Refusal::Budget), 50_000 - 2 * u64::from(limits::DECRYPT_BURST));
    let datagrams = lan.tap.in_flight.len();
    lan.handle(0, Input::Timeout);
    lan.run(3 * SECOND);
    assert!(datagrams == 0 && lan[0].view().all_up());
    let events = lan.events.iter().filter(|(n, event)| *n == 0 && matches!(event, Event::Refused { .. }));
    assert!(events.count() < 20, "refusals are counted, not reported one by one");
}

/// An eavesdropper can copy the header of a live session, or whole datagrams. Neither keeps the
/// real sender from being heard.
#[test]
fn a_listener_spends_nobodys_budget() {
    let mut lan = lan_of("abc");
    let (from, to) = (lan.addr(0), lan.addr(1));
    let captured =
        lan.tap.record.iter().rfind(|packet| (packet.from, packet.to) == (from, to) && packet.is_datagram());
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
    let before = lan[1].parts.base.members.last_heard(0);
    lan.now += MILLI;
    lan.handle(0, Input::Command { request: 5, command: Command::Drain { server: "c".to_owned() } });
    lan.hop();
    assert!(lan[1].parts.base.members.last_heard(0) > before);
}

/// The servers get a new key file one after the other, as config management does it.
#[test]
fn a_new_key_in_the_file_cuts_nobody_off() {
    let mut lan = lan_of("abc");
    for n in 0..3 {
        let config = Config { key: ClusterKey([9; 32]), ..Config::clone(lan[n].config()) };
        assert!(lan.machines[n].disk.keys.is_some(), "it is known which key the config had");
        lan.hosts[n].config = Some(config);
        lan.restore(n);
        lan.handle(n, Input::Timeout);
        lan.run(3 * SECOND);
        assert!(lan.all_up(), "{n}");
    }
}

/// A machine that continues from a snapshot also continues its old counters, so all others refuse
/// its datagrams as replays.
#[test]
fn a_resumed_snapshot_is_accepted_again() {
    let mut lan = lan_of("abc");
    // These are more datagrams than the window of a session has counters.
    lan.run(150 * SECOND);
    lan[0].parts.base.cx.channel.seals.rewind();
    lan.run(2 * SECOND);
    assert!(!lan[0].has_quorum() && !lan[1].view().is_up(0));
    lan.run(10 * SECOND);
    assert!(lan[0].has_quorum() && lan[1].view().is_up(0));
    assert!(lan.stops.is_empty());
}

/// A server that restarts at another address is no second daemon beside its earlier generation.
#[test]
fn a_server_may_restart_at_another_address() {
    let mut lan = lan_of("abc");
    let elsewhere = addr("127.0.0.1:2998");
    let mut config = testing::config("abc", "a");
    config.servers[0].addr = elsewhere;
    lan.now += MILLI;
    lan.hosts[0].config = Some(config);
    lan.restore_as(0, 60);
    lan.handle(0, Input::Timeout);
    lan.run(12 * SECOND);
    assert!(lan.stops.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    for node in lan.nodes() {
        assert!(node.view().all_up());
        assert!(node.status(lan.now).members[0].address == "127.0.0.1:2998");
    }
}

/// A NAT rule gives all datagrams of one server another source port. All servers hear each other,
/// and a hint names the port.
#[test]
fn a_rewritten_port_is_heard_and_named() {
    let mut lan = empty_lan();
    let inside = testing::config("abc", "a").my().addr;
    lan.tap.nat = Some((inside, SocketAddr::new(inside.ip(), 50123)));
    for id in ["a", "b", "c"] {
        lan.add_node(testing::config("abc", id));
    }
    lan.run(5 * SECOND);
    assert!(lan.all_up());
    assert!(lan.stops.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    let hints = lan.hints(1);
    let named = format!(
        "messages from server a are accepted, but come from port 50123 instead of port {}",
        inside.port()
    );
    assert!(matches!(&hints[..], [one] if one.starts_with(&named)), "{hints:?}");
}

/// A port forward delivers datagrams to another port than the one that they were sealed for.
#[test]
fn the_address_that_datagrams_were_sealed_for_is_found() {
    let mut lan = lan_of("abc");
    let (b, here) = (lan.addr(1), lan.addr(0));
    (1..3).for_each(|n| lan.power_off(n));
    lan.tap.in_flight.clear();
    // The next datagrams of b come later than the last one that was opened.
    lan.now += MILLI;
    let mut seals = {
        let config = Arc::new(testing::config("abc", "b"));
        PacketSealer::new(Arc::clone(&config), KeyRing::new(config.key.clone()), 9)
    };
    for random in 0..100 {
        let data = seals.seal(SocketAddr::new(here.ip(), 40_000), WIRE_VERSION, 0, &[0; 40], random);
        lan.handle(0, Input::Datagram { from: b, data: &data });
    }
    let hints = lan.hints(0);
    let named = format!("were sent to port 40000 but arrived on port {}", here.port());
    assert!(hints.iter().any(|hint| hint.contains(&named)), "{hints:?}");
}

/// One member may belong to a copy of the cluster with the same key and ids. Its report alone must
/// not stop a server that others accept.
#[test]
fn the_report_of_one_member_stops_no_server_that_others_accept() {
    let mut lan = lan_of("abc");
    let other = addr("127.0.0.1:2999");
    let node = &mut lan[0];
    let notice = DuplicateNotice { session: 1, known_ms: 1_000_000, other };
    node.parts.base.members.on_duplicate(&mut node.parts.base.cx, 1, other, notice);
    assert!(!node.is_leaving(), "c accepts it");
    node.parts.base.members.on_duplicate(&mut node.parts.base.cx, 2, other, notice);
    assert!(node.is_leaving(), "nobody does");
}

#[test]
fn a_report_from_an_unknown_address_begins_a_contest_only_if_the_member_is_not_at_the_known_one() {
    for has_moved in [false, true] {
        let mut lan = lan_of("abc");
        if has_moved {
            lan.cut_link(0, 1);
        }

        let notice = DuplicateNotice { session: 1, known_ms: 1, other: addr("127.0.0.1:1") };
        for _ in 0..2 {
            lan.run(5 * SECOND);
            let base = &mut lan[0].parts.base;
            base.members.on_duplicate(&mut base.cx, 1, addr("127.0.0.1:2999"), notice);
        }
        assert_eq!(lan[0].is_leaving(), has_moved);
    }
}

/// Fault matrix row 33, at another address: the second daemon takes nothing and reports the reason.
#[test]
fn a_second_daemon_gives_way() {
    let mut lan = lan_of("abc");
    let before: Vec<_> = (1..3).map(|n| lan.wire_state(n)).collect();
    let elsewhere = addr("127.0.0.1:2999");
    let mut config = testing::config("abc", "a");
    config.systems[0].items = testing::items(3);
    config.servers[0].addr = elsewhere;
    let second = lan.add_host(config);
    lan.restore_as(second, 4);
    lan.handle(second, Input::Timeout);
    lan.run(SECOND);
    assert_eq!(lan.stops, [(second, StopReason::Duplicate(lan.addr(0)))]);
    assert!(
        [second, 0, 1].iter().all(|n| lan.duplicates(*n) == 1),
        "both daemons report it, and so does a server that hears both"
    );
    assert!(!lan.events.iter().any(|(at, event)| *at == second && matches!(event, Event::QuorumSeen)));
    for (n, before) in (1..3).zip(before) {
        let (was, is) = (before.split_once('[').expect("liveness"), lan.wire_state(n));
        assert_eq!(Some(was.0), is.split('[').next());
        assert_eq!(lan[n].view().get(0).generation, 1, "the first keeps all");
    }
    for n in [0, 1] {
        let hints = lan.hints(n);
        assert!(hints.iter().any(|hint| hint.contains("daemons are running at both 127.0.0.1:2999")));
    }

    // The second daemon is silent from then on, and the hint disappears.
    lan.power_off(3);
    lan.run(70 * SECOND);
    assert_eq!(lan.hints(1), Vec::<String>::new());
}

/// An eavesdropper without the key copies everything that a server sends, is faster than the
/// network, and forwards the answers. The others must not take the server for a second daemon, and
/// it must not believe that it is one.
#[test]
fn a_copy_is_no_second_daemon() {
    let mut lan = lan_of("abc");
    let (own, copier) = (lan.addr(0), addr("198.51.100.1:9"));
    let old: Vec<_> =
        lan.tap.record.iter().filter(|packet| packet.from == own && packet.is_datagram()).cloned().collect();
    lan.restore_as(0, 50);
    lan.handle(0, Input::Timeout);
    let copies = |lan: &mut TestCluster, packets: &[Packet]| {
        for packet in packets.iter().filter(|packet| packet.from == own && packet.is_datagram()) {
            lan.tap.in_flight.push_front(Packet { from: copier, ..packet.clone() });
        }
    };
    copies(&mut lan, &old);
    let mut answers = 0;
    for _ in 0..12 {
        let in_flight: Vec<_> = lan.tap.in_flight.iter().cloned().collect();
        copies(&mut lan, &in_flight);
        for packet in lan.tap.in_flight.iter_mut().filter(|packet| packet.to == copier) {
            (packet.from, packet.to) = (copier, own);
            answers += 1;
        }
        lan.hop();
    }
    assert!(answers > 0, "he is answered");
    lan.run(SECOND);
    assert!(lan.stops.is_empty() && (0..3).all(|n| lan.duplicates(n) == 0), "{:?}", lan.events);
    for n in 1..3 {
        assert_eq!(lan[n].view().get(0).generation, 50);
        assert_eq!(lan.hints(n), Vec::<String>::new());
    }
}

/// Two daemons with one id also share an address, like two hosts with the same IP address. The one
/// that proves itself again after the other did was first.
#[test]
fn two_that_share_an_address_are_told_apart() {
    let mut lan = lan_of("abc");
    // Neighbours learn the MAC address of the second host, and later that of the first one again.
    lan.freeze(0);
    let second = lan.add_host(testing::config("abc", "a"));
    lan.restore_as(second, 9);
    lan.handle(second, Input::Timeout);
    lan.run(Duration::from_millis(20));
    assert_eq!(lan[1].view().get(0).generation, 9, "for all they know it was restarted");
    lan.freeze(second);
    lan.thaw(0);
    lan.run(SECOND);
    assert_eq!(lan.duplicates(1), 1);
    lan.tap.in_flight.clear();
    // Everything that the second daemon sends from here on is answered by a challenge, and its
    // proof by a report of the first one. Both daemons receive these answers.
    lan.handle(3, Input::Timeout);
    for _ in 0..2 {
        for packet in std::mem::take(&mut lan.tap.in_flight) {
            if let Some(n) = (1..3).find(|n| lan.addr(*n) == packet.to) {
                lan.receive(n, &packet);
            }
        }
        for answer in std::mem::take(&mut lan.tap.in_flight) {
            lan.receive(3, &answer);
            lan.receive(0, &answer);
        }
    }
    assert!(lan.stops.iter().any(|(n, _)| *n == 3), "the younger gives way though it had joined");
    assert!(lan.stops.iter().all(|(n, _)| *n == 3), "the older does not");
    lan.power_off(3);
    lan.run(8 * SECOND);
    assert!(lan[1].view().is_up(0), "the first is back");
    assert!(lan[0].parts.base.cx.generation > 9);
}

/// A stream of an unknown session is answered by a challenge, and the request is repeated.
#[test]
fn a_refused_stream_is_asked_again() {
    let mut lan = lan_of("abc");
    lan.restore_as(1, 88);
    let now = lan.now;
    let node = &mut lan[0];
    node.parts.base.gossip.sync.reset_first_contact();
    node.parts.base.cx.now = now + 10 * SECOND;
    node.parts.base.gossip.request_state(&mut node.parts.base.cx, &node.parts.base.members, 1);
    lan.now += 10 * SECOND;
    // The node sends the request with the next input.
    lan.handle(0, Input::Unreachable { addr: addr("192.0.2.99:1") });
    assert!(lan.tap.in_flight.iter().any(|packet| !packet.is_datagram()));
    lan.hop();
    assert!(lan.tap.in_flight.iter().all(Packet::is_datagram), "no answer but a challenge");
    let mut asked = 0;
    for _ in 0..6 {
        asked += lan.tap.in_flight.iter().filter(|packet| packet.sender == 0 && packet.is_request()).count();
        lan.hop();
    }
    assert!(asked >= 1, "asked again as soon as the session is known");
}

/// Fault matrix row 36: datagrams under another key are dropped and counted, and both sides show a
/// hint as long as they arrive.
#[test]
fn a_wrong_key_is_hinted_at() {
    let mut lan = lan_of("abc");
    let mut config = testing::config("abcd", "d");
    config.key = ClusterKey([8; 32]);
    for n in 0..3 {
        let letter = char::from(b'a' + u8::try_from(n).expect("few"));
        lan.hosts[n].config = Some(testing::config("abcd", &letter.to_string()));
        lan.restore_as(n, 20);
    }
    let d = lan.add_node(config);
    lan.run(2 * SECOND);
    let hints = lan.hints(0);
    assert_eq!(
        hints,
        [
            "datagrams from 127.0.0.1 (server d) cannot be decrypted: key or cluster_id mismatch; copy the key \
          file of a working server to the servers with a different key, and restart them. In a new \
          cluster, copy it from any server"
        ]
    );
    assert_eq!(lan.hints(d).len(), 3, "and on the other side");
    assert!(lan.count(0, Refusal::Cluster) > 2);
    lan.power_off(3);
    lan.run(65 * SECOND);
    let hints = lan.hints(0);
    assert!(hints.len() == 1 && hints[0].starts_with("d has not been seen yet. Start flip"), "{hints:?}");
}

/// Every kind of refusal occurs, and each check comes before the work of the next one.
#[test]
fn refusals_come_in_the_order_of_the_work() {
    let mut lan = lan_of("abc");
    let b = lan.addr(1);
    let real = lan.tap.record.iter().rev().find(|p| p.from == b && p.to == lan.addr(0)).expect("one").clone();
    let mut fresh = lan[1].parts.seal_for(0, Vec::new());
    fresh[HEADER_LEN] ^= 0x55;
    let stranger = Arc::new(testing::config("abcx", "x"));
    let mut stranger = PacketSealer::new(Arc::clone(&stranger), KeyRing::new(stranger.key.clone()), 9);
    let stranger = stranger.seal(lan.addr(0), WIRE_VERSION, 0, &[0; 40], 1);
    let mut seen = BTreeMap::new();
    let mut send = |data: &[u8]| {
        let before = lan[0].parts.base.cx.channel.refused.counts();
        lan.handle(0, Input::Datagram { from: b, data });
        let after = lan[0].parts.base.cx.channel.refused.counts();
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
    let mut lan = lan_of("abc");
    let versions = |lan: &TestCluster| {
        let tail = lan.tap.record.iter().rev().take(30);
        tail.map(|packet| packet.data[0]).collect::<std::collections::BTreeSet<_>>()
    };
    for n in 0..3 {
        assert_eq!(versions(&lan), [0xF1].into(), "before {n} is upgraded");
        lan.restore_as(n, 40 + n as u64);
        lan[n].speak_next_version();
        lan.handle(n, Input::Timeout);
        lan.run(3 * SECOND);
        assert!(lan.nodes().all(|node| node.has_quorum() && node.view().all_up()));
    }
    lan.run(3 * SECOND);
    assert_eq!(versions(&lan), [0xF2].into());
    assert_eq!(lan.verdicts(), 0);
    assert_eq!((0..3).map(|n| lan.count(n, Refusal::Version)).sum::<u64>(), 0);
    // After a downgrade, a server that speaks only the old version is understood, and all others
    // speak it again.
    lan.restore_as(1, 60);
    lan.handle(1, Input::Timeout);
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
    let mut lan = lan_of("abc");
    lan.cut_link(0, 2);
    lan.command(0, fact("load", Some("0.5"))).expect("accepted");
    lan.command(0, fact("gone", Some("1"))).expect("accepted");
    lan.command(0, fact("gone", None)).expect("accepted");
    lan.command(0, active(false, "disk full")).expect("accepted");
    assert_eq!(lan.command(0, active(false, "disk full")).expect("accepted"), "unchanged");
    // With its digests, b passes on the script facts that c missed.
    lan.run(10 * SECOND);
    for n in 0..3 {
        let node = &lan[n];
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
    lan.heal();
    lan.command(0, active(true, "disk full")).expect("accepted");
    lan.run(SECOND);
    assert!((0..3).all(|n| !lan[n].is_inactive(0)));
}

#[test]
fn facts_of_the_daemon_make_room_for_script_facts() {
    let mut lan = lan_of("ab");
    let long = "x".repeat(limits::MAX_SCRIPT_FACTS_LEN / 2);
    lan.command(0, fact(PROBLEMS_FACT, Some(&long))).expect("there is room");
    lan.command(0, fact("a", Some(&long[..200]))).expect("there is room");
    lan.command(0, fact("b", Some(&long))).expect("room is made");
    assert!(lan.command(0, fact(PROBLEMS_FACT, Some(&long))).is_err(), "scripts keep theirs");
    lan.run(SECOND);
    let facts =
        |lan: &TestCluster| lan[1].status(lan.now).members[0].facts.keys().cloned().collect::<Vec<_>>();
    assert_eq!(facts(&lan), ["a", "b"]);
}

#[test]
fn script_facts_of_an_earlier_generation_are_void() {
    let mut lan = lan_of("abc");
    lan.command(0, active(false, "disk")).expect("accepted");
    lan.command(0, fact("x", Some("1"))).expect("accepted");
    lan.run(SECOND);
    assert!(lan[1].is_inactive(0));
    lan.restore_as(0, 9);
    lan.handle(0, Input::Timeout);
    lan.run(5 * SECOND);
    for n in 0..3 {
        assert!(!lan[n].is_inactive(0), "at {n}");
        assert!(script_facts_of_first(&lan[n]).is_empty(), "at {n}");
    }
}

#[test]
fn script_facts_have_limits() {
    let mut lan = lan_of("abc");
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
        script_facts_of_first(&lan[0]).len(),
        limits::MAX_SCRIPT_FACTS,
        "what was refused changes nothing"
    );
    // The longest script facts that are allowed fit into one datagram.
    let rest = limits::MAX_SCRIPT_FACTS_LEN
        - script_facts_of_first(&lan[0]).iter().map(|(k, v)| k.len() + v.len() + 4).sum::<usize>();
    lan.command(0, fact("0", Some(&"x".repeat(rest + 1)))).expect("accepted");
    lan.run(SECOND);
    assert_eq!(script_facts_of_first(&lan[2]).len(), limits::MAX_SCRIPT_FACTS);
}

/// Returns the facts that the first server published, as this node knows them.
fn script_facts_of_first(node: &Node) -> std::collections::BTreeMap<String, String> {
    node.parts.base.gossip.script_facts(&node.parts.base.members, 0)
}
