//! Servers with an address in each of two networks: what happens when one network fails. Real
//! daemons in a lab.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{INTERFACE, Who, host_ip, vip};
use flip_tests::probe::Probe;
use flip_tests::until::until;
use serde_json::json;

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip};

const HOSTS: usize = 3;

/// Returns the address of a host in the second network.
fn second(host: usize) -> String {
    format!("10.78.0.{}", host + 1)
}

fn run(cluster: &Cluster, who: Who, program: &str, args: &[&str]) {
    cluster.lab().command(who, program).unwrap().args(args).run().ok();
}

fn status(cluster: &Cluster) -> String {
    cluster.flip(0, &["status"]).stdout
}

/// Starts servers whose first address is that of the lab.
fn with_two_networks() -> Cluster {
    let spec = ClusterSpec::new(HOSTS, HOSTS, "fast");
    let mut config = spec.config();
    for host in 0..HOSTS {
        config["servers"][name(host)]["ip"] = json!([host_ip(Who::Host(host)), second(host)]);
    }
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for host in 0..HOSTS {
        let address = format!("{}/24", second(host));
        run(&cluster, Who::Host(host), "ip", &["address", "add", &address, "dev", INTERFACE]);
        cluster.restart(host).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

#[test]
#[ignore = "system"]
fn a_server_works_and_starts_without_its_first_address() {
    let mut cluster = with_two_networks();
    let first = format!("{}/24", host_ip(Who::Host(0)));
    run(&cluster, Who::Host(0), "ip", &["address", "del", &first, "dev", INTERFACE]);
    // This hint comes long after the time in which a server with one network lets go.
    until(
        "the status names the dead network",
        TIMEOUT,
        || status(&cluster),
        || status(&cluster).contains("no packets arrive from h1 at 10.77.0.2"),
    );
    assert_eq!(cluster.real_holders(vip(0)).unwrap(), BTreeSet::from([0]), "{}", cluster.log(0));
    assert!(!status(&cluster).contains("TCP"), "no firewall is to blame\n{}", status(&cluster));

    cluster.term(0).unwrap();
    cluster.wait_exit(0, TIMEOUT).unwrap();
    cluster.restart(0).unwrap();
    until(
        "its address comes home",
        TIMEOUT,
        || cluster.log(0),
        || cluster.real_holders(vip(0)).unwrap() == BTreeSet::from([0]),
    );
}

#[test]
#[ignore = "system"]
fn a_network_fails_and_no_address_moves() {
    let cluster = with_two_networks();
    let held = |n: usize| cluster.real_holders(vip(n)).unwrap();
    let before: Vec<_> = (0..HOSTS).map(held).collect();
    let probe = Probe::start(cluster.lab(), vip(1), Duration::from_millis(2)).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();
    let begun = Instant::now();
    // All datagrams between servers in this network get lost.
    let guard = "add table bridge guard\n\
                 add chain bridge guard in { type filter hook prerouting priority 0; }\n\
                 add rule bridge guard in ip saddr 10.77.0.0/24 udp dport 2200 drop\n";
    run(&cluster, Who::Bridge, "nft", &[guard]);
    let said = || status(&cluster);
    until("the status names the dead network", TIMEOUT, said, || {
        said().contains("no packets arrive from h1 at 10.77.0.2")
    });
    for host in 0..HOSTS {
        let log = cluster.log(host);
        assert!(
            !log.contains(" is down: it does not answer"),
            "the second network carries everything\n{log}"
        );
    }
    run(&cluster, Who::Bridge, "nft", &["delete table bridge guard"]);
    until("it works again", TIMEOUT, said, || !said().contains("no packets arrive from"));
    assert_eq!((0..HOSTS).map(held).collect::<Vec<_>>(), before);
    println!("the longest time without an answer: {:?}", probe.stop().unwrap().outage_since(begun));
}

#[test]
#[ignore = "system"]
fn a_server_behind_a_firewall_without_udp_is_a_member() {
    let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 2, "balanced") };
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    // A tracked answer would pass, as on most hosts. Many networks have no such exception.
    let rule = "add table inet guard\n\
                add chain inet guard in { type filter hook input priority 0; }\n\
                add rule inet guard in udp dport 2200 drop\n";
    run(&cluster, Who::Host(1), "nft", &[rule]);
    for host in 0..3 {
        cluster.restart(host).unwrap();
    }
    let said = || status(&cluster);
    until("each server has its address", TIMEOUT, said, || {
        (0..2).all(|n| cluster.real_holders(vip(n)).unwrap() == BTreeSet::from([n]))
    });
    until("the status names the missing rule", TIMEOUT, said, || said().contains("open UDP port 2200"));
    let log = cluster.log(0);
    run(&cluster, Who::Host(1), "nft", &["delete table inet guard"]);
    until("UDP is enough again", TIMEOUT, said, || !said().contains("UDP"));
    assert_eq!(
        cluster.log(0).matches(" is down: it does not answer").count(),
        log.matches(" is down: it does not answer").count()
    );
}
