//! Announcements of real daemons: who gets them, who probes, and what an operator can ask for.

use std::net::IpAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use flip_core::status::{AnnouncementStatus, Status};
use flip_systems::internal::arp::frames;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Lab, Tap, Who, vip, vip6};
use flip_tests::probe::Probe;
use flip_tests::until::until_logged;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

const EACH: Duration = Duration::from_millis(5);

/// Starts a healthy cluster of profile `fast`, with these settings of its addresses.
fn cluster(spec: ClusterSpec, settings: Value) -> Cluster {
    let hosts = spec.hosts + spec.arbiters;
    let mut config = spec.config();
    config["cluster"]["config"] = settings;
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for n in 0..hosts {
        cluster.restart(n).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

fn spec(hosts: usize, vips: usize) -> ClusterSpec {
    ClusterSpec::new(hosts, vips, "fast")
}

fn announced(status: &Status, item: usize) -> AnnouncementStatus {
    status.items[item].announced.clone().unwrap_or_default()
}

#[test]
#[ignore = "system"]
fn on_a_link_without_arp_nothing_is_announced() {
    let cluster = cluster(spec(1, 1), json!({ "interface": "eth0" }));
    for (arp, expected) in [("off", Some("eth0")), ("on", None)] {
        let mut command = cluster.lab().command(Who::Host(0), "ip").unwrap();
        command.args(["link", "set", "eth0", "arp", arp]).stdin(Stdio::null());
        assert!(cluster.lab().spawn(command).unwrap().wait(TIMEOUT).unwrap().success());
        let says = |status: &Status| announced(status, 0).no_arp_on.as_deref() == expected;
        cluster.wait_for(0, TIMEOUT, says).unwrap();
    }
}

/// Runs nft on the switch.
fn nft(lab: &Lab, rules: &str) {
    let mut command = lab.command(Who::Bridge, "nft").unwrap();
    command.arg(rules).stdin(Stdio::null());
    assert!(lab.spawn(command).unwrap().wait(TIMEOUT).unwrap().success(), "nft {rules}");
}

/// Drops gratuitous ARP for an address before the client, as if the client ignored it. Other ARP
/// passes.
fn ignore_gratuitous(lab: &Lab, address: IpAddr) {
    nft(
        lab,
        &format!(
            "add table bridge deaf; \
             add chain bridge deaf forward {{ type filter hook forward priority 10; policy accept; }}; \
             add rule bridge deaf forward oifname \"pc\" ether type arp arp daddr ip {address} drop"
        ),
    );
}

/// Makes the client trust its neighbour cache for minutes.
fn trust_the_cache(lab: &Lab) {
    let path = "/proc/sys/net/ipv4/neigh/eth0/base_reachable_time_ms";
    lab.enter(Who::Client, || std::fs::write(path, "600000")).unwrap().unwrap();
}

/// Counts the frames of the tap that announce an address: those to all, and those to the client
/// alone.
fn told_of(tap: &Tap, address: IpAddr) -> (usize, usize) {
    let frames = tap.take();
    let of =
        frames.iter().filter(|(_, frame)| frames::parse_claim(frame).is_some_and(|(ip, _)| ip == address));
    let (all, one): (Vec<_>, Vec<_>) = of.partition(|(_, frame)| frame[0] & 1 == 1);
    (all.len(), one.len())
}

/// Returns whether the client is served again soon after the holder's death, although it gets no
/// gratuitous ARP.
fn served_without_gratuitous_arp(settings: Value) -> bool {
    let cluster = cluster(spec(3, 1), settings);
    trust_the_cache(cluster.lab());
    let probe = Probe::start(cluster.lab(), vip(0), EACH).unwrap();
    assert_eq!(cluster.holder(vip(0)), Some(0));
    // In this time the holder tells the others which neighbours it has. The test cannot see that.
    std::thread::sleep(Duration::from_secs(4));
    ignore_gratuitous(cluster.lab(), vip(0));
    let tap = cluster.lab().tap(Who::Client).unwrap();
    let cut = probe.mark();
    cluster.lab().cut(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    let winner = cluster.holder_among(&[1, 2], vip(0)).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    let end = probe.mark();
    let seen = probe.stop().unwrap();
    println!(
        "of announcements the client saw {:?} to all and to itself\n{}",
        told_of(&tap, vip(0)),
        cluster.log(winner)
    );
    seen.answered_by(cut, end).last().is_some_and(|service| service.host == winner)
}

#[test]
#[ignore = "system"]
fn a_client_that_ignores_gratuitous_arp_is_told_alone() {
    assert!(
        served_without_gratuitous_arp(json!({"arp_cache": 1})),
        "the dead holder told who it is, and the new one tells it"
    );
    // Without `notify`, it depends on whom the new holder asks whether clients reach it.
}

#[test]
#[ignore = "system"]
fn another_member_confirms_who_answers() {
    let spec = ClusterSpec { ip6: true, ..spec(3, 2) };
    let cluster = cluster(spec, json!({}));
    // There are two addresses of each family, and another server confirms all that are held.
    let confirmed = |status: &Status| {
        let mine = |item: &&flip_core::status::ItemStatus| item.announced.is_some();
        let mut mine = status.items.iter().filter(mine).peekable();
        let by = |by: &Option<String>| by.as_ref().is_some_and(|by| *by != status.node);
        mine.peek().is_some() && mine.all(|item| by(&item.announced.as_ref().unwrap().confirmed_by))
    };
    for n in [0, 1] {
        cluster.wait_for(n, TIMEOUT, confirmed).unwrap();
    }
    cluster.flip(0, &["status"]).prints("announced, confirmed by h");
    cluster.flip(0, &["events"]).prints("announcement confirmed");
    // After a failover, a member that is up confirms the address as well.
    cluster.lab().cut(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    let holder = cluster.holder_among(&[1, 2], vip(0)).unwrap();
    let other = format!("h{}", 3 - holder);
    let by_other = |status: &Status| announced(status, 0).confirmed_by.as_ref() == Some(&other);
    cluster.wait_for(holder, TIMEOUT, by_other).unwrap();
}

#[test]
#[ignore = "system"]
fn another_host_that_answers_is_seen_and_spoken_against() {
    for address in [vip(0), vip6(0)] {
        let cluster = cluster(ClusterSpec { ip6: true, ..spec(3, 1) }, json!({}));
        let lab = cluster.lab();
        let holder = cluster.holder(address).unwrap();
        let item = usize::from(address.is_ipv6());
        cluster.wait_for(holder, TIMEOUT, |status| announced(status, item).confirmed_by.is_some()).unwrap();
        // A host that is no member takes the address. The next probe finds it.
        lab.add_address(Who::Client, address).unwrap();
        let tap = lab.tap(Who::Host((holder + 1) % 3)).unwrap();
        cluster.flip(holder, &["announce", &address.to_string()]).ok();
        let status =
            cluster.wait_for(holder, TIMEOUT, |status| announced(status, item).other.is_some()).unwrap();
        let seen = announced(&status, item);
        assert_eq!(seen.confirmed_by, None);
        assert!(seen.other.as_ref().is_some_and(|mac| mac.starts_with("02:77:00:00:00:")), "{seen:?}");
        until_logged(&cluster, &[holder], &["another host answers for it"], TIMEOUT);
        // The holder announces the address again because of that, so there are more frames than in
        // one burst.
        let enough = |frames: &[(Instant, Vec<u8>)]| {
            let of =
                frames.iter().filter(|(_, f)| frames::parse_claim(f).is_some_and(|(ip, _)| ip == address));
            of.filter(|(_, f)| f[0] & 1 == 1).count() > 5
        };
        tap.take_until(TIMEOUT, enough).unwrap();
        // The foreign host gives the address up, and the holder is confirmed again.
        lab.delete_address(Who::Client, address).unwrap();
        cluster.flip(holder, &["announce", &address.to_string()]);
        let status = cluster
            .wait_for(holder, TIMEOUT, |status| announced(status, item).confirmed_by.is_some())
            .unwrap();
        assert_eq!(announced(&status, item).other, None);
    }
}

#[test]
#[ignore = "system"]
fn flip_announce_and_sigusr1_are_seen_on_the_wire() {
    // With these settings, no announcement comes by itself after the first second.
    let quiet = json!({"announce": {"count": 2, "again_after": [], "refresh": 0}, "notify": []});
    let cluster = cluster(spec(3, 2), quiet);
    assert_eq!((cluster.holder(vip(0)), cluster.holder(vip(1))), (Some(0), Some(1)));
    for n in [0, 1] {
        cluster.wait_for(n, TIMEOUT, |status| announced(status, n).confirmed_by.is_some()).unwrap();
    }
    let tap = cluster.lab().tap(Who::Client).unwrap();
    let spoken = |address| {
        let enough = |frames: &[(Instant, Vec<u8>)]| {
            let of =
                frames.iter().filter(|(_, f)| frames::parse_claim(f).is_some_and(|(ip, _)| ip == address));
            of.count() >= 4
        };
        tap.take_until(TIMEOUT, enough).unwrap()
    };
    let text = vip(0).to_string();
    let done = cluster.flip(0, &["announce", &text]).ok();
    assert_eq!(done.stdout.trim(), format!("h0 is announcing {text} again"));
    let frames = spoken(vip(0));
    // Both forms of the announcement, byte by byte.
    let mac = frames.iter().find_map(|(_, frame)| frames::parse_claim(frame)).unwrap().1;
    for wanted in frames::announcement(vip(0), mac, false) {
        assert!(frames.iter().any(|(_, frame)| frame[..42] == wanted), "{wanted:02x?}");
    }
    // A server that does not hold the address names its holder.
    cluster.flip(2, &["announce", &text]).exits(1).warns("not active on h2: run this command on h0");
    cluster.flip(0, &["announce", "192.0.2.1"]).warns("no item 192.0.2.1");
    // SIGUSR1 announces all addresses of this server, and no others.
    std::thread::sleep(Duration::from_millis(300));
    drop(tap.take());
    cluster.process(1).unwrap().signal(Signal::USR1).unwrap();
    spoken(vip(1));
    assert_eq!(told_of(&tap, vip(0)), (0, 0), "h0 was not asked");
    until_logged(&cluster, &[1], &["SIGUSR1: h1 is announcing 1 items again"], TIMEOUT);
    assert!(cluster.live().contains(&1), "the daemon lives");
}

#[test]
#[ignore = "system"]
fn all_of_256_addresses_are_answered_again() {
    // `takeover` fails if one of them is not. The profile has timings of seconds because so many
    // addresses slow down a busy machine; times count from the verdict.
    let steps = flip_tests::takeover::takeover(256, "lan", flip()).unwrap();
    assert_eq!(steps.len(), 256);
    let part = |percent: usize| steps[(steps.len() - 1) * percent / 100].answered;
    println!("from verdict to answer: median {:?}, p99 {:?}, last {:?}", part(50), part(99), part(100));
    // No address had to wait for the refresh every minute, or for a cache to expire.
    assert!(part(100) < Duration::from_secs(10), "{:?}", part(100));
}
