//! Changes that the kernel and other programs make to links and addresses, and how flip reacts.
//!
//! If a test takes a link away, the addresses are on a card of their own in each host. The daemons
//! talk over the other card, as in a rack with a management network.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Lab, Who, vip};
use flip_tests::probe::{Holders, Probe, wait_held};
use flip_tests::until::{until, until_logged};
use serde_json::{Value, json};

use crate::support::run::{Run, ip};
use crate::support::{TIMEOUT, flip};

/// How long a link has to work before it counts again, in these tests.
const MATURE: Duration = Duration::from_millis(1500);

/// Adds a second card `d0` for the addresses, with a cable to `d1`.
fn card(lab: &Lab, host: usize) {
    ip(lab, Who::Host(host), "link add d0 type veth peer name d1");
    ip(lab, Who::Host(host), "link set d0 up");
    ip(lab, Who::Host(host), "link set d1 up");
}

/// Starts three hosts whose addresses are on `d0`.
fn cluster(vips: usize) -> Cluster {
    cluster_of(vips, None, |_| {})
}

/// Like [`cluster`], with another text for the first item. `before` runs before the daemons start.
fn cluster_of(vips: usize, item: Option<&str>, before: impl Fn(&Lab)) -> Cluster {
    let mut items = json!(ClusterSpec::new(3, vips, "fast").addresses());
    if let Some(item) = item {
        items[0] = json!(item);
    }
    cluster_of_items(items, before)
}

/// Like [`cluster`], with these items.
fn cluster_of_items(items: Value, before: impl Fn(&Lab)) -> Cluster {
    let mut spec = ClusterSpec::new(3, 0, "fast");
    spec.extra.insert("mature".to_owned(), json!(u64::try_from(MATURE.as_millis()).unwrap()));
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["config"]["interface"] = json!("d0");
    system["data"] = items;
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    (0..3).for_each(|n| card(cluster.lab(), n));
    before(cluster.lab());
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

fn only(host: usize) -> impl Fn(&BTreeSet<usize>) -> bool {
    move |hosts| *hosts == BTreeSet::from([host])
}

fn elsewhere(hosts: &BTreeSet<usize>) -> bool {
    hosts.len() == 1 && !hosts.contains(&0)
}

fn why(status: &Status) -> Option<&str> {
    status.items[0].unusable.as_ref().map(|unusable| unusable.why.as_str())
}

fn assert_nobody_fell(cluster: &Cluster) {
    for n in 0..3 {
        assert!(!cluster.log(n).contains(" is down: it does not answer"), "h{n}:\n{}", cluster.log(n));
    }
}

/// Breaks the link of h0, sees the item move, repairs the link, and sees the item return, but not
/// at once.
fn moves_and_returns(cluster: &Cluster, take: impl Fn(&Lab), text: &str, give: impl Fn(&Lab)) {
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    take(cluster.lab());
    wait_held(cluster.lab(), vip(0), TIMEOUT, elsewhere).unwrap();
    cluster.wait_for(0, TIMEOUT, |status| why(status) == Some(text)).unwrap();
    cluster.wait_for(1, TIMEOUT, |status| status.items[0].unhealthy_on == ["h0"]).unwrap();
    cluster.wait_for(1, TIMEOUT, |status| status.summary.starts_with("degraded: h0 is no standby")).unwrap();
    let given = Instant::now();
    give(cluster.lab());
    cluster
        .wait_for(0, TIMEOUT, |status| {
            status.items[0].unusable.as_ref().is_some_and(|unusable| unusable.returns_in_ms.is_some())
        })
        .unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    assert!(given.elapsed() >= MATURE, "after {:?}", given.elapsed());
    cluster.wait_healthy(TIMEOUT).unwrap();
    assert_nobody_fell(cluster);
}

#[test]
#[ignore = "system"]
fn an_address_whose_link_is_dead_moves_at_once_and_returns_later() {
    let cluster = cluster(2);
    let holders = Holders::start(cluster.lab()).unwrap();
    let h0 = Who::Host(0);
    let no_carrier = "d0 has no carrier";
    moves_and_returns(
        &cluster,
        |lab| drop(ip(lab, h0, "link set d1 down")),
        no_carrier,
        |lab| drop(ip(lab, h0, "link set d1 up")),
    );
    moves_and_returns(
        &cluster,
        |lab| drop(ip(lab, h0, "link set d0 down")),
        "d0 is down",
        |lab| drop(ip(lab, h0, "link set d0 up")),
    );
    moves_and_returns(
        &cluster,
        |lab| drop(ip(lab, h0, "link del d0")),
        "interface d0 does not exist",
        |lab| card(lab, 0),
    );
    let held = holders.stop().unwrap();
    assert_eq!(held.moves(vip(1)), 0, "what stands on the others' links stays");
}

#[test]
#[ignore = "system"]
fn an_interface_that_is_renamed_is_named() {
    let cluster = cluster(1);
    let h0 = Who::Host(0);
    moves_and_returns(
        &cluster,
        |lab| {
            // Since Linux 6.2, a link can be renamed while it is up and has addresses.
            let live = || Command::new("ip").args(["link", "set", "d0", "name", "lan0"]).status().unwrap();
            if !lab.enter(h0, live).unwrap().success() {
                ip(lab, h0, "link set d0 down");
                ip(lab, h0, "link set d0 name lan0");
                ip(lab, h0, "link set lan0 up");
            }
        },
        "d0 was renamed to lan0: rename it back, or change \"interface\" in the config",
        |lab| {
            ip(lab, h0, "link set lan0 down");
            ip(lab, h0, "link set lan0 name d0");
            ip(lab, h0, "link set d0 up");
        },
    );
}

/// systemd-networkd and NetworkManager flush the addresses of an interface when they configure it
/// again.
#[test]
#[ignore = "system"]
fn flushed_addresses_are_back_and_whoever_flushes_again_and_again_is_named() {
    let cluster = cluster(2);
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();
    let begin = Instant::now();
    let flush = || Command::new("ip").args(["addr", "flush", "dev", "d0"]).output();
    for _ in 0..8 {
        // `ip` deletes addresses in rounds until none is left, and flip may put them back faster.
        cluster.lab().enter(Who::Host(0), flush).unwrap().unwrap();
        wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    }
    let held = holders.stop().unwrap();
    for gap in held.unheld(vip(0), begin, held.observed().to) {
        assert!(gap.length() < Duration::from_millis(100), "{gap:?}");
    }
    assert_eq!(held.without(&[0]).taken_in(vip(0), begin, held.observed().to), 0, "nobody else took it");
    until_logged(&cluster, &[0], &["has disappeared from this host"], TIMEOUT);
    until_logged(&cluster, &[0], &["times=2"], TIMEOUT);
    let log = cluster.log(0);
    let named: Vec<_> = log.lines().filter(|line| line.contains("keeps removing")).collect();
    assert_eq!(named.len(), 1, "once, however often: {log}");
    let line = named[0];
    assert!(line.contains("KeepConfiguration=") && !line.contains("unmanaged-devices"), "{line}");
}

/// Linux deletes the secondary addresses of a network together with the first one, unless it is
/// configured to promote them. An item is never a secondary address, whatever its prefix.
#[test]
#[ignore = "system"]
fn an_address_stays_when_the_first_one_of_its_network_goes() {
    // Not the servers' own network: `d0` reaches none of them, so flip would find it cut off.
    let address = IpAddr::from([10, 78, 0, 200]);
    let item = format!("{address}/24");
    let h0 = Who::Host(0);
    let first = "10.78.0.77/24";
    let cluster = cluster_of(1, Some(&item), |lab| drop(ip(lab, h0, &format!("addr add {first} dev d0"))));
    wait_held(cluster.lab(), address, TIMEOUT, only(0)).unwrap();
    let no_promotion = || std::fs::write("/proc/sys/net/ipv4/conf/d0/promote_secondaries", "0");
    cluster.lab().enter(h0, no_promotion).unwrap().unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();
    let deleted = Instant::now();
    ip(cluster.lab(), h0, &format!("addr del {first} dev d0"));
    wait_held(cluster.lab(), address, TIMEOUT, only(0)).unwrap();
    let held = holders.stop().unwrap();
    let to = held.observed().to;
    assert_eq!(held.without(&[0]).taken_in(address, deleted, to), 0);
    assert!(!cluster.log(0).contains("has disappeared from this host"), "{}", cluster.log(0));
}

/// flip restores its routes and rules, like its addresses, if another program deletes them.
#[test]
#[ignore = "system"]
fn a_route_or_rule_that_somebody_deletes_is_back() {
    let item = json!({
        "ip": vip(0),
        "routes": [{"to": "192.0.2.0/24", "table": 100}],
        "rules": [{"table": 100}],
    });
    let cluster = cluster_of_items(json!([item]), |_| {});
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    let h0 = Who::Host(0);
    let there = || {
        let route = ip(cluster.lab(), h0, "route show table 100").contains("192.0.2.0/24");
        let rule = ip(cluster.lab(), h0, "rule show").contains("lookup 100");
        route && rule
    };
    assert!(there(), "{}", ip(cluster.lab(), h0, "rule show"));
    // Not `route flush`, which repeats until the table is empty, and so races with the repair.
    for deletes in ["route del 192.0.2.0/24 table 100", "rule del lookup 100"] {
        ip(cluster.lab(), h0, deletes);
        // `ip` itself takes some milliseconds to look.
        let begin = Instant::now();
        while !there() {
            assert!(begin.elapsed() < Duration::from_millis(100), "{deletes}: after {:?}", begin.elapsed());
        }
    }
    until_logged(&cluster, &[0], &["times=2"], TIMEOUT);
    until_logged(
        &cluster,
        &[0],
        &["another program deleted the route to 192.0.2.0/24 in table 100"],
        TIMEOUT,
    );
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
}

/// systemd-networkd deletes everything that is not its own, one after the other, when it starts
/// again. A repair in between may need what has just gone, which is no failure of the host.
#[test]
#[ignore = "system"]
fn what_is_deleted_during_its_repair_is_back_at_once() {
    let spec = ClusterSpec::new(3, 0, "fast");
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["data"] = json!([{
        "ip": vip(0),
        "routes": [{"to": "192.0.2.0/24", "table": 100, "src": vip(0)}],
    }]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    let h0 = Who::Host(0);
    let has_route = || ip(cluster.lab(), h0, "route show table all").contains("192.0.2.0/24");
    let file = cluster.config_path().with_file_name("deletes");
    let delete = || Command::new("ip").args(["-force", "-batch"]).arg(&file).run();
    for round in 0..80 {
        until("the item with its route", TIMEOUT, || cluster.log(0), has_route);
        // For a different time in each round, so that some of them end within the repair.
        let deletions = 1 + round % 8;
        std::fs::write(&file, format!("addr del {}/32 dev eth0\n", vip(0)).repeat(deletions)).unwrap();
        cluster.lab().enter(h0, delete).unwrap();
    }
    until("the item with its route", TIMEOUT, || cluster.log(0), has_route);
    assert!(!cluster.log(0).contains("hook failed"), "{}", cluster.log(0));
}

/// Programs take the first address of an interface for that of the host. After systemd-networkd has
/// deleted all and added its own again, that is not the first one, unless flip cares.
#[test]
#[ignore = "system"]
fn addresses_of_the_host_stay_before_those_of_items() {
    let cluster = Cluster::start(ClusterSpec::new(3, 1, "fast"), flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(0)).unwrap();
    let h0 = Who::Host(0);
    let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(1)).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();
    let begin = probe.mark();
    let list = || ip(cluster.lab(), h0, "-4 -o addr show dev eth0");
    for n in 1..=20 {
        let own = format!("198.18.{n}.1/24");
        ip(cluster.lab(), h0, &format!("addr add {own} dev eth0"));
        let item = format!("inet {}/32", vip(0));
        let is_last = || {
            let list = list();
            list.contains(&own) && list.lines().last().is_some_and(|line| line.contains(&item))
        };
        until("the item behind the address of the host", TIMEOUT, list, is_last);
    }
    let end = probe.mark();
    assert_eq!(list().matches(&format!("inet {}/", vip(0))).count(), 1, "{}", list());
    assert_eq!(probe.stop().unwrap().outage(begin, end), Duration::ZERO, "packets were lost");
}

/// A holder that was suspended does not know its successor when it continues.
#[test]
#[ignore = "system"]
fn a_thawed_holder_wins_no_traffic_back() {
    let mut spec = ClusterSpec::new(3, 2, "fast");
    // Keeps the item from returning home while the test looks.
    spec.extra.insert("mature".to_owned(), json!(20_000));
    let mut cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(2)).unwrap();
    cluster.stop(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    let winner = cluster.status(1).unwrap().items[0].wanted[0].clone();
    let winner: usize = winner.strip_prefix('h').unwrap().parse().unwrap();
    std::thread::sleep(Duration::from_secs(2));
    assert!(cluster.real_holders(vip(0)).unwrap().contains(&0), "its kernel still has the address");
    let thawed = probe.mark();
    cluster.cont(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, only(winner)).unwrap();
    std::thread::sleep(Duration::from_secs(2));
    let end = probe.mark();
    let seen = probe.stop().unwrap();
    // `gossip_interval` of profile fast.
    let period = Duration::from_millis(100);
    let served: Vec<_> = seen.answered_by(thawed + period, end).iter().map(|s| s.host).collect();
    assert_eq!(served, [winner], "{:?}", seen.answered_by(thawed, end));
    let mac = |who, device: &str| {
        let text = ip(cluster.lab(), who, &format!("-o link show dev {device}"));
        text.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    };
    let neighbour = ip(cluster.lab(), Who::Client, &format!("neigh show {}", vip(0)));
    assert!(neighbour.contains(&mac(Who::Host(winner), "eth0")), "{neighbour}");
}
