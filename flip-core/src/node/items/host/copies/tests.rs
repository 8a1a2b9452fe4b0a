use serde_json::json;

use crate::report::status::HealthLevel;
use crate::testing::cluster::{SECOND, TestCluster};

const ADD: &str = r#"[{"set_item": {"system": "services", "new": true,
    "value": {"name": "new", "prefer": "a", "group": [{"unit": "mailer"}]}}}]"#;

/// Starts a cluster in which a holds db.
fn started() -> TestCluster {
    let mut cluster =
        TestCluster::with_services(json!([{"name": "db", "prefer": "a", "group": [{"unit": "db"}]}]));
    cluster.run_until(|cluster| cluster.holders_of("db") == [0]);
    cluster.run(10 * SECOND);
    cluster.effects.hooks.clear();
    cluster
}

fn run_outside(cluster: &mut TestCluster, at: usize, unit: &str) {
    cluster.machines[at].services.groups.outside.insert(unit.to_owned());
}

#[test]
fn a_new_service_begins_where_it_runs_and_stays_there() {
    let mut cluster = started();
    run_outside(&mut cluster, 2, "mailer");
    cluster.edit(0, ADD);
    cluster.run(90 * SECOND);

    assert_eq!(cluster.starts_of("new"), [2]);
    assert_eq!(cluster[1].status(cluster.now).level(), HealthLevel::Ok);
}

#[test]
fn two_copies_hold_the_start_back_through_a_restart_until_one_is_stopped() {
    let mut cluster = started();
    (1..3).for_each(|at| run_outside(&mut cluster, at, "mailer"));
    cluster.edit(0, ADD);
    cluster.run(90 * SECOND);
    cluster.kill(0);
    cluster.start(0);
    cluster.run(90 * SECOND);

    assert_eq!(cluster.starts_of("new"), [0; 0]);
    let hint = "mailer of new runs on b outside of flip, so flip starts no second copy";
    assert!(cluster.hints(0).iter().any(|it| it.starts_with(hint)), "{:?}", cluster.hints(0));

    cluster.machines[1].services.groups.outside.clear();
    cluster.run(5 * SECOND);
    assert_eq!(cluster.starts_of("new"), [2]);
}

#[test]
fn servers_that_get_the_system_after_its_service_ask_too() {
    let mut cluster = started();
    let set_systems = |cluster: &mut TestCluster, systems: &[&str]| {
        let edit = |id| json!({"change_server": {"id": id, "change": {"systems": systems}}});
        cluster.edit(0, &json!(["a", "b", "c"].map(edit)).to_string());
        cluster.run(20 * SECOND);
    };
    set_systems(&mut cluster, &[]);
    run_outside(&mut cluster, 2, "mailer");
    cluster.edit(0, ADD);

    set_systems(&mut cluster, &["services"]);
    assert_eq!(cluster.starts_of("new"), [2]);
}

#[test]
fn a_server_that_is_down_is_not_waited_for() {
    let mut cluster = started();
    cluster.power_off(2);
    cluster.edit(0, ADD);
    cluster.run(5 * SECOND);
    assert_eq!(cluster.starts_of("new"), [0]);
}

#[test]
fn an_edit_that_adds_a_running_resource_stops_nothing_and_holds_no_failover_back() {
    let mut cluster = started();
    (1..3).for_each(|at| run_outside(&mut cluster, at, "mailer"));
    let change = json!({"group": [{"unit": "mailer"}, {"unit": "db"}]});
    cluster.edit(
        0,
        &json!([{"change_item": {"system": "services", "item": "db", "change": change}}]).to_string(),
    );
    cluster.run(90 * SECOND);
    assert_eq!(cluster.effects.hooks, []);

    cluster.broken_assumption = Some("an operator runs a second copy");
    cluster.power_off(0);
    cluster.run(8 * SECOND);
    assert_eq!(cluster.holders_of("db").len(), 1);
}

#[test]
fn a_copy_beside_the_holder_is_reported_and_holds_no_rename_back() {
    let mut cluster = started();
    run_outside(&mut cluster, 2, "db");
    cluster.run(61 * SECOND);
    let problems: Vec<_> = cluster[1].status(cluster.now).problems().collect();
    assert_eq!(problems, ["a part of db runs on c outside of flip"]);
    assert_eq!(cluster.effects.hooks, []);

    cluster.broken_assumption = Some("an operator runs a second copy");
    let renamed = json!({"name": "new", "prefer": "a", "group": [{"unit": "db"}]});
    let edits = json!([
        {"remove_item": {"system": "services", "item": "db"}},
        {"set_item": {"system": "services", "value": renamed, "new": true}},
    ]);
    cluster.edit(0, &edits.to_string());
    cluster.run(2 * SECOND);
    assert_eq!(cluster.holders_of("new"), [0]);

    cluster.machines[2].services.groups.outside.clear();
    cluster.run(7 * SECOND);
    assert!(cluster[1].status(cluster.now).healthy());
}
