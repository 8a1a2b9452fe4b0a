//! The daemon's tools on a cluster of programs, as flip-cluster's README describes it.

use std::time::Duration;

use flip_core::status::Status;
use flip_tests::cluster::flip_binary;
use flip_tests::processes::{HOST, Processes, SECRET, address};
use flip_tests::until::until;
use serde_json::json;

#[test]
#[ignore = "system"]
fn a_daemon_that_joins_without_systems_shows_and_drains_the_members() {
    let mut processes = Processes::new().unwrap();
    for n in 0..3 {
        let mut command = processes.member(env!("CARGO_BIN_EXE_flip-member"), n, 3).unwrap();
        command.env("ID", format!("m{n}")).env("SHARDS", "6");
        processes.start(&format!("m{n}"), command).unwrap();
    }
    let (dir, lab) = (processes.scratch.path().to_owned(), processes.lab.clone());
    let config = json!({
        "id": "admin", "cluster_id": "bench", "key": SECRET, "bind": "127.0.0.1", "votes": false, "join": [address(0)],
    });
    std::fs::write(dir.join("admin.json"), config.to_string()).unwrap();
    let flip = |words: &[&str]| {
        let mut command = lab.command(HOST, flip_binary().unwrap()).unwrap();
        command.args(words).arg("--state-dir").arg(&dir).current_dir(&dir);
        command
    };
    processes.start("admin", flip(&["--config", "admin.json"])).unwrap();
    let print = |words: &[&str]| {
        let output = flip(words).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let until_held_by = |expected: [&str; 6]| {
        let is_expected = |status: Status| {
            let holders = status.items.iter().flat_map(|item| &item.holders);
            let mut servers = Vec::from_iter(holders.map(|holder| &*holder.server));
            servers.sort_unstable();
            servers == expected && status.members.len() == 4
        };
        until(
            "the shards are where they belong",
            Duration::from_secs(60),
            || print(&["status"]),
            || serde_json::from_str(&print(&["status", "--json"])).is_ok_and(is_expected),
        );
    };
    until_held_by(["m0", "m0", "m1", "m1", "m2", "m2"]);
    until(
        "it is healthy",
        Duration::from_secs(60),
        || print(&["status"]),
        || flip(&["status"]).output().unwrap().status.success(),
    );
    println!("{}{}", print(&["status"]), print(&["why", "carts/0"]));
    assert!(flip(&["why", "carts/0"]).output().unwrap().status.success());
    assert!(flip(&["drain", "m0"]).output().unwrap().status.success());
    until_held_by(["m1", "m1", "m1", "m2", "m2", "m2"]);
    while let Some(line) = processes.next_line(std::time::Instant::now()) {
        assert!(!line.text.contains("admin"), "the programs do not list the daemon: {line:?}");
    }
}
