//! Config files, which change only what was edited in them.

use std::path::PathBuf;

use flip_core::status::Status;
use flip_tests::local::{KEY, Local, free_port, name};
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, run_in_terminal};
use crate::support::{TIMEOUT, flip, healthy};

/// Three daemons, each with a copy of the file.
struct Servers {
    local: Local,
    dir: tempfile::TempDir,
    first: Value,
}

impl Servers {
    fn start() -> Self {
        let extra = Map::new();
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
    let mut servers = Servers::start();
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
    let mut servers = Servers::start();
    servers.first["version"] = json!(5);
    servers.put(0, &["x", "y"]);
    servers.flip(0, &["reload"], 0);

    servers.first["version"] = json!(4);
    servers.put(1, &["x", "z"]);
    servers.local.kill(1).unwrap();
    servers.boot(1);
    servers.local.watch(1).unwrap().until(TIMEOUT, has_refused_file).unwrap();
    assert!(servers.flip(1, &["status"], 1).contains("the cluster runs version 5"));

    // The edit is not lost by that, and the highest version wins whole.
    servers.first["version"] = json!(6);
    servers.put(1, &["x", "z"]);
    servers.flip(1, &["reload"], 0);
    servers.await_items(&["x", "z"]);
}

#[test]
#[ignore = "system"]
fn a_server_that_returns_with_an_outdated_edit_does_not_undo_a_command() {
    let mut servers = Servers::start();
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
    let mut servers = Servers::start();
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
    let extra = Map::from_iter([("quorum".to_owned(), json!(1))]);
    let mut local = healthy(2, 0, &["x"], extra);
    local.kill(1).unwrap();

    let file = std::fs::read_to_string(local.config()).unwrap();
    std::fs::write(local.config(), file.replace(r#""x""#, r#""x", "y""#)).unwrap();
    local.flip(0, &["reload"]).ok().prints("warning: until b");
}

#[test]
#[ignore = "system"]
fn commands_judge_the_file_merged_into_the_running_config() {
    let servers = Servers::start();
    let checks = r#"checks=[{"type": "exec", "command": "/bin/true"}]"#;
    servers.flip(0, &["item", "add", "items", "y"], 0);
    servers.flip(0, &["item", "set", "items", "y", checks], 0);

    let merged = "merged into the running config";
    servers.local.flip(1, &["check"]).ok().prints("2 items").prints(merged);
    servers.local.flip(1, &["hook", "run", "items", "check", "y"]).ok().warns(merged);
    servers
        .local
        .flip(1, &["simulate", "--seeds", "1", "--faults", "kill"])
        .ok()
        .prints("items/y")
        .warns(merged);

    // A draft is of this cluster if it has its key.
    let draft = servers.dir.path().join("draft");
    let check_draft = |file: &Value| {
        std::fs::write(&draft, file.to_string()).unwrap();
        servers.local.flip(1, &["check", "--config", draft.to_str().unwrap()]).ok()
    };
    let mut file = servers.first.clone();
    check_draft(&file).prints("2 items").prints(merged);
    file["key"] = json!("ab".repeat(32));
    check_draft(&file).prints("1 item").prints("alone, because its key");
}

#[test]
#[ignore = "system"]
fn a_file_may_name_a_system_that_a_command_has_added_but_a_typo_is_still_shown() {
    let mut servers = Servers::start();
    servers.flip(0, &["system", "add", "more", "--handler", "memory"], 0);
    servers.first["servers"][name(1)]["systems"] = json!(["items", "more", "less"]);
    servers.put(1, &["x"]);

    for _ in ["before the reload", "after it"] {
        let warnings = servers.local.flip(1, &["check"]).ok().stderr;
        let about_systems: Vec<_> = warnings.lines().filter(|line| line.contains(".systems[")).collect();
        assert!(matches!(about_systems[..], [line] if line.contains("systems[2]")), "{warnings}");
        servers.flip(1, &["reload"], 0);
    }
}

#[test]
#[ignore = "system"]
fn the_file_of_a_pair_may_rely_on_a_third_voter_that_has_joined() {
    let extra = Map::from_iter([("quorum".to_owned(), json!(1))]);
    let mut local = healthy(2, 0, &["x"], extra);
    let mut file: Value = serde_json::from_slice(&std::fs::read(local.config()).unwrap()).unwrap();
    file["cluster"]["system"]["items"]["isolated"] = json!("drop");
    std::fs::write(local.config(), file.to_string()).unwrap();
    local.flip(0, &["check"]).exits(2).warns("requires a majority");
    local.flip(0, &["reload"]).exits(1).warns("requires a majority");

    let seed = format!("127.0.0.1:{}", file["servers"]["a"]["port"]);
    let third = json!({"id": "c", "key": KEY, "bind": "127.0.0.1", "port": free_port(), "join": seed});
    let third_file = local.config().with_file_name("third.json");
    std::fs::write(&third_file, third.to_string()).unwrap();
    local.start_with(2, &third_file, &[]).unwrap();
    local.until_all(3, TIMEOUT, |status| status.healthy() && status.quorum == 2);

    local.flip(0, &["check"]).ok().prints("3 voters, quorum 2");
    local.flip(0, &["reload"]).ok();

    local.kill(1).unwrap();
    local.start(1).unwrap();
    local.until_all(3, TIMEOUT, |status| status.healthy() && status.items[0].isolated == "drop");
}

#[test]
#[ignore = "system"]
fn a_new_host_gets_the_local_keys_that_it_needs_and_no_outdated_key() {
    let extra = json!({"cluster_id": "office", "lua_memory": 32});
    let local = healthy(3, 0, &["x"], extra.as_object().unwrap().clone());

    let add = ["server", "add", "d", "127.0.0.1:9", "--systems", "items"];
    let added = run_in_terminal(&local.command_about(0, &add)).ok();
    let added = added.prints("--set port=9").prints("cluster_id=\"office\"").prints("--set lua_memory=32");
    added.prints(&format!("echo {KEY} | sudo flip init d=127.0.0.1 --join 127.0.0.1:"));
    assert!(!local.flip(0, &["server", "replace", "d"]).ok().text().contains(KEY), "a pipe has the key");
    local.flip(0, &["server", "replace", &name(1)]).exits(1).warns("is still running");
    local.flip(0, &["server", "replace", "e"]).exits(1).warns("there is no server e");

    // The cluster gets another key, and the file does not.
    let ids = || {
        local
            .flip(0, &["status", "--json"])
            .json::<Status>()
            .keys
            .into_iter()
            .map(|key| key.id)
            .collect::<Vec<_>>()
    };
    let old = ids().remove(0);
    local.flip(0, &["key", "add", "generate"]).ok();
    let new = ids().into_iter().find(|id| *id != old).unwrap();
    local.flip(0, &["key", "use", &new]).ok();
    local.flip(0, &["key", "remove", &old]).ok();

    let replaced = run_in_terminal(&local.command_about(0, &["server", "replace", "d"]));
    let replaced = replaced.ok().prints("copy the cluster's current key");
    assert!(!replaced.stdout.contains(KEY), "{}", replaced.stdout);
}
