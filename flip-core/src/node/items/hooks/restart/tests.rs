use serde_json::{Value, json};

use crate::config::{Config, ReleaseMechanism};
use crate::interface::ItemAction;
use crate::io::HookAction::{self, Alive, Down};
use crate::testing::cluster::{SECOND, TestCluster};

fn group(settings: &Value) -> TestCluster {
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        let system = &mut config.systems[0];
        (system.alive, system.release) = ("systemd".to_owned(), ReleaseMechanism::Hook);
        (system.hooks.runs_groups, system.hooks.declares_settings) = (true, true);
        system.items.edit(0).own = settings.as_object().cloned();
    });
    cluster.run(10 * SECOND);
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.hooks.clear();
    cluster
}

/// Lets all hooks end, and returns them with their servers.
fn hooks(cluster: &mut TestCluster) -> Vec<(usize, HookAction)> {
    cluster.run(10 * SECOND);
    let hooks = cluster.effects.hooks.drain(..).map(|(at, action, ..)| (at, action));
    hooks.filter(|(_, action)| *action != HookAction::Announce).collect()
}

#[test]
fn an_edit_of_a_group_runs_only_alive_and_only_if_a_resource_differs() {
    let mut cluster = group(&json!({ "group": [{ "unit": "db" }] }));

    for (settings, expected) in [
        (json!({ "group": [{ "unit": "db", "name": "main" }], "failback": "never" }), vec![]),
        (json!({ "group": [{ "unit": "db" }, { "unit": "web" }] }), vec![(0, Alive)]),
    ] {
        for at in 0..3 {
            let mut config = Config::clone(cluster[at].config());
            config.systems[0].items.edit(0).own = settings.as_object().cloned();
            cluster.adopt(at, config);
        }
        assert_eq!(hooks(&mut cluster), expected, "{settings}");
    }
}

#[test]
fn only_the_holder_restarts_an_item_and_it_stays_there() {
    let mut cluster = group(&json!({}));
    let name = cluster[0].config().systems[0].items[0].name.clone();
    assert_eq!(
        cluster.item_command(1, &name, ItemAction::Restart),
        Err(format!("{name} is not active on b"))
    );

    cluster.item_command(0, &name, ItemAction::Restart).unwrap();
    assert_eq!(hooks(&mut cluster), [(0, Down), (0, Alive)]);
    cluster.item_command(0, &name, ItemAction::RestartInPlace).unwrap();
    assert_eq!(hooks(&mut cluster), [(0, Alive)]);
}
