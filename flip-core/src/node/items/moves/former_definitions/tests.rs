use crate::io::HookAction;
use crate::testing::cluster::{SECOND, TestCluster, daemon_files};

const RENAME: &str = r#"[{"remove_item": {"system": "job", "item": "x"}},
    {"set_item": {"system": "job", "value": {"name": "new", "prefer": "c", "isolated": "drop"}, "new": true}}]"#;
const MOVE_RESOURCE: &str = r#"[{"change_item": {"system": "job", "item": "x", "change": {"disk": "none"}}},
    {"set_item": {"system": "job", "value": {"name": "new", "prefer": "c"}, "new": true}}]"#;

/// Starts three daemons, of which the first holds the `drop` item x.
fn started() -> TestCluster {
    let mut cluster =
        TestCluster::from_files(1, daemon_files("abc", r#"{"name": "x", "isolated": "drop"}, "y""#));
    cluster.run_until(|cluster| cluster.holders() == [0]);
    cluster.run(5 * SECOND);
    cluster.effects.hooks.clear();
    cluster
}

fn has_started(cluster: &TestCluster, name: &str) -> bool {
    cluster.effects.hooks.iter().any(|(_, action, item, _)| *action == HookAction::Alive && item == name)
}

#[test]
fn a_new_item_starts_only_after_a_removed_or_redefined_one_has_stopped() {
    for edits in [RENAME, MOVE_RESOURCE] {
        let mut cluster = started();
        cluster.block_hooks();
        cluster.edit(1, edits);
        cluster.run(8 * SECOND);
        assert!(!has_started(&cluster, "new"), "{edits}");
        assert!(cluster.hints(2).iter().any(|hint| hint.starts_with("new waits until x has stopped on a")));

        cluster.release_hooks();
        cluster.run(2 * SECOND);
        assert_eq!(cluster.holders_of("new"), [2], "{edits}");
    }
}

#[test]
fn it_waits_for_the_lease_of_a_holder_that_has_missed_the_edit() {
    let mut cluster = started();
    cluster.cut_off(&[0]);
    cluster.edit(1, RENAME);
    cluster.run_until(|cluster| has_started(cluster, "new"));
    assert_eq!(cluster.holders_of("x"), [0; 0]);
}

#[test]
fn an_unchanged_item_fails_over_meanwhile() {
    let mut cluster = started();
    assert_eq!(cluster.holders_of("y"), [1]);
    cluster.block_hooks();
    cluster.edit(2, RENAME);
    cluster.run(SECOND);

    cluster.power_off(1);
    cluster.run(3 * SECOND);
    assert!(has_started(&cluster, "y") && !has_started(&cluster, "new"));
}

#[test]
fn the_voters_hold_back_a_server_that_has_restarted_since_the_edit() {
    let mut cluster = started();
    cluster.block_hooks();
    cluster.edit(1, RENAME);
    cluster.run(SECOND);

    cluster.kill(2);
    cluster.start(2);
    cluster.run(8 * SECOND);
    assert!(!has_started(&cluster, "new"));

    cluster.release_hooks();
    cluster.run(2 * SECOND);
    assert_eq!(cluster.holders_of("new").len(), 1);
}
