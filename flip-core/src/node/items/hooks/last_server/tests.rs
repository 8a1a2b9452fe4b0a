use serde_json::json;

use crate::io::{Command, HookAction};
use crate::testing::cluster::{SECOND, TestCluster};

/// Starts a cluster in which db has failed on all servers, for `fault`.
fn failing_everywhere(fault: impl Fn(&mut TestCluster, usize)) -> TestCluster {
    let mut cluster = TestCluster::with_services(json!([{"name": "db", "group": [{"unit": "mailer"}]}]));
    (0..3).for_each(|at| fault(&mut cluster, at));
    cluster.run(120 * SECOND);
    assert!((0..3).all(|at| cluster.starts_of("db").contains(&at)), "each server has had its turn");

    cluster.effects.hooks.clear();
    cluster
}

fn fails_to_start(cluster: &mut TestCluster, at: usize) {
    cluster.machines[at].services.groups.fails_to_start = true;
}

fn crashes(cluster: &mut TestCluster, at: usize) {
    cluster.machines[at].services.crashes_after_start = true;
}

#[test]
fn the_last_server_keeps_the_service_and_retries_with_long_pauses() {
    for fault in [fails_to_start, crashes] {
        let mut cluster = failing_everywhere(fault);
        cluster.run(1800 * SECOND);

        assert!(cluster.effects.hooks.iter().all(|(_, action, ..)| *action == HookAction::Alive));
        assert!((20..70).contains(&cluster.starts_of("db").len()), "{:?}", cluster.starts_of("db"));
    }
}

#[test]
fn all_servers_say_so() {
    let cluster = failing_everywhere(fails_to_start);
    for at in 0..3 {
        let problem = cluster[at].status(cluster.now).problems().next().unwrap();
        assert!(problem.starts_with("db has not fully started on "), "{problem}");
        assert!(cluster.hints(at).iter().any(|hint| hint.starts_with("db has no other server left")));
    }
}

#[test]
fn it_moves_to_a_server_that_is_repaired() {
    let mut cluster = failing_everywhere(fails_to_start);
    let repaired = (cluster.holders_of("db")[0] + 1) % 3;
    cluster.machines[repaired].services.groups.fails_to_start = false;

    cluster.command(repaired, Command::Retry { item: "db".to_owned() }).unwrap();
    cluster.run(80 * SECOND);
    assert_eq!(cluster.holders_of("db"), [repaired]);
}

#[test]
fn a_pause_does_not_delay_a_shutdown() {
    let mut cluster = failing_everywhere(crashes);
    let holder = cluster.holders_of("db")[0];
    cluster.stop(holder);
    cluster.run(SECOND);
    assert!(!cluster.holders_of("db").contains(&holder));
}
