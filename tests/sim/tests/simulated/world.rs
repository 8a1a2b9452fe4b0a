//! Directed cases in the main world, which models kernels.

use std::time::Duration;

use flip_core::config::{Config, Profile, Timing};
use flip_core::internal::sim::{node_of, open_cases};
use flip_core::sim::*;

/// Returns how many seeds a randomized test draws: `FLIP_SEEDS`, if that is set.
fn seeds(default: u64) -> u64 {
    std::env::var("FLIP_SEEDS").map_or(default, |count| count.parse().expect("FLIP_SEEDS is a number"))
}

fn small(faults: Vec<ScheduledFault>) -> SimCase {
    let plan = SimPlan::simple(3, "fast", vec![SimIsolationPolicy::Keep; 3]);
    SimCase { about: String::new(), seed: 1, plan, faults }
}

#[test]
fn the_same_case_gives_the_same_run() {
    for seed in 0..2 {
        let case = draw(seed);
        let (a, b) = (run(&case, false), run(&case, true));
        assert_eq!(a.trace, b.trace, "with and without a timeline");
        assert!(!b.timeline.is_empty());
        let other = SimCase { seed: seed + 1, ..case };
        assert_ne!(a.trace, run(&other, false).trace);
    }
}

#[test]
fn a_dead_host_is_a_verdict_and_a_move() {
    let fault = Fault::PowerOff { host: 0, disk: DiskAfterCrash::Kept, ms: 10_000 };
    let outcome = run(&small(vec![ScheduledFault { at_ms: 100, fault }]), true);
    assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
    assert!(outcome.verdicts >= 2 && outcome.moves >= 5, "{outcome:?}");
    let gap = outcome.tallies[0].longest_none;
    assert!(gap.as_millis() > 100 && gap.as_millis() < 2_000, "{gap:?}");
    assert_eq!(outcome.tallies[1].longest_none.as_millis(), 0, "only the dead host's item moves");
}

/// The profiles: silence becomes a verdict after a turn and `ping_timeout`,
/// whenever a host dies. Its items are held again right after that.
#[test]
fn what_a_dead_host_had_is_held_again_in_time() {
    let promises = [("wan", 7_500), ("lan", 1_600), ("balanced", 770), ("fast", 400), ("turbo", 47)];
    for (profile, promised_ms) in promises {
        for seed in 0..7 {
            let servers = 3 + usize::try_from(seed % 7).unwrap();
            let policy = if seed % 2 == 0 { SimIsolationPolicy::Keep } else { SimIsolationPolicy::Take };
            let mut plan = SimPlan::simple(servers, profile, vec![policy; servers]);
            plan.length_ms = match profile {
                "turbo" => 500,
                "wan" => 30_000,
                _ => 5_000,
            };
            let fault = Fault::PowerOff { host: 0, disk: DiskAfterCrash::Kept, ms: plan.length_ms };
            let faults = vec![ScheduledFault { at_ms: 100 + seed * 37, fault }];
            let outcome = run(&SimCase { about: String::new(), seed, plan, faults }, true);
            assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
            let gap = outcome.tallies[0].longest_none;
            let most = Duration::from_millis(promised_ms + 20);
            assert!(gap <= most, "{profile}, {servers} servers: {gap:?}\n{}", outcome.timeline.join("\n"));
        }
    }
}

/// Clusters behave as `flip check` and the documentation's table of profiles say about timings.
#[test]
fn timings_trade_what_they_say() {
    let own = |interval, timeout| {
        let ms = Duration::from_millis;
        Timing { probe_interval: ms(interval), ping_timeout: ms(timeout), ..Profile::Fast.timing(3) }
    };
    let profiles = Profile::NAMES.map(|(_, profile)| (profile.timing(3), 3));
    let others = [(own(200, 100), 3), (Profile::Balanced.timing(7), 7)];
    for (timing, servers) in profiles.into_iter().chain(others) {
        let patience = (timing.ping_timeout + timing.probe_interval) * 5;
        let found = |end: ServerFailure, seed| DetectionBench::new(servers, &timing, seed).end(end, patience);
        let times = |end: ServerFailure| {
            let mut took: Vec<_> = (0..11).map(|seed| found(end, seed).expect("it is found")).collect();
            took.sort_unstable();
            (took[took.len() / 2], took.iter().sum::<Duration>())
        };
        let ((cut, cuts), predicted) = (times(ServerFailure::Cut), timing.detection(servers));
        let near = timing.probe_interval / 6;
        assert!(
            cut <= predicted + near && predicted <= cut + near,
            "{timing:?}: {cut:?}, said {predicted:?}"
        );
        // A host that only fails to receive is found nearly as soon.
        let deaf = times(ServerFailure::Deaf).1;
        assert!(deaf <= cuts * 6 / 5, "{timing:?}: cut off {cuts:?}, deaf {deaf:?}");
        for seed in 0..2 {
            let mut cluster = DetectionBench::new(servers, &timing, seed);
            let (sent, predicted) = (cluster.frames(timing.probe_interval * 100), timing.datagrams(servers));
            assert!(
                (0.85..1.1).contains(&(sent / predicted)),
                "{timing:?}: {sent} datagrams a second, said {predicted}"
            );
            assert_eq!(
                cluster.end(ServerFailure::Away(timing.ping_timeout * 19 / 20), timing.ping_timeout * 2),
                None
            );
            assert_eq!(cluster.verdicts(), 0, "{timing:?}");
        }
    }
}

/// In a cluster of 130 servers only the voters start. The others are declared down, a few at a
/// time.
#[test]
fn the_missing_of_a_large_cluster_are_looked_for_a_few_at_a_time() {
    let plan = SimPlan::simple(130, "fast", vec![SimIsolationPolicy::Keep]);
    let universe = plan.config(0);
    let configs = (0..130).map(|me| Config { me, ..universe.clone() }).collect();
    let latency = (Duration::from_micros(150), Duration::from_micros(800));
    let mut world = SimWorld::new(&universe, configs, 1, latency, &plan.ppm);
    for voter in &universe.voters {
        world.start(*voter);
    }
    let mut most = 0;
    // So many servers get some more seconds to start.
    for _ in 0..170 {
        world.run_for(Duration::from_millis(50));
        for voter in &universe.voters {
            most = most.max(open_cases(node_of(&world, *voter).expect("runs")));
        }
    }
    // Cases whose window is over wait for their verdict while the next ones are open.
    assert!((64..=160).contains(&most), "{most} cases at once");
    for voter in &universe.voters {
        let node = node_of(&world, *voter).expect("runs");
        for server in 0..130 {
            assert_eq!(node.view().is_up(server), universe.voters.contains(&server), "n{voter} on n{server}");
            assert!(
                node.view().is_live(server) == universe.voters.contains(&server),
                "n{voter} on n{server}"
            );
        }
    }
}

/// A swarm of clusters whose health checks fail, hang and flap beside everything else that goes
/// wrong.
#[test]
fn checks_fail_hang_and_flap() {
    let seeds = seeds(24);
    let cases = (0..seeds).map(draw).filter(|case| case.plan.checks.is_some());
    let mut ran = 0;
    for case in cases {
        let outcome = run(&case, false);
        if !outcome.violations.is_empty() {
            let small = shrink(&case, |case| !run(case, false).violations.is_empty(), 200);
            let text = serde_json::to_string(&small).expect("plain values");
            panic!(
                "seed {}: {:?}\n{text}\n{}",
                case.seed,
                outcome.violations,
                run(&small, true).timeline.join("\n")
            );
        }
        ran += 1;
    }
    assert!(ran >= seeds / 12, "{ran} of {seeds} cases have checks");
}

/// At rest, servers exchange no news, and each probes one member a second.
#[test]
fn a_large_cluster_at_rest_stays_at_rest() {
    let run = |seed| {
        let mut cluster = SteadyCluster::new(&SimPlan::simple(150, "lan", Vec::new()), seed);
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(cluster.wrong(), None);
        (cluster.datagrams(), cluster.trace())
    };
    let (datagrams, trace) = run(1);
    // The probe of an unknown server and its answer take four datagrams.
    let each = datagrams / (150 * 9);
    assert!((2..8).contains(&each), "{each} datagrams per probe");
    assert_eq!(trace, run(1).1);
    assert_ne!(trace, run(2).1);
}

fn sick(host: Option<usize>, ms: u64) -> ScheduledFault {
    ScheduledFault { at_ms: 100, fault: Fault::Checks { host, mode: CheckMode::Fails, p: 1.0, ms } }
}

#[test]
fn what_is_unhealthy_on_one_host_is_moved_and_comes_back() {
    let outcome = run(&small(vec![sick(Some(0), 10_000)]), true);
    assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
    assert_eq!((outcome.verdicts, outcome.moves), (0, 5), "three at the start, one away and one back");
    assert!(outcome.tallies[0].longest_none.as_millis() < 50, "{:?}", outcome.tallies[0].longest_none);
}

#[test]
fn what_is_unhealthy_everywhere_is_held_by_nobody_or_its_last_holder() {
    for keep in [false, true] {
        let mut case = small(vec![sick(None, 8_000)]);
        case.plan.checks =
            Some(HealthCheckPlan { interval_ms: 500, timeout_ms: 300, rise: 1, fall: 3, keep });
        let outcome = run(&case, true);
        assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
        let longest = outcome.tallies.iter().map(|tally| tally.longest_none.as_millis()).max();
        let longest = longest.expect("there are items");
        assert!(if keep { longest < 500 } else { longest > 5_000 }, "{keep}: {longest} ms without a holder");
    }
}

fn adopt(at_ms: u64, change: ConfigChange) -> ScheduledFault {
    ScheduledFault { at_ms, fault: Fault::Adopt { change, ms: 300 } }
}

/// Items come, go and change while daemons run. An item that a change does not name always has
/// exactly one holder.
#[test]
fn what_a_change_does_not_speak_of_is_not_touched() {
    let faults = vec![
        adopt(1_000, ConfigChange::AddItem),
        adopt(4_000, ConfigChange::RedefineItem(1)),
        adopt(8_000, ConfigChange::RemoveItem(3)),
    ];
    let outcome = run(&small(faults), true);
    assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
    for item in [0, 2] {
        let tally = &outcome.tallies[item];
        assert_eq!((tally.arrivals, tally.total_none.as_nanos()), (0, 0), "item {item}: {tally:?}");
        assert_eq!(tally.total_two.as_nanos(), 0);
    }
    let tally = &outcome.tallies[1];
    assert_eq!(tally.arrivals, 1, "it went and came: {tally:?}");
    assert!(tally.longest_none.as_millis() < 100 && tally.total_two.is_zero(), "{tally:?}");
}

/// A server is removed with its items, and comes back.
#[test]
fn servers_go_and_come_one_at_a_time() {
    for policy in [SimIsolationPolicy::Keep, SimIsolationPolicy::Take, SimIsolationPolicy::Drop] {
        let plan = SimPlan { length_ms: 40_000, ..SimPlan::simple(4, "fast", vec![policy; 5]) };
        let faults = vec![adopt(1_000, ConfigChange::RemoveServer), adopt(18_000, ConfigChange::AddServer)];
        let case = SimCase { about: String::new(), seed: 3, plan, faults };
        let outcome = run(&case, true);
        assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
        // The first three items keep their home all the time.
        for item in 0..3 {
            let tally = &outcome.tallies[item];
            assert!(tally.arrivals == 0 && tally.total_none.is_zero(), "{policy:?} {item}: {tally:?}");
        }
        if policy != SimIsolationPolicy::Drop {
            assert!(outcome.tallies[3].total_none.is_zero(), "{policy:?}: {:?}", outcome.tallies[3]);
        }
    }
}

/// Runs the drawn cases that change configs. `FLIP_SEEDS` sets how many seeds are drawn.
#[test]
fn drawn_changes_keep_all_promises() {
    let seeds = seeds(40);
    let mut ran = 0;
    for seed in 0..seeds {
        let case = draw_for(SimProtocol::FixedConfig, seed);
        if case.plan.servers > 9 || !case.faults.iter().any(|timed| timed.fault.kind() == "adopt") {
            continue;
        }
        ran += 1;
        let outcome = run(&case, false);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}\n{:?}", outcome.violations, case.faults);
    }
    assert!(ran * 10 >= seeds, "{ran} of {seeds}");
}

/// Voters that grant leases to a server report its clock if it breaks assumption A1 for long. No
/// clock is reported while all of them are right.
#[test]
fn a_clock_on_which_no_lease_can_count_is_found() {
    for (ppm, found) in [(60_000, true), (9_900, false)] {
        let mut plan = SimPlan::simple(3, "fast", vec![SimIsolationPolicy::Drop; 3]);
        plan.ppm = vec![ppm, 0, -9_900];
        plan.length_ms = 100_000;
        let outcome = run(&SimCase { about: String::new(), seed: 1, plan, faults: Vec::new() }, true);
        let reported = outcome.timeline.iter().any(|line| line.contains("ClockDiffers { server: 0, ppm: "));
        assert_eq!(reported, found, "{ppm}: {:?}", outcome.violations);
    }
}

/// With `quorum: 1` each of two servers continues alone. When they meet again, one of them releases
/// the item, once and for all. They notice each other a moment apart, which is no reason to take
/// the item from the older one.
#[test]
fn two_that_went_on_alone_settle_it_at_once() {
    for seed in 1..=6 {
        let mut plan = SimPlan::simple(2, "fast", vec![SimIsolationPolicy::Keep]);
        plan.quorum = Some(1);
        let faults =
            vec![ScheduledFault { at_ms: 2_000, fault: Fault::Cut { on: FaultLinks::All, ms: 5_000 } }];
        let outcome = run(&SimCase { about: String::new(), seed, plan, faults }, true);
        assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
        let tally = &outcome.tallies[0];
        assert!(tally.total_none.is_zero() && tally.longest_two.as_millis() > 3_000, "{tally:?}");
        assert_eq!(tally.arrivals, 1, "seed {seed}\n{}", outcome.timeline.join("\n"));
    }
}

/// With `quorum: 1` a server needs no other, but after a start it asks first: another daemon may
/// have its id.
#[test]
fn a_second_daemon_of_one_of_two_takes_nothing() {
    for seed in 1..=6 {
        let mut plan = SimPlan::simple(2, "fast", vec![SimIsolationPolicy::Keep; 2]);
        plan.quorum = Some(1);
        let faults = vec![ScheduledFault { at_ms: 5_000, fault: Fault::SecondDaemon { host: 1, server: 0 } }];
        let outcome = run(&SimCase { about: String::new(), seed, plan, faults }, true);
        assert!(outcome.violations.is_empty(), "{:?}\n{}", outcome.violations, outcome.timeline.join("\n"));
        assert!(outcome.timeline.iter().any(|line| line.contains("is refused")), "{:?}", outcome.timeline);
    }
}

/// A server that starts again did not see another one fall, nor when it came back, and takes
/// nothing from it.
#[test]
fn who_starts_takes_nothing_from_who_fell_before() {
    for seed in 0..20 {
        let fell = Fault::Kill { host: 0, disk: DiskAfterCrash::Kept, ms: 5_000 };
        let starts = Fault::Leave { host: 2, ms: 500 };
        let faults = vec![
            ScheduledFault { at_ms: 1_000, fault: fell },
            ScheduledFault { at_ms: 40_000, fault: starts },
        ];
        let mut case = SimCase { seed, ..small(faults) };
        // The third server has no items, so any item that moves would move to it.
        case.plan.addresses.pop();
        case.plan.length_ms = 60_000;
        let outcome = run(&case, false);
        assert_eq!(outcome.violations, []);
        assert_eq!(outcome.tallies[0].arrivals, 2, "seed {seed}: away when its server fell, and back");
    }
}

/// If no server answers, that is not taken for loss: a server that is cut off knows it about as
/// soon as the others know that it is gone.
#[test]
fn who_is_cut_off_knows_it_at_once() {
    for seed in 0..20 {
        let cut = Fault::Cut { on: FaultLinks::Of(0), ms: 10_000 };
        let case = SimCase { seed, ..small(vec![ScheduledFault { at_ms: 1_000, fault: cut }]) };
        let outcome = run(&case, true);
        assert_eq!(outcome.violations, []);
        let at = |what: &str| {
            let line = outcome.timeline.iter().find(|line| line.contains(what)).expect(what);
            line.split_whitespace().next().unwrap().parse::<f64>().unwrap()
        };
        let after = at("n0  Isolated") - at("fault 0");
        assert!(after < 1.0, "seed {seed}: {after} s, of which others need 0.6");
    }
}

/// Items that an earlier run left are announced only after others have reported who has them.
#[test]
fn who_starts_again_does_not_announce_what_went_elsewhere() {
    for seed in 0..20 {
        let killed = Fault::Kill { host: 0, disk: DiskAfterCrash::Kept, ms: 5_000 };
        let case = SimCase { seed, ..small(vec![ScheduledFault { at_ms: 1_000, fault: killed }]) };
        let outcome = run(&case, true);
        let after = outcome.timeline.iter().skip_while(|line| !line.contains("fault 0"));
        let own = after.filter(|line| line.split_whitespace().nth(1) == Some("n0"));
        let restarted = own.skip_while(|line| !line.contains("starts as"));
        let until_gone: Vec<_> = restarted.take_while(|line| !line.contains("lost item 0")).collect();
        assert!(until_gone.iter().any(|what| what.contains("Adopted")), "{until_gone:#?}");
        assert!(!until_gone.iter().any(|what| what.contains("hook Announce")), "{until_gone:#?}");
    }
}

/// The same promises hold as for servers that know each other's addresses.
#[test]
fn clusters_by_name_keep_all_promises() {
    for case in (1..).map(draw).filter(|case| case.plan.names).take(8) {
        let outcome = run(&case, false);
        assert!(outcome.violations.is_empty(), "seed {}: {:?}", case.seed, outcome.violations);
    }
}
