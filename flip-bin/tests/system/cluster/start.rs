//! A daemon runs first and asks later: what it lacks at its start keeps it from nothing but what
//! depends on that. Real daemons on loopback.

use std::fs;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::Who;
use flip_tests::local::Local;
use flip_tests::until::{until, until_logged, until_ok};
use serde_json::{Map, Value, json};

use crate::support::run::Daemons;
use crate::support::{self, TIMEOUT, healthy};

fn servers(count: usize) -> Local {
    healthy(count, 0, &["x"], Map::new())
}

#[test]
#[ignore = "system"]
fn a_slip_in_its_own_address_keeps_no_server_from_running() {
    let mut local = servers(1);
    local.flip(0, &["server", "set", "a", "ip=192.0.2.7"]).ok();
    local.kill(0).unwrap();
    local.start(0).unwrap();
    local.until_all(1, TIMEOUT, Status::healthy);
    until("the log names it", TIMEOUT, || local.log(0), || local.log(0).contains("192.0.2.7:"));
}

/// The host has another address since a while, and its file does not know. flip ran here before, so
/// the kernel lets anybody bind to any address.
#[test]
#[ignore = "system"]
fn a_server_says_that_its_host_does_not_have_its_address() {
    let flip = support::flip();
    let mut cluster = Cluster::start(ClusterSpec::new(3, 1, "fast"), flip).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    cluster.kill(0).unwrap();
    let change = "ip address flush dev eth0 scope global && ip address add 10.77.0.77/24 dev eth0";
    let mut sh = cluster.lab().command(Who::Host(0), "sh").unwrap();
    assert!(sh.args(["-c", change]).status().unwrap().success());
    cluster.restart(0).unwrap();
    until_logged(&cluster, &[0], &["is waiting for its address"], TIMEOUT);
}

/// The old file still names the server, and the cluster does not. The daemon says what to do, and
/// that is enough.
#[test]
#[ignore = "system"]
fn a_server_that_was_removed_enters_when_it_is_added_again() {
    let mut local = servers(3);
    local.flip(0, &["server", "remove", "c", "--force"]).ok();
    assert_eq!(local.wait(2).unwrap().code(), Some(0), "{}", local.log(2));
    local.start(2).unwrap();
    let mut hint = String::new();
    until_ok("c says what it waits for", TIMEOUT, || {
        let said = local.flip(2, &["status", "--json"]).stdout;
        let status: Status = serde_json::from_str(&said).map_err(|_| said)?;
        hint = status.hints.concat();
        if hint.is_empty() { Err("no hint".to_owned()) } else { Ok(()) }
    });
    assert!(hint.starts_with("server c was removed from the cluster"), "{hint}");
    local.flip(2, &["drain"]).exits(1).says("this server has not joined the cluster yet");
    let command = hint.split('`').nth(1).unwrap().strip_prefix("flip ").unwrap().to_owned();
    // Voters that have just started agree to no change of the voters.
    until_ok("c is added", TIMEOUT, || local.flip(0, &command.split(' ').collect::<Vec<_>>()).result());
    local.until_all(2, TIMEOUT, |status| status.healthy() && status.members.len() == 3);
    local.until_all(3, TIMEOUT, Status::healthy);
}

/// Nobody is left who could add the server again. It says so, and its advice works.
#[test]
#[ignore = "system"]
fn a_removed_server_whose_peers_are_gone_starts_anew_by_its_own_hint() {
    let mut local = servers(3);
    local.flip(0, &["server", "remove", "a", "--force"]).ok();
    assert_eq!(local.wait(0).unwrap().code(), Some(0), "{}", local.log(0));
    local.kill(1).unwrap();
    local.kill(2).unwrap();
    local.start(0).unwrap();
    let advice = "If all are gone for good, remove them from that file";
    until("a says what to do", TIMEOUT, || local.log(0), || local.log(0).contains(advice));

    local.kill(0).unwrap();
    let mut config: Value = serde_json::from_slice(&fs::read(local.config()).unwrap()).unwrap();
    config["servers"] = json!({ "a": config["servers"]["a"] });
    fs::write(local.config(), config.to_string()).unwrap();
    fs::remove_dir_all(local.state_dir().join("a")).unwrap();
    local.start(0).unwrap();

    local.until_all(1, TIMEOUT, |status| status.healthy() && status.items[0].holders.len() == 1);
}

/// All servers but one are gone for good, and that one has restarted. What it says leads out.
#[test]
#[ignore = "system"]
fn the_last_server_goes_on_alone_by_its_own_hint() {
    for (count, expected) in [(2, "flip server remove b --force"), (3, "flip server remove b c --force")] {
        let mut local = servers(count);
        (0..count).for_each(|n| local.kill(n).unwrap());
        local.start(0).unwrap();
        until_ok("it says how to go on", TIMEOUT, || {
            let said = local.flip(0, &["status", "--json"]).text();
            let status: Status = serde_json::from_str(&said).map_err(|_| said)?;
            let mut steps = status.hint_details.iter().flat_map(|hint| &hint.steps);
            let is_said = steps.any(|step| step.command.as_deref() == Some(expected));
            if is_said { Ok(()) } else { Err(status.hints.join("\n")) }
        });
        let words: Vec<_> = expected.split(' ').skip(1).collect();
        local.flip(0, &words).ok();
        local.until_all(1, TIMEOUT, |status| status.healthy() && status.items[0].holders.len() == 1);
    }
}

#[test]
#[ignore = "system"]
fn an_empty_script_replaces_none_and_gets_no_item() {
    let scripts = tempfile::tempdir().unwrap();
    let write = |text: &str| fs::write(scripts.path().join("job.lua"), text).unwrap();
    let whole = "return { alive = print, down = print }";
    write(whole);
    let system = json!({"alive": "job", "down": "job", "data": ["x"]});
    let extra = json!({"scripts_dir": scripts.path(), "cluster": {"system": {"items": system}}});
    let mut local = healthy(3, 0, &[], extra.as_object().unwrap().clone());

    write("");
    local.flip(0, &["reload"]).fails().says("the script is empty");
    local.kill(0).unwrap();
    local.start(0).unwrap();
    local.until_all(3, TIMEOUT, |status| {
        status.items[0].wanted == ["b"] && status.summary.contains("the script is empty")
    });

    write(whole);
    local.flip(0, &["reload"]).ok();
    local.until_all(3, TIMEOUT, Status::healthy);
}
