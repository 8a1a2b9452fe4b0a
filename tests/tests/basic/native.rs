//! The system in Rust of `examples/embed/README.md`, as three processes on loopback.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use flip_lab::lab::Scratch;
use flip_lab::local::{KEY, free_port};
use flip_lab::until::until;

use crate::process::{Process, TIMEOUT};

/// Returns the page's config, with ports that are free.
fn config() -> String {
    let page = include_str!("../../../examples/embed/README.md");
    let block = page.split("```json\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    let ports = ["7001", "7002", "7003"].into_iter();
    ports.fold(block.to_owned(), |text, port| {
        text.replace(&format!(" {port},"), &format!(" {},", free_port()))
    })
}

/// Returns the items that a node has started and not stopped, by its output.
fn running(output: &str) -> BTreeSet<&str> {
    let mut items = BTreeSet::new();
    for (verb, item) in output.lines().filter_map(|line| line.split_once(' ')) {
        items.remove(item);
        if verb == "starts" {
            items.insert(item);
        }
    }
    items
}

#[test]
fn the_shards_of_a_dead_node_move_and_come_back_and_each_node_has_the_replica() {
    let (folder, logs) = (tempfile::tempdir().unwrap(), Scratch::new().unwrap());
    fs::write(folder.path().join("cluster.json"), config()).unwrap();
    fs::write(folder.path().join("key"), KEY).unwrap();
    fs::set_permissions(folder.path().join("key"), Permissions::from_mode(0o600)).unwrap();

    let start = |id: &str, log: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_example-native"));
        Process(command.arg(id).current_dir(&folder).stdout(logs.log(log).unwrap()).spawn().unwrap())
    };
    let runs = |log: &str, items: &[&str]| running(&logs.read(log)).iter().eq(items);
    let outputs = || format!("{:?}", ["a", "b", "c", "b again"].map(|log| logs.read(log)));

    let [_a, b, _c] = ["a", "b", "c"].map(|id| start(id, id));
    let is_spread = |b: &str| {
        runs("a", &["cache", "mail"]) && runs(b, &["backup", "cache"]) && runs("c", &["cache", "report"])
    };
    until("one job and the cache on each node", TIMEOUT, outputs, || is_spread("b"));

    drop(b);
    until("b's job on a, which has the best priority", TIMEOUT, outputs, || {
        runs("a", &["backup", "cache", "mail"]) && runs("c", &["cache", "report"])
    });

    let _b = start("b", "b again");
    until("the job back on b", TIMEOUT, outputs, || is_spread("b again"));
}
