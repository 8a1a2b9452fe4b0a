//! Changes of addresses that only a host can find fault with. They are typed on the voter, which
//! has no part in the addresses.

use std::net::IpAddr;
use std::time::Duration;

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, vip, vip6};
use flip_tests::probe::Probe;

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

const VOTER: usize = 2;

fn started() -> Cluster {
    let mut spec = ClusterSpec::new(2, 1, "balanced");
    spec.arbiters = 1;
    let config = spec.config();

    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

#[test]
#[ignore = "system"]
fn what_no_host_could_bring_up_is_refused_and_costs_no_request() {
    let cluster = started();
    let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(10)).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();

    let address = vip(0).to_string();
    for (setting, reason) in [
        ("interface=ens3", "ens3"),
        (r#"routes=[{"to": "192.0.2.0/24", "via": "198.51.100.1"}]"#, "gateway 198.51.100.1"),
        (r#"routes=[{"to": "192.0.2.0/24", "src": "198.51.100.1"}]"#, "source 198.51.100.1"),
        (r#"checks=[{"type": "exec", "command": "/no/such/check"}]"#, "/no/such/check cannot be read"),
        (r#"checks=[{"type": "postgres", "password_file": "/no/file"}]"#, "/no/file cannot be read"),
        (r#"checks=[{"type": "tcp", "port": 81}]"#, "the new check tcp 127.0.0.1:81 fails"),
    ] {
        let why = cluster.flip(VOTER, &["item", "set", "ip", &address, setting, "--force"]).exits(1).text();
        assert!(why.contains("nothing was changed: no server could hold"), "{why}");
        assert!(why.matches(reason).count() >= 2, "each holder has its reason: {why}");
    }

    cluster.wait_healthy(TIMEOUT).unwrap();
    assert_eq!(probe.stop().unwrap().lost(), 0);
}

#[test]
#[ignore = "system"]
fn a_new_address_is_probed_and_an_arp_proxy_is_no_conflict() {
    let cluster = started();
    let add = |address: IpAddr| cluster.flip(VOTER, &["item", "add", "ip", &address.to_string()]).ok().text();

    for address in [vip(1), vip6(1)] {
        cluster.lab().add_address(Who::Client, address).unwrap();
        let answer = add(address);
        assert!(answer.contains(&format!("{address} is in use on eth0")), "{answer}");
    }

    for key in ["forwarding", "proxy_arp_pvlan"] {
        let enable = || std::fs::write(format!("/proc/sys/net/ipv4/conf/eth0/{key}"), "1");
        cluster.lab().enter(Who::Client, enable).unwrap().unwrap();
    }
    let without_delay = || std::fs::write("/proc/sys/net/ipv4/neigh/eth0/proxy_delay", "0");
    cluster.lab().enter(Who::Client, without_delay).unwrap().unwrap();
    let answer = add(vip(2));
    assert!(!answer.contains("warning"), "{answer}");
}

#[test]
#[ignore = "system"]
fn an_address_stays_up_while_its_new_interface_is_missing() {
    let cluster = started();
    let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(10)).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();

    cluster.flip(VOTER, &["system", "set", "ip", "config.interface=ens3", "--allow-unserved"]).ok();
    let is_kept = |why: String| why.contains("keeps its old definition");
    cluster.wait_for(0, TIMEOUT, |status| status.items[0].local_problem().is_some_and(is_kept)).unwrap();

    cluster.flip(VOTER, &["system", "set", "ip", "config.interface=eth0"]).ok();
    cluster.wait_healthy(TIMEOUT).unwrap();
    assert_eq!(probe.stop().unwrap().lost(), 0);
}

#[test]
#[ignore = "system"]
fn an_address_moves_to_the_host_that_has_the_interface() {
    let cluster = started();
    let holder = flip_tests::cluster::name(0);

    cluster
        .flip(VOTER, &["server", "set", &holder, "config.interface=ens3"])
        .ok()
        .says(&format!("warning: {holder} cannot hold"));
    flip_tests::probe::wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.iter().eq(&[1])).unwrap();
}
