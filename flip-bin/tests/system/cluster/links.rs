//! Links that are slow, or that are cut between some servers only.

use std::time::Duration;

use flip_core::config::IsolationPolicy;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, vip};
use flip_tests::until::until;

use crate::support::{TIMEOUT, flip};

fn start(hosts: usize, profile: &str) -> (Cluster, usize) {
    let spec = ClusterSpec { isolated: Some(IsolationPolicy::Drop), ..ClusterSpec::new(hosts, 1, profile) };
    let cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let holder = cluster.holder(vip(0)).unwrap();
    (cluster, holder)
}

/// Returns the datagrams that all daemons send in a time.
fn count_datagrams(cluster: &Cluster, span: Duration) -> u64 {
    let sent = || cluster.live().into_iter().map(|n| cluster.status(n).unwrap().sent_datagrams).sum::<u64>();
    let before = sent();
    std::thread::sleep(span);
    sent() - before
}

/// The profile tolerates 1 s, and opens a case after a quarter of that.
#[test]
#[ignore = "system"]
fn a_holder_whose_packets_come_late_keeps_its_address_without_much_traffic() {
    let span = Duration::from_secs(5);
    let (cluster, holder) = start(3, "lan");
    let generation = cluster.status(holder).unwrap().generation;
    let at_rest = count_datagrams(&cluster, span);

    let _delay = cluster.lab().delay(holder, Duration::from_millis(300)).unwrap();
    // A new round trip is no reason to send a watcher the status.
    let is_measured = || cluster.status((holder + 1) % 3).unwrap().members[holder].rtt_us > Some(250_000);
    until("the delay is measured", TIMEOUT, || cluster.log(holder), is_measured);
    let late = count_datagrams(&cluster, span);

    assert_eq!(cluster.status(holder).unwrap().generation, generation, "{}", cluster.log(holder));
    assert_eq!(cluster.real_holders(vip(0)).unwrap(), [holder].into());
    assert!(late <= 3 * at_rest, "{late} datagrams, and {at_rest} at rest");
}

#[test]
#[ignore = "system"]
fn the_others_take_the_address_of_a_holder_that_reaches_too_few_voters() {
    let (cluster, holder) = start(4, "balanced");
    let [first, second, third] = [1, 2, 3].map(|step| (holder + step) % 4);
    for other in [first, second] {
        cluster.lab().cut_one_way(Who::Host(holder), Who::Host(other)).unwrap();
        cluster.lab().cut_one_way(Who::Host(other), Who::Host(holder)).unwrap();
    }

    let holders = || cluster.real_holders(vip(0)).unwrap();
    let has_moved = || {
        let holders = holders();
        assert!(holders.len() <= 1, "{holders:?}");
        holders.first().is_some_and(|host| *host != holder)
    };
    until("another server has the address", TIMEOUT, || cluster.log(third), has_moved);
    let is_named = |hint: &String| hint.contains(&format!("h{holder} reaches no quorum"));
    cluster.wait_for(third, TIMEOUT, |status| status.hints.iter().any(is_named)).unwrap();

    cluster.lab().heal().unwrap();
    until("the address returns", TIMEOUT, || cluster.log(holder), || holders() == [holder].into());
}
