//! Networks and hosts that are broken or set up wrongly, and stay so.

use flip_core::status::Status;
use flip_systems::internal::arp::frames;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, host_ip6, vip};
use flip_tests::probe::wait_held;
use flip_tests::until::until_logged;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

/// Prepares three hosts with one address, whose home is the first. `change` adjusts the config.
fn prepared(change: impl FnOnce(&mut Value)) -> Cluster {
    let spec = ClusterSpec::new(3, 1, "fast");
    let mut config = spec.config();
    change(&mut config);
    let cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    cluster
}

/// Starts such a cluster, and waits until its first host has the address and another confirms it.
fn started(change: impl FnOnce(&mut Value)) -> Cluster {
    let mut cluster = prepared(change);
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.wait_for(0, TIMEOUT, is_confirmed).unwrap();
    cluster
}

fn is_confirmed(status: &Status) -> bool {
    status.items[0].announced.as_ref().is_some_and(|announced| announced.confirmed_by.is_some())
}

#[test]
#[ignore = "system"]
fn the_holder_has_the_last_word_against_a_former_one_that_hears_nothing() {
    let quiet = json!({"announce": {"count": 1, "again_after": [], "refresh": 0}, "notify": []});
    let cluster = started(|config| config["cluster"]["config"] = quiet);
    cluster.lab().deafen(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    let holder = cluster.holder_among(&[1, 2], vip(0)).unwrap();
    cluster.wait_for(holder, TIMEOUT, is_confirmed).unwrap();
    let tap = cluster.lab().tap(Who::Client).unwrap();
    cluster.process(0).unwrap().signal(Signal::USR1).unwrap();
    tap.take_until(TIMEOUT, |frames| {
        let claims = frames.iter().filter_map(|(_, frame)| frames::parse_claim(frame));
        let senders: Vec<_> = claims.filter(|(ip, _)| *ip == vip(0)).map(|(_, mac)| mac).collect();
        senders.first() != senders.last()
    })
    .unwrap();
}

/// The first server that the holder asks is the proxy, which cannot see its own replies.
#[test]
#[ignore = "system"]
fn a_standby_that_is_an_arp_proxy_is_named() {
    let cluster = started(|_| {});
    let set_proxy = |value: &str| {
        for key in ["forwarding", "proxy_arp_pvlan"] {
            let set = || std::fs::write(format!("/proc/sys/net/ipv4/conf/eth0/{key}"), value);
            cluster.lab().enter(Who::Host(1), set).unwrap().unwrap();
        }
        cluster.flip(0, &["announce"]).ok();
    };
    set_proxy("1");
    let is_named = |status: &Status| status.problems().any(|problem| problem.contains("its proxy ARP"));
    let status = cluster.wait_for(0, TIMEOUT, is_named).unwrap();
    assert_eq!(status.items[0].announced.as_ref().unwrap().seen_by.as_deref(), Some("h1"));
    set_proxy("0");
    cluster.wait_for(0, TIMEOUT, is_confirmed).unwrap();
}

#[test]
#[ignore = "system"]
fn servers_that_can_never_meet_say_why() {
    let ip6 = host_ip6(Who::Host(1)).to_string();
    for (ip, cause) in [(&ip6[..], "IPv4 and IPv6 servers"), ("127.0.1.1", "a loopback address")] {
        let mut cluster = prepared(|config| config["servers"]["h1"]["ip"] = json!(ip));
        cluster.restart(0).unwrap();
        let says = |hint: &String| hint.starts_with(&format!("h1 has address {ip}")) && hint.contains(cause);
        cluster.wait_for(0, TIMEOUT, |status| status.hints.first().is_some_and(says)).unwrap();
    }
}

/// An orchestrator must not restart a healthy server because the others are down.
#[test]
#[ignore = "system"]
fn flip_members_judges_only_this_daemon() {
    let mut cluster = prepared(|_| {});
    cluster.restart(0).unwrap();
    cluster.wait_for(0, TIMEOUT, |status| !status.has_quorum).unwrap();
    assert!(cluster.flip(0, &["members"]).is_ok() && !cluster.flip(0, &["status"]).is_ok());
    cluster.kill(0).unwrap();
    assert!(!cluster.flip(0, &["members"]).is_ok());
}

#[test]
#[ignore = "system"]
fn an_address_that_is_removed_again_and_again_does_not_fill_the_log() {
    let cluster = started(|_| {});
    for _ in 0..20 {
        cluster.lab().delete_address(Who::Host(0), vip(0)).unwrap();
        wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.contains(&0)).unwrap();
    }
    until_logged(&cluster, &[0], &["another program keeps removing the address"], TIMEOUT);
    let log = cluster.log(0);
    let is_repair = |line: &&str| line.contains("INFO") && line.contains("cause=\"drift\"");
    assert!((1..=5).contains(&log.lines().filter(is_repair).count()), "{log}");
}
