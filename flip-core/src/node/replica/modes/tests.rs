use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::interface::ItemAction::{Pause, Restart, Resume, Start, Stop};
use crate::testing::cluster::{CheckAnswer, MS, SECOND, TestCluster, daemon_files};

/// Starts three daemons with the leased item x, which has a check.
fn started() -> TestCluster {
    let item =
        r#"{"name": "x", "isolated": "drop", "checks": [{"type": "tcp", "port": 80, "interval": 500}]}"#;
    let mut cluster = TestCluster::from_files(1, daemon_files("abc", item));
    cluster.run(15 * SECOND);
    assert_eq!(cluster.holders(), [0]);
    cluster
}

fn summary(cluster: &TestCluster, at: usize) -> String {
    cluster[at].status(cluster.now).in_one_line()
}

#[test]
fn a_stopped_item_runs_nowhere_until_it_is_started_even_after_a_power_cut() {
    let mut cluster = started();
    cluster.item_command(1, "x", Stop).unwrap();
    cluster.run_until(|cluster| cluster.holders_of("x").is_empty());
    cluster.effects.hooks.clear();

    (0..3).for_each(|at| cluster.power_off(at));
    (0..3).for_each(|at| cluster.start(at));
    cluster.run(30 * SECOND);
    assert_eq!(cluster.effects.hooks, []);
    assert_eq!(summary(&cluster, 2), "healthy");
    assert_eq!(cluster.hints(2), ["x is stopped until `flip item start x`"]);

    for action in [Pause, Resume] {
        assert_eq!(
            cluster.item_command(2, "x", action),
            Err("x is stopped; run `flip item start x`".to_owned())
        );
    }
    cluster.item_command(2, "x", Start).unwrap();
    cluster.run_until(|cluster| cluster.holders() == [0]);
}

#[test]
fn a_paused_item_ignores_its_checks_and_fails_over_but_not_back() {
    let mut cluster = started();
    cluster.item_command(1, "x", Pause).unwrap();
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(20 * SECOND);
    assert_eq!(cluster.holders(), [0]);
    assert!(summary(&cluster, 1).starts_with("paused: flip does not watch or repair x"));

    cluster.power_off(0);
    cluster.run_until(|cluster| cluster.holders().len() == 1);
    let successor = cluster.holders();
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.start(0);
    cluster.run(60 * SECOND);
    assert_eq!(cluster.holders(), successor);

    cluster.item_command(1, "x", Resume).unwrap();
    cluster.run_until(|cluster| cluster.holders() == [0]);
}

#[test]
fn a_new_item_does_not_inherit_the_mode_of_a_removed_one() {
    let mut cluster = started();
    cluster.item_command(0, "x", Stop).unwrap();
    cluster.answer(0, r#"[{"remove_item": {"system": "job", "item": "x"}}]"#).unwrap();
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "x", "new": true}}]"#).unwrap();
    cluster.run_until(|cluster| cluster.holders_of("x").len() == 1);
}

/// The referee fails the test if two servers ever hold the item.
#[test]
fn the_last_mode_applies_after_commands_among_power_cuts() {
    for seed in 0..8 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = started();
        for _ in 0..30 {
            let at = rng.random_range(0..3);
            match [Stop, Start, Pause, Resume, Restart].get(rng.random_range(0..7)) {
                // A refusal is fine, as on a server that does not hold the item.
                Some(action) if cluster.is_running(at) => _ = cluster.item_command(at, "x", *action),
                None if cluster.running().count() == 3 => cluster.power_off(at),
                _ => cluster.start(at),
            }
            cluster.run(MS(rng.random_range(0..2000)));
        }

        (0..3).for_each(|at| cluster.start(at));
        cluster.run(20 * SECOND);
        for (action, holders) in [(Stop, 0), (Start, 1)] {
            cluster.item_command(0, "x", action).unwrap();
            cluster.run(10 * SECOND);
            assert_eq!(cluster.holders_of("x").len(), holders, "seed {seed}");
        }
    }
}
