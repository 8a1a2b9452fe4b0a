use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::event::Reason;
use crate::base::time::Time;
use crate::io::{Command, HookAction};
use crate::testing::cluster::{ITEM, MS, SECOND, TestCluster, daemon_files};

/// Starts three daemons with a lease of 4 s. The first one holds x, which has 20 s to stop.
fn started(seed: u64) -> TestCluster {
    let settings = r#"{"isolated": "drop", "failback": "never", "stop_timeout": "20s", "alive""#;
    let change = |file: &String| {
        file.replace(r#"{"alive""#, settings).replace(r#""profile": "fast""#, r#""lease": 4000"#)
    };
    let mut cluster =
        TestCluster::from_files(seed, daemon_files("abc", r#""x""#).iter().map(change).collect());
    cluster.run_until(|cluster| cluster.holders() == [0]);
    cluster.run(5 * SECOND);
    cluster.effects.hooks.clear();
    cluster
}

fn set_stop_timeout(cluster: &mut TestCluster, at: usize, seconds: u64) {
    let change = format!(r#"{{"stop_timeout": "{seconds}s"}}"#);
    cluster.edit(at, &format!(r#"[{{"change_system": {{"name": "job", "change": {change}}}}}]"#));
}

fn has_successor(cluster: &TestCluster) -> bool {
    cluster.effects.hooks.iter().any(|(at, action, ..)| *at != 0 && *action == HookAction::Alive)
}

/// Cuts the holder off. Returns until when its `down` hook may run.
fn cut_holder_off(cluster: &mut TestCluster) -> Time {
    cluster.cut_off(&[0]);
    cluster.run(MS(10));
    cluster[0].lease_term(ITEM).expect("the lease has not ended yet").down_deadline()
}

fn restart(cluster: &mut TestCluster, at: usize) {
    cluster.kill(at);
    cluster.start(at);
}

#[test]
fn the_successor_of_a_silent_holder_waits_as_long_as_the_last_edit_says() {
    let mut cluster = started(1);
    for seconds in [30, 3] {
        set_stop_timeout(&mut cluster, 1, seconds);
        cluster.run(40 * SECOND);
        assert_eq!(cluster[0].lease_term(ITEM).unwrap().stop, Some(Duration::from_secs(seconds)));
    }
    assert_eq!(cluster.effects.hooks, [], "such an edit restarts nothing");

    let deadline = cut_holder_off(&mut cluster);
    cluster.run_until(has_successor);
    assert!((deadline..deadline + SECOND).contains(&cluster.now), "{:?}", cluster.now.since(deadline));
}

#[test]
fn a_planned_move_does_not_wait() {
    let mut cluster = started(2);
    cluster.ask(0, Command::Drain { server: "a".to_owned() });
    cluster.run(SECOND);
    assert!(has_successor(&cluster));
}

#[test]
fn a_cut_of_two_seconds_stops_nothing() {
    for phase in 0..4 {
        let mut cluster = started(phase);
        // In half of the runs, the holder is not the item's home.
        if phase % 2 == 1 {
            cluster.ask(1, Command::Drain { server: "a".to_owned() });
            cluster.run_until(has_successor);
            cluster.run(SECOND);
            cluster.ask(1, Command::Undrain { server: "a".to_owned() });
        }
        cluster.run(20 * SECOND + MS(250 * phase));
        cluster.effects.hooks.clear();

        let (holder, placed) = (cluster.holders(), cluster.placed(0));
        cluster.cut_off(&holder);
        cluster.run(2 * SECOND);
        cluster.heal();
        cluster.run(30 * SECOND);

        cluster.effects.hooks.retain(|(_, action, ..)| *action != HookAction::Announce);
        assert_eq!(cluster.effects.hooks, [], "phase {phase}");
        assert_eq!(cluster.placed(0), placed);
    }
}

#[test]
fn the_holder_keeps_its_lease_while_the_other_voters_restart_in_turn() {
    let mut cluster = started(3);
    for at in [1, 2] {
        restart(&mut cluster, at);
        cluster.run(7 * SECOND);
    }
    cluster.run(10 * SECOND);
    assert!(cluster.effects.hooks.iter().all(|(_, action, ..)| *action == HookAction::Announce));
}

#[test]
fn a_voter_that_has_met_the_holder_lets_it_hand_over_at_once() {
    let mut cluster = started(5);
    for at in [1, 2] {
        restart(&mut cluster, at);
        let began = cluster.now;
        cluster.run_until(|cluster| cluster.is_running(at) && cluster[at].status(cluster.now).healthy());
        assert!(cluster.now.since(began) < 7 * SECOND);
    }

    cluster.stop(0);
    cluster.run(SECOND);
    assert!(has_successor(&cluster));
}

#[test]
fn the_status_of_a_restarted_voter_waits_for_a_holder_that_it_cannot_rule_out() {
    let mut cluster = started(6);
    cluster.power_off(0);
    restart(&mut cluster, 1);
    cluster.run(10 * SECOND);

    let left = MS(cluster[1].status(cluster.now).grants_in_ms.expect("it refuses x"));
    cluster.run(left - SECOND);
    assert!(!has_successor(&cluster));
    cluster.run(2 * SECOND);
    assert!(has_successor(&cluster));
}

#[test]
fn a_planned_stop_begins_anew_with_a_limit_when_the_renewals_fail() {
    let mut cluster = started(4);
    cluster.block_hooks();
    cluster.ask(0, Command::Drain { server: "a".to_owned() });
    cluster.run(SECOND);

    cut_holder_off(&mut cluster);
    cluster.run(4 * SECOND);
    assert_eq!(cluster.effects.cancelled_hooks, [0]);

    cluster.release_hooks();
    cluster.run(SECOND);
    let reasons: Vec<_> = cluster.effects.hooks.iter().map(|(.., reason)| *reason).collect();
    assert!(!has_successor(&cluster) && reasons[0] == Reason::Drain, "{reasons:?}");
}

#[test]
fn no_restart_or_edit_lets_a_successor_start_sooner() {
    for seed in 0..12 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = started(seed);
        set_stop_timeout(&mut cluster, 1, rng.random_range(1..40));
        cluster.run(MS(1 << rng.random_range(0..13)));

        let deadline = cut_holder_off(&mut cluster);
        set_stop_timeout(&mut cluster, 1, 1);
        cluster.run(MS(rng.random_range(0..3000)));
        for at in 1..rng.random_range(1..4) {
            restart(&mut cluster, at);
        }

        cluster.run_until(has_successor);
        assert!(cluster.now > deadline, "seed {seed}: {:?} too soon", deadline.since(cluster.now));
    }
}
