//! The promises of each policy without a quorum, kept by real daemons on real kernels.
//!
//! A holder is a host whose kernel has the address, whether other hosts reach it or not. The times
//! are bounds of the rules (docs/internals/guarantees.md), not figures; those come from
//! `flip-bench matrix`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flip_core::config::IsolationPolicy;
use flip_core::status::MemberState;
use flip_systems::internal::arp::frames;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Who, host_ip, vip};
use flip_tests::matrix::{Fault, LATENESS, Run, Settings, run_all};
use flip_tests::probe::{Holders, wait_held};
use flip_tests::until::until;
use serde_json::json;

use crate::support::{TIMEOUT, flip};

/// The tolerance of a bound, for the observer and for a busy machine.
const SLACK: Duration = Duration::from_millis(300);
/// The longest pause before a candidate claims an item (docs/internals/guarantees.md).
const BACKOFF: Duration = Duration::from_secs(1);

/// Returns three hosts with the shortest possible lease and expiry, so that the bounds are reached
/// soon.
fn settings(hold: u64) -> Settings {
    Settings {
        hosts: 3,
        profile: "fast".to_owned(),
        lease: Duration::from_secs(3),
        orphan: Duration::from_secs(10),
        hold: Duration::from_secs(hold),
        loss: Duration::from_secs(hold),
        limit: TIMEOUT,
    }
}

/// Runs every fault under one policy, several labs at a time.
fn all(policy: IsolationPolicy, faults: &[Fault], settings: &Settings) -> Vec<(Fault, Run)> {
    let cells: Vec<_> = faults.iter().map(|fault| (policy, *fault)).collect();
    let runs = run_all(&cells, settings, flip(), 4).unwrap();
    // If one run is out of bounds, the others may show why.
    faults.iter().zip(&runs).for_each(|(fault, run)| println!("{policy:?}, {fault:?}: {run:?}"));
    faults.iter().copied().zip(runs).collect()
}

fn every_fault() -> Vec<Fault> {
    Fault::ALL.iter().map(|(_, fault)| *fault).collect()
}

#[test]
#[ignore = "system"]
fn drop_never_has_two_holders() {
    let settings = settings(6);
    for (fault, run) in all(IsolationPolicy::Drop, &every_fault(), &settings) {
        assert_eq!(run.two, Duration::ZERO, "{fault:?}: {run:?}");
        // The address moves away and returns. Without renewals, its lifetime would end again and
        // again.
        assert!(run.taken <= 2 || fault == Fault::Split, "{fault:?}: {run:?}");
        // L(1+delta) with a clock drift of 1 %, and the pause before a claim.
        let taken = settings.lease.mul_f64(1.0203) + BACKOFF + SLACK;
        match fault {
            // Only the kernel is left to remove the address.
            Fault::Sigkill | Fault::Sigstop => {
                let fence = run.fence.unwrap_or(Duration::MAX);
                assert!(fence <= settings.fence() + SLACK, "{fault:?}: {run:?}");
                assert!(run.none <= taken, "{fault:?}: {run:?}");
            }
            // The owner releases the item itself, before its lease ends.
            Fault::Isolated | Fault::Deaf | Fault::Mute => {
                assert!(run.fence.is_some_and(|fence| fence <= settings.lease + SLACK), "{fault:?}: {run:?}");
                assert!(run.none <= taken, "{fault:?}: {run:?}");
            }
            Fault::HostCut => assert!(run.none <= taken + run.detected.unwrap(), "{fault:?}: {run:?}"),
            Fault::Split => {
                let fence = run.fence.unwrap_or(Duration::MAX);
                assert!(fence <= settings.lease + SLACK, "nobody holds it without a quorum: {run:?}");
                assert!(run.none >= run.lasted - settings.lease - SLACK, "nobody takes it either: {run:?}");
            }
            Fault::Loss => assert!(run.none <= taken, "{fault:?}: {run:?}"),
        }
    }
}

#[test]
#[ignore = "system"]
fn take_always_has_a_holder() {
    for (fault, run) in all(IsolationPolicy::Take, &every_fault(), &settings(4)) {
        match fault {
            // The owner is gone, and the others have to detect that first.
            Fault::HostCut => {
                let detected = run.detected.unwrap();
                assert!(run.none <= detected + SLACK, "{fault:?}: {run:?}");
            }
            // Each side takes the items that it does not see: that is the price.
            Fault::Split => {
                assert_eq!(run.none, Duration::ZERO, "{fault:?}: {run:?}");
                assert!(run.two > Duration::ZERO && run.taken >= 2, "{fault:?}: {run:?}");
            }
            Fault::Sigkill | Fault::Sigstop | Fault::Isolated | Fault::Deaf | Fault::Mute | Fault::Loss => {
                assert_eq!(run.none, Duration::ZERO, "{fault:?}: {run:?}")
            }
        }
    }
}

#[test]
#[ignore = "system"]
fn keep_loses_nothing_and_its_orphans_expire() {
    // Longer than the expiry of an orphan: an owner that is cut off is no orphan.
    let settings = settings(13);
    for (fault, run) in all(IsolationPolicy::Keep, &every_fault(), &settings) {
        assert!(run.taken <= 2, "there and back: {fault:?}: {run:?}");
        match fault {
            Fault::Sigkill => {
                assert_eq!(run.none, Duration::ZERO, "{run:?}");
                let gone = run.fence.unwrap_or(Duration::MAX);
                assert!(gone <= settings.orphan + LATENESS + SLACK, "{run:?}");
                // Not before a daemon had time to start again.
                assert!(gone >= settings.orphan / 2, "{run:?}");
            }
            Fault::Isolated => {
                assert_eq!((run.none, run.fence), (Duration::ZERO, None), "{run:?}");
                assert!(run.two > settings.orphan, "the owner keeps it, the others take it: {run:?}");
            }
            Fault::Split => {
                assert_eq!((run.none, run.two), (Duration::ZERO, Duration::ZERO), "{run:?}");
                assert_eq!(run.taken, 0, "nothing moves without a quorum: {run:?}");
            }
            Fault::HostCut => assert!(run.none <= run.detected.unwrap() + SLACK, "{run:?}"),
            Fault::Sigstop | Fault::Deaf | Fault::Mute | Fault::Loss => {
                assert_eq!(run.none, Duration::ZERO, "{fault:?}: {run:?}");
            }
        }
    }
}

#[test]
#[ignore = "system"]
fn each_item_does_what_it_says_itself() {
    // The homes are h0, h1, h2 and h0 again. The first item is `drop`.
    let spec = ClusterSpec { lease: Some(Duration::from_secs(3)), ..ClusterSpec::new(3, 4, "fast") };
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["data"][0] = json!({ "ip": vip(0), "isolated": "drop" });
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    let home = |host: usize| move |hosts: &BTreeSet<usize>| *hosts == BTreeSet::from([host]);
    wait_held(cluster.lab(), vip(0), TIMEOUT, home(0)).unwrap();
    wait_held(cluster.lab(), vip(3), TIMEOUT, home(0)).unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();
    let cut = Instant::now();
    cluster.lab().cut(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| !hosts.is_empty() && !hosts.contains(&0)).unwrap();
    wait_held(cluster.lab(), vip(3), TIMEOUT, |hosts| hosts.len() == 2 && hosts.contains(&0)).unwrap();
    cluster.lab().heal().unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, home(0)).unwrap();
    wait_held(cluster.lab(), vip(3), TIMEOUT, home(0)).unwrap();
    let held = holders.stop().unwrap();
    let end = held.observed().to;
    assert_eq!(held.contested(vip(0), cut, end), [], "drop: never two");
    assert_eq!(held.unheld(vip(3), cut, end), [], "keep: never none");
}

#[test]
#[ignore = "system"]
fn a_server_that_does_not_reach_its_witness_takes_nothing() {
    let mut spec = ClusterSpec::new(2, 2, "fast");
    spec.extra.insert("quorum".to_owned(), json!(1));
    spec.extra.insert("witness".to_owned(), json!({ "ping": host_ip(Who::Client) }));
    let cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();
    let split = Instant::now();
    cluster.lab().partition(&[&[0], &[1]], 0).unwrap();
    wait_held(cluster.lab(), vip(1), TIMEOUT, |hosts| hosts.contains(&0)).unwrap();
    // As long as the other server needed for its decision, and a little longer.
    std::thread::sleep(split.elapsed() + Duration::from_secs(1));
    let alone = cluster.status(1).unwrap();
    assert_ne!(alone.members[0].state, MemberState::Down, "its word does not count");
    let heal = Instant::now();
    cluster.lab().heal().unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let held = holders.stop().unwrap();
    assert_eq!(held.without(&[0]).taken_in(vip(0), split, heal), 0, "h1 does not reach its witness");

    let ignore_pings = || std::fs::write("/proc/sys/net/ipv4/icmp_echo_ignore_all", "1");
    cluster.lab().enter(Who::Client, ignore_pings).unwrap().unwrap();
    cluster
        .wait_for(0, TIMEOUT, |status| status.summary.contains("cannot fail over (h1: its witness"))
        .unwrap();
}

#[test]
#[ignore = "system"]
fn two_servers_without_a_witness_both_hold_it_until_they_meet_again() {
    let mut spec = ClusterSpec::new(2, 1, "fast");
    spec.extra.insert("quorum".to_owned(), json!(1));
    let mut config = spec.config();
    // The config causes no repeated announcements, so all of them come from the rules.
    config["cluster"]["config"] = json!({ "announce": { "count": 1, "again_after": [], "refresh": 0 } });
    // It stands for a cloud, which routes the address to the server that asked last.
    let folder = tempfile::tempdir().unwrap();
    let asked = folder.path().join("asked");
    let ask = format!("[ $1 != acquired ] || echo $FLIP_NODE >{}", asked.display());
    config["cluster"]["system"]["ip"]["notify"] = json!(["/bin/sh", "-c", ask, "notify"]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..2).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
    let asker = || std::fs::read_to_string(&asked).unwrap_or_default();
    until("the holder asked", TIMEOUT, asker, || !asker().is_empty());
    let first = asker();
    cluster.lab().partition(&[&[0], &[1]], 0).unwrap();
    for n in 0..2 {
        cluster.wait_for(n, TIMEOUT, |status| status.members[1 - n].state == MemberState::Down).unwrap();
    }
    let both = BTreeSet::from([0, 1]);
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == both).unwrap();
    until("the other one asked, too", TIMEOUT, asker, || !asker().is_empty() && asker() != first);

    let holders = Holders::start(cluster.lab()).unwrap();
    let tap = cluster.lab().tap(Who::Client).unwrap();
    let heal = Instant::now();
    cluster.lab().heal().unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
    // The item may move once more when the two servers count as settled, because they do not settle
    // at the same moment.
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
    let held = holders.stop().unwrap();
    assert_eq!(held.unheld(vip(0), heal, held.observed().to), [], "one of the two has it all the time");
    let timeline = held.timeline(vip(0));
    let [(_, before), .., (released, after)] = timeline.as_slice() else {
        panic!("nobody let go: {timeline:?}");
    };
    assert!(*before == both && after.len() == 1, "{timeline:?}");
    // The neighbours may have heard the loser last.
    let winner = host_ip(Who::Host(*after.first().unwrap())).octets()[3];
    let announced = |(at, frame): &(Instant, Vec<u8>)| {
        let to_all = frame[0] & 1 == 1 && frame[11] == winner;
        at > released && to_all && frames::parse_claim(frame).is_some_and(|(ip, _)| ip == vip(0))
    };
    tap.take_until(TIMEOUT, |frames| frames.iter().any(announced)).unwrap();
    let winner = name(*after.first().unwrap());
    until("the winner asked last", TIMEOUT, asker, || asker().trim() == winner);
}
