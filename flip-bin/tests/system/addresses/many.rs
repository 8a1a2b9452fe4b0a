//! Many addresses of one server, with real daemons.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use flip_core::config::IsolationPolicy;
use flip_systems::internal::arp::frames;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::Who;
use flip_tests::vip_bench::{address, start};
use rustix::process::{Pid, setpriority_process};
use serde_json::json;

use crate::support::{TIMEOUT, flip};

/// Returns how many of the first `count` addresses are in the kernel of the first host.
fn here(cluster: &Cluster, count: usize) -> usize {
    let held: BTreeSet<IpAddr> = cluster.lab().addresses(Who::Host(0)).unwrap().into_iter().collect();
    (0..count).filter(|k| held.contains(&address(*k).into())).count()
}

/// A lease gives a single hook little time, and a thousand hooks need a lot of it together.
#[test]
#[ignore = "system"]
fn a_thousand_addresses_under_leases_come_soon_and_none_fails() {
    const COUNT: usize = 1000;
    let spec =
        ClusterSpec { arbiters: 2, isolated: Some(IsolationPolicy::Drop), ..ClusterSpec::new(1, 0, "lan") };
    let begin = Instant::now();
    let cluster = start(spec, COUNT, &json!({}), flip()).unwrap();
    // A refresh that is delayed by 100 ms removes its addresses (rule R6). Other programs on a busy
    // machine can cause that, and this test is about the daemon's own work.
    let holder = Pid::from_raw(cluster.process(0).unwrap().pid().try_into().unwrap());
    setpriority_process(holder, -10).unwrap();
    // This watches all the time, like an operator with `flip status --watch`.
    cluster.wait_healthy(TIMEOUT).unwrap();
    println!("all are here after {:?}", begin.elapsed());
    assert_eq!(here(&cluster, COUNT), COUNT);
    // Longer than a lease, so that every lease is renewed. A client still watches.
    let _watch = cluster.watch(0).unwrap();
    let (before, watched) = (cluster.process(0).unwrap().cpu_precise().unwrap(), Instant::now());
    let end = watched + Duration::from_secs(6);
    while Instant::now() < end {
        assert_eq!(here(&cluster, COUNT), COUNT, "{}", cluster.log(0));
        std::thread::sleep(Duration::from_millis(250));
    }
    let used = cluster.process(0).unwrap().cpu_precise().unwrap() - before;
    let share = used.as_secs_f64() / watched.elapsed().as_secs_f64();
    println!("while somebody looks on, the daemon takes {share:.3} of a processor");
    let log = cluster.log(0);
    // The log also reports delays of the loop on a busy machine. They do not matter here.
    let troubles: Vec<_> = log
        .lines()
        .filter(|line| line.contains("hook failed") || line.contains("has disappeared from this host"))
        .collect();
    assert_eq!(troubles, [] as [&str; 0]);
}

/// A member that returns may be a neighbour of all addresses here, so all of them are announced
/// again (rule K4): at the pace of the config, and without a log line for each.
#[test]
#[ignore = "system"]
fn a_member_that_comes_back_raises_no_storm() {
    const COUNT: usize = 300;
    const RATE: usize = 200;
    let quiet = json!({
        "announce": {"count": 2, "again_after": [], "refresh": 0},
        "announce_rate": RATE,
        "notify": [],
    });
    // The log for people has no announcements.
    let spec = ClusterSpec { args: vec!["--log=json".to_owned()], ..ClusterSpec::new(3, 0, "fast") };
    let mut cluster = start(spec, COUNT, &quiet, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let tap = cluster.lab().tap(Who::Client).unwrap();
    let is_vip = |frame: &[u8]| {
        let told = frames::parse_claim(frame).map(|(ip, _)| ip);
        told.filter(|ip| (0..COUNT).any(|k| *ip == IpAddr::from(address(k))))
    };
    // Both forms of each address twice, and then nothing for two seconds: the announcements of the
    // start are over.
    let settle = || {
        let (mut spoken, mut last) = (Vec::new(), Instant::now());
        while last.elapsed() < Duration::from_secs(2) {
            for (at, frame) in tap.take() {
                if let Some(ip) = is_vip(&frame) {
                    spoken.push((at, ip));
                    last = last.max(at);
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        spoken
    };
    settle();
    let before = cluster.log(0).len();
    cluster.restart(1).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let spoken = settle();
    let told: BTreeSet<IpAddr> = spoken.iter().map(|(_, ip)| *ip).collect();
    assert_eq!(told.len(), COUNT, "all are announced again");
    // The pace allows a burst as large as the rate of a second, and that rate itself.
    let window = Duration::from_secs(1);
    let most =
        |from: usize| spoken[from..].iter().take_while(|(at, _)| *at < spoken[from].0 + window).count();
    let most = (0..spoken.len()).map(most).max().unwrap();
    println!("{} frames, at most {most} in a second", spoken.len());
    assert!(most <= 2 * RATE + RATE / 10, "{most} frames in a second");
    let log = cluster.log(0).split_off(before);
    let lines = log.lines().count();
    println!("{lines} lines:\n{log}");
    // A quiet run has some 70 lines. A pause of the machine has all addresses announced once more.
    assert!(lines < COUNT, "{lines} lines");
    assert!(log.contains("announced again: suppressed log messages for further items"), "{log}");
}
