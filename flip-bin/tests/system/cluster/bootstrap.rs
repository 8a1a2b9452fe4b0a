//! Servers with the same file that found a cluster by `bootstrap_expect`, on real daemons on loopback.

use std::path::PathBuf;

use flip_core::status::Status;
use flip_tests::local::{Local, free_port, name};
use flip_tests::until::until;
use serde_json::{Map, Value, json};

use super::join::{ask, file, member};
use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip, started};

/// Servers whose files differ only in id and port. The first three are the seeds.
struct Servers {
    local: Local,
    ports: [u16; 4],
}

impl Servers {
    fn new() -> Self {
        let mut ports = [(); 4].map(|()| free_port());
        ports.sort_unstable();
        Self { local: Local::prepare(flip(), 0, 0, &[], Map::new()).unwrap(), ports }
    }

    fn address(&self, n: usize) -> String {
        format!("127.0.0.1:{}", self.ports[n])
    }

    fn write_file(&self, n: usize, item: &str) -> PathBuf {
        let system =
            json!({ "alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": [item] });
        let keys = json!({
            "port": self.ports[n], "join": ([0, 1, 2].map(|seed| self.address(seed))), "bootstrap_expect": 3,
            "profile": "balanced", "cluster": { "system": { "items": system } },
        });
        file(&self.local, &name(n), keys)
    }

    fn start(&mut self, n: usize) {
        self.local.start_with(n, &self.write_file(n, "x"), &[]).unwrap();
    }
}

fn lose_disk(local: &mut Local, n: usize) {
    local.kill(n).unwrap();
    std::fs::remove_dir_all(local.state_dir().join(name(n))).unwrap();
}

/// Waits until `flip status` of a server, which may not have a node yet, passes a test.
fn until_status(local: &Local, n: usize, wanted: impl Fn(&Status) -> bool) {
    let status = || local.flip(n, &["status", "--json"]).stdout;
    let context = || format!("{}\n{}", status(), local.log(n));
    until("the status is as expected", TIMEOUT, context, || {
        serde_json::from_str::<Status>(&status()).is_ok_and(|it| wanted(&it))
    });
}

fn until_waiting(local: &Local, n: usize, reason: &str) {
    until_status(local, n, |status| {
        status.hints.concat().contains(reason) && status.items.iter().all(|item| item.holders.is_empty())
    });
}

/// Waits until these servers are one cluster with three voters, in which one holds the item.
fn until_whole(local: &Local, count: usize) {
    for n in 0..count {
        until_status(local, n, |status| {
            let voters = status.members.iter().filter(|member| member.votes).count();
            status.healthy()
                && (status.members.len(), voters) == (count, 3)
                && status.items[0].holders.len() == 1
        });
    }
}

#[test]
#[ignore = "system"]
fn seeds_found_one_cluster_and_return_to_it_without_a_disk() {
    let mut servers = Servers::new();
    servers
        .local
        .command()
        .arg("check")
        .arg("--config")
        .arg(servers.write_file(0, "x"))
        .run()
        .prints("or bootstrap one");

    // Neither a server that is no seed, nor one seed with it, founds anything.
    servers.start(3);
    servers.start(2);
    let absent = [0, 1].map(|n| servers.address(n));
    until_waiting(&servers.local, 2, &format!("no answer from [{}]", absent.join(", ")));
    until_waiting(&servers.local, 3, "waiting for seeds");
    servers.start(0);
    servers.start(1);
    until_whole(&servers.local, 4);
    ask(&servers.local, 3, &["item", "add", "items", "y"]);

    lose_disk(&mut servers.local, 0);
    servers.start(0);
    until_whole(&servers.local, 4);
    until_status(&servers.local, 0, |status| status.items.len() == 2);

    // An edit of `cluster` is reported, by a reload and at the next start.
    let edited = servers.write_file(3, "z");
    let said = ask(&servers.local, 3, &["reload"]);
    assert!(said.contains("ignoring `cluster`"), "{said}");
    servers.local.kill(3).unwrap();
    let logged = servers.local.log(3).matches("ignoring `cluster`").count();
    servers.local.start_with(3, &edited, &[]).unwrap();
    until_whole(&servers.local, 4);
    assert!(servers.local.log(3).matches("ignoring `cluster`").count() > logged, "{}", servers.local.log(3));

    // A seed without its disk that reaches nobody waits.
    (1..4).for_each(|n| servers.local.kill(n).unwrap());
    lose_disk(&mut servers.local, 0);
    servers.start(0);
    until_waiting(&servers.local, 0, "waiting for seeds");
    (1..4).for_each(|n| servers.start(n));
    until_whole(&servers.local, 4);
}

#[test]
#[ignore = "system"]
fn a_majority_founds_once_its_files_agree_and_the_last_seed_joins() {
    let mut servers = Servers::new();
    servers.start(0);
    servers.local.start_with(2, &servers.write_file(2, "z"), &[]).unwrap();
    until_waiting(&servers.local, 0, &format!("the config of seed c at {} differs", servers.address(2)));
    servers.local.kill(2).unwrap();
    servers.start(2);
    until_status(&servers.local, 0, |status| status.members.len() == 2 && status.items[0].holders.len() == 1);
    servers.start(1);
    until_whole(&servers.local, 3);
}

#[test]
#[ignore = "system"]
fn a_sole_first_server_with_join_founds_no_second_cluster() {
    let mut local = started(1, 0, &["x"], Map::new());
    let port = free_port();
    let b = file(&local, "b", json!({ "port": port, "join": member(&local, 0) }));
    local.start_with(1, &b, &[]).unwrap();
    let is_pair = |status: &Status| status.healthy() && status.members.len() == 2 && status.quorum == 2;
    (0..2).for_each(|n| until_status(&local, n, is_pair));

    let mut config: Value = serde_json::from_slice(&std::fs::read(local.config()).unwrap()).unwrap();
    config["join"] = format!("127.0.0.1:{port}").into();
    std::fs::write(local.config(), config.to_string()).unwrap();
    local.kill(1).unwrap();
    lose_disk(&mut local, 0);
    local.start(0).unwrap();
    until_waiting(&local, 0, "does not answer");
    local.start_with(1, &b, &[]).unwrap();
    (0..2).for_each(|n| until_status(&local, n, is_pair));
}
