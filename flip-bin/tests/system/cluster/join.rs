//! Servers that join a running cluster with an id, the key, an address to listen at and the address
//! of a member, on real daemons on loopback.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use flip_core::status::Status;
use flip_tests::local::{KEY, Local, free_port, name};
use flip_tests::until::until;
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, started};

fn three() -> Local {
    let local = started(3, 0, &["x", "y"], Map::new());
    everywhere(&local, 3, |status| status.healthy() && status.catalog.as_ref().is_some_and(|c| c.complete));
    local
}

/// Waits until `wanted` accepts the status of the first `count` servers.
fn everywhere(local: &Local, count: usize, wanted: impl Fn(&Status) -> bool) {
    local.until_all(count, TIMEOUT, wanted);
}

/// Returns the address at which a member listens.
pub(super) fn member(local: &Local, n: usize) -> String {
    let config: Value = serde_json::from_slice(&std::fs::read(local.config()).unwrap()).unwrap();
    format!("127.0.0.1:{}", config["servers"][name(n)]["port"])
}

/// Writes the file of a server that joins.
pub(super) fn file(local: &Local, id: &str, extra: Value) -> PathBuf {
    let mut file = json!({
        "id": id, "key": KEY, "bind": "127.0.0.1", "port": free_port(), "systems": ["items"],
    });
    for (key, value) in extra.as_object().unwrap() {
        file[key] = value.clone();
    }
    let path = local.state_dir().join(format!("{id}.json"));
    std::fs::write(&path, file.to_string()).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    path
}

/// Runs a daemon that has to fail, and returns its output.
fn refused(local: &Local, file: &Path, words: &[&str]) -> String {
    let mut command: Command = local.command();
    // With a state dir of its own, as on another host.
    command.arg("--config").arg(file).arg("--state-dir").arg(local.state_dir().join("other")).args(words);
    command.run().exits(1).stderr
}

pub(super) fn ask(local: &Local, n: usize, words: &[&str]) -> String {
    local.flip(n, words).ok().text()
}

/// Returns whether this number of servers is up, and each item is in its place.
fn whole(status: &Status, servers: usize) -> bool {
    status.healthy() && status.members.len() == servers && status.quorum == servers / 2 + 1
}

#[test]
#[ignore = "system"]
fn two_servers_join_at_once_and_are_like_the_others_from_then_on() {
    let mut local = three();
    let d = file(&local, "d", json!({ "votes": true }));
    let e = file(&local, "e", json!({ "votes": true, "log_level": "debug" }));
    let mut check = local.command();
    check.arg("check").arg("--config").arg(&d).run().ok().prints("fine for server d");

    // They join through different members, and one of the addresses for `e` is not in use.
    let (by_a, by_b) = (member(&local, 0), member(&local, 1));
    local.start_with(3, &d, &["--join", &by_a, "--join-timeout", "120"]).unwrap();
    let nobody = format!("127.0.0.1:{}", free_port());
    local.start_with(4, &e, &["--join", &nobody, "--join", &by_b, "--join-timeout", "120"]).unwrap();
    everywhere(&local, 3, |status| whole(status, 5));
    everywhere(&local, 5, |status| whole(status, 5));
    until("the log names it", TIMEOUT, || local.log(4), || local.log(4).contains("does not answer"));
    let events = [0, 1].map(|n| ask(&local, n, &["events"])).concat();
    assert!(events.contains("server d") && events.contains("server e"), "who joined is told: {events}");

    // They get their share of the items, and accept edits.
    for item in ["z", "v", "w"] {
        let said = ask(&local, 4, &["item", "add", "items", item]);
        assert!(said.contains("added") && !said.contains("saved on"), "{said}");
    }
    everywhere(&local, 5, |status| {
        let mut holders: Vec<_> = status.items.iter().flat_map(|item| &item.holders).collect();
        holders.sort_by(|a, b| a.server.cmp(&b.server));
        whole(status, 5) && holders.len() == 5 && holders.windows(2).all(|two| two[0].server != two[1].server)
    });

    // A server that has joined before just starts, with or without --join.
    local.kill(3).unwrap();
    everywhere(&local, 1, |status| !status.healthy());
    local.start_with(3, &d, &[]).unwrap();
    local.kill(4).unwrap();
    local.start_with(4, &e, &["--join", &nobody]).unwrap();
    everywhere(&local, 5, |status| whole(status, 5));

    // The server's own file has the settings that concern it alone.
    let text = std::fs::read_to_string(&e).unwrap();
    std::fs::write(&e, text.replace("debug", "loud")).unwrap();
    local.flip(4, &["reload"]).warns("loud");
    std::fs::write(&e, text.replace("debug", "info")).unwrap();
    let said = ask(&local, 4, &["reload"]);
    assert!(said.contains("contains only local settings; restart the daemon to apply: log_level"), "{said}");
    let said = ask(&local, 4, &["reload"]);
    assert!(said.contains("restart the daemon to apply: log_level"), "{said}");
    let said = ask(&local, 4, &["status"]);
    assert!(said.contains("wait for a restart: log_level"), "{said}");
    everywhere(&local, 5, |status| whole(status, 5));
}

/// Returns the servers of all items, in order.
fn homes(status: &Status) -> Vec<&str> {
    status.items.iter().flat_map(|item| &item.holders).map(|holder| holder.server.as_str()).collect()
}

#[test]
#[ignore = "system"]
fn a_server_that_joins_takes_nothing_that_was_moved_for_good() {
    let mut local = three();
    for item in ["x", "y", "w"] {
        if item == "w" {
            ask(&local, 0, &["item", "add", "items", item]);
        }
        ask(&local, 0, &["move", item, "c"]);
    }
    // The file may name the member instead of the command line, and a server may join without any
    // item.
    let d = file(&local, "d", json!({ "join": [member(&local, 0)], "votes": true }));
    local.start_with(3, &d, &[]).unwrap();
    everywhere(&local, 4, |status| whole(status, 4) && homes(status) == ["c", "c", "c"]);
    let e = file(&local, "e", json!({ "join": [member(&local, 0)], "votes": true }));
    local.start_with(4, &e, &["--empty"]).unwrap();
    ask(&local, 0, &["item", "add", "items", "v"]);
    ask(&local, 0, &["item", "add", "items", "u"]);
    ask(&local, 0, &["item", "add", "items", "t"]);
    ask(&local, 0, &["item", "add", "items", "s"]);
    everywhere(&local, 5, |status| whole(status, 5) && !homes(status).contains(&"e"));
    ask(&local, 0, &["server", "set", "e", "systems=[\"items\"]"]);
    everywhere(&local, 5, |status| {
        whole(status, 5) && homes(status).contains(&"e") && homes(status)[..3] == ["c", "c", "c"]
    });
}

#[test]
#[ignore = "system"]
fn who_cannot_join_is_told_why() {
    let local = three();
    let by_a = member(&local, 0);
    let d = file(&local, "d", json!({}));
    let said = refused(&local, &d, &[]);
    assert!(said.contains("server d has not joined a cluster yet") && said.contains("--join"), "{said}");
    let other = file(&local, "o", json!({ "key": KEY.replace('0', "1") }));
    let said = refused(&local, &other, &["--join", &by_a, "--join-timeout", "1"]);
    assert!(said.contains("a different `key` or `cluster_id`"), "{said}");
    let taken = file(&local, "b", json!({}));
    let said = refused(&local, &taken, &["--join", &by_a]);
    assert!(said.contains("server b is already running at") && said.contains("choose another id"), "{said}");
    let said = refused(&local, &local.config(), &["--id", "a", "--join", &by_a]);
    assert!(said.contains("without `servers`"), "{said}");
    let nobody = format!("127.0.0.1:{}", free_port());
    let said = refused(&local, &d, &["--join", &nobody, "--join-timeout", "3"]);
    assert!(said.contains("If the cluster does not exist yet, bootstrap it"), "{said}");
    assert!(said.contains("only on its own address, not on a virtual one"), "{said}");
    let port = free_port();
    let lonely = file(&local, "l", json!({ "port": port }));
    let said = refused(&local, &lonely, &["--join", &format!("127.0.0.1:{port}"), "--join-timeout", "1"]);
    assert!(said.contains("That is this server itself") && !said.contains("virtual"), "{said}");
    let unknown = file(&local, "u", json!({ "systems": ["itemz"] }));
    let said = refused(&local, &unknown, &["--join", &by_a, "--join-timeout", "1"]);
    assert!(said.contains("did you mean \"items\"?"), "{said}");
    everywhere(&local, 3, |status| whole(status, 3));
}
