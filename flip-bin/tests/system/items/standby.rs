//! What people are told before and after a server dies, by real daemons on loopback.

use std::fs;
use std::thread;

use flip_core::status::{MemberState, Status};
use flip_tests::local::{Local, name};
use flip_tests::until::{until, until_ok};
use rustix::process::Signal;
use serde_json::{Map, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip, healthy, started};

/// Waits until `flip status` ends with a code and has a text.
fn status_says(local: &Local, code: i32, text: &str) {
    until_ok("the status", TIMEOUT, || {
        let said = local.flip(0, &["status"]);
        if said.code == Some(code) && said.stdout.contains(text) { Ok(()) } else { Err(format!("{said:?}")) }
    });
}

/// Waits until `flip status --nagios` ends with a code, and prints one line that begins with a
/// text.
fn nagios_says(local: &Local, code: i32, text: &str) {
    until_ok("the line for Nagios", TIMEOUT, || {
        let said = local.flip(0, &["status", "--nagios"]);
        let is_right =
            said.code == Some(code) && said.stdout.starts_with(text) && said.stdout.lines().count() == 1;
        if is_right { Ok(()) } else { Err(format!("{said:?}")) }
    });
}

#[test]
#[ignore = "system"]
fn nagios_can_tell_an_outage_from_a_missing_daemon() {
    let check = json!({ "type": "exec", "command": "/bin/false", "interval": 200, "fall": 1 });
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x"], "checks": [check] });
    let top = Map::from_iter([("cluster".to_owned(), json!({ "system": { "items": system } }))]);
    let mut local = Local::prepare(flip(), 1, 0, &[], top).unwrap();
    nagios_says(&local, 3, "FLIP UNKNOWN: ");
    local.flip(0, &["status", "--wait", "0"]).exits(2);

    local.start(0).unwrap();
    // It is first nowhere, and then here although its check fails, because no server is healthier.
    nagios_says(&local, 2, "FLIP CRITICAL: not served: x is active ");
}

#[test]
#[ignore = "system"]
fn a_cluster_that_could_not_lose_a_server_is_not_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let sick = |server: &str| dir.path().join(server);
    let test = format!("test ! -e {}/$FLIP_NODE || {{ echo no disk >&2; exit 1; }}", dir.path().display());
    let check =
        json!({ "type": "exec", "command": "/bin/sh", "args": ["-c", test], "interval": 200, "fall": 1 });
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x", "y"], "checks": [check],
        "when_all_fail": "release" });
    let cluster = json!({ "system": { "items": system } });
    let settings = [("cluster".to_owned(), cluster), ("drained_as_last_resort".to_owned(), json!(false))];
    let local = healthy(3, 0, &[], Map::from_iter(settings));
    status_says(&local, 0, "\nif one more server dies: the remaining servers take over its items\n");
    local.flip(0, &["status", "--wait", "30"]).ok().prints("\nlevel: ok ");
    nagios_says(&local, 0, "FLIP OK: healthy");

    fs::write(sick("b"), "").unwrap();
    fs::write(sick("c"), "").unwrap();
    let reason = "health check fails: /bin/sh failed with exit code 1: no disk";
    let reasons = format!("(b: {reason}; c: {reason})");
    status_says(&local, 1, &format!("\nbecause x and y are on a, with no standby {reasons}\n"));
    // y has come here, because its service was ill and not its server. It went to c first if b
    // was the first to notice.
    let log = local.log(0);
    let came = log.lines().find(|line| line.contains("a has taken y from "));
    assert!(came.is_some_and(|line| line.ends_with("(health_check)")), "{log}");
    let status = local.flip(0, &["status"]).stdout;
    let rows: Vec<_> = status.lines().filter(|line| line.contains("failing")).collect();
    assert_eq!(rows.len(), 2, "one line for each server with trouble:\n{status}");
    assert!(rows.iter().all(|row| row.contains("2 items")), "{status}");
    local
        .flip(0, &["metrics"])
        .prints("flip_items_exposed{by=\"trouble\"} 2")
        .prints("\nflip_health_level 1\n");
    assert!(local.flip(0, &["status", "--json"]).stdout.contains(r#""level":"warning""#));
    nagios_says(&local, 1, "FLIP WARNING: degraded: x and y are on a");
    local.flip(0, &["status", "--wait", "0"]).exits(1);
    // It is an event, and in the log, once it has been so for a while.
    until_ok("the log", TIMEOUT, || {
        let log = local.log(0);
        let line = log.lines().find(|line| line.contains("x and y are on a, with no standby"));
        line.map(drop).ok_or(log.clone())
    });

    fs::remove_file(sick("b")).unwrap();
    fs::remove_file(sick("c")).unwrap();
    status_says(&local, 0, "the remaining servers take over its items");
    // An operator wants this, so it is no trouble.
    for server in ["b", "c"] {
        local.flip(0, &["drain", server]).ok();
    }
    let reasons = "(b: drained until `flip undrain b`; c: drained until `flip undrain c`)";
    status_says(
        &local,
        0,
        &format!("\nif one more server dies: x and y are on a, with no standby {reasons}\n"),
    );
    status_says(&local, 0, "healthy, cannot fail over: 3 of 3");
    nagios_says(&local, 1, "FLIP WARNING: x and y are on a, with no standby");

    // Nobody takes over what nobody could have, so there is no word about that.
    for server in ["a", "b", "c"] {
        fs::write(sick(server), "").unwrap();
    }
    status_says(
        &local,
        1,
        "\nbecause x and y are active nowhere: unhealthy on a, b and c (a: /bin/sh failed with exit code 1: no disk)\nnext: `flip why x` ",
    );
}

/// Starts three servers with items that need a quorum.
fn leased() -> Local {
    let system = json!({
        "alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": ["x", "y", "z"],
    });
    let cluster = json!({ "system": { "items": system } });
    healthy(3, 0, &[], Map::from_iter([("cluster".to_owned(), cluster)]))
}

fn drained(status: &Status) -> Vec<&str> {
    status.members.iter().filter(|member| member.drained).map(|member| member.id.as_str()).collect()
}

#[test]
#[ignore = "system"]
fn a_drain_says_no_while_another_server_reboots() {
    let mut local = leased();
    local.signal(2, Signal::TERM).unwrap();
    assert!(local.wait(2).unwrap().success());
    local.until_all(2, TIMEOUT, |status| status.members[2].state == MemberState::Left);
    let said = local.flip(0, &["drain", "b"]).exits(1).stderr;
    assert_eq!(
        said,
        "b cannot be stopped safely now: no server would hold x, y and z. Wait for c \
                      (stopped)\n"
    );
    local.until_all(2, TIMEOUT, |status| drained(status).is_empty());
    local.start(2).unwrap();
    local.until_all(3, TIMEOUT, Status::healthy);
    local.flip(1, &["drain"]).ok();
}

/// All of them have the same line in their crontab.
#[test]
#[ignore = "system"]
fn of_servers_that_drain_at_the_same_time_no_two_stop() {
    let local = leased();
    let local = &local;
    let codes: Vec<_> = thread::scope(|scope| {
        let drains: Vec<_> = (0..3).map(|n| scope.spawn(move || local.flip(n, &["drain"]))).collect();
        drains.into_iter().map(|drain| drain.join().unwrap()).collect()
    });
    let may_stop: Vec<_> = (0..3).filter(|n| codes[*n].is_ok()).map(name).collect();
    assert!(may_stop.len() <= 1, "{codes:?}");
    // The others have their items again.
    local.until_all(3, TIMEOUT, |status| status.healthy() && drained(status) == may_stop);
}

#[test]
#[ignore = "system"]
fn the_log_alone_explains_a_failover() {
    let mut local = healthy(3, 0, &["x", "y", "z"], Map::new());
    local.kill(2).unwrap();
    // z was on c, and one of the others takes it.
    until_ok("the takeover in the log", TIMEOUT, || {
        let log = local.log(0) + &local.log(1);
        let is_told = log.contains("c is down") && log.contains(" has taken z from c, after ");
        if is_told { Ok(()) } else { Err(log) }
    });
}

/// The others ask their databases at once when one has become the primary.
#[test]
#[ignore = "system"]
fn a_sick_former_primary_that_answers_once_gets_nothing_back() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    // The first answer of b lets a answer once.
    let test = format!(
        "cd {}; case $FLIP_NODE in a) test -e primary-a || rm once ;; \
         b) test -e primary-b && {{ ! mkdir promoted || touch once; }} ;; *) false ;; esac",
        dir.path().display()
    );
    let check =
        json!({ "type": "exec", "command": "/bin/sh", "args": ["-c", test], "interval": 2000, "fall": 1 });
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x"], "checks": [check] });
    let cluster = json!({ "system": { "items": system } });
    fs::write(file("primary-a"), "").unwrap();
    let local = started(3, 0, &[], Map::from_iter([("cluster".to_owned(), cluster)]));
    local.until_all(3, TIMEOUT, |status| status.live == 3 && status.items[0].wanted == ["a"]);
    fs::remove_file(file("primary-a")).unwrap();
    local.until_all(3, TIMEOUT, |status| status.items[0].unhealthy_on.len() == 3);

    fs::write(file("primary-b"), "").unwrap();
    let has_answered = || file("promoted").exists() && !file("once").exists();
    until("a has answered once", TIMEOUT, || local.log(0), has_answered);
    local.until_all(3, TIMEOUT, |status| {
        status.items[0].wanted == ["b"] && status.items[0].unhealthy_on == ["a", "c"]
    });
    assert_eq!(local.log(0).matches("a has taken x").count(), 1, "{}", local.log(0));
}
