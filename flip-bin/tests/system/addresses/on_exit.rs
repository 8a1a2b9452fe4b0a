//! `"on_exit": "keep"`: a daemon that ends leaves its addresses, and the next one takes them over
//! unchanged.

use std::collections::BTreeSet;
use std::time::Instant;

use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, vip};
use flip_tests::probe::{Holders, wait_held};
use flip_tests::until::{until, until_logged};
use serde_json::{Value, json};

use crate::support::run::Run;
use crate::support::{self, TIMEOUT};

/// Prepares servers with one address, and two arbiters, with this key for the whole cluster.
fn cluster(hosts: usize, key: &str, value: Value) -> Cluster {
    let spec = ClusterSpec { arbiters: 2, ..ClusterSpec::new(hosts, 1, "fast") };
    let mut cluster = Cluster::prepare(spec.clone(), support::flip()).unwrap();
    let mut config = spec.config();
    config["cluster"][key] = value;
    cluster.set_config(&config).unwrap();
    for n in 0..hosts + 2 {
        cluster.restart(n).unwrap();
    }
    held(&cluster, &[0]);
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

fn held(cluster: &Cluster, hosts: &[usize]) {
    let hosts = BTreeSet::from_iter(hosts.iter().copied());
    wait_held(cluster.lab(), vip(0), TIMEOUT, |seen| *seen == hosts)
        .unwrap_or_else(|error| panic!("{error:#}\n{}", cluster.log(0)));
}

fn end(cluster: &mut Cluster, n: usize) {
    cluster.term(n).unwrap();
    let status = cluster.wait_exit(n, TIMEOUT).unwrap();
    assert!(status.success(), "{status}\n{}", cluster.log(n));
}

fn active(status: &Status, server: &str) -> bool {
    let holders = &status.items[0].holders;
    holders.iter().any(|holder| holder.server == server && holder.state == ItemState::Active)
}

#[test]
#[ignore = "system"]
fn what_is_kept_at_the_end_is_adopted_at_the_next_start() {
    // `remove_on_failure` is the key of the original flip.
    for (key, value) in [("on_exit", json!("keep")), ("remove_on_failure", json!(false))] {
        let mut cluster = cluster(1, key, value);
        let holders = Holders::start(cluster.lab()).unwrap();
        let begin = Instant::now();
        end(&mut cluster, 0);
        let left = |status: &Status| status.members[0].state == MemberState::Left;
        cluster.wait_for(1, TIMEOUT, left).unwrap();
        assert_eq!(cluster.real_holders(vip(0)).unwrap(), BTreeSet::from([0]), "{key}");
        cluster.restart(0).unwrap();
        cluster.wait_for(0, TIMEOUT, |status| active(status, "h0")).unwrap();
        cluster.wait_healthy(TIMEOUT).unwrap();
        let seen = holders.stop().unwrap();
        assert_eq!(seen.unheld(vip(0), begin, Instant::now()), [], "{key}: it was there all the time");
        until_logged(&cluster, &[0], &["adopted ", " from a previous run"], TIMEOUT);
        until_logged(&cluster, &[0], &["h0 has taken", "(adopted)"], TIMEOUT);
    }
    // The default.
    let mut cluster = cluster(1, "on_exit", json!("down"));
    end(&mut cluster, 0);
    held(&cluster, &[]);
}

#[test]
#[ignore = "system"]
fn others_take_over_what_is_kept_and_give_it_back() {
    let mut cluster = cluster(2, "on_exit", json!("keep"));
    end(&mut cluster, 0);
    // The price: both hosts have the address until the first daemon starts again, or the address
    // expires.
    held(&cluster, &[0, 1]);
    cluster.wait_for(1, TIMEOUT, |status| active(status, "h1")).unwrap();
    cluster.restart(0).unwrap();
    held(&cluster, &[0]);
    cluster.wait_healthy(TIMEOUT).unwrap();
}

/// A change of the whole cluster: all daemons stop, and start again later.
#[test]
#[ignore = "system"]
fn each_address_stays_while_no_daemon_runs() {
    let spec = ClusterSpec::new(3, 3, "fast");
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["on_exit"] = json!("keep");
    system["on_daemon_death"] = json!("keep");
    system["arp_witness"] = json!("veto:86400");
    let flip = support::flip();
    let mut cluster = Cluster::prepare(spec, flip).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_settled(TIMEOUT).unwrap();
    let (holders, begin) = (Holders::start(cluster.lab()).unwrap(), Instant::now());
    for n in 0..3 {
        end(&mut cluster, n);
        // As the unit does after each stop.
        let mut release = cluster.lab().command(Who::Host(n), flip.to_str().unwrap()).unwrap();
        release.args(["release", "--unless-restarted", "--id", &format!("h{n}")]);
        release.arg("--config").arg(cluster.config_path());
        release.arg("--state-dir").arg(cluster.socket(n).parent().unwrap().parent().unwrap());
        release.run().prints("keeping the addresses");
    }
    // The first two have a quorum, and the third one's address is on its host.
    (0..2).for_each(|n| cluster.restart(n).unwrap());
    let logs = || cluster.log(0) + &cluster.log(1);
    until("somebody waits", TIMEOUT, logs, || logs().contains("another host still answers"));
    cluster.restart(2).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    let seen = holders.stop().unwrap();
    for address in (0..3).map(vip) {
        assert_eq!(seen.unheld(address, begin, Instant::now()), [], "{address}");
        assert_eq!(seen.contested(address, begin, Instant::now()), [], "{address}");
    }
}
