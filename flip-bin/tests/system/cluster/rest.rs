//! Daemons at rest wake for their datagrams, and for little else, and send their watchers nothing.

use std::time::{Duration, Instant};

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::until::until;
use serde_json::Map;

use crate::support::run::Daemons;
use crate::support::{flip, started};

const TIMEOUT: Duration = Duration::from_secs(90);
/// How long wake-ups are counted.
const SPAN: Duration = Duration::from_secs(4);
/// With the profile `fast`, a daemon sends 5 pings a second, and receives 5 pings and 5 pongs.
const MOST: f64 = 30.0;

/// The announcements of the start, and the cases of a busy machine, add wake-ups. So one span in
/// which each daemon is quiet is enough: a periodic timer would be in all of them.
#[test]
#[ignore = "system"]
fn holders_standbys_and_arbiters_wake_at_most_twice_as_often_as_their_pings_need() {
    let spec = ClusterSpec { arbiters: 1, ip6: true, ..ClusterSpec::new(2, 1, "fast") };
    let cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let count = || [0, 1, 2].map(|n| cluster.process(n).unwrap().wake_ups().unwrap());
    let least = std::cell::Cell::new([f64::MAX; 3]);
    until(
        "all daemons are quiet",
        TIMEOUT,
        || format!("wake-ups a second: {:?}", least.get()),
        || {
            let (before, began) = (count(), Instant::now());
            std::thread::sleep(SPAN);
            let (after, seconds) = (count(), began.elapsed().as_secs_f64());
            // The count of a thread that has ended is gone, so such a span says nothing.
            let rate =
                |n: usize| after[n].checked_sub(before[n]).map_or(f64::MAX, |count| count as f64 / seconds);
            least.set([0, 1, 2].map(|n| least.get()[n].min(rate(n))));
            least.get().iter().all(|rate| *rate <= MOST)
        },
    );
}

/// A busy machine causes real changes, such as a suspicion. So one quiet span is enough: a field
/// that changes with each ping would be in all of them.
#[test]
#[ignore = "system"]
fn a_watcher_gets_no_status_while_nothing_changes() {
    let local = started(3, 0, &["x", "y"], Map::new());
    let watching = local.watch(0).unwrap();
    watching.until(TIMEOUT, |status| status.healthy() && status.live == 3).unwrap();

    let is_quiet = || watching.until(SPAN, |_| true).is_err();
    assert!((0..100).any(|_| is_quiet()), "the status is repeated");

    local.flip(0, &["item", "add", "items", "z"]).ok();
    watching.until(TIMEOUT, |status| status.items.len() == 3).unwrap();
}
