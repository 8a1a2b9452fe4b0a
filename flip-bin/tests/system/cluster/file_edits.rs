//! Config files of edition 2028, which change only what was edited in them.

use std::path::PathBuf;

use flip_core::status::Status;
use flip_tests::local::{Local, free_port, name};
use serde_json::{Map, Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip, healthy};

/// Three daemons, each with a copy of the file.
struct Servers {
    local: Local,
    dir: tempfile::TempDir,
    first: Value,
}

impl Servers {
    fn start(edition: u64) -> Self {
        let extra = Map::from_iter([("edition".to_owned(), json!(edition))]);
        let local = Local::prepare(flip(), 3, 0, &["x"], extra).unwrap();
        let first = serde_json::from_slice(&std::fs::read(local.config()).unwrap()).unwrap();

        let mut servers = Self { local, dir: tempfile::tempdir().unwrap(), first };
        for n in 0..3 {
            servers.put(n, &["x"]);
            servers.boot(n);
        }
        servers.await_items(&["x"]);
        servers
    }

    fn path(&self, n: usize) -> PathBuf {
        self.dir.path().join(name(n))
    }

    fn put(&self, n: usize, items: &[&str]) {
        let mut file = self.first.clone();
        file["cluster"]["system"]["items"]["data"] = json!(items);
        std::fs::write(self.path(n), file.to_string()).unwrap();
    }

    fn boot(&mut self, n: usize) {
        self.local.start_with(n, &self.path(n), &["--id", &name(n)]).unwrap();
    }

    /// Runs a command, which must end with `code`. Returns its output.
    fn flip(&self, n: usize, words: &[&str], code: i32) -> String {
        self.local.flip(n, words).exits(code).text()
    }

    fn await_items(&self, items: &[&str]) {
        let has_items =
            |status: &Status| status.items.iter().map(|item| item.item.as_str()).eq(items.iter().copied());
        self.local.until_all(3, TIMEOUT, |status| status.healthy() && has_items(status));
    }
}

fn has_refused_file(status: &Status) -> bool {
    status.catalog.as_ref().is_some_and(|catalog| catalog.invalid.is_some())
}

#[test]
#[ignore = "system"]
fn files_and_commands_each_change_their_own_part() {
    let mut servers = Servers::start(2028);
    servers.flip(0, &["system", "set", "items", "failback=never"], 0);

    // Without `--config`, the check finds the daemon's file.
    servers.put(0, &["x", "y"]);
    let preview = servers.flip(0, &["check"], 0);
    assert!(preview.contains("would, on all servers, add item items/y\n"), "{preview}");
    assert!(preview.contains("system items (failback) was changed by a command"), "{preview}");
    servers.flip(0, &["reload"], 0);
    servers.await_items(&["x", "y"]);

    // Another server's older file is edited, and applied by a restart.
    servers.put(1, &["x", "z"]);
    servers.local.kill(1).unwrap();
    servers.boot(1);
    servers.await_items(&["x", "y", "z"]);
    let exported = servers.flip(2, &["export"], 0);
    assert!(exported.contains(r#""failback": "never""#) && !exported.contains(r#""version""#), "{exported}");

    // The first file is an old copy by now, and only --replace goes back to it.
    servers.put(0, &["x"]);
    assert!(servers.flip(0, &["check"], 2).contains("old copy"));
    assert!(servers.flip(0, &["reload"], 1).contains("old copy"));
    assert!(
        servers
            .flip(0, &["reload", "--replace", "--dry-run"], 0)
            .contains("remove item items/y, item items/z")
    );
    servers.flip(0, &["reload", "--replace"], 0);
    servers.await_items(&["x"]);
    assert!(servers.flip(0, &["check"], 0).contains("the file matches the running config"));
}

#[test]
#[ignore = "system"]
fn a_daemon_whose_file_is_refused_keeps_its_config_and_is_degraded() {
    let mut servers = Servers::start(2028);
    servers.first["version"] = json!(5);
    servers.put(0, &["x", "y"]);
    servers.flip(0, &["reload"], 0);

    servers.first["version"] = json!(4);
    servers.put(1, &["x", "z"]);
    servers.local.kill(1).unwrap();
    servers.boot(1);
    servers.local.watch(1).unwrap().until(TIMEOUT, has_refused_file).unwrap();
    assert!(servers.flip(1, &["status"], 1).contains("the cluster runs version 5"));

    // The edit is not lost by that.
    servers.first["version"] = json!(6);
    servers.put(1, &["x", "z"]);
    servers.flip(1, &["reload"], 0);
    servers.await_items(&["x", "y", "z"]);
}

#[test]
#[ignore = "system"]
fn a_server_that_returns_with_an_outdated_edit_does_not_undo_a_command() {
    let mut servers = Servers::start(2028);
    let put_failback = |servers: &mut Servers, n: usize, failback: &str| {
        servers.first["cluster"]["system"]["items"]["failback"] = json!(failback);
        servers.put(n, &["x"]);
    };
    let has_command = |servers: &Servers| servers.flip(1, &["export"], 0).contains(r#""failback": "17s""#);

    servers.local.kill(1).unwrap();
    put_failback(&mut servers, 1, "7s");
    put_failback(&mut servers, 0, "12s");
    servers.flip(0, &["reload"], 0);
    servers.flip(0, &["system", "set", "items", "failback=17s"], 0);

    servers.boot(1);
    servers.local.watch(1).unwrap().until(TIMEOUT, has_refused_file).unwrap();
    assert!(servers.flip(1, &["status"], 1).contains("it changes system items (failback)"));
    assert!(has_command(&servers));

    put_failback(&mut servers, 1, "12s");
    servers.flip(1, &["reload"], 0);
    servers.await_items(&["x"]);
    assert!(has_command(&servers));
}

#[test]
#[ignore = "system"]
fn a_server_that_starts_with_an_export_gets_its_promised_vote() {
    let mut servers = Servers::start(2028);
    servers.flip(0, &["server", "remove", "c"], 0);
    servers.local.wait(2).unwrap();
    std::fs::remove_dir_all(servers.local.state_dir().join("c")).unwrap();

    servers.flip(0, &["server", "add", "c", &format!("127.0.0.1:{}", free_port())], 0);
    let export = servers.local.flip(0, &["export"]);
    let mut file: Value = export.json();
    assert_eq!(file.get("voters"), None);

    // The new item shows when the file has been merged.
    file["cluster"]["system"]["items"]["data"] = json!(["x", "y"]);
    std::fs::write(servers.path(2), file.to_string()).unwrap();
    servers.boot(2);
    servers.await_items(&["x", "y"]);
    servers.local.until_all(3, TIMEOUT, |status| super::voters::voters(status).len() == 3);
}

#[test]
#[ignore = "system"]
fn a_pair_with_a_quorum_of_one_takes_a_reload_while_the_peer_is_down() {
    let extra = Map::from_iter([("edition".to_owned(), json!(2028)), ("quorum".to_owned(), json!(1))]);
    let mut local = healthy(2, 0, &["x"], extra);
    local.kill(1).unwrap();

    let file = std::fs::read_to_string(local.config()).unwrap();
    std::fs::write(local.config(), file.replace(r#""x""#, r#""x", "y""#)).unwrap();
    local.flip(0, &["reload"]).ok().prints("warning: until b");
}

#[test]
#[ignore = "system"]
fn a_cluster_moves_to_edition_2028_and_back() {
    let mut servers = Servers::start(2027);
    servers.flip(0, &["system", "set", "items", "failback=never"], 0);

    servers.first["version"] = json!(1);
    servers.put(0, &["x", "y"]);
    assert!(servers.flip(0, &["check", "--strict"], 1).contains("undoes what commands did to system items"));

    servers.first["edition"] = json!(2028);
    for n in 0..3 {
        servers.put(n, &["x", "y"]);
        servers.flip(n, &["reload"], 0);
    }
    servers.await_items(&["x", "y"]);
    assert!(servers.flip(1, &["export"], 0).contains(r#""failback": "never""#));
    assert!(servers.flip(1, &["check", "--downgrade-to", "0.1.1"], 2).contains("edition"));

    servers.first["edition"] = json!(2027);
    servers.first["version"] = json!(2);
    for n in 0..3 {
        servers.put(n, &["x", "y"]);
        servers.flip(n, &["reload"], 0);
    }
    servers.await_items(&["x", "y"]);
    servers.flip(1, &["check", "--downgrade-to", "0.1.1"], 0);
}

#[test]
#[ignore = "system"]
fn after_going_back_a_file_removes_an_item_that_a_merged_file_has_added() {
    let mut servers = Servers::start(2028);
    servers.put(0, &["x", "y"]);
    servers.flip(0, &["reload"], 0);
    servers.flip(0, &["item", "add", "z"], 0);

    servers.first["edition"] = json!(2027);
    for (version, items) in [(1, &["x", "y"][..]), (2, &["x"])] {
        servers.first["version"] = json!(version);
        for n in 0..3 {
            servers.put(n, items);
            servers.flip(n, &["reload"], 0);
        }
        servers.await_items(&[items, &["z"]].concat());
    }
}
