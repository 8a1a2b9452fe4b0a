//! Leases across edits that move addresses, and across restarts with an old disk. No address is on
//! two servers (P3).

use std::net::IpAddr;
use std::time::Duration;

use super::{SECOND, SimProtocol, TestCluster, host_ip};
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::io::Command;
use crate::node::Node;
use crate::rules::lease::quarantine_duration;

const VIP: &str = "10.9.0.100";
const PLAIN: &str = r#"{"ip": "10.9.0.100", "prefer": "a"}"#;
const GROUP: &str = r#"{"name": "g", "ip": ["10.9.0.101", "10.9.0.100"], "prefer": "a"}"#;
const LEASE: Duration = Duration::from_secs(6);
const TICK: Duration = Duration::from_millis(10);

/// Returns the file of a server with two systems of `drop` addresses. `items` are those of `ip`.
fn file(id: &str, version: u64, lease: Duration, items: &str) -> String {
    let server = |at, id| format!(r#""{id}": {{"ip": "{}", "systems": ["ip", "other"]}}"#, host_ip(at));
    let system = |items: &str| {
        format!(
            r#"{{"alive": "ip_up", "down": "ip_down", "isolated": "drop",
            "config": {{"interface": "eth0"}}, "data": [{items}]}}"#
        )
    };
    format!(
        r#"{{"id": "{id}", "version": {version}, "profile": "fast", "lease": {}, "servers": {{{}}},
        "cluster": {{"system": {{"ip": {}, "other": {}}}}}}}"#,
        lease.as_millis(),
        [server(0, "a"), server(1, "b"), server(2, "c")].join(", "),
        system(items),
        system(r#"{"name": "spare", "ip": "10.9.0.102", "prefer": "b"}"#),
    )
}

/// Returns a cluster in which `a` holds the address.
fn cluster(seed: u64, lease: Duration, items: &str) -> TestCluster {
    cluster_with(SimProtocol::Agreement, seed, lease, items)
}

fn cluster_with(protocol: SimProtocol, seed: u64, lease: Duration, items: &str) -> TestCluster {
    let files = ["a", "b", "c"].map(|id| file(id, 1, lease, items));
    let mut cluster = TestCluster::with_protocol(seed, protocol, files.to_vec());
    cluster.run(quarantine_duration(lease) + SECOND * 2);
    assert!(has_address(&cluster[0]));
    cluster
}

fn has_address(node: &Node) -> bool {
    let vip: IpAddr = VIP.parse().expect("an address");
    node.parts.base.cx.item_refs().any(|at| {
        let item = &node.config().systems[at.system].items[at.item];
        let is_up = !matches!(node.item_state(at), ItemState::Standby | ItemState::Failing);
        is_up && item.ip.as_ref().is_some_and(|ip| ip.has(vip))
    })
}

/// Cuts `a` off. Returns for how long it may keep the address.
fn cut_off_holder(cluster: &mut TestCluster) -> Duration {
    cluster.suspend(0);
    let node = &cluster[0];
    let deadline = node.parts.base.leases.lease_deadline(&node.parts.base.cx, ItemRef { system: 0, item: 0 });
    deadline.expect("a lease").since(cluster.now)
}

/// Runs until `b` or `c` has the address, and returns how long that took.
fn time_until_taken(cluster: &mut TestCluster, what: &str) -> Duration {
    let start = cluster.now;
    while !cluster.running().any(|at| at > 0 && has_address(&cluster[at])) {
        assert!(cluster.now.since(start) < SECOND * 30, "{what}: no server takes the address");
        cluster.run(TICK);
    }
    cluster.now.since(start)
}

/// Returns ways to give the address to another item on `b`: the items before, and the edits.
fn moves(isolated: &str) -> Vec<(&'static str, [String; 2])> {
    let set = |system: &str, keys: &str| {
        let value = format!(r#"{{{keys}, "prefer": "b", "isolated": "{isolated}"}}"#);
        format!(r#"{{"set_item": {{"system": "{system}", "value": {value}}}}}"#)
    };
    let remove = || format!(r#"{{"remove_item": {{"system": "ip", "item": "{VIP}"}}}}"#);
    let shrink = r#"{"change_item": {"system": "ip", "item": "g", "change": {"ip": ["10.9.0.101"]}}}"#;
    vec![
        (PLAIN, [remove(), set("ip", r#""name": "db", "ip": "10.9.0.100""#)]),
        (PLAIN, [remove(), set("ip", r#""ip": "10.9.0.100/24""#)]),
        (PLAIN, [remove(), set("ip", r#""ip": ["10.9.0.103", "10.9.0.100"]"#)]),
        (PLAIN, [remove(), set("other", r#""ip": "10.9.0.100""#)]),
        (PLAIN, [remove(), set("other", r#""name": "spare", "ip": ["10.9.0.102", "10.9.0.100"]"#)]),
        (GROUP, [shrink.to_owned(), set("ip", r#""ip": "10.9.0.100""#)]),
    ]
}

#[test]
#[ignore = "sim"]
fn a_moved_address_waits_for_the_lease_of_a_holder_that_is_cut_off() {
    for isolated in ["drop", "keep"] {
        for (index, (before, edits)) in moves(isolated).into_iter().enumerate() {
            for seed in 0..4 {
                let what = format!("{isolated}, move {index}, seed {seed}");
                let mut cluster = cluster(seed, LEASE, before);
                let left = cut_off_holder(&mut cluster);
                let end = cluster.now + left;
                cluster.run(SECOND);
                if seed % 2 == 0 {
                    cluster.answer(1, &format!("[{}]", edits.join(","))).expect("acknowledged");
                } else {
                    for (at, edit) in [1, 2].into_iter().zip(&edits) {
                        cluster.answer(at, &format!("[{edit}]")).expect("acknowledged");
                    }
                }
                if seed >= 2 {
                    cluster.power_off(1);
                    cluster.start(1);
                }
                cluster.network.loss_percent = if seed == 1 { 10 } else { 0 };
                let waited = time_until_taken(&mut cluster, &what);
                assert!(cluster.now >= end, "{what}: {:?} too early", end.since(cluster.now));
                assert!(waited < LEASE + SECOND * 3, "{what}: {waited:?}");

                // The former holder still runs the old config when it is back.
                cluster.resume(0);
                cluster.run(TICK * 5);
                for _ in 0..200 {
                    cluster.run(TICK);
                    assert!(!has_address(&cluster[0]), "{what}");
                }
                assert!(cluster.nodes().any(has_address), "{what}");
            }
        }
    }
}

#[test]
fn an_address_that_a_file_renames_waits_for_the_lease() {
    for item in [r#""name": "db""#, r#""name": "db", "isolated": "keep""#, r#""isolated": "keep""#] {
        let mut cluster = cluster(1, LEASE, PLAIN);
        let left = cut_off_holder(&mut cluster);
        let text = file("b", 2, LEASE, &format!(r#"{{{item}, "ip": "{VIP}"}}"#));
        let asker = cluster.ask(1, Command::File { text, scripts: Vec::new() });
        let waited = time_until_taken(&mut cluster, item);
        assert!(cluster.responses[&asker].is_ok(), "{:?}", cluster.responses[&asker]);
        assert!((left..LEASE + SECOND * 2).contains(&waited), "{item}: {waited:?}");
    }
}

#[test]
#[ignore = "sim"]
fn a_moved_address_follows_its_release_at_once() {
    for isolated in ["drop", "keep"] {
        for (index, (before, edits)) in moves(isolated).into_iter().enumerate() {
            for editor in 0..3 {
                let what = format!("{isolated}, move {index}, editor {editor}");
                let mut cluster = cluster(editor as u64, LEASE, before);
                cluster.edit(editor, &format!("[{}]", edits.join(",")));
                let waited = time_until_taken(&mut cluster, &what);
                assert!(!has_address(&cluster[0]), "{what}");
                assert!(waited < SECOND * 3 / 2, "{what}: {waited:?}");
            }
        }
    }
}

/// Its disk is full, so it never runs the new config, and it goes on renewing its lease.
#[test]
fn a_holder_with_the_old_config_keeps_the_address_alone() {
    for isolated in ["drop", "keep"] {
        for (index, (before, edits)) in moves(isolated).into_iter().enumerate() {
            let what = format!("{isolated}, move {index}");
            let mut cluster = cluster(2, LEASE, before);
            cluster.set_disk_full(0, true);
            cluster.edit(1, &format!("[{}]", edits.join(",")));
            for _ in 0..1000 {
                cluster.run(TICK);
                assert!(cluster.nodes().filter(|node| has_address(node)).count() < 2, "{what}");
            }
            cluster.set_disk_full(0, false);
            time_until_taken(&mut cluster, &what);
            assert!(!has_address(&cluster[0]), "{what}");
        }
    }
}

#[test]
fn one_address_on_two_interfaces_has_two_leases() {
    let second = r#"{"name": "vlan", "ip": "10.9.0.100@eth1", "prefer": "b"}"#;
    let mut cluster = cluster(1, LEASE, PLAIN);
    cluster.edit(1, &format!(r#"[{{"set_item": {{"system": "ip", "value": {second}}}}}]"#));
    assert!(time_until_taken(&mut cluster, "two interfaces") < SECOND);
    assert!(has_address(&cluster[0]));
}

/// With their addresses, the claims need several datagrams. The largest group names none.
#[test]
fn large_groups_get_their_leases() {
    let group = |net: usize, len: usize| {
        let addresses: Vec<_> = (1..=len).map(|host| format!(r#""10.8.{net}.{host}""#)).collect();
        format!(r#"{{"ip": [{}], "prefer": "a"}}"#, addresses.join(","))
    };
    let items = [PLAIN.to_owned(), group(1, 63), group(2, 64), group(3, 40), group(4, 40)];
    assert_eq!(cluster(1, LEASE, &items.join(",")).held(0).len(), items.len());
}

#[test]
#[ignore = "sim"]
fn a_voter_with_an_old_disk_waits_for_the_longest_lease() {
    let (short, long) = (SECOND * 3, SECOND * 15);
    for how in ["snapshot", "snapshot and old file"] {
        for seed in 0..3 {
            let mut cluster = cluster_with(SimProtocol::Agreement, seed, short, PLAIN);
            cluster.run(SECOND * 2);
            let snapshot = cluster.machines[1].disk.clone();
            cluster.ask(0, Command::File { text: file("a", 2, long, PLAIN), scripts: Vec::new() });
            for _ in 0..300 {
                cluster.run(TICK);
                assert!(has_address(&cluster[0]), "a longer lease is no reason for a quarantine");
                assert!(cluster[1].parts.base.leases.quarantine_remaining(cluster.now).is_zero());
            }
            cluster.power_off(0);
            cluster.power_off(1);
            cluster.machines[1].disk = snapshot;
            if how == "snapshot" {
                cluster.machines[1].file = file("b", 2, long, PLAIN);
            }
            cluster.start(1);
            let end = cluster.now + quarantine_duration(long);
            cluster.network.loss_percent = 10;
            time_until_taken(&mut cluster, how);
            assert!(
                (end..end + SECOND * 3).contains(&cluster.now),
                "{how}, seed {seed}: {:?}, {end:?}",
                cluster.now
            );
        }
    }
}

#[test]
fn a_restart_with_a_short_lease_is_not_slower() {
    let short = Duration::from_millis(400);
    let files = ["a", "b", "c"].map(|id| file(id, 1, short, PLAIN));
    let mut cluster = TestCluster::from_files(1, files.to_vec());
    cluster.run(SECOND * 7);
    cluster.power_off(1);
    cluster.machines[1].disk.lease = Some(short);
    cluster.start(1);
    cluster.run(quarantine_duration(short));
    assert!(cluster[1].parts.base.leases.quarantine_remaining(cluster.now).is_zero());
}
