//! A server with a hundred addresses is drained, and its clients do not notice (rules K1 and K3).

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::Who;
use flip_tests::probe::Probe;

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

/// The pause between two datagrams of one client. Each address has its own client.
const EACH: Duration = Duration::from_millis(25);
/// The number of addresses. Half of them are IPv4, half are IPv6.
const ADDRESSES: usize = 100;

/// Returns whether this server holds all items, and no other server holds any.
fn all_on(status: &Status, server: &str) -> bool {
    status.items.iter().all(|item| {
        matches!(item.holders.as_slice(), [one] if one.server == server && one.state == ItemState::Active)
    })
}

/// Half a switch is broken: the third server reaches both. A drain works, and a wait without an
/// end says why.
#[test]
#[ignore = "system"]
fn a_drain_crosses_a_partial_partition_and_a_move_names_its_wait() {
    let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 2, "balanced") };
    let mut cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let cut = |cluster: &Cluster| {
        for (from, to) in [(0, 1), (1, 0)] {
            cluster.lab().cut_one_way(Who::Host(from), Who::Host(to)).unwrap();
        }
        let path =
            "h1 does not answer this server, but is reachable from h2. Check the network between h0 and h1";
        cluster.wait_for(0, TIMEOUT, |status| status.hints.iter().any(|hint| hint == path)).unwrap();
    };
    let status = cluster.wait_for(0, TIMEOUT, Status::healthy).unwrap();
    let on_h0 = status.items.iter().find(|item| item.holders.iter().any(|holder| holder.server == "h0"));
    let item = &on_h0.unwrap().item;

    cut(&cluster);
    let state = cluster.socket(0).parent().and_then(Path::parent).unwrap().to_owned();
    let mut flip = Command::new(flip());
    flip.args(["move", item, "h1", "--id", "h0", "--state-dir"]).arg(state).stderr(Stdio::piped());
    let mut moving = flip.spawn().unwrap();
    let mut said = BufReader::new(moving.stderr.take().unwrap()).lines().map(Result::unwrap);
    let path = "h1 does not answer h0, although h2 still reaches that server: \
        check the network path between h0 and h1";
    // Another reason may come first: after a stall, h0 has to find out again that h1 is silent.
    let mut earlier = Vec::new();
    let names_path = said.any(|line| {
        earlier.push(line.clone());
        line.contains(" waits: ") && line.contains(path)
    });
    assert!(names_path, "{earlier:#?}");
    cluster.lab().heal().unwrap();
    assert!(moving.wait().unwrap().success(), "{:?}", said.collect::<Vec<_>>());
    cluster.flip(0, &["move", item, "h0"]).ok();
    cluster.wait_healthy(TIMEOUT).unwrap();

    cut(&cluster);
    cluster.flip(0, &["drain", "h0"]).ok();
    cluster.lab().heal().unwrap();
    cluster.flip(0, &["undrain", "h0"]).ok();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cut(&cluster);
    cluster.term(0).unwrap();
    assert!(cluster.wait_exit(0, TIMEOUT).unwrap().success());
    let log = cluster.log(0);
    assert!(log.contains("shutdown is waiting for ") && log.contains("h1 is expected to take over"), "{log}");
}

#[test]
#[ignore = "system"]
fn draining_a_hundred_addresses_loses_no_datagram() {
    let mut spec = ClusterSpec { arbiters: 1, ip6: true, ..ClusterSpec::new(2, ADDRESSES / 2, "balanced") };
    // Otherwise two drained servers share the addresses.
    spec.extra.insert("drained_as_last_resort".to_owned(), false.into());
    let addresses = spec.addresses();
    assert_eq!(addresses.len(), ADDRESSES);
    let cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.flip(0, &["drain", "h1"]).ok();
    cluster.wait_for(0, TIMEOUT, |status| all_on(status, "h0")).unwrap();
    // With both servers drained, everything stays in its place. Then all of it moves in one plan.
    cluster.flip(0, &["drain", "h0", "--no-wait"]).ok();
    let probes: Vec<_> =
        addresses.iter().map(|vip| Probe::start(cluster.lab(), *vip, EACH).unwrap()).collect();
    let asked = probes[0].mark();
    // In this time the first server answers every client.
    std::thread::sleep(EACH * 20);
    let from = probes[0].mark();
    cluster.flip(0, &["undrain", "h1"]).ok();
    cluster.wait_for(1, TIMEOUT, |status| all_on(status, "h1")).unwrap();
    std::thread::sleep(EACH * 20);
    let to = probes[0].mark();
    let mut lost = 0;
    for probe in probes {
        let report = probe.stop().unwrap();
        let service = report.answered_by(asked, to);
        assert_eq!(service.last().unwrap().host, 1, "{}", report.vip());
        assert!(service.iter().any(|service| service.host == 0), "{} moved while it was asked", report.vip());
        lost += report.lost();
        if report.lost() > 0 {
            let now = (std::time::SystemTime::now(), std::time::Instant::now());
            for outage in report.outages(from, to) {
                let at = |when: std::time::Instant| humantime(now.0 - (now.1 - when));
                println!("{}: {} to {}: {} lost", report.vip(), at(outage.from), at(outage.to), outage.lost);
            }
            for n in 0..2 {
                let log = cluster.log(n);
                let vip = report.vip().to_string();
                log.lines().filter(|line| line.contains(&vip)).for_each(|line| println!("h{n} {line}"));
            }
        }
    }
    assert_eq!(lost, 0, "of {ADDRESSES} addresses");
}

fn humantime(at: std::time::SystemTime) -> String {
    let since = at.duration_since(std::time::UNIX_EPOCH).unwrap();
    format!("{:02}:{:02}.{:06}", since.as_secs() / 60 % 60, since.as_secs() % 60, since.subsec_micros())
}
