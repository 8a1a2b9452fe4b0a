//! Plays each situation in the table of docs/monitoring.md on real daemons.

use std::fs;

use flip_core::status::Status;
use flip_tests::local::Local;
use flip_tests::until::until_ok;
use rustix::process::Signal;
use serde_json::{Map, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, in_repository, started};

/// The positions of the servers.
const HOLDER: usize = 0;
const STANDBY: usize = 1;
const ARBITER: usize = 2;

#[test]
#[ignore = "system"]
fn each_situation_of_the_manual_has_its_headline_level_and_exit_code() {
    let page = fs::read_to_string(in_repository("docs/monitoring.md")).unwrap();
    let table = page.lines().skip_while(|line| !line.starts_with("| situation |")).skip(2);
    let rows: Vec<_> = table.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 5, "the page has lost its table");

    for row in rows {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let ["", situation, headline, level, code, ""] = cells[..] else { panic!("{row}") };

        let dir = tempfile::tempdir().unwrap();
        let mut local = cluster(&dir.path().display().to_string());
        let fail_check = |server: &str| fs::write(dir.path().join(server), "").unwrap();
        let run = |local: &Local, words: &[&str]| drop(local.flip(HOLDER, words).ok());
        match situation {
            "All is well." => {}
            "The standby is drained. It would still step in." => run(&local, &["drain", "b"]),
            "The item is stopped." => run(&local, &["item", "stop", "x"]),
            "The item is paused, so flip would not notice its failure." => {
                run(&local, &["item", "pause", "x"])
            }
            "The cluster and its checks are frozen." => run(&local, &["freeze", "--checks"]),
            "flip was stopped on the standby, up to 15 minutes ago." => stop(&mut local, STANDBY),
            "The same on the arbiter, whose vote a failover needs." => stop(&mut local, ARBITER),
            "A check fails on the standby." => fail_check("b"),
            "The standby has died." => local.kill(STANDBY).unwrap(),
            "Both others have died, or this server is cut off." => {
                [STANDBY, ARBITER].into_iter().for_each(|server| local.kill(server).unwrap());
            }
            "A check fails on both servers." => ["a", "b"].into_iter().for_each(fail_check),
            _ => panic!("no test plays `{situation}`"),
        }

        until_ok(situation, TIMEOUT, || {
            let said = local.flip(HOLDER, &["status"]);
            let is_right = said.stdout.starts_with(&format!("{headline}: "))
                && said.stdout.contains(&format!("\nlevel: {level} "))
                && said.code == code.parse().ok();
            if is_right { Ok(()) } else { Err(said.stdout) }
        });
    }
}

/// Starts two servers and an arbiter, with an item whose check fails while `dir` has a file with
/// the server's name.
fn cluster(dir: &str) -> Local {
    let test = format!("test ! -e {dir}/$FLIP_NODE");
    let check =
        json!({ "type": "exec", "command": "/bin/sh", "args": ["-c", test], "interval": 200, "fall": 1 });
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x"], "checks": [check] });
    let top = [("cluster", json!({ "system": { "items": system } }))];

    let local = started(3, 1, &[], Map::from_iter(top.map(|(key, value)| (key.to_owned(), value))));
    local.until_all(3, TIMEOUT, Status::can_spare_a_server);
    local
}

fn stop(local: &mut Local, server: usize) {
    local.signal(server, Signal::TERM).unwrap();
    local.wait(server).unwrap();
}
