//! The figures of `flip outages`, each beside those of a client that counts. Real daemons in a lab.

use std::time::{Duration, Instant};

use flip_core::internal::outages::FullOutageReport;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::keepalived::{Keepalived, Spec};
use flip_tests::lab::vip;
use flip_tests::probe::{Outage, Probe, wait_held};
use serde_json::json;

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

/// How long a fault or a service lasts that a wrong report would count as an outage.
const LONG: Duration = Duration::from_secs(8);
/// How far the report may be from the client, in milliseconds. A busy machine delays verdicts.
const TOLERANCE: u64 = 2_000;

/// A client of the first address.
struct Client(Probe, Instant);

impl Client {
    fn start(cluster: &Cluster) -> Self {
        let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(5)).unwrap();
        probe.wait_answered(TIMEOUT).unwrap();
        Self(probe, Instant::now())
    }

    /// Waits for an answer, and returns how many milliseconds were without one.
    fn missed(self, cluster: &Cluster) -> u64 {
        drop(Self::start(cluster));
        let outages = self.0.stop().unwrap().outages(self.1, Instant::now());
        outages.iter().map(Outage::length).sum::<Duration>().as_millis() as u64
    }
}

/// Compares the report of the second server with what a client missed, and returns for how many
/// milliseconds it knows nothing.
fn compare(cluster: &Cluster, when: &str, missed: u64) -> u64 {
    let full: FullOutageReport =
        serde_json::from_str(&cluster.flip(1, &["outages", "--json"]).ok().stdout).unwrap();
    let nobody: u64 = full.report.outages.iter().map(|outage| outage.had.nobody_ms).sum();
    println!("{when}: the report says {nobody} ms, the client missed {missed} ms");
    assert!(nobody > 0 && nobody.abs_diff(missed) <= TOLERANCE, "{when}: {full:#?}");
    full.unknown.iter().map(|gap| gap.to_ms - gap.from_ms).sum()
}

#[test]
#[ignore = "system"]
fn the_death_of_a_holder_counts_and_its_time_of_service_does_not() {
    let mut cluster =
        Cluster::start(ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 1, "lan") }, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let client = Client::start(&cluster);
    std::thread::sleep(LONG);
    cluster.lab().cut(0).unwrap();
    cluster.kill(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |held| held.contains(&1)).unwrap();
    let missed = client.missed(&cluster);
    let served = LONG.as_millis() as u64 - TOLERANCE;
    assert!(compare(&cluster, "dead", missed) >= served);

    // The event counts from the same time. Only its end is a little later: after the whole hook.
    let full: FullOutageReport =
        serde_json::from_str(&cluster.flip(1, &["outages", "--json"]).ok().stdout).unwrap();
    let events = cluster.flip(1, &["events"]).ok().stdout;
    let takeover = events.lines().rfind(|line| line.contains("item is active here")).unwrap();
    let logged: f64 = takeover.split("after_ms=").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    let reported = full.report.outages[0].had.nobody_ms;
    assert!(reported.abs_diff(logged as u64) < reported / 5, "{reported} ms, but: {takeover}");

    cluster.flip(1, &["outages"]).ok().prints("h0 was declared down").prints("no data (not counted)");
    cluster.flip(1, &["server", "remove", &name(0)]).ok();
    assert!(compare(&cluster, "removed", missed) >= served);
}

#[test]
#[ignore = "interop"]
fn a_trial_of_two_servers_charges_keepalived_with_its_failover_only() {
    let spec = ClusterSpec::new(2, 1, "lan");
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["trial"] = json!(true);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    let keepalived = Keepalived::start(cluster.lab(), &Spec::default()).unwrap();
    keepalived.wait_settled(TIMEOUT).unwrap();
    (0..2).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_all(&[0, 1], TIMEOUT, |all| all.values().all(|status| status.live == 2)).unwrap();
    let client = Client::start(&cluster);
    cluster.lab().unplug(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |held| held.contains(&1)).unwrap();
    std::thread::sleep(LONG);
    cluster.lab().plug(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |held| *held == [0].into()).unwrap();
    compare(&cluster, "unplugged", client.missed(&cluster));
}
