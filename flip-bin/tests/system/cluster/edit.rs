//! Changes of a running cluster by the command line, on real daemons on loopback.

use std::process::Command;

use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, Status};
use flip_tests::local::{Local, free_port, name};
use flip_tests::until::until_ok;
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip, healthy, started};

/// Starts three daemons, and waits until all are up and each item is in its place.
fn three() -> Local {
    let local = started(3, 0, &["x", "y"], Map::new());
    everywhere(&local, |status| status.healthy() && status.catalog.as_ref().is_some_and(|c| c.complete));
    local
}

/// Waits until `wanted` accepts the status of all three.
fn everywhere(local: &Local, wanted: impl Fn(&Status) -> bool) {
    local.until_all(3, TIMEOUT, wanted);
}

/// Runs a command whose change a majority has to save, and returns its output.
fn done(local: &Local, n: usize, words: &[&str]) -> String {
    let said = local.flip(n, words).ok().stdout;
    // The answer says where the change is saved only if that is no majority.
    assert!(!said.contains("saved on"), "{words:?}: {said}");
    said
}

/// Runs a command that has to be refused, and returns the reason, which is one line.
fn refused(local: &Local, n: usize, words: &[&str]) -> String {
    let out = local.flip(n, words);
    let why = out.stderr;
    assert_eq!((out.code, out.stdout.as_str()), (Some(1), ""), "{words:?}: {why}");
    assert_eq!(why.lines().count(), 1, "{why}");
    why.trim_end().strip_prefix("error: ").unwrap().to_owned()
}

fn item<'s>(status: &'s Status, name: &str) -> Option<&'s ItemStatus> {
    status.items.iter().find(|item| item.item == name && !item.retired)
}

/// Returns the ids of the servers on which an item is active.
fn active(status: &Status, name: &str) -> Vec<String> {
    let holders = item(status, name).map(|item| &item.holders[..]).unwrap_or_default();
    holders.iter().filter(|holder| holder.state == ItemState::Active).map(|h| h.server.clone()).collect()
}

fn now(local: &Local, n: usize) -> Status {
    local.status_command(n).arg("--json").run().json()
}

/// An item that lost its home to a restart stays where it is, and everybody sees who wants that.
#[test]
#[ignore = "system"]
fn nothing_goes_home_while_the_cluster_is_frozen() {
    let mut local = three();
    done(&local, 0, &["item", "set", "items", "x", "prefer=a"]);
    everywhere(&local, |status| status.healthy() && active(status, "x") == ["a"]);
    done(&local, 1, &["freeze", "--for", "1h"]);
    let says = |status: &Status| status.hints.iter().any(|hint| hint.starts_with("frozen by "));
    everywhere(&local, |status| status.frozen.is_some() && says(status));
    local.signal(0, Signal::TERM).unwrap();
    assert_eq!(local.wait(0).unwrap().code(), Some(0));
    local
        .watch(1)
        .unwrap()
        .until(TIMEOUT, |status| active(status, "x").len() == 1 && active(status, "x") != ["a"])
        .unwrap();
    local.start(0).unwrap();
    everywhere(&local, Status::healthy);
    assert_ne!(active(&now(&local, 0), "x"), ["a"], "it stays where it was");
    done(&local, 2, &["unfreeze"]);
    everywhere(&local, |status| status.frozen.is_none() && status.healthy() && active(status, "x") == ["a"]);
    assert!(refused(&local, 0, &["unfreeze"]).contains("the cluster is not frozen"));

    // It ends by itself.
    done(&local, 0, &["freeze", "--for", "1s"]);
    everywhere(&local, |status| status.frozen.is_none() && !says(status));
    // So does a pause of the health checks, also if nobody says when.
    done(&local, 0, &["freeze", "--checks"]);
    let has_end = |status: &Status| {
        status.frozen.as_ref().is_some_and(|it| it.until_ms == Some(it.since_ms + 14_400_000))
    };
    everywhere(&local, has_end);
}

/// `servers`, an order under `prefer`, and `apart` hold on real daemons.
#[test]
#[ignore = "system"]
fn items_are_only_where_they_may_be() {
    let local = three();
    done(
        &local,
        0,
        &["item", "add", "items", r#"{"name": "z", "servers": ["b", "c"], "prefer": ["c", "b"]}"#],
    );
    done(&local, 1, &["item", "add", "items", r#"{"name": "w", "prefer": "c", "apart": "z"}"#]);
    everywhere(&local, |status| {
        status.healthy()
            && active(status, "z") == ["c"]
            && active(status, "w").len() == 1
            && active(status, "w") != ["c"]
    });
    local.flip(0, &["drain", "c"]).ok();
    everywhere(&local, |status| active(status, "z") == ["b"] && active(status, "w") == ["a"]);
    let why = refused(&local, 0, &["move", "z", "a"]);
    assert!(why.contains("z is restricted to b, c;"), "{why}");
    local
        .flip(0, &["why", "z"])
        .prints("a is not eligible: not listed in `servers` of the item or its system");
}

#[test]
#[ignore = "system"]
fn items_come_change_move_and_go_by_command() {
    let local = three();
    let said = done(&local, 0, &["item", "add", "items", "z"]);
    assert!(said.starts_with("item items/z added"), "{said}");
    everywhere(&local, |status| status.healthy() && active(status, "z").len() == 1);
    done(&local, 1, &["item", "add", "items", r#"{"name": "w", "isolated": "take"}"#]);
    everywhere(&local, |status| {
        status.healthy() && active(status, "w").len() == 1 && item(status, "w").unwrap().isolated == "take"
    });

    // The name stays, and so do all settings that the command does not name.
    done(&local, 2, &["item", "set", "items", "w", "prefer=b", "isolated=keep"]);
    everywhere(&local, |status| {
        let w = item(status, "w").unwrap();
        status.healthy() && (w.isolated.as_str(), w.prefer.as_deref()) == ("keep", Some("b"))
    });
    done(&local, 2, &["item", "set", "items", "w", "prefer=null"]);
    everywhere(&local, |status| {
        status.healthy() && item(status, "w").is_some_and(|w| w.prefer.is_none() && w.isolated == "keep")
    });

    // The item is there when the command ends, whichever daemon was asked.
    for (to, asked, named) in [("c", 0, "z"), ("a", 1, "items/z"), ("b", 1, "z")] {
        done(&local, asked, &["move", named, to]);
        assert_eq!(active(&now(&local, asked), "z"), [to]);
        everywhere(&local, |status| status.healthy() && active(status, "z") == [to]);
    }
    done(&local, 0, &["move", "z", "c", "--no-wait"]);
    everywhere(&local, |status| status.healthy() && active(status, "z") == ["c"]);
    // It has a new home since.
    let out = local.flip(0, &["move", "z", "home"]);
    let said = "z is already on its home, c. To move it, run: flip move z a\n";
    assert_eq!((out.code, out.stderr), (Some(0), said.to_owned()));
    // A server that may hold nothing at the moment can become the home, and gets the item later.
    local.flip(0, &["drain", "a"]).ok();
    local
        .flip(1, &["move", "z", "a"])
        .exits(3)
        .warns("a is now the home of z, but cannot acquire it yet")
        .warns("a is not eligible: drained");
    local.flip(0, &["undrain", "a"]).ok();
    everywhere(&local, |status| status.healthy() && active(status, "z") == ["a"]);

    // Every server refuses a wrong edit in the same way, and nothing changes.
    for (words, why) in [
        (&["item", "add", "items", "z"][..], "item items/z already exists; use `flip item set` to change it"),
        (&["item", "add", "itmes", "q"], "there is no system itmes; did you mean system items?"),
        (&["item", "set", "items", "wz", "isolated=drop"], "there is no item items/wz"),
        (&["item", "set", "items", "x", "isolated=off"], "item items/x: found \"off\", expected"),
        (&["item", "set", "items", "x", "name=q"], "cannot rename item items/x to item items/q; remove"),
        (&["item", "remove", "q"], "there is no item q; run `flip status` to list the items"),
        (&["item", "remove", "items", "q"], "there is no item items/q; `flip status` lists"),
        (&["move", "z", "q"], "there is no server q"),
        (&["move", "q", "a"], "there is no item q"),
        (&["server", "add", "a", "127.0.0.1"], "server a already exists; use `flip server set` to change it"),
        (&["system", "remove", "itmes"], "there is no system itmes; did you mean system items?"),
    ] {
        for n in [0, 2] {
            let said = refused(&local, n, words);
            assert!(said.contains(why), "{words:?}: {said}");
        }
    }
    let out = local.flip(0, &["item", "add", "items", "z", "--json"]);
    let said: Value = out.json();
    assert_eq!((out.code, &said["error"]["code"]), (Some(1), &json!("refused")));
    let out = local.flip(0, &["item", "add", "items", "{name"]);
    assert_eq!(out.code, Some(2), "no JSON");
    let said: Value = local.flip(0, &["item", "add", "items", "l", "--local", "--json"]).json();
    assert!(said["done"].as_str().unwrap().contains("saved on this server"), "{said}");
    everywhere(&local, |status| status.healthy() && active(status, "l").len() == 1);

    done(&local, 0, &["item", "remove", "z"]);
    done(&local, 2, &["item", "remove", "items", "x"]);
    // The item of the config file is gone as well, and no server holds it.
    everywhere(&local, |status| {
        let names: Vec<_> = status.items.iter().map(|item| item.item.as_str()).collect();
        status.healthy() && names == ["y", "w", "l"]
    });
    local.status_command(0).arg("--verbose").run().prints("\ncatalog: config file version 0 (");
}

#[test]
#[ignore = "system"]
fn what_was_acknowledged_outlives_the_death_of_all() {
    let mut local = three();
    done(&local, 0, &["item", "add", "items", "z"]);
    done(&local, 1, &["item", "remove", "x"]);
    done(&local, 2, &["server", "set", "b", "priority=7"]);
    done(&local, 2, &["move", "z", "c"]);
    (0..3).for_each(|n| local.kill(n).unwrap());
    (0..3).for_each(|n| local.start(n).unwrap());
    let kept = |status: &Status| {
        status.healthy()
            && item(status, "x").is_none()
            && active(status, "z") == ["c"]
            && status.members[1].priority == Some(7)
    };
    everywhere(&local, kept);
    let catalog = now(&local, 0).catalog.unwrap();
    assert!(catalog.edits >= 4 && catalog.conflicts.is_empty() && catalog.refuses.is_none(), "{catalog:?}");

    // Without a majority the edit is in effect, and the answer promises no more than that.
    local.kill(1).unwrap();
    local.kill(2).unwrap();
    let said = local.flip(0, &["item", "add", "items", "late", "--timeout", "1"]).exits(3).stderr;
    assert!(said.contains("but the change is saved on only 1 of 3 voters (2 are needed)"), "{said}");
    assert!(said.contains("do not repeat the request"), "{said}");
    let out = local.flip(0, &["item", "add", "items", "later", "--timeout", "1", "--json"]);
    let said: Value = out.json();
    assert_eq!((out.code, &said["error"]["code"]), (Some(3), &json!("unacknowledged")));
    local.flip(0, &["item", "add", "items", "here", "--local"]).ok();
    local.start(1).unwrap();
    local.start(2).unwrap();
    everywhere(&local, |status| {
        kept(status) && ["late", "later", "here"].iter().all(|name| active(status, name).len() == 1)
    });
    local.flip(1, &["item", "remove", "q", "--api", "http://127.0.0.1:1"]).exits(2);
}

#[test]
#[ignore = "system"]
fn systems_and_servers_come_and_go() {
    let local = three();
    done(&local, 0, &["system", "add", "jobs", "--handler", "memory", "isolated=take"]);
    done(&local, 1, &["server", "set", "c", r#"systems=["items", "jobs"]"#]);
    done(&local, 2, &["item", "add", "jobs", "j"]);
    everywhere(&local, |status| {
        status.healthy() && active(status, "j") == ["c"] && item(status, "j").unwrap().isolated == "take"
    });
    done(&local, 0, &["system", "set", "jobs", "isolated=null"]);
    everywhere(&local, |status| item(status, "j").is_some_and(|item| item.isolated == "keep"));
    let said = refused(&local, 0, &["system", "add", "more", "--handler", "memry"]);
    assert!(said.contains("system more: ") && said.contains("memry"), "{said}");
    done(&local, 1, &["system", "remove", "jobs"]);
    everywhere(&local, |status| status.healthy() && status.items.len() == 2);

    // A server that never ran has no vote, so nobody has to agree, and nobody misses it.
    let address = format!("127.0.0.1:{}", free_port());
    let add = [
        "server",
        "add",
        "d",
        &address,
        "--systems",
        "items",
        "--priority",
        "9",
        "--set",
        "config={\"k\": 1}",
    ];
    let said = done(&local, 0, &add);
    assert!(said.contains("server d added; it becomes a voter once it is running"), "{said}");
    everywhere(&local, |status| {
        let d = status.members.iter().find(|member| member.id == "d");
        d.is_some_and(|d| d.address == address && d.priority == Some(9) && !d.votes) && status.quorum == 2
    });
    done(&local, 2, &["server", "remove", "d"]);
    everywhere(&local, |status| status.healthy() && status.members.len() == 3 && status.quorum == 2);
}

#[test]
#[ignore = "system"]
fn a_server_that_removes_itself_answers_before_it_ends() {
    for more in [&[][..], &["--local"]] {
        let mut local = healthy(4, 0, &["x"], Map::new());
        until_ok("d is removed", TIMEOUT, || {
            let out = local.flip(3, &[&["server", "remove", "d"], more].concat());
            // The voters refuse a change just after their start.
            assert_ne!(out.code, Some(2), "{out:?}\n{}", local.log(3));
            if out.is_ok() { Ok(()) } else { Err(out.stderr) }
        });
        assert!(local.wait(3).unwrap().success());
        local.until_all(3, TIMEOUT, |status| status.members.len() == 3);
    }
}

/// The file says so, and so do `flip plan` and what then happens.
#[test]
#[ignore = "system"]
fn three_systems_of_a_file_begin_on_three_servers() {
    let mut local = Local::prepare(flip(), 3, 0, &["x"], Map::new()).unwrap();
    let mut config: Value = serde_json::from_str(&std::fs::read_to_string(local.config()).unwrap()).unwrap();
    let first = config["cluster"]["system"]["items"].clone();
    for (system, item) in [("jobs", "y"), ("mails", "z")] {
        config["cluster"]["system"][system] = first.clone();
        config["cluster"]["system"][system]["data"] = json!([item]);
        for server in ["a", "b", "c"] {
            config["servers"][server]["systems"].as_array_mut().unwrap().push(json!(system));
        }
    }
    let file = local.state_dir().join("three.json");
    let check = |config: &Value| {
        std::fs::write(&file, config.to_string()).unwrap();
        Command::new(flip()).args(["check", "--id", "a", "--config"]).arg(&file).run().stdout
    };
    config["spread_systems"] = json!(false);
    let said = check(&config);
    assert!(said.contains("a gets more items than other servers"), "{said}");
    config.as_object_mut().unwrap().remove("spread_systems");
    let said = check(&config);
    assert!(!said.contains("more items"), "{said}");
    (0..3).for_each(|n| local.start_with(n, &file, &["--id", &name(n)]).unwrap());
    everywhere(&local, |status| {
        status.healthy()
            && [("x", "a"), ("y", "b"), ("z", "c")].iter().all(|(item, at)| active(status, item) == [*at])
    });
}

/// Only one server has the script. It gets the items of that system, and everything else goes on.
#[test]
#[ignore = "system"]
fn a_script_that_is_missing_on_others_keeps_only_its_own_items_away() {
    let mut local = Local::prepare(flip(), 3, 0, &["x", "y", "z"], Map::new()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let scripts = |n: usize| {
        let scripts = dir.path().join(n.to_string()).join("scripts");
        std::fs::create_dir_all(&scripts).unwrap();
        scripts
    };
    let script = "return {alive = function() end, down = function() end}";
    std::fs::write(scripts(0).join("job.lua"), script).unwrap();
    for n in 0..3 {
        let config = scripts(n).parent().unwrap().join("cluster.json");
        std::fs::copy(local.config(), &config).unwrap();
        local.start_with(n, &config, &["--id", &name(n)]).unwrap();
    }
    everywhere(&local, |status| status.healthy() && status.catalog.as_ref().is_some_and(|c| c.complete));
    let moved = "y";
    assert_eq!(active(&now(&local, 0), moved), ["b"]);

    done(&local, 0, &["system", "add", "jobs", "--handler", "job"]);
    for server in ["b", "c", "a"] {
        done(&local, 0, &["server", "set", server, r#"systems=["items", "jobs"]"#]);
    }
    done(&local, 0, &["item", "add", "jobs", "j"]);
    done(&local, 0, &["move", moved, "a", "--no-wait"]);
    everywhere(&local, |status| active(status, "j") == ["a"] && active(status, moved) == ["a"]);
    let hints = now(&local, 1).hints.concat();
    assert!(hints.contains("system jobs: found \"job\""), "{hints}");

    for n in 1..3 {
        std::fs::write(scripts(n).join("job.lua"), script).unwrap();
        local.flip(n, &["reload"]).ok();
    }
    done(&local, 0, &["move", "j", "b", "--no-wait"]);
    everywhere(&local, |status| status.healthy() && active(status, "j") == ["b"]);
}

/// The daemon is suspended, which looks like a broken switch, and removed because it seems dead.
/// When it continues, no server talks to it, and to itself it looks like the last one left: it
/// would take all items.
#[test]
#[ignore = "system"]
fn a_server_that_was_removed_while_it_was_away_holds_nothing_when_it_is_back() {
    let local = started(3, 0, &["x", "y", "z"], Map::new());
    everywhere(&local, |status| status.healthy() && status.catalog.as_ref().is_some_and(|c| c.complete));
    done(&local, 0, &["system", "set", "items", "isolated=take"]);
    everywhere(&local, |status| {
        active(status, "z") == ["c"] && status.items.iter().all(|item| item.isolated == "take")
    });
    let address = now(&local, 2).members[2].address.clone();
    local.signal(2, Signal::STOP).unwrap();
    local.until_all(2, TIMEOUT, |status| active(status, "z").iter().all(|server| server != "c"));
    until_ok("c is removed", TIMEOUT, || local.flip(0, &["server", "remove", "c"]).result());
    local.until_all(2, TIMEOUT, |status| status.healthy() && status.members.len() == 2);

    local.signal(2, Signal::CONT).unwrap();
    until_ok("c knows that it was removed", TIMEOUT, || {
        let status = now(&local, 2);
        let told = status.hints.iter().any(|hint| hint.contains("flip server add"));
        let has = ["x", "y", "z"].iter().any(|item| active(&status, item).iter().any(|server| server == "c"));
        if told && !has { Ok(()) } else { Err(format!("{:?}\n{}", status.hints, local.log(2))) }
    });
    let log = local.log(2);
    for item in ["x", "y"] {
        assert!(!log.contains(&format!("item=\"{item}\" from=\"standby\"")), "it took {item}: {log}");
    }

    until_ok("c is added", TIMEOUT, || {
        local.flip(0, &["server", "add", "c", &address, "--systems", "items"]).result()
    });
    everywhere(&local, |status| {
        status.healthy() && status.members.len() == 3 && active(status, "z") == ["c"]
    });
}

/// The config file and the key are a backup of the cluster: what a command set for good is there.
#[test]
#[ignore = "system"]
fn a_cluster_without_state_dirs_comes_back_from_its_export() {
    let mut local = three();
    let to = match active(&now(&local, 0), "x").as_slice() {
        [home] if home == "c" => "b",
        _ => "c",
    };
    local.flip(0, &["move", "x", to]).ok();
    let file = local.config();
    let export = || local.flip(0, &["export", "--config", file.to_str().unwrap()]).stdout;
    let backup = export();
    assert!(backup.contains(&format!("\"prefer\": \"{to}\"")), "{backup}");
    for n in 0..3 {
        local.kill(n).unwrap();
        std::fs::remove_dir_all(local.state_dir().join(name(n))).unwrap();
    }
    std::fs::write(&file, &backup).unwrap();
    (0..3).for_each(|n| local.start(n).unwrap());
    everywhere(&local, |status| status.healthy() && active(status, "x") == [to]);
}

#[test]
#[ignore = "system"]
fn the_running_config_becomes_a_file_and_a_reload_is_told_in_advance() {
    let local = three();
    done(&local, 0, &["item", "add", "z"]);
    done(&local, 0, &["item", "set", "items", "x", "isolated=take"]);
    let file = local.config();
    let path = file.to_str().unwrap();
    let out = local.flip(0, &["export", "--config", path]).ok();
    let mut config: Value = out.json();
    let items = &config["cluster"]["system"]["items"]["data"];
    assert_eq!(items, &json!([{"name": "x", "isolated": "take"}, "y", "z"]));

    std::fs::write(&file, config.to_string()).unwrap();
    let dry = || local.flip(0, &["reload", "--dry-run"]).stdout;
    assert!(dry().contains("would change nothing"), "{}", dry());
    local.flip(0, &["reload"]).ok();
    config["cluster"]["system"]["items"]["data"].as_array_mut().unwrap().remove(1);
    std::fs::write(&file, config.to_string()).unwrap();
    let told = "would, on all servers, remove item items/y";
    assert!(dry().starts_with(&format!("flip reload {told}")), "{}", dry());
    let check = local.flip(0, &["check", "--config", path]).stdout;
    assert!(check.contains(&format!("`flip reload` {told}")), "{check}");
    assert_eq!(now(&local, 0).items.len(), 3, "nothing has changed yet");
    local.flip(0, &["reload"]).ok();
    everywhere(&local, |status| {
        let names: Vec<_> = status.items.iter().filter(|item| !item.retired).map(|item| &item.item).collect();
        names == ["x", "z"]
    });
}

#[test]
#[ignore = "system"]
fn an_edit_names_a_program_that_is_missing_here() {
    let local = three();
    let said = done(&local, 0, &["system", "set", "items", "notify=/no/such/notify.sh"]);
    assert!(said.contains("; warning: on a, /no/such/notify.sh cannot be read: No such file"), "{said}");
}

/// The daemon gave up root's right to read any file, which few files need.
#[test]
#[ignore = "system"]
fn a_check_may_name_a_file_that_the_daemon_can_read() {
    let local = three();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ca.crt");
    let check = |port: u16| {
        let url = format!("https://127.0.0.1:{port}/");
        format!("checks={}", json!([{ "type": "http", "url": url, "ca_file": &file }]))
    };
    std::fs::write(&file, "").unwrap();
    let said = done(&local, 0, &["system", "set", "items", &check(1), "--allow-unserved"]);
    assert!(!said.contains("cannot be read"), "{said}");
    std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    std::os::unix::fs::chown(&file, Some(65534), None).unwrap();
    let said = done(&local, 0, &["system", "set", "items", &check(2), "--allow-unserved"]);
    let why = "cannot be read: Permission denied: flip cannot read other users' files";
    assert!(said.contains("; warning: a cannot hold "), "{said}");
    assert!(said.contains(&format!("{} {why}", file.display())), "{said}");
}

/// A service must know its role before the next failover.
#[test]
#[ignore = "system"]
fn a_program_that_is_new_under_notify_is_told_where_each_item_is() {
    let local = three();
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let told = || {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        let mut lines: Vec<_> = log.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines
    };
    let mut expected = Vec::new();
    for name in ["one", "two"] {
        let program = folder.path().join(name);
        let line = format!("{name} $FLIP_NODE $2 $1 $FLIP_REASON");
        std::fs::write(&program, format!("#!/bin/sh\necho \"{line}\" >> {}\n", log.display())).unwrap();
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        done(&local, 0, &["system", "set", "items", &format!("notify={}", program.display())]);
        let status = now(&local, 0);
        for (item, server) in ["x", "y"].into_iter().flat_map(|item| ["a", "b", "c"].map(|id| (item, id))) {
            let is_here = active(&status, item) == [server];
            let word = if is_here { "acquired adopted" } else { "standby start" };
            expected.push(format!("{name} {server} {item} {word}"));
        }
        expected.sort_unstable();
        until_ok("each program is told once", TIMEOUT, || {
            let told = told();
            if told == expected { Ok(()) } else { Err(format!("{told:#?}")) }
        });
    }
}

#[test]
#[ignore = "system"]
fn a_key_with_dots_is_a_path_unless_a_name_has_them() {
    let local = healthy(1, 0, &["x"], Map::new());
    let run = |line: &str| local.flip(0, &line.split(' ').collect::<Vec<_>>());
    let exported = |pointer: &str| {
        let out = local.flip(0, &["export", "--config", local.config().to_str().unwrap()]);
        flip_core::config::to_json(&out.stdout).unwrap().pointer(pointer).cloned()
    };

    for (command, pointer) in [
        ("system set items", "/cluster/system/items/config"),
        ("server set a", "/servers/a/config"),
        ("item set items x", "/cluster/system/items/data/0/config"),
    ] {
        for (settings, expected) in [
            (
                r#"config.dns.token=old config={"dns":{"zone":"z"}}"#,
                json!({"dns": {"token": "old", "zone": "z"}}),
            ),
            ("config.dns.token=new", json!({"dns": {"token": "new", "zone": "z"}})),
            (r"config.dns.token=null config.log\.level=1", json!({"dns": {"zone": "z"}, "log.level": 1})),
            ("config.log.level=2 config.dns=null", json!({"log.level": 2})),
            ("config.log.level=null config.ports=[1]", json!({"ports": [1]})),
        ] {
            run(&format!("{command} {settings}")).ok();
            assert_eq!(exported(pointer), Some(expected), "{command} {settings}");
        }

        for (settings, why) in [
            ("config.ports.0=2", "config.ports is not an object"),
            ("config.dns.=1", "a name is missing"),
            ("config=null config.a=1", "use two commands"),
        ] {
            run(&format!("{command} {settings}")).fails().warns(why);
        }
    }

    run("system add more --handler memory config.dns.token=new").ok();
    assert_eq!(exported("/cluster/system/more/config"), Some(json!({"dns": {"token": "new"}})));
}
