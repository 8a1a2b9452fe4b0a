//! Tests of addresses that another tool has configured on a host.

use std::sync::Arc;

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::{Interface, IpItem, IsolationPolicy};
use crate::interface::Input;
use crate::node::{Node, Start};
use crate::testing;
use crate::testing::cluster::{ITEM, MS, TestCluster};

const FOUND: &str = "10.0.0.9/24 on eth0";

/// Reports to a node that its host has the item outside of flip, or no longer has it.
fn host_has(cluster: &mut TestCluster, node: usize, has: bool) {
    cluster.feed(node, Input::HostHas { item: ITEM, found: has.then(|| FOUND.to_owned()) });
}

/// Three servers with an item that has this setting for `isolated`. It is at home on the first.
fn cluster(isolated: IsolationPolicy) -> TestCluster {
    cluster_with(isolated, "defend")
}

fn cluster_with(isolated: IsolationPolicy, conflict: &str) -> TestCluster {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].config.insert("conflict".to_owned(), conflict.into());
        config.systems[0].items.edit(0).checks.clear();
        config.systems[0].items.edit(0).policy.isolated = isolated;
    });
    cluster.run(MS(30_000));
    assert_eq!(cluster.holders(), [0]);
    cluster
}

/// The same, but the host of the second server has the item by other means, and flip has let go.
fn beside_another_tool(isolated: IsolationPolicy) -> TestCluster {
    let mut cluster = cluster_with(isolated, "release");
    host_has(&mut cluster, 1, true);
    cluster.effects.answers_on_wire = Some(1);
    cluster.run(MS(30_000));
    assert_eq!(cluster.holders(), [] as [usize; 0], "{isolated:?}: left to the host");
    cluster
}

/// A standby boots with the address still in its network config.
#[test]
fn a_holder_keeps_and_announces_an_item_of_which_another_host_has_a_stray_copy() {
    let announcements = |cluster: &mut TestCluster| {
        let events = std::mem::take(&mut cluster.events);
        events.iter().filter(|event| matches!(event, (0, Event::Reannounced { .. }))).count()
    };

    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take] {
        let mut cluster = cluster(isolated);
        cluster.events.clear();
        host_has(&mut cluster, 1, true);
        cluster.run(MS(25_000));
        assert_eq!(cluster.holders(), [0], "{isolated:?}");
        assert_eq!(announcements(&mut cluster), 3, "{isolated:?}: at once, and every 10 s");
        for node in cluster.nodes() {
            let line = node.status(cluster.now).in_one_line();
            assert_eq!(line, "degraded: 0 is set up on b outside of flip, and cannot fail over");
        }

        host_has(&mut cluster, 1, false);
        cluster.run(MS(100));
        assert_eq!(announcements(&mut cluster), 1, "{isolated:?}: clients of the other host come back");
        cluster.run(MS(30_000));
        assert_eq!(announcements(&mut cluster), 0, "{isolated:?}");
        assert!(cluster[2].status(cluster.now).healthy(), "{isolated:?}");
    }
}

#[test]
fn a_holder_with_a_lease_releases_an_item_of_which_another_host_has_a_stray_copy() {
    let mut cluster = cluster(IsolationPolicy::Drop);
    host_has(&mut cluster, 1, true);
    cluster.run(MS(5_000));

    assert_eq!(cluster.holders(), [] as [usize; 0]);
    let mut status = cluster[2].status(cluster.now);
    assert_eq!(status.in_one_line(), "degraded: 0 is set up on b outside of flip, and cannot fail over");

    status.items[0].unhealthy_on.push("b".to_owned());
    assert_eq!(status.in_one_line(), "not served: 0 is set up on b outside of flip, and unhealthy there");
}

#[test]
fn no_server_takes_over_beside_a_stray_copy() {
    let mut cluster = cluster(IsolationPolicy::Keep);
    host_has(&mut cluster, 1, true);
    cluster.run(MS(1_000));
    cluster.kill(0);
    cluster.run(MS(30_000));
    assert_eq!(cluster.holders(), [] as [usize; 0]);

    host_has(&mut cluster, 1, false);
    cluster.run(MS(2_000));
    assert_eq!(cluster.holders().len(), 1);
}

/// keepalived has the address, and flip's daemon on its host is stopped or killed.
#[test]
#[ignore = "sim"]
fn what_a_host_has_outlives_its_daemon() {
    for (isolated, stopped) in [
        (IsolationPolicy::Keep, true),
        (IsolationPolicy::Keep, false),
        (IsolationPolicy::Take, true),
        (IsolationPolicy::Drop, true),
    ] {
        let mut cluster = beside_another_tool(isolated);
        if stopped {
            cluster.feed(1, Input::Leave);
            cluster.run(MS(500));
        }
        cluster.cut_off(&[1]);
        cluster.run(MS(600_000));
        assert_eq!(cluster.holders(), [] as [usize; 0], "{isolated:?}: its host still answers");
        // The host dies, or the other tool takes the address away.
        cluster.effects.answers_on_wire = None;
        cluster.run(MS(6_000));
        assert_eq!(cluster.holders().len(), 1, "{isolated:?}: now another server has it");
    }
}

/// A dead host is replaced at once, whatever it had.
#[test]
fn a_host_that_does_not_answer_is_no_reason_to_wait() {
    let takes = |outside: bool| {
        let keep = IsolationPolicy::Keep;
        let mut cluster = if outside { beside_another_tool(keep) } else { cluster(keep) };
        cluster.effects.answers_on_wire = None;
        let dead = usize::from(outside);
        cluster.cut_off(&[dead]);
        let begin = cluster.now;
        while !cluster.holders().iter().any(|holder| *holder != dead) {
            assert!(cluster.now.since(begin) < MS(10_000), "nobody takes it");
            cluster.run(MS(10));
        }
        cluster.now.since(begin)
    };
    let (plain, outside) = (takes(false), takes(true));
    assert!(outside <= plain * 2, "{outside:?}, and {plain:?} for an item of flip");
}

/// keepalived takes the removal of flip's own copy for the loss of its address.
#[test]
fn a_copy_beside_that_of_the_host_stays_and_is_silent() {
    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take, IsolationPolicy::Drop] {
        let mut cluster = cluster(isolated);
        cluster.events.clear();
        host_has(&mut cluster, 0, true);
        cluster.run(MS(60_000));
        assert_eq!(cluster.holders(), [0], "{isolated:?}");
        let announced = |cluster: &TestCluster| {
            cluster.events.iter().any(|(_, event)| matches!(event, Event::Reannounced { .. }))
        };
        assert!(!announced(&cluster), "{isolated:?}: {:?}", cluster.events);
        host_has(&mut cluster, 0, false);
        cluster.run(MS(2_000));
        assert_eq!(cluster.holders(), [0], "{isolated:?}: flip continues with its copy");
        assert!(announced(&cluster), "{isolated:?}: neighbours learn of it");
    }
}

/// `flip trial end`: clients notice nothing when the other tool is stopped.
#[test]
fn a_host_gets_a_copy_while_both_tools_have_the_item() {
    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take, IsolationPolicy::Drop] {
        let mut cluster = TestCluster::fixed_config("abc", |config| {
            config.systems[0].items.edit(0).checks.clear();
            config.systems[0].items.edit(0).policy.isolated = isolated;
            config.systems[0].items.edit(0).prefer = Some(2);
            config.systems[0].both = true;
        });
        host_has(&mut cluster, 1, true);
        cluster.effects.answers_on_wire = Some(1);
        cluster.run(MS(30_000));
        if isolated == IsolationPolicy::Drop {
            assert_eq!(cluster.holders(), [] as [usize; 0], "a copy would end with its lease");
            continue;
        }
        assert_eq!(cluster.holders(), [1], "{isolated:?}: where the other tool has it");
        // The other tool moves it, because it was stopped there first.
        host_has(&mut cluster, 1, false);
        host_has(&mut cluster, 2, true);
        cluster.effects.answers_on_wire = Some(2);
        cluster.run(MS(5_000));
        assert_eq!(cluster.holders(), [2], "{isolated:?}: the copy follows");
        cluster.events.clear();
        host_has(&mut cluster, 2, false);
        cluster.effects.answers_on_wire = None;
        cluster.run(MS(100));
        assert_eq!(cluster.holders(), [2], "{isolated:?}: flip continues with it");
    }
}

/// The end of the daemon does not take the other tool's address away.
#[test]
fn a_copy_beside_that_of_the_host_stays_when_the_daemon_stops() {
    let mut cluster = cluster(IsolationPolicy::Keep);
    host_has(&mut cluster, 0, true);
    cluster.effects.answers_on_wire = Some(0);
    cluster.effects.hooks.clear();
    cluster.stop(0);
    cluster.run(MS(30_000));
    assert!(cluster.effects.hooks.iter().all(|(at, ..)| *at != 0), "{:?}", cluster.effects.hooks);
    assert!(cluster.holders().is_empty(), "the others find it on the network");
}

/// keepalived moves the address to a host whose flip does not run.
#[test]
fn a_copy_that_is_left_alone_goes_if_another_host_answers() {
    let mut cluster = cluster(IsolationPolicy::Keep);
    cluster.cut_off(&[1]);
    host_has(&mut cluster, 0, true);
    cluster.run(MS(10_000));
    cluster.effects.answers_on_wire = Some(1);
    host_has(&mut cluster, 0, false);
    cluster.run(MS(60_000));
    assert_eq!(cluster.holders(), [] as [usize; 0], "it is left to that host");
    cluster.effects.answers_on_wire = None;
    cluster.run(MS(6_000));
    assert_eq!(cluster.holders(), [0]);
}

/// The cable is out, and keepalived moves the address to another host. When the cable is back,
/// nobody has told this node yet.
#[test]
fn a_host_that_was_cut_off_does_not_take_what_it_had() {
    let mut cluster = beside_another_tool(IsolationPolicy::Keep);
    cluster.cut_off(&[1]);
    host_has(&mut cluster, 1, false);
    cluster.effects.answers_on_wire = Some(2);
    host_has(&mut cluster, 2, true);
    cluster.run(MS(20_000));
    cluster.events.clear();
    cluster.reconnect(1);
    cluster.run(MS(60_000));
    let takes = |(_, event): &(usize, Event)| matches!(event, Event::Item { to: ItemState::Active, .. });
    assert!(!cluster.events.iter().any(takes), "{:?}", cluster.events);
}

#[test]
fn an_item_that_a_host_has_outside_of_flip_is_not_placed() {
    let mut config = testing::config("a", "a");
    config.systems[0].items = testing::items(2);
    let mut now = Time::from_millis(1000);
    let mut node = Node::new(Arc::new(config), Start { generation: 1, seed: [1; 32], keys: None }, now);
    let [first, second] = [0, 1].map(|item| ItemRef { system: 0, item });
    let mut report = |node: &mut Node, found: Option<&str>| {
        now += std::time::Duration::from_secs(20);
        node.handle(Input::Timeout, now);
        node.handle(Input::HostHas { item: first, found: found.map(str::to_owned) }, now);
        while node.poll_output().is_some() {}
        let hint = node.status(now).hints.iter().any(|hint| hint.contains("10.0.0.9/24 on eth0"));
        (node.wanted(first).to_vec(), node.wanted(second).to_vec(), hint)
    };
    assert_eq!(report(&mut node, None), (vec![0], vec![0], false));
    assert_eq!(report(&mut node, Some("10.0.0.9/24 on eth0")), (vec![], vec![0], true));
    assert_eq!(report(&mut node, None), (vec![0], vec![0], false));
}

/// The address vanished while it was no item, so the driver could not report that.
#[test]
fn an_item_that_comes_back_is_looked_for_anew() {
    let mut with = testing::config("a", "a");
    with.systems[0].items = testing::items(2);
    let mut without = with.clone();
    without.systems[0].items.rewrite(|items| items.remove(0));
    let (with, without) = (Arc::new(with), Arc::new(without));
    let start = Start { generation: 1, seed: [1; 32], keys: None };
    let at = |seconds: u64| Time::from_millis(seconds * 1000);
    let mut node = Node::new(Arc::clone(&with), start, at(1));
    let item = ItemRef { system: 0, item: 0 };
    // This report comes before any hook has started.
    node.handle(Input::HostHas { item, found: Some("10.0.0.9/24 on eth0".into()) }, at(1));
    assert!(node.wanted(item).is_empty());
    for (config, seconds) in [(&without, 30), (&with, 100)] {
        node.handle(Input::Config(Arc::new(Config::clone(config))), at(seconds));
        node.handle(Input::Timeout, at(seconds + 50));
        while node.poll_output().is_some() {}
    }
    assert!(node.parts.items.host.external_copies.present.is_empty());
    assert_eq!(node.wanted(item), [0]);
}

/// Until this host publishes that, no other server takes the item either.
#[test]
fn a_host_publishes_that_it_no_longer_has_an_item_of_another_address() {
    let mut before = testing::config("a", "a");
    before.systems[0].items = testing::items(1);
    let mut after = before.clone();
    after.systems[0].items.edit(0).ip = IpItem::parse("10.0.0.9", &Interface::Auto).ok();
    let start = Start { generation: 1, seed: [1; 32], keys: None };
    let at = |seconds: u64| Time::from_millis(seconds * 1000);
    let mut node = Node::new(Arc::new(before), start, at(1));
    let published = |node: &mut Node, seconds| {
        node.handle(Input::Timeout, at(seconds));
        while node.poll_output().is_some() {}
        node.parts.base.gossip.facts.of(0).host_has.len()
    };
    let item = ItemRef { system: 0, item: 0 };
    node.handle(Input::HostHas { item, found: Some("10.0.0.8/24 on eth0".into()) }, at(20));
    assert_eq!(published(&mut node, 21), 1);
    node.handle(Input::Config(Arc::new(after)), at(22));
    assert_eq!(published(&mut node, 23), 0);
}
