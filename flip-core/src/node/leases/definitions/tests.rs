use crate::base::event::ItemState;
use crate::io::{Command, HookAction};
use crate::report::status::HealthLevel;
use crate::rules::lease::definitions::DefinitionHistory;
use crate::sim::fleet::StopBehavior;
use crate::testing::cluster::{SECOND, TestCluster, daemon_files};

const ITEMS: &str =
    r#"{"name": "x", "disk": "sda", "prefer": "a"}, {"name": "y", "disk": "sdb", "prefer": "b"}"#;
const RENAME: &str = r#"[{"remove_item": {"system": "job", "item": "x"}},
    {"set_item": {"system": "job", "value": {"name": "new", "disk": "sda", "prefer": "c"}, "new": true}}]"#;

const STORED: &str = concat!(
    r"flip definitions 1\n\x01\x02",
    r"\xfds\xbe\xc7\xda\'\x90\x9cy\x01x\xfd\xadYF\'\x9c\xc1\xa0J\x01\xfd\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    r"\xfd\xfc\xc7`\xbc\x02\x91\xd0\xe1\x01y\xfd*X\xf0\x1e\x93)A*\x01\xfd\xff\xff\xff\xff\xff\xff\xff\xff\x01",
);

/// Returns the files of three daemons, whose items have a lease of 4 s, and 3 s to stop.
fn files() -> Vec<String> {
    let settings = r#"{"isolated": "drop", "stop_timeout": "3s", "alive""#;
    let change = |file: &String| {
        file.replace(r#"{"alive""#, settings).replace(r#""profile": "fast""#, r#""lease": 4000"#)
    };
    daemon_files("abc", ITEMS).iter().map(change).collect()
}

/// Starts them, and waits until a holds x, and b holds y.
fn started(files: Vec<String>) -> TestCluster {
    let mut cluster = TestCluster::from_files(1, files);
    cluster.run_until(|cluster| cluster.holders_of("x") == [0] && cluster.holders_of("y") == [1]);
    cluster.run(5 * SECOND);
    cluster.effects.hooks.clear();
    cluster
}

/// Renames x, which then fails to stop on a.
fn with_unclean_rename() -> TestCluster {
    let mut cluster = started(files());
    cluster.machines[0].services.stop = Some(StopBehavior::Fails);
    cluster.edit(1, RENAME);
    cluster.run(10 * SECOND);
    cluster
}

fn has_started(cluster: &TestCluster, name: &str) -> bool {
    cluster.effects.hooks.iter().any(|(_, action, item, _)| *action == HookAction::Alive && item == name)
}

#[test]
fn a_removed_item_that_is_unclean_blocks_through_a_power_cut_until_it_is_confirmed() {
    let mut cluster = with_unclean_rename();
    (0..3).for_each(|at| cluster.power_off(at));
    (1..3).for_each(|at| cluster.start(at));
    cluster.run(30 * SECOND);

    assert!(!has_started(&cluster, "new"));
    assert_eq!(cluster.holders_of("y"), [1], "an item that the edit has not touched starts");
    assert!(cluster.hints(2).iter().any(|hint| hint.starts_with("new waits until x has stopped on a")));

    cluster.command(1, Command::ConfirmReleased { item: "x".to_owned() }).unwrap();
    cluster.run(2 * SECOND);
    assert_eq!(cluster.holders_of("new"), [2]);

    // The flag on its disk is older than the confirmation.
    cluster.start(0);
    cluster.run(20 * SECOND);
    cluster.power_off(2);
    cluster.run(15 * SECOND);
    assert_eq!(cluster.holders_of("new").len(), 1);
}

#[test]
fn a_failed_stop_that_is_reported_after_the_failover_still_blocks_its_disk() {
    let mut cluster = started(files());
    cluster.broken_assumption = Some("X6");
    cluster.machines[0].services.stop = Some(StopBehavior::Fails);
    cluster.cut_off(&[0]);
    cluster.edit(1, r#"[{"change_item": {"system": "job", "item": "x", "change": {"disk": "sdc"}}}]"#);
    cluster.run(30 * SECOND);
    cluster.heal();
    cluster.run(5 * SECOND);

    let value = r#"{"name": "new", "disk": "sda", "prefer": "b"}"#;
    cluster.edit(1, &format!(r#"[{{"set_item": {{"system": "job", "value": {value}, "new": true}}}}]"#));
    cluster.run(30 * SECOND);
    assert!(!has_started(&cluster, "new"));
}

#[test]
fn an_unchanged_item_fails_over_beside_an_ended_definition() {
    let mut cluster = with_unclean_rename();
    cluster.power_off(1);
    cluster.run(10 * SECOND);
    assert!(has_started(&cluster, "y") && !has_started(&cluster, "new"));
}

#[test]
fn a_standby_that_has_missed_an_edit_does_not_start_the_ended_definition() {
    let mut cluster = started(files());
    cluster.machines[2].is_catalog_full = true;
    cluster.edit(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"disk": "sdc"}}}]"#);
    cluster.run(5 * SECOND);

    for server in ["a", "b"] {
        cluster.ask(0, Command::Drain { server: server.to_owned() });
    }
    cluster.run(20 * SECOND);
    assert!(!cluster.holders_of("x").contains(&2));
}

#[test]
fn an_edit_that_restarts_nothing_holds_nothing_back() {
    let mut cluster = started(files());
    cluster.edit(2, r#"[{"change_system": {"name": "job", "change": {"stop_timeout": "5s"}}}]"#);
    cluster.edit(2, r#"[{"set_item": {"system": "job", "value": {"name": "new"}, "new": true}}]"#);
    cluster.run(2 * SECOND);
    assert!(has_started(&cluster, "new") && !has_started(&cluster, "x"));
}

#[test]
fn servers_whose_settings_differ_still_fail_over() {
    let by_own_config = |file: &String| file.replace(r#""a": {"#, r#""a": {"config": {"path": "/a"}, "#);
    let by_own_file = |(file, at): (&String, u8)| file.replace("sda", &format!("sda{at}"));
    let [shared, own] =
        [files().iter().map(by_own_config).collect(), files().iter().zip(0..).map(by_own_file).collect()];

    for files in [shared, own] {
        let mut cluster = started(files);
        cluster.power_off(0);
        cluster.run(10 * SECOND);
        assert_eq!(cluster.holders_of("x").len(), 1);
    }
}

#[test]
fn an_item_that_is_active_on_one_server_and_unclean_on_another_is_critical() {
    let cluster = started(files());
    let mut status = cluster[0].status(cluster.now);
    assert_eq!(status.items[0].holders[0].state, ItemState::Active);
    status.items[0].unclean_on = Some("c".to_owned());

    assert_eq!(status.level(), HealthLevel::Critical);
    assert_eq!(status.problems().next().unwrap(), "x is active on a, and may still run on c too");
}

/// Other releases compare this hash, and read this file.
#[test]
fn the_hash_and_the_stored_form_stay_as_they_are() {
    let cluster = with_unclean_rename();
    let mut history = DefinitionHistory::default();
    history.update(None, started(files())[0].config());
    let bytes = history.take_unstored().unwrap();
    assert_eq!(bytes.escape_ascii().to_string(), STORED);

    let mut restored = DefinitionHistory::restore(&bytes);
    assert_eq!(restored.update(None, started(files())[1].config()), []);
    assert!(!restored.update(None, cluster[1].config()).is_empty());
}

#[test]
fn a_voter_that_was_cut_off_during_an_edit_renews_no_former_definition() {
    let mut cluster = started(files());
    cluster.cut_off(&[2]);
    cluster.edit(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"disk": "sdc"}}}]"#);
    cluster.run(10 * SECOND);
    cluster.heal();
    cluster.run(5 * SECOND);

    // It would keep each new item from starting, until another edit gives x its old disk back.
    assert!(cluster[2].parts.base.leases.definitions.promised.are_all_current());
}
