//! Tests with lists of items that are longer than a datagram, in clusters where streams do not
//! work.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::limits;
use crate::interface::Input;
use crate::io::StreamFault;
use crate::report::why::WaitReason;
use crate::rules::view::Liveness;
use crate::testing;
use crate::testing::cluster::{MS, TestCluster};

const ITEMS: usize = 300;

fn without_streams() -> TestCluster {
    let mut cluster = TestCluster::new("abc", |config| config.systems[0].items = testing::items(ITEMS));
    cluster.tap.drops_streams = true;
    // A pong that takes no time is too early for a planned move, which would ping again and again.
    cluster.pace = Some(Duration::from_nanos(1000)..=Duration::from_nanos(1001));
    cluster
}

/// Returns the number of items for each number of holders.
fn holders(cluster: &TestCluster) -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    for at in cluster[0].parts.base.cx.item_refs() {
        let nodes = cluster.nodes().enumerate().filter(|(node, _)| !cluster.is_cut_off(*node));
        let holds = nodes.filter(|(_, node)| node.parts.items.table.item_state(at).0 == ItemState::Active);
        *counts.entry(holds.count()).or_default() += 1;
    }
    counts
}

/// Cuts off server `c` until the others have its items, then starts it again.
fn lose_and_return(cluster: &mut TestCluster) {
    cluster.cut_off(&[2]);
    cluster.run(MS(5_000));
    assert_eq!(cluster[0].parts.base.members.view.get(2).life, Liveness::Down);
    assert_eq!(holders(cluster), [(1, ITEMS)].into(), "the others have all");
    cluster.restore(2);
    cluster.reconnect(2);
    cluster.feed(2, Input::Timeout);
    cluster.run(MS(20_000));
    assert_eq!(cluster[0].parts.base.members.view.get(2).life, Liveness::Up);
}

#[test]
fn long_lists_arrive_without_streams() {
    let mut cluster = without_streams();
    cluster.run(MS(5_000));
    lose_and_return(&mut cluster);
    assert_eq!(holders(&cluster), [(1, ITEMS)].into());
    let held = |node: usize| cluster[node].parts.items.table.held(&cluster[node].parts.base.cx.config).len();
    assert!(held(2) >= ITEMS / 3, "it has its part again: {}", held(2));
    for node in cluster.nodes() {
        for server in node.parts.base.cx.others() {
            assert_eq!(node.parts.base.gossip.facts.of(server).held.len(), held(server));
        }
    }
}

/// Pings pass, but no message that names an item does.
#[test]
#[ignore = "sim"]
fn nothing_is_taken_while_the_facts_of_a_server_are_missing() {
    let mut cluster = without_streams();
    cluster.run(MS(5_000));
    cluster.tap.max_datagram_len = Some(300);
    lose_and_return(&mut cluster);
    assert_eq!(holders(&cluster), [(1, ITEMS)].into());
    let node = &cluster[2];
    assert!(node.parts.items.table.held(&node.parts.base.cx.config).is_empty());
    let wanted =
        node.parts.base.cx.item_refs().find(|at| node.wanted(*at).contains(&2)).expect("it has a home");
    let name = &node.parts.base.cx.config.systems[0].items[wanted.item].name;
    let waits = node.explain(name, cluster.now).expect("an item").waits;
    assert!(waits.iter().any(|wait| matches!(wait, WaitReason::WordMissing { .. })), "{waits:?}");
    cluster.tap.max_datagram_len = None;
    cluster.run(MS(10_000));
    assert_eq!(holders(&cluster), [(1, ITEMS)].into());
    assert!(
        !cluster[2].parts.items.table.held(&cluster[2].parts.base.cx.config).is_empty(),
        "it has its part again"
    );
}

/// A failed stream is reported, and the next long message does not wait for it.
#[test]
fn a_server_that_refuses_tcp_is_reported_with_its_port() {
    let mut cluster = without_streams();
    // Streams of the start, before the servers heard each other, do not count.
    cluster.run(MS(2_000) + limits::STREAM_TIMEOUT);
    let to = cluster[0].parts.base.cx.config.servers[1].addr;
    for _ in 0..2 {
        let node = &cluster[0];
        assert_eq!(node.parts.base.members.transport_hints(&node.parts.base.cx).count(), 0);
        let fault = StreamFault::Unreachable("connection refused".into());
        cluster.feed(0, Input::StreamFailed { to, fault });
    }
    let node = &cluster[0];
    let hint = node.parts.base.members.transport_hints(&node.parts.base.cx).next().expect("a hint");
    assert!(hint.contains(&format!("open TCP port {}", to.port())), "{hint}");
}
