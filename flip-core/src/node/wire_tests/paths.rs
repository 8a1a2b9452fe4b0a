//! Nodes with an address in each of two networks, of which one fails in different ways.

use std::net::SocketAddr;
use std::time::Duration;

use super::empty_lan;
use crate::interface::Input;
use crate::testing;
use crate::testing::cluster::{SECOND, TestCluster};

const IDS: &str = "abc";

/// The address of a node in one of the networks.
fn at(node: usize, network: u8) -> SocketAddr {
    ([127, 0, network, 1], 2200 + u16::try_from(node).expect("few")).into()
}

fn lan(networks: u8) -> TestCluster {
    let mut lan = empty_lan();
    for id in IDS.chars() {
        let mut config = testing::config(IDS, &id.to_string());
        for (node, server) in config.servers.iter_mut().enumerate() {
            server.more = (1..networks).map(|network| at(node, network)).collect();
        }
        lan.add_node(config);
    }
    lan.run(3 * SECOND);
    assert!(lan.all_up());
    lan
}

impl TestCluster {
    /// Loses this share of the datagrams from one node to another one in a network.
    fn lose(&mut self, from: usize, to: usize, network: u8, share: f64) {
        self.tap.link_loss.insert((at(from, network), at(to, network)), share);
    }

    /// Loses this share of all datagrams in a network.
    fn lose_all(&mut self, network: u8, share: f64) {
        for (from, to) in [(0, 1), (0, 2), (1, 2)] {
            self.lose(from, to, network, share);
            self.lose(to, from, network, share);
        }
    }

    /// Returns how many datagrams are sent in a while.
    fn traffic(&mut self, span: Duration) -> usize {
        let before = self.tap.record.len();
        self.run(span);
        self.tap.record.len() - before
    }

    fn hint_text(&self, node: usize) -> String {
        self.hints(node).join("\n")
    }
}

#[test]
fn traffic_at_rest_does_not_double() {
    let [one, two] = [1, 2].map(|networks| lan(networks).traffic(60 * SECOND));
    assert!(two * 10 < one * 13, "{two} datagrams with a second network, {one} without");
}

#[test]
#[ignore = "sim"]
fn a_network_can_fail_in_any_way() {
    for share in [1.0, 0.5] {
        for network in [0, 1] {
            let mut lan = lan(2);
            lan.lose_all(network, share);
            lan.run(60 * SECOND);
            assert!(lan.all_up() && lan.verdicts() == 0, "{share} of network {network}");
            if share == 1.0 {
                let hints = lan.hint_text(0);
                assert!(hints.contains(&at(1, network).ip().to_string()), "{hints}");
            }
            // It works again, and carries what it carried before.
            lan.tap.link_loss.clear();
            lan.run(40 * SECOND);
            assert!(lan.hint_text(0).is_empty(), "{}", lan.hint_text(0));
            lan.tap.record.clear();
            lan.run(10 * SECOND);
            let first = lan.tap.record.iter().filter(|packet| packet.to.ip() == at(0, 0).ip()).count();
            assert!(first * 10 > lan.tap.record.len() * 7, "{first} of {}", lan.tap.record.len());
        }
    }
}

#[test]
fn a_server_without_its_first_address_releases_only_when_no_network_is_left() {
    let mut lan = lan(2);
    let cut = |lan: &mut TestCluster, network: u8| {
        for other in [1, 2] {
            lan.tap.cut_links.push((at(0, network), at(other, network)));
        }
    };
    let lets_go = |lan: &TestCluster| {
        let parts = &lan[0].parts;
        parts.items.host.is_own_address_gone(&parts.base, lan.now)
    };
    cut(&mut lan, 0);
    lan.handle(0, Input::OwnAddress { present: false });
    for _ in 0..300 {
        lan.run(SECOND / 10);
        assert!(!lets_go(&lan));
    }
    assert!(lan.hint_text(0).contains("uses the redundant network"), "{}", lan.hint_text(0));
    cut(&mut lan, 1);
    lan.run(5 * SECOND);
    assert!(lets_go(&lan));
}

#[test]
fn a_path_that_carries_one_direction_only_is_avoided() {
    let mut lan = lan(2);
    lan.lose(0, 1, 0, 1.0);
    lan.run(60 * SECOND);
    assert!(lan.all_up() && lan.verdicts() == 0);
    assert!(lan.hint_text(0).contains("one-way connectivity"), "{}", lan.hint_text(0));
}

#[test]
fn without_any_path_a_server_is_down_as_soon_as_with_one_network() {
    let down = |networks: u8| {
        let mut lan = lan(networks);
        for network in 0..networks {
            for other in [0, 1] {
                lan.lose(2, other, network, 1.0);
                lan.lose(other, 2, network, 1.0);
            }
        }
        let cut = lan.now;
        while lan.all_up() {
            lan.run(Duration::from_millis(10));
        }
        lan.now.since(cut)
    };
    let (one, two) = (down(1), down(2));
    assert!(two <= one + Duration::from_millis(100), "{two:?} with two networks, {one:?} with one");
}

#[test]
#[ignore = "sim"]
fn where_udp_is_blocked_servers_stay_members_by_tcp() {
    for (from, to) in [(0, 1), (1, 0)] {
        let mut lan = lan(1);
        lan.lose(from, to, 0, 1.0);
        lan.lose(to, from, 0, if from == 0 { 1.0 } else { 0.0 });
        // Without a TCP path, they are down to each other all the time.
        lan.run(20 * SECOND);
        lan.events.clear();
        lan.events.clear();
        lan.run(60 * SECOND);
        assert!(lan.all_up() && lan.verdicts() == 0, "{from} to {to}");
        assert!(lan.hint_text(to).starts_with("UDP is blocked"), "{}", lan.hint_text(to));
        lan.tap.link_loss.clear();
        lan.run(120 * SECOND);
        assert!(lan.all_up() && lan.hint_text(to).is_empty(), "{}", lan.hint_text(to));
        lan.tap.record.clear();
        lan.run(10 * SECOND);
        assert!(lan.tap.record.iter().all(|packet| packet.is_datagram()), "UDP is enough again");
    }
}

/// A test cluster was made of a copy of another one's config, and one address was forgotten.
#[test]
fn a_server_that_refuses_this_one_is_not_taken_for_a_firewall() {
    let mut lan = empty_lan();
    for id in ["a", "b"] {
        lan.add_node(testing::config(IDS, id));
    }
    let mut theirs = testing::config("dec", "c");
    for (server, addr) in theirs.servers.iter_mut().zip([at(0, 9), at(1, 9)]) {
        server.addr = addr;
    }
    lan.add_node(theirs);
    lan.run(60 * SECOND);
    let hints = lan.hint_text(0);
    assert!(hints.contains("either flip there rejects this server"), "{hints}");
    assert!(!hints.contains("UDP is blocked"), "{hints}");
}
