//! Hosts that use an address of flip without being members: before a server takes the address, and
//! while it holds it.
//!
//! The foreign host is the lab's client. Its kernel answers for the address like any other.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, host_ip, host_ip6, vip, vip6};
use flip_tests::probe::{Holders, wait_held};
use flip_tests::until::{until, until_logged};
use serde_json::json;

use crate::support::run::{Daemons, ip};
use crate::support::{TIMEOUT, flip};

/// The hosts that run a daemon.
const HOSTS: [usize; 3] = [0, 1, 2];

/// Prepares three hosts with an IPv4 and an IPv6 address. Starts nothing.
fn prepared(conflict: &str) -> Cluster {
    let mut spec = ClusterSpec::new(3, 1, "fast");
    spec.ip6 = true;
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["config"]["conflict"] = json!(conflict);
    system["fall"] = json!(2);
    system["cool_down"] = json!(2000);
    let cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    cluster
}

fn start(cluster: &mut Cluster) {
    (0..3).for_each(|n| cluster.restart(n).unwrap());
}

/// Returns the client's hardware address.
fn client_mac(cluster: &Cluster) -> String {
    let text = ip(cluster.lab(), Who::Client, "-o link show dev eth0");
    text.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
}

fn addresses() -> [IpAddr; 2] {
    [vip(0), vip6(0)]
}

fn one(hosts: &BTreeSet<usize>) -> bool {
    hosts.len() == 1
}

#[test]
#[ignore = "system"]
fn what_a_foreign_host_has_is_not_taken_until_it_lets_go() {
    let mut cluster = prepared("defend");
    for address in addresses() {
        cluster.lab().add_address(Who::Client, address).unwrap();
    }
    let mac = client_mac(&cluster);
    let holders = Holders::start(cluster.lab()).unwrap();
    start(&mut cluster);
    for address in addresses() {
        until_logged(&cluster, &HOSTS, &["hook failed", &address.to_string(), &mac], TIMEOUT);
    }
    // Every server that tries to take the item finds the foreign host.
    cluster.wait_for(0, TIMEOUT, |s| s.items.iter().all(|i| i.failure.is_some())).unwrap();
    let failing = |state: ItemState| state == ItemState::Failing;
    cluster
        .wait_for(1, TIMEOUT, |s| s.items.iter().any(|i| i.holders.iter().any(|h| failing(h.state))))
        .unwrap();
    std::thread::sleep(Duration::from_secs(2));
    let held = holders.stop().unwrap();
    for address in addresses() {
        assert_eq!(held.moves(address), 0, "nobody had {address}");
        cluster.lab().delete_address(Who::Client, address).unwrap();
    }
    for address in addresses() {
        wait_held(cluster.lab(), address, TIMEOUT, one).unwrap();
    }
}

/// The others declare the home down, which looks like a failover. And the foreign host might be that
/// server, because it never told its MAC address.
#[test]
#[ignore = "system"]
fn a_home_that_starts_late_does_not_make_the_others_take_a_foreign_address() {
    let mut cluster = prepared("defend");
    cluster.lab().add_address(Who::Client, vip(0)).unwrap();
    let mac = client_mac(&cluster);
    let holders = Holders::start(cluster.lab()).unwrap();
    [1, 2].into_iter().for_each(|n| cluster.restart(n).unwrap());
    for host in [1, 2] {
        until_logged(&cluster, &[host], &["hook failed", &vip(0).to_string(), &mac], TIMEOUT);
    }
    assert_eq!(holders.stop().unwrap().moves(vip(0)), 0, "nobody had it");
}

/// A gateway or the switch of a cloud may answer for every address of the network. Here, the client
/// does so for the item and for the servers, which know each other's hardware addresses.
#[test]
#[ignore = "system"]
fn a_proxy_that_answers_for_every_address_keeps_none_away() {
    let mut cluster = Cluster::prepare(ClusterSpec::new(3, 1, "fast"), flip()).unwrap();
    let ip = |who, arguments: String| ip(cluster.lab(), who, &arguments);
    let mac = |host| {
        let text = ip(Who::Host(host), "-o link show dev eth0".to_owned());
        text.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    };
    for (host, other) in HOSTS.into_iter().flat_map(|host| HOSTS.map(|other| (host, other))) {
        let (to, at) = (host_ip(Who::Host(other)), mac(other));
        if host != other {
            ip(Who::Host(host), format!("neigh replace {to} lladdr {at} dev eth0 nud permanent"));
        }
    }
    // It also answers questions of hosts whose address it has.
    let accept = || std::fs::write("/proc/sys/net/ipv4/conf/eth0/accept_local", "1");
    cluster.lab().enter(Who::Client, accept).unwrap().unwrap();
    for address in HOSTS.map(|host| IpAddr::from(host_ip(Who::Host(host)))).into_iter().chain([vip(0)]) {
        ip(Who::Client, format!("addr add {address}/32 dev lo"));
    }
    start(&mut cluster);
    wait_held(cluster.lab(), vip(0), TIMEOUT, one).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    until_logged(&cluster, &HOSTS, &["answers for every address (proxy ARP)"], TIMEOUT);
    let holder = cluster.holder(vip(0)).unwrap();
    let is_confirmed = |status: &flip_core::status::Status| {
        status.items[0].announced.as_ref().is_some_and(|announced| announced.confirmed_by.is_some())
    };
    cluster.wait_for(holder, TIMEOUT, is_confirmed).unwrap();
    for host in HOSTS {
        let log = cluster.log(host);
        for trouble in ["hook failed", "address conflict", "another host answers"] {
            assert!(!log.contains(trouble), "{log}");
        }
    }
}

#[test]
#[ignore = "system"]
fn an_address_is_defended_against_a_foreign_host() {
    let mut cluster = prepared("defend");
    start(&mut cluster);
    cluster.wait_healthy(TIMEOUT).unwrap();
    let mac = client_mac(&cluster);
    let holders = Holders::start(cluster.lab()).unwrap();
    // The client's kernel does not announce the address by itself, so the test sends something from
    // it.
    for address in addresses() {
        let words = ["address conflict", &address.to_string(), &mac, "announced again"];
        use_address(&cluster, address);
        until_logged(&cluster, &HOSTS, &words, TIMEOUT);
        let log = (0..3).map(|n| cluster.log(n)).collect::<String>();
        let told = log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count();
        assert_eq!(told, 1, "at most once in ten seconds: {log}");
    }
    let held = holders.stop().unwrap();
    for address in addresses() {
        assert_eq!(held.moves(address), 0, "it stays");
    }
    // All servers know of it until the other host has let go.
    let knows = |status: &Status, address: IpAddr| {
        let names = |trouble: String| trouble.starts_with(&address.to_string()) && trouble.contains(&mac);
        status.problems().any(names)
    };
    for host in HOSTS {
        let all = |status: &Status| addresses().iter().all(|address| knows(status, *address));
        cluster.wait_for(host, TIMEOUT, all).unwrap();
    }
    for address in addresses() {
        cluster.lab().delete_address(Who::Client, address).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();
}

#[test]
#[ignore = "system"]
fn an_address_is_given_up_to_a_foreign_host_and_taken_back_when_that_is_gone() {
    let mut cluster = prepared("release");
    start(&mut cluster);
    cluster.wait_healthy(TIMEOUT).unwrap();
    let mac = client_mac(&cluster);
    for address in addresses() {
        use_address(&cluster, address);
        until_logged(
            &cluster,
            &HOSTS,
            &["address conflict", &address.to_string(), &mac, "releasing the address"],
            TIMEOUT,
        );
        wait_held(cluster.lab(), address, TIMEOUT, BTreeSet::is_empty).unwrap();
    }
    // No other server takes the address either, because all of them probe first.
    let holders = Holders::start(cluster.lab()).unwrap();
    std::thread::sleep(Duration::from_secs(4));
    let held = holders.stop().unwrap();
    for address in addresses() {
        assert_eq!(held.moves(address), 0, "{address}");
        cluster.lab().delete_address(Who::Client, address).unwrap();
    }
    for address in addresses() {
        wait_held(cluster.lab(), address, TIMEOUT, one).unwrap();
    }
}

/// Routers of somebody else may have the same virtual router id. Here, the client has their
/// hardware address.
#[test]
#[ignore = "system"]
fn a_hardware_address_that_is_in_use_is_not_taken() {
    let spec = ClusterSpec::new(3, 1, "fast");
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["data"] = json!([{ "ip": vip(0), "mac": "virtual:51" }]);
    (system["fall"], system["cool_down"]) = (json!(2), json!(2000));
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    let (own, same, client) = (client_mac(&cluster), "00:00:5e:00:01:33", host_ip(Who::Client));
    let ip = |cluster: &Cluster, who, arguments: String| ip(cluster.lab(), who, &arguments);
    let know = |cluster: &Cluster, mac: &str| {
        ip(cluster, Who::Client, format!("link set eth0 address {mac}"));
        for host in HOSTS {
            let entry = format!("neigh replace {client} lladdr {mac} dev eth0 nud reachable");
            ip(cluster, Who::Host(host), entry);
        }
    };
    know(&cluster, same);
    let said = format!(
        "host {client} uses the same MAC address (\"mac\": \"virtual:51\"): choose another virtual \
            MAC number"
    );
    start(&mut cluster);
    until_logged(&cluster, &HOSTS, &["hook failed", "choose another virtual MAC number"], TIMEOUT);
    assert!(cluster.real_holders(vip(0)).unwrap().is_empty());
    know(&cluster, &own);
    cluster.wait_healthy(TIMEOUT).unwrap();
    // The same happens while the item is here: it stays, and all servers say what is wrong.
    know(&cluster, same);
    let holder = cluster.holder(vip(0)).unwrap();
    cluster.flip(holder, &["announce"]).ok();
    for host in HOSTS {
        cluster.wait_for(host, TIMEOUT, |s| s.problems().any(|trouble| trouble.contains(&said))).unwrap();
    }
    // It may be on its way home, and two hosts have it for a moment of that handover.
    wait_held(cluster.lab(), vip(0), TIMEOUT, one).unwrap();
}

/// An address that fails the kernel's duplicate detection is on the interface, but does not answer.
/// So it does not count as held.
#[test]
#[ignore = "system"]
fn a_duplicate_is_no_holder_and_is_put_there_anew() {
    let mut cluster = prepared("defend");
    let address = vip6(0);
    cluster.lab().add_address(Who::Client, address).unwrap();
    for (name, value) in [("accept_dad", "1"), ("dad_transmits", "1")] {
        let path = format!("/proc/sys/net/ipv6/conf/eth0/{name}");
        cluster.lab().enter(Who::Host(0), || std::fs::write(path, value)).unwrap().unwrap();
    }
    ip(cluster.lab(), Who::Host(0), &format!("-6 addr add {address}/128 dev eth0"));
    let failed = || {
        ip(cluster.lab(), Who::Host(0), &format!("-6 addr show dev eth0 to {address}")).contains("dadfailed")
    };
    until(
        "a duplicate that the kernel finds",
        TIMEOUT,
        || ip(cluster.lab(), Who::Host(0), "-6 addr"),
        failed,
    );
    // The home of the item is the first server.
    let mut config: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(cluster.config_path()).unwrap()).unwrap();
    config["cluster"]["system"]["ip"]["data"] = json!([address]);
    cluster.set_config(&config).unwrap();
    let mac = client_mac(&cluster);
    start(&mut cluster);
    until_logged(&cluster, &HOSTS, &["hook failed", &address.to_string(), &mac], TIMEOUT);
    cluster.lab().delete_address(Who::Client, address).unwrap();
    let holds = |status: &flip_core::status::Status| {
        let held = |h: &flip_core::status::HolderStatus| h.state == ItemState::Active && h.server == "h0";
        status.items[0].holders.iter().any(held)
    };
    cluster.wait_for(0, TIMEOUT, holds).unwrap();
    let shown = ip(cluster.lab(), Who::Host(0), "-6 addr show dev eth0");
    assert!(shown.contains(&address.to_string()) && !shown.contains("dadfailed"), "{shown}");
}

/// Makes the client take the address without a probe, and send from it. To do so, its kernel asks
/// for the hardware address of each destination.
fn use_address(cluster: &Cluster, address: IpAddr) {
    cluster.lab().add_address(Who::Client, address).unwrap();
    for host in 0..3 {
        let to: IpAddr = match address {
            IpAddr::V4(_) => host_ip(Who::Host(host)).into(),
            IpAddr::V6(_) => host_ip6(Who::Host(host)).into(),
        };
        cluster.lab().forget_neighbour(Who::Client, to).unwrap();
        let speak = || UdpSocket::bind((address, 0))?.send_to(b"hello", (to, 9));
        cluster.lab().enter(Who::Client, speak).unwrap().unwrap();
    }
}
