//! The main job, with real daemons on loopback. These tests wait for a final state and assert no
//! duration, so they pass on any machine.

use std::fs;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_lab::local::{KEY, Local, free_port};
use flip_lab::until::{until, until_ok};
use serde_json::{Map, Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

/// Writes the config of some servers with the item `x` and the default profile.
fn prepare(servers: usize) -> Local {
    let local = Local::prepare(flip(), servers, 0, &["x"], Map::new()).unwrap();
    edit_file(&local, |config| drop(config.as_object_mut().unwrap().remove("profile")));
    local
}

fn start(local: &mut Local, servers: usize) {
    (0..servers).for_each(|n| local.start(n).unwrap());
    local.until_all(servers, TIMEOUT, Status::healthy);
}

fn read_file(local: &Local) -> Value {
    serde_json::from_slice(&fs::read(local.config()).unwrap()).unwrap()
}

fn edit_file(local: &Local, change: impl FnOnce(&mut Value)) {
    let mut config = read_file(local);
    change(&mut config);
    fs::write(local.config(), config.to_string()).unwrap();
}

fn holder<'a>(status: &'a Status, item: &str) -> Option<&'a str> {
    let item = status.items.iter().find(|it| it.item == item)?;
    item.holders.iter().find(|it| it.state == ItemState::Active).map(|it| it.server.as_str())
}

#[test]
fn the_item_of_a_killed_daemon_fails_over_and_its_lua_hook_runs() {
    let mut local = prepare(3);
    let scripts = tempfile::tempdir().unwrap();
    let script = "return { alive = function() print(`serving {flip.item}`) end, down = function() end }";
    fs::write(scripts.path().join("job.lua"), script).unwrap();
    edit_file(&local, |config| {
        config["scripts_dir"] = json!(scripts.path());
        let item = json!({"name": "x", "prefer": ["c", "a"]});
        config["cluster"]["system"]["items"] = json!({"alive": "job", "down": "job", "data": [item]});
    });
    start(&mut local, 3);
    local.until_all(3, TIMEOUT, |status| holder(status, "x") == Some("c"));

    local.kill(2).unwrap();
    local.until_all(2, TIMEOUT, |status| holder(status, "x") == Some("a"));
    until("the hook", TIMEOUT, || local.log(0), || local.log(0).contains("serving x"));
}

#[test]
fn a_second_daemon_joins_the_first() {
    let mut local = prepare(1);
    start(&mut local, 1);

    let seed = format!("127.0.0.1:{}", read_file(&local)["servers"]["a"]["port"]);
    let config = json!({"id": "b", "key": KEY, "bind": "127.0.0.1", "port": free_port(), "join": [seed]});
    let path = local.state_dir().join("b.json");
    fs::write(&path, config.to_string()).unwrap();
    local.start_with(1, &path, &[]).unwrap();

    local.until_all(2, TIMEOUT, |status| status.live == 2 && holder(status, "x") == Some("a"));
}

#[test]
fn edits_survive_a_restart_with_a_file_that_check_and_reload_refuse() {
    let mut local = prepare(1);
    // No server takes part in this system, so it needs no privileges.
    edit_file(&local, |config| config["cluster"]["system"]["ip"] = json!({"config": {"interface": "lo"}}));
    start(&mut local, 1);
    local.flip(0, &["item", "add", "items", "y"]).ok();
    local.flip(0, &["item", "add", "ip", "192.0.2.1"]).ok();

    edit_file(&local, |config| {
        config["version"] = json!(1);
        config["cluster"]["system"]["ip"]["data"] = json!([{"name": "shop", "ip": "192.0.2.1"}]);
    });
    let file = local.config();
    for words in [&["check", "--config", file.to_str().unwrap()][..], &["reload", "--dry-run"], &["reload"]] {
        local.flip(0, words).fails().warns("192.0.2.1");
    }

    local.kill(0).unwrap();
    local.start(0).unwrap();
    let objects = |status: &Status| status.problems().any(|it| it == "a cannot apply the latest config");
    local.until_all(1, TIMEOUT, |status| holder(status, "y") == Some("a") && objects(status));

    local.flip(0, &["item", "remove", "ip", "192.0.2.1"]).ok();
    local.flip(0, &["reload"]).ok();
    local.until_all(1, TIMEOUT, |status| status.items.iter().any(|it| it.item == "shop") && !objects(status));
}

#[test]
fn a_renamed_daemon_asks_its_service_manager_for_a_restart() {
    let mut local = prepare(3);
    start(&mut local, 3);

    edit_file(&local, |config| {
        config["version"] = json!(1);
        config["servers"]["d"] = config["servers"].as_object_mut().unwrap().remove("c").unwrap();
    });
    until_ok("the reload", TIMEOUT, || local.flip(0, &["reload"]).result());
    until("the exit", TIMEOUT, || local.log(2), || local.log(2).contains("renamed to d"));
    assert_eq!(local.wait(2).unwrap().code(), Some(1));

    local.start(3).unwrap();
    local.until_all(2, TIMEOUT, |status| status.healthy() && status.members.iter().any(|it| it.id == "d"));
}
