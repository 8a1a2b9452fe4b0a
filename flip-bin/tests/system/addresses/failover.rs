//! Real daemons on hosts of a lab, with real addresses and a client that counts its losses.
//!
//! The tests check order and ratios. The benchmarks measure times.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use flip_core::event::ItemState;
use flip_core::internal::outages::{Outage, OutageReport};
use flip_core::record::Record;
use flip_core::status::{ItemStatus, MemberState, Status};
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Lab, Who, vip};
use flip_tests::probe::{Holders, Probe, wait_held};
use flip_tests::until::{until, until_logged};
use serde_json::json;

use crate::support::run::{Daemons, Run, ip, run};
use crate::support::{TIMEOUT, flip, http};

/// Longer than any rule of profile `fast` waits, for tests in which nothing must happen.
const LONG: Duration = Duration::from_secs(4);
/// `ping_timeout` of profile `fast`: it takes at least this long to detect a death.
const PING_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest outage of a client in a planned move, on a busy machine.
const MOMENT: Duration = Duration::from_millis(100);
const EACH: Duration = Duration::from_millis(2);

/// Starts a healthy cluster of profile `fast`.
fn cluster(hosts: usize, vips: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec::new(hosts, vips, "fast"), flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster
}

fn state(status: &Status, server: usize) -> MemberState {
    status.members[server].state
}

/// Returns all events of a daemon since its start. Its log would leave out repeated stalls.
fn events(cluster: &Cluster, n: usize) -> Vec<Record> {
    let request = http::request("GET", "/v1/events?from=0&follow=false", &[], None);
    let answer = http::exchange(http::by_socket(&cluster.socket(n)), &request);
    assert_eq!(answer.code, 200, "{}", answer.body);

    let records = answer.body.lines().filter_map(|line| line.strip_prefix("data: "));
    records.map(|json| serde_json::from_str(json).expect(json)).collect()
}

/// Returns whether an event of a daemon shows that it did not run shortly before a verdict on it.
fn explains_verdict(event: &Record, verdict: &Record) -> bool {
    let absent_since = match &*event.kind {
        "stalled" => event.wall_ms - event.late_ms.unwrap() as u64,
        // A server that was never seen has the generation 0.
        "started" if verdict.generation == Some(0) => 0,
        _ => return false,
    };
    // A verdict needs silence for `PING_TIMEOUT`. As much again allows for slow voters.
    let silent_since = verdict.wall_ms - 2 * PING_TIMEOUT.as_millis() as u64;
    absent_since <= verdict.wall_ms && silent_since <= event.wall_ms
}

/// Returns the verdicts, known to the first `hosts` servers, on daemons that were running at the
/// time. `events` has those of each daemon.
fn verdicts_on_running_daemons(events: &[Vec<Record>], hosts: usize) -> Vec<&Record> {
    let is_verdict = |event: &&Record| event.kind == "member_down";
    let mut found = Vec::new();
    for verdict in events[..hosts].iter().flatten().filter(is_verdict) {
        // This server may have heard of it late.
        let copies = events.iter().flatten().filter(is_verdict);
        let first = copies
            .filter(|copy| copy.server == verdict.server && copy.generation == verdict.generation)
            .min_by_key(|copy| copy.wall_ms)
            .unwrap();

        let subject = (0..events.len()).find(|n| verdict.server == Some(name(*n))).unwrap();
        if !events[subject].iter().any(|event| explains_verdict(event, first)) {
            found.push(verdict);
        }
    }
    found
}

/// Checks that the first `hosts` servers know of no false verdict since their start. On a busy
/// machine a daemon may start late or stall, and is then rightly declared down.
fn assert_no_false_verdict(cluster: &Cluster, hosts: usize) {
    let all = 0..cluster.lab().hosts();
    let events: Vec<_> = all.clone().map(|n| events(cluster, n)).collect();

    let found: Vec<_> = verdicts_on_running_daemons(&events, hosts).into_iter().map(Record::line).collect();
    let logs: Vec<_> = all.map(|n| cluster.log(n)).collect();
    assert!(found.is_empty(), "{found:?}\n{}", logs.join("\n---\n"));
}

#[test]
#[ignore = "system"]
fn only_a_stall_or_a_late_start_at_that_time_explains_a_verdict() {
    let event = |kind: &'static str, wall_ms| Record { kind: kind.into(), wall_ms, ..Record::default() };
    let stall =
        |from: u32, to: u32| Record { late_ms: Some((to - from).into()), ..event("stalled", to.into()) };

    for (generation, evidence, is_explained) in [
        (7, stall(9_800, 10_300), true),
        (7, stall(9_700, 9_990), true),
        (7, stall(5_000, 5_500), false),
        (7, stall(10_100, 10_500), false),
        (0, event("started", 10_500), true),
        (0, event("started", 9_000), false),
        (7, event("started", 9_900), false),
    ] {
        let verdict =
            |at| Record { server: Some(name(2)), generation: Some(generation), ..event("member_down", at) };
        let events = [vec![verdict(12_000)], vec![verdict(10_000)], vec![evidence]];
        assert_eq!(verdicts_on_running_daemons(&events, 1).is_empty(), is_explained, "{:?}", events[2]);
    }
}

#[test]
#[ignore = "system"]
fn a_dead_host_is_replaced_and_takes_back_what_is_its_own() {
    let cluster = cluster(3, 2);
    let (probe, holders) =
        (Probe::start(cluster.lab(), vip(0), EACH).unwrap(), Holders::start(cluster.lab()).unwrap());
    assert_eq!(cluster.holder(vip(0)), Some(0));
    let cut = probe.mark();
    cluster.lab().cut(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    let status = cluster.status(1).unwrap();
    assert_eq!(state(&status, 0), MemberState::Down);
    // The host that is cut off sees no quorum and takes nothing.
    cluster.wait_for(0, TIMEOUT, |status| !status.has_quorum).unwrap();
    std::thread::sleep(PING_TIMEOUT);

    let heal = probe.mark();
    cluster.lab().heal().unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    std::thread::sleep(PING_TIMEOUT);
    let end = probe.mark();
    let (seen, held) = (probe.stop().unwrap(), holders.stop().unwrap());

    let outage = seen.outage(cut, heal);
    assert!(outage > PING_TIMEOUT, "faster than anybody can know: {outage:?}");
    let after = seen.outage(heal, end);
    assert!(after < MOMENT, "{after:?} without answers after the heal, {outage:?} after the cut");
    assert_eq!(seen.answered_by(heal, end).last().unwrap().host, 0);
    assert_eq!(held.without(&[0]).contested(vip(0), cut, heal), []);
    assert_eq!(held.moves(vip(1)), 0, "what was not on the dead host stays");
    assert_eq!(held.holders_at(vip(0), end), BTreeSet::from([0]));
}

#[test]
#[ignore = "system"]
fn a_killed_daemon_leaves_an_address_that_does_not_win() {
    let mut cluster = cluster(3, 2);
    let probe = Probe::start(cluster.lab(), vip(0), EACH).unwrap();
    let killed = probe.mark();
    cluster.kill(0).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    let winner = cluster.holder(vip(0)).unwrap();
    let settled = probe.mark();
    // Long enough for the second burst of announcements.
    std::thread::sleep(LONG / 2);
    let later = probe.mark();
    let both = BTreeSet::from([0, winner]);
    assert_eq!(cluster.real_holders(vip(0)).unwrap(), both, "nobody is there to remove it");

    cluster.restart(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    std::thread::sleep(PING_TIMEOUT);
    let end = probe.mark();
    let seen = probe.stop().unwrap();
    // The host of the dead daemon still answers, so the client loses almost nothing.
    assert!(seen.outage(killed, later) < PING_TIMEOUT, "{:?}", seen.outages(killed, later));
    let served = seen.answered_by(settled + PING_TIMEOUT, later);
    assert_eq!(served.iter().map(|s| s.host).collect::<Vec<_>>(), [winner], "the new holder's word counts");
    assert_eq!(seen.answered_by(later, end).last().unwrap().host, 0);
}

/// Both hosts would answer with one hardware address, and clients would go on with the dead one.
#[test]
#[ignore = "system"]
fn a_killed_daemon_soon_leaves_no_virtual_hardware_address() {
    let spec = ClusterSpec::new(3, 1, "fast");
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["data"] = json!([{ "ip": vip(0), "mac": "virtual:7", "prefer": "h0" }]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    // The hook gives the address 60 s, like any other, and only the first refresh shortens that.
    let lifetime = || {
        let shown = ip(cluster.lab(), Who::Host(0), &format!("address show to {}", vip(0)));
        shown.split_once("valid_lft ").and_then(|(_, rest)| rest.split_once("sec")?.0.parse::<u32>().ok())
    };
    let is_short = || lifetime().is_some_and(|seconds| seconds < 10);
    until("a short lifetime", TIMEOUT / 6, || format!("{:?}", lifetime()), is_short);
    cluster.kill(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT / 6, |hosts| hosts.len() == 1 && !hosts.contains(&0)).unwrap();
}

#[test]
#[ignore = "system"]
fn sigterm_and_return_move_without_waiting() {
    let mut cluster = cluster(3, 2);
    let (probe, holders) =
        (Probe::start(cluster.lab(), vip(0), EACH).unwrap(), Holders::start(cluster.lab()).unwrap());
    let term = probe.mark();
    cluster.term(0).unwrap();
    assert_eq!(cluster.wait_exit(0, TIMEOUT).unwrap().code(), Some(0));
    cluster.wait_settled(TIMEOUT).unwrap();
    assert_eq!(state(&cluster.status(1).unwrap(), 0), MemberState::Left);
    let after = cluster.real_holders(vip(0)).unwrap();
    assert!(after.len() == 1 && !after.contains(&0), "after a goodbye nothing is left behind: {after:?}");
    let back = probe.mark();
    cluster.restart(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    std::thread::sleep(PING_TIMEOUT);
    let end = probe.mark();
    let (seen, held) = (probe.stop().unwrap(), holders.stop().unwrap());
    assert!(seen.outage(term, back) < MOMENT * 2, "{:?}", seen.outages(term, back));
    assert!(seen.outage(back, end) < MOMENT, "a planned move loses nothing: {:?}", seen.outages(back, end));
    assert_eq!(held.unheld(vip(0), term, back), [], "who leaves waits for its successor");
    assert_eq!(held.unheld(vip(0), back, end), [], "the old holder waits for the new one");
    assert_eq!(seen.answered_by(back, end).last().unwrap().host, 0);
}

/// Otherwise `flip outages` takes the address for one that the host kept without its daemon.
#[test]
#[ignore = "system"]
fn what_a_daemon_releases_at_its_end_is_in_its_record() {
    let mut cluster = cluster(3, 2);
    let path = cluster.socket(0).with_file_name("h0").join("outages");
    let last = || {
        let text = std::fs::read_to_string(&path).unwrap();
        text.lines().rfind(|line| line.contains("\"has\"")).unwrap_or_default().to_owned()
    };
    until("it has the address", TIMEOUT, last, || last().contains("\"is\":true"));
    cluster.term(0).unwrap();
    assert!(cluster.wait_exit(0, TIMEOUT).unwrap().success());
    assert!(last().contains("\"is\":false"), "{}", last());
}

#[test]
#[ignore = "system"]
fn a_paused_server_announces_what_another_server_had_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let test = format!("test ! -e {}/$FLIP_NODE", dir.path().display());
    let spec = ClusterSpec { args: vec!["--log=json".to_owned()], ..ClusterSpec::new(2, 1, "fast") };
    let mut config = spec.config();
    config["quorum"] = json!(1);
    config["cluster"]["system"]["ip"]["when_all_fail"] = json!("release");
    config["cluster"]["system"]["ip"]["checks"] =
        json!([{ "type": "exec", "command": "/bin/sh", "args": ["-c", test], "interval": 200, "fall": 1 }]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..2).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    let announced = |cluster: &Cluster| cluster.log(0).matches("announced again").count();
    until_logged(&cluster, &[0], &["announcement confirmed"], TIMEOUT);

    cluster.stop(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.contains(&1)).unwrap();
    std::fs::write(dir.path().join("h1"), "").unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| !hosts.contains(&1)).unwrap();
    // The pause is the fault. After five seconds or less, the server announces in any case.
    std::thread::sleep(LONG * 2);
    let before = announced(&cluster);
    cluster.cont(0).unwrap();
    until("it announces the address", TIMEOUT, || cluster.log(0), || announced(&cluster) > before);
}

#[test]
#[ignore = "system"]
fn an_address_that_comes_with_a_restart_was_not_missed_before() {
    let mut cluster = cluster(3, 1);
    let report = |cluster: &Cluster| cluster.flip(0, &["outages", "--json"]).json::<OutageReport>();
    let is_long = || {
        let report = report(&cluster);
        report.to_ms >= report.from_ms + 3000
    };
    until("the record is three seconds long", TIMEOUT, || cluster.log(0), is_long);
    let before = report(&cluster).to_ms;
    let mut config = ClusterSpec::new(3, 2, "fast").config();
    config["version"] = json!(2);
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.term(n).unwrap());
    (0..3).for_each(|n| assert!(cluster.wait_exit(n, TIMEOUT).unwrap().success()));
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    wait_held(cluster.lab(), vip(1), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
    let early = || {
        let new = |outage: &Outage| outage.item == format!("ip/{}", vip(1)) && outage.from_ms < before;
        report(&cluster).outages.into_iter().filter(new).collect::<Vec<_>>()
    };
    cluster.wait_healthy(TIMEOUT).unwrap();
    // Each daemon looks at its config a moment after its start.
    until("no outage from before", TIMEOUT, || format!("{:?}", early()), || early().is_empty());
}

#[test]
#[ignore = "system"]
fn nothing_moves_when_everybody_is_alone() {
    let cluster = cluster(3, 2);
    let holders = Holders::start(cluster.lab()).unwrap();
    cluster.lab().partition(&[&[0], &[1], &[2]], 0).unwrap();
    for n in 0..3 {
        cluster.wait_for(n, TIMEOUT, |status| !status.has_quorum).unwrap();
    }
    std::thread::sleep(LONG);
    assert_no_false_verdict(&cluster, 3);
    cluster.lab().heal().unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let held = holders.stop().unwrap();
    for k in 0..2 {
        assert_eq!(held.timeline(vip(k)).len(), 1, "{:?}", held.timeline(vip(k)));
    }
}

#[test]
#[ignore = "system"]
fn only_the_majority_moves_and_the_views_meet_again() {
    let cluster = cluster(5, 5);
    let (probe, holders) =
        (Probe::start(cluster.lab(), vip(0), EACH).unwrap(), Holders::start(cluster.lab()).unwrap());
    let split = probe.mark();
    cluster.lab().partition(&[&[0, 1], &[2, 3, 4]], 1).unwrap();
    cluster.wait_settled_among(&[2, 3, 4], TIMEOUT).unwrap();
    for n in [0, 1] {
        cluster.wait_for(n, TIMEOUT, |status| !status.has_quorum).unwrap();
    }
    std::thread::sleep(LONG / 2);
    let heal = probe.mark();
    cluster.lab().heal().unwrap();
    let all = cluster.wait_healthy(TIMEOUT).unwrap();
    assert!(all.values().all(|status| status.view == all[&0].view), "one view");
    for k in 0..5 {
        wait_held(cluster.lab(), vip(k), TIMEOUT, |hosts| *hosts == BTreeSet::from([k])).unwrap();
    }
    std::thread::sleep(PING_TIMEOUT);
    let end = probe.mark();
    let (seen, held) = (probe.stop().unwrap(), holders.stop().unwrap());
    let (majority, minority) = (held.without(&[0, 1]), held.without(&[2, 3, 4]));
    for k in 0..5 {
        assert_eq!(minority.moves_in(vip(k), split, heal), 0, "the minority takes nothing");
        assert_eq!(majority.contested(vip(k), split, heal), [], "one holder on the majority's side");
        assert_eq!(majority.holders_at(vip(k), heal).len(), 1);
    }
    let (outage, after) = (seen.outage(split, heal), seen.outage(heal, end));
    assert!(after < MOMENT, "{after:?} without answers after the heal, {outage:?} after the split");
}

#[test]
#[ignore = "system"]
fn one_accuser_removes_nobody() {
    let cluster = cluster(3, 2);
    let (probe, holders) =
        (Probe::start(cluster.lab(), vip(0), EACH).unwrap(), Holders::start(cluster.lab()).unwrap());
    let cut = probe.mark();
    cluster.lab().cut_one_way(Who::Host(0), Who::Host(1)).unwrap();
    cluster.wait_for(1, TIMEOUT, |status| state(status, 0) == MemberState::Suspect).unwrap();
    std::thread::sleep(LONG);
    let end = probe.mark();
    let (seen, held) = (probe.stop().unwrap(), holders.stop().unwrap());
    assert_no_false_verdict(&cluster, 3);
    assert_eq!(held.timeline(vip(0)).len(), 1);
    assert_eq!(seen.outage(cut, end), Duration::ZERO);
    cluster.lab().heal().unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
}

#[test]
#[ignore = "system"]
fn a_deaf_host_is_replaced_and_accuses_nobody() {
    let cluster = cluster(3, 2);
    cluster.lab().deafen(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    std::thread::sleep(LONG / 2);
    for n in [1, 2] {
        assert_eq!(
            state(&cluster.status(n).unwrap(), 0),
            MemberState::Down,
            "it can send, and serves nobody"
        );
    }
    assert_no_false_verdict(&cluster, 1);
    cluster.lab().mend(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
}

#[test]
#[ignore = "system"]
fn a_frozen_daemon_comes_back_as_a_new_generation() {
    let mut cluster = cluster(3, 2);
    let before = cluster.status(0).unwrap().generation;
    cluster.stop(0).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    assert_eq!(state(&cluster.status(1).unwrap(), 0), MemberState::Down);
    cluster.cont(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    assert!(cluster.status(0).unwrap().generation > before);
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    // The daemon was suspended, so it knows that the missing answers prove nothing about the
    // others.
    until_logged(&cluster, &[0], &["paused, suspended or starved of CPU time"], TIMEOUT);
    assert_no_false_verdict(&cluster, 3);
}

#[test]
#[ignore = "long"]
fn a_fifth_of_all_datagrams_lost_for_a_minute_moves_nothing() {
    let cluster = cluster(3, 2);
    let holders = Holders::start(cluster.lab()).unwrap();
    cluster.lab().loss(20).unwrap();
    std::thread::sleep(Duration::from_secs(60));
    cluster.lab().heal().unwrap();
    let held = holders.stop().unwrap();
    for k in 0..2 {
        assert_eq!(held.timeline(vip(k)).len(), 1, "{:?}", held.timeline(vip(k)));
    }
    assert_no_false_verdict(&cluster, 3);
    cluster.wait_healthy(TIMEOUT).unwrap();
}

#[test]
#[ignore = "system"]
fn ipv6_moves_as_ipv4_does() {
    let spec = ClusterSpec { ip6: true, arbiters: 1, ..ClusterSpec::new(2, 2, "fast") };
    let six: IpAddr = spec.addresses()[2];
    assert!(six.is_ipv6());
    let mut cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let from = cluster.holder(six).unwrap();
    let probe = Probe::start(cluster.lab(), six, EACH).unwrap();
    let term = probe.mark();
    cluster.term(from).unwrap();
    cluster.wait_exit(from, TIMEOUT).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    std::thread::sleep(PING_TIMEOUT);
    let end = probe.mark();
    let seen = probe.stop().unwrap();
    assert!(seen.outage(term, end) < MOMENT * 2, "{:?}", seen.outages(term, end));
    assert_eq!(seen.answered_by(term, end).last().unwrap().host, 1 - from);
    assert_eq!(cluster.real_holders(six).unwrap(), BTreeSet::from([1 - from]));
}

#[test]
#[ignore = "system"]
fn the_original_config_deals_as_it_always_did() {
    // All three servers of the file are on 127.0.0.1, so they share a host.
    let lab = Lab::new(1).unwrap();
    let host = Who::Host(0);
    for args in ["link add lo0 type veth peer name lo1", "link set lo0 up", "link set lo1 up"] {
        let mut ip = lab.command(host, "ip").unwrap();
        ip.args(args.split(' '));
        assert!(lab.spawn(ip).unwrap().wait(TIMEOUT).unwrap().success(), "ip {args}");
    }
    let dir = tempfile::tempdir().unwrap();
    let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/original/cluster.json");
    let start = |id: &str| {
        let mut flip = lab.command(host, flip().to_str().unwrap()).unwrap();
        flip.arg("--config").arg(&config).args(["--id", id, "--state-dir"]).arg(dir.path());
        lab.spawn({
            flip.stderr(Stdio::null());
            flip
        })
        .unwrap()
    };
    // Waits until `flip2` reports these holders of 192.168.0.2 and 192.168.0.1.
    let wait = |wanted: [&str; 2]| {
        let end = Instant::now() + TIMEOUT;
        let mut told = String::new();
        while Instant::now() < end {
            let mut status = std::process::Command::new(flip());
            status.args(["status", "--json", "--id", "flip2", "--state-dir"]).arg(dir.path());
            told = status.run().stdout;
            let Ok(status) = serde_json::from_str::<Status>(&told) else { continue };
            // A server that is about to take the address probes first whether another host has it.
            let has = |i: &ItemStatus| i.holders.iter().all(|h| h.state == ItemState::Active);
            let names = |i: &ItemStatus| i.holders.iter().map(|h| h.server.clone()).collect();
            let holders: Vec<Vec<String>> = status.items.iter().filter(|i| has(i)).map(names).collect();
            if holders == wanted.map(|holder| vec![holder.to_owned()]) {
                let here = lab.addresses(host).unwrap();
                let vips: [IpAddr; 2] = ["192.168.0.2", "192.168.0.1"].map(|ip| ip.parse().unwrap());
                assert!(vips.iter().all(|vip| here.contains(vip)), "{here:?}");
                return;
            }
        }
        panic!("expected {wanted:?}: {told}");
    };
    let _daemons = (start("flip"), start("flip2"));
    let mut flip1 = start("flip1");
    wait(["flip1", "flip"]);
    flip1.kill().unwrap();
    wait(["flip", "flip"]);
    let _flip1 = start("flip1");
    wait(["flip1", "flip"]);
}

#[test]
#[ignore = "system"]
fn the_demo_tells_its_story() {
    // A server may be suspect for a moment before the verdict, or not. Several runs show both.
    for profile in ["fast", "turbo", "turbo"] {
        run(&["demo", "--profile", profile])
            .ok()
            .prints("power lost  no answer for")
            .prints("(answered by h")
            .prints("Everything is cleaned up");
    }
}

#[test]
#[ignore = "system"]
fn a_native_hook_by_hand_binds_for_real() {
    let cluster = Cluster::prepare(ClusterSpec::new(1, 2, "fast"), flip()).unwrap();
    let lab = cluster.lab();
    let hook = |action: &str, n: usize| {
        let mut command = lab.command(Who::Host(0), flip().to_str().unwrap()).unwrap();
        command.args(["hook", "run", "--id", "h0", "--config"]).arg(cluster.config_path());
        command.args(["ip", action, &vip(n).to_string()]);
        command.run()
    };
    let held = |n: usize| cluster.real_holders(vip(n)).unwrap();
    for n in [0, 1] {
        hook("alive", n).ok().says(&format!("ip alive {}: ok in ", vip(n)));
        assert_eq!(held(n), BTreeSet::from([0]), "it stays when the command is through");
    }
    hook("down", 0).ok();
    assert_eq!((held(0), held(1)), (BTreeSet::new(), BTreeSet::from([0])), "the other one is left alone");
    assert_eq!(hook("down", 0).code, Some(0), "safe to repeat");
    // An error is printed, and is a failure of the hook.
    let config = cluster.spec().config();
    let mut wrong = config.clone();
    wrong["cluster"]["system"]["ip"]["config"]["interface"] = "nowhere0".into();
    cluster.set_config(&wrong).unwrap();
    hook("alive", 0).exits(1).says("ip alive").says("nowhere0");
}
