//! Real daemons whose clients are on another network than the servers' own. That network fails,
//! while the servers reach each other and all carriers stay.

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Lab, Who};
use flip_tests::until::{until, until_logged};
use serde_json::json;

use crate::support::run::{Run, ip};
use crate::support::{TIMEOUT, flip};

const ITEM: &str = "198.51.100.9";

fn run(lab: &Lab, who: Who, line: &str) {
    lab.command(who, "sh").unwrap().args(["-ec", line]).run().ok();
}

/// Starts a cluster with an address in a network on which each server and the client has one.
fn start() -> Cluster {
    // The text log leaves out announcements.
    let spec = ClusterSpec { args: vec!["--log=json".to_owned()], ..ClusterSpec::new(3, 1, "fast") };
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["data"] = json!([{"ip": ITEM, "prefer": "h0"}]);
    config["mature"] = json!(1000);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for (who, last) in [(Who::Host(0), 1), (Who::Host(1), 2), (Who::Host(2), 3), (Who::Client, 100)] {
        run(cluster.lab(), who, &format!("ip addr add 198.51.100.{last}/24 dev eth0"));
    }
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held_by(&cluster, &[0]);
    cluster
}

/// Waits until one of these hosts has the address, and no other.
fn wait_held_by(cluster: &Cluster, hosts: &[usize]) -> usize {
    let logs = || (0..3).map(|n| cluster.log(n)).collect::<Vec<_>>().join("\n---\n");
    let (item, mut holder) = (ITEM.parse().unwrap(), None);
    until(&format!("{ITEM} on one of {hosts:?}"), TIMEOUT, logs, || {
        let holders = cluster.real_holders(item).unwrap();
        holder = holders.first().copied().filter(|holder| holders.len() == 1 && hosts.contains(holder));
        holder.is_some()
    });
    holder.unwrap()
}

/// Makes the switch drop ARP packets from addresses of that network.
fn drop_on_switch(lab: &Lab, port: &str, from: &str) {
    let chain = "add chain bridge faults passing { type filter hook forward priority 0; }";
    run(
        lab,
        Who::Bridge,
        &format!(
            "nft 'add table bridge faults; {chain}; add rule bridge faults passing {port} ether type arp arp saddr ip {from} drop'"
        ),
    );
}

fn heal_switch(lab: &Lab) {
    run(lab, Who::Bridge, "nft delete table bridge faults");
}

#[test]
#[ignore = "system"]
fn an_address_leaves_a_server_whose_vlan_is_dead() {
    let cluster = start();
    drop_on_switch(cluster.lab(), "iifname p0", "198.51.100.0/24");
    wait_held_by(&cluster, &[1, 2]);
    assert!(cluster.lab().carrier(Who::Host(0)).unwrap());
    until_logged(&cluster, &[0], &["eth0 has a carrier", "check its VLAN"], TIMEOUT);
    heal_switch(cluster.lab());
    wait_held_by(&cluster, &[0]);
}

/// The prefix of the address says that its network is at eth0, but a router is between this network
/// and two of the servers.
#[test]
#[ignore = "system"]
fn a_server_in_another_network_does_not_take_the_address() {
    let spec = ClusterSpec::new(3, 1, "fast");
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["data"] = json!([{"ip": format!("{ITEM}/24"), "prefer": "h0"}]);
    config["cluster"]["config"] = json!({"arp_cache": 1});
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for (who, last) in [(Who::Host(0), 1), (Who::Client, 100)] {
        run(cluster.lab(), who, &format!("ip addr add 198.51.100.{last}/24 dev eth0"));
    }
    drop_on_switch(cluster.lab(), "oifname { p1, p2 }", "198.51.100.0/24");
    run(cluster.lab(), Who::Client, "ping -nc 1 -W 5 198.51.100.1");
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    for host in [1, 2] {
        until_logged(&cluster, &[host], &["hosts on 198.51.100.0/24 respond to other servers"], TIMEOUT);
    }
    let is_known = |status: &flip_core::status::Status| {
        status.problems().any(|trouble| trouble.starts_with("198.51.100.9") && trouble.contains("no standby"))
    };
    cluster.wait_for(0, TIMEOUT, is_known).unwrap();
    wait_held_by(&cluster, &[0]);
}

#[test]
#[ignore = "system"]
fn nothing_moves_while_nobody_answers_any_server() {
    let cluster = start();
    drop_on_switch(cluster.lab(), "", "198.51.100.0/24");
    until_logged(&cluster, &[0], &["no host on 198.51.100.0/24 responds"], TIMEOUT);
    wait_held_by(&cluster, &[0]);
    assert!(!cluster.log(0).contains("check its VLAN"), "{}", cluster.log(0));
    heal_switch(cluster.lab());
    until_logged(&cluster, &[0], &["hosts on 198.51.100.0/24 are responding again"], TIMEOUT);
    wait_held_by(&cluster, &[0]);
}

#[test]
#[ignore = "system"]
fn an_address_leaves_a_port_that_drops_it() {
    let cluster = start();
    drop_on_switch(cluster.lab(), "iifname p0", ITEM);
    let holder = wait_held_by(&cluster, &[1, 2]);
    until_logged(&cluster, &[0], &["on eth0 drops traffic for virtual addresses"], TIMEOUT);
    // The other port lets it through, so it stays there.
    until_logged(&cluster, &[holder], &["confirmed"], TIMEOUT);
}

/// A switch with spanning tree passes nothing for a while after the carrier has come.
#[test]
#[ignore = "system"]
fn an_address_goes_home_when_the_port_of_the_switch_works() {
    let cluster = start();
    // A host that was asked by the item has its address in the table of neighbours.
    let knows = |who| !ip(cluster.lab(), who, &format!("neigh show to {ITEM}")).is_empty();
    let asked = || [Who::Host(1), Who::Host(2), Who::Client].into_iter().any(knows);
    until("the first question to a neighbour", TIMEOUT, || cluster.log(0), asked);
    run(cluster.lab(), Who::Bridge, "ip link set p0 down");
    // The home reaches nobody, and so keeps the address on its dead link.
    let is_taken = || cluster.real_holders(ITEM.parse().unwrap()).unwrap().iter().any(|host| *host != 0);
    until("another server has it", TIMEOUT, || cluster.log(1), is_taken);
    drop_on_switch(cluster.lab(), "iifname p0", "198.51.100.0/24");
    run(cluster.lab(), Who::Bridge, "ip link set p0 up");
    until_logged(&cluster, &[0], &["no neighbour has responded yet"], TIMEOUT);
    wait_held_by(&cluster, &[1, 2]);
    heal_switch(cluster.lab());
    wait_held_by(&cluster, &[0]);
}
