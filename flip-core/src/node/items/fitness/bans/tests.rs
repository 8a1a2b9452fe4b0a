use serde_json::{Map, json};

use crate::base::event::ItemState;
use crate::config::{Config, ReleaseMechanism};
use crate::io::{Command, HookAction};
use crate::testing::cluster::{SECOND, TestCluster};

/// Returns three servers with a service that has failed on its home, the first one, and then moved.
/// The cause is gone.
fn failed_at_home() -> TestCluster {
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        let system = &mut config.systems[0];
        system.release = ReleaseMechanism::Hook;
        system.hooks.runs_services = true;
        system.hooks.cool_down = 5 * SECOND;
        // So that a drain takes a server out.
        config.rules.drained_as_last_resort = false;
    });
    cluster.effects.broken = Some(0);
    cluster.run_until(|cluster| cluster.state(0) == ItemState::Failing && cluster.holders().len() == 1);

    cluster.effects.broken = None;
    cluster.effects.hooks.clear();
    cluster
}

fn item_name(cluster: &TestCluster) -> String {
    cluster[0].config().systems[0].items[0].name.clone()
}

#[test]
fn a_working_service_returns_only_after_a_retry_even_if_that_server_restarts() {
    let mut cluster = failed_at_home();
    cluster.run(60 * SECOND);
    cluster.kill(0);
    cluster.start(0);
    cluster.run(60 * SECOND);

    let moves = cluster.effects.hooks.iter().filter(|(_, action, ..)| *action != HookAction::Announce);
    assert_eq!(moves.count(), 0, "{:?}", cluster.effects.hooks);
    assert!(cluster.hints(1).iter().any(|hint| hint.contains("has failed on a")), "{:?}", cluster.hints(1));

    let item = item_name(&cluster);
    cluster.command(0, Command::Retry { item }).unwrap();
    cluster.run_until(|cluster| cluster.holders() == [0]);
}

#[test]
fn it_returns_if_no_other_server_is_left() {
    let mut cluster = failed_at_home();
    for server in ["b", "c"] {
        cluster.command(1, Command::Drain { server: server.to_owned() }).unwrap();
    }
    cluster.run_until(|cluster| cluster.holders() == [0]);
}

#[test]
fn a_change_of_the_item_ends_its_ban() {
    let mut cluster = failed_at_home();
    for at in 0..3 {
        let mut config = Config::clone(cluster[at].config());
        config.systems[0].items.edit(0).own = Some(Map::from_iter([("port".to_owned(), json!(81))]));
        cluster.adopt(at, config);
    }
    cluster.run_until(|cluster| cluster.holders() == [0]);
}
