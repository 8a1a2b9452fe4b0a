use crate::interface::Input;
use crate::interface::ItemAction::{Pause, Start, Stop};
use crate::io::HookAction;
use crate::report::stop::StopProgress;
use crate::sim::fleet::StopBehavior;
use crate::testing::cluster::{ITEM, MS, SECOND, TestCluster, daemon_files};

/// Starts three daemons with a lease of 4 s. The first one holds x, which has 10 s to stop.
fn started() -> TestCluster {
    let settings = r#"{"isolated": "drop", "stop_timeout": "10s", "alive""#;
    let change = |file: &String| {
        file.replace(r#"{"alive""#, settings).replace(r#""profile": "fast""#, r#""lease": 4000"#)
    };
    let mut cluster = TestCluster::from_files(1, daemon_files("abc", r#""x""#).iter().map(change).collect());
    cluster.run_until(|cluster| cluster.holders() == [0]);
    cluster.run(5 * SECOND);
    cluster.effects.hooks.clear();
    cluster
}

fn has_progress(cluster: &TestCluster, at: usize, progress: StopProgress) -> bool {
    StopProgress::of(&cluster[at].explain("x", cluster.now).unwrap()) == progress
}

#[test]
fn a_stop_ends_when_the_holder_has_released_the_item() {
    let mut cluster = started();
    cluster.machines[0].services.stop = Some(StopBehavior::Takes(8 * SECOND));
    cluster.item_command(1, "x", Stop).unwrap();
    cluster.run(7 * SECOND);
    assert!(has_progress(&cluster, 1, StopProgress::Pending));
    assert!(cluster[0].lease_term(ITEM).is_some_and(|term| term.until > cluster.now), "it is renewed");

    cluster.run(MS(1500));
    assert!((0..3).all(|at| has_progress(&cluster, at, StopProgress::Stopped { unconfirmed_on: None })));

    cluster.item_command(2, "x", Start).unwrap();
    cluster.run(SECOND);
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn a_stop_waits_for_the_time_to_stop_of_a_silent_holder_and_names_it() {
    let mut cluster = started();
    cluster.cut_off(&[0]);
    cluster.run(MS(10));
    let deadline = cluster[0].lease_term(ITEM).unwrap().down_deadline();
    cluster.run(2 * SECOND);

    cluster.item_command(1, "x", Stop).unwrap();
    assert!(cluster.hints(1).contains(&"x is being stopped, and may still run".to_owned()));
    cluster.run_until(|cluster| !has_progress(cluster, 1, StopProgress::Pending));
    assert!((deadline..deadline + SECOND).contains(&cluster.now));
    assert!(has_progress(&cluster, 1, StopProgress::Stopped { unconfirmed_on: Some("a") }));
}

#[test]
fn a_standby_that_has_missed_the_stop_gets_no_lease() {
    let mut cluster = started();
    cluster.machines[1].is_catalog_full = true;
    cluster.item_command(2, "x", Stop).unwrap();
    cluster.run(30 * SECOND);
    assert!(cluster.effects.hooks.iter().all(|(_, action, ..)| *action != HookAction::Alive));
}

#[test]
fn an_earlier_pause_on_a_server_that_is_cut_off_does_not_end_a_stop() {
    for cut_for in [MS(1), 5 * SECOND] {
        let mut cluster = started();
        cluster.cut_off(&[2]);
        cluster.run(cut_for);
        cluster.feed(2, Input::ItemCommand { request: 99, item: "x".to_owned(), action: Pause });
        cluster.item_command(1, "x", Stop).unwrap();

        cluster.heal();
        cluster.run(30 * SECOND);
        assert_eq!(cluster.holders(), [0; 0]);
    }
}

#[test]
fn the_stop_of_an_unclean_item_has_failed_also_after_its_lease() {
    let mut cluster = started();
    cluster.machines[0].services.stop = Some(StopBehavior::Fails);
    cluster.item_command(1, "x", Stop).unwrap();
    cluster.run(10 * SECOND);

    cluster.cut_off(&[0]);
    cluster.run(30 * SECOND);
    assert!(has_progress(&cluster, 1, StopProgress::Failed("a")));
}
