use std::time::Duration;

use crate::base::event::ItemState;
use crate::interface::{Input, ItemAction};
use crate::io::Command;
use crate::testing::cluster::{SECOND, StopBehavior, TestCluster, daemon_files};

/// The system's `timeout`.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts three daemons. The first one holds x, and cannot stop it.
fn started(fence: &str) -> TestCluster {
    let settings = format!(
        r#"{{"isolated": "drop", "failback": "never", "timeout": "40s", "stop_timeout": "5s", "fence": "{fence}",
        "alive""#
    );
    let change = |file: &String| {
        file.replace(r#"{"alive""#, &settings).replace(r#""profile": "fast""#, r#""lease": 4000"#)
    };
    let mut cluster = TestCluster::from_files(1, daemon_files("abc", r#""x""#).iter().map(change).collect());
    cluster.run_until(|cluster| cluster.holders() == [0]);
    cluster.run(5 * SECOND);
    cluster.machines[0].services.stop = Some(StopBehavior::Fails);
    cluster
}

fn set_fence(cluster: &mut TestCluster, fence: &str) {
    cluster
        .edit(1, &format!(r#"[{{"change_system": {{"name": "job", "change": {{"fence": "{fence}"}}}}}}]"#));
    cluster.run(SECOND);
}

fn drain(cluster: &mut TestCluster) {
    cluster.ask(1, Command::Drain { server: "a".to_owned() });
}

fn has_successor(cluster: &TestCluster) -> bool {
    cluster.holders().iter().any(|holder| *holder != 0)
}

/// The referee objects if the successor starts before the reset has ended.
#[test]
fn a_holder_that_is_cut_off_or_hangs_is_reset_before_its_successor_starts() {
    for hangs in [false, true] {
        let mut cluster = started("watchdog");
        if hangs {
            cluster.hang(0);
        } else {
            cluster.cut_off(&[0]);
        }
        cluster.run(20 * SECOND);
        assert!(has_successor(&cluster) && cluster.resets == 1);
    }
}

#[test]
fn a_planned_move_resets_only_after_the_whole_timeout() {
    for leaves in [false, true] {
        let mut cluster = started("watchdog");
        if leaves {
            cluster.feed(0, Input::Leave);
        } else {
            drain(&mut cluster);
        }
        cluster.run(TIMEOUT - SECOND);
        assert_eq!((cluster.state(0), cluster.resets), (ItemState::Unclean, 0));
        assert!(cluster.hints(2).iter().any(|hint| hint.contains("a resets itself after 40s")));

        cluster.run(22 * SECOND);
        assert!(has_successor(&cluster) && cluster.resets == 1);
    }
}

#[test]
fn a_stop_a_restart_and_an_edit_never_reset() {
    let steps: [fn(&mut TestCluster); 3] = [
        |cluster| drop(cluster.item_command(1, "x", ItemAction::Stop)),
        |cluster| drop(cluster.item_command(0, "x", ItemAction::Restart)),
        |cluster| _ = cluster.edit(1, r#"[{"remove_item": {"system": "job", "item": "x"}}]"#),
    ];
    for step in steps {
        let mut cluster = started("watchdog");
        step(&mut cluster);
        cluster.run(3 * TIMEOUT);
        assert_eq!((cluster.state(0), cluster.resets), (ItemState::Unclean, 0));
    }
}

#[test]
fn an_operator_who_confirms_the_release_prevents_the_reset() {
    let mut cluster = started("watchdog");
    drain(&mut cluster);
    cluster.run(10 * SECOND);
    assert_eq!(cluster[2].status(cluster.now).items[0].unclean_on.as_deref(), Some("a"));

    cluster.machines[0].held.clear();
    cluster.command(2, Command::ConfirmReleased { item: "x".to_owned() }).unwrap();
    cluster.run(2 * TIMEOUT);
    assert!(has_successor(&cluster) && cluster.resets == 0);
}

#[test]
fn only_a_holder_that_has_armed_the_watchdog_needs_no_operator() {
    for (before, during, is_armed) in
        [("watchdog", "watchdog", true), ("none", "watchdog", false), ("watchdog", "none", false)]
    {
        let mut cluster = started(if before == "none" { "watchdog" } else { "none" });
        set_fence(&mut cluster, before);
        drain(&mut cluster);
        cluster.run(5 * SECOND);
        set_fence(&mut cluster, during);

        cluster.run(2 * TIMEOUT);
        assert_eq!(
            (has_successor(&cluster), cluster.resets == 1),
            (is_armed, is_armed),
            "{before}, {during}"
        );
    }
}
