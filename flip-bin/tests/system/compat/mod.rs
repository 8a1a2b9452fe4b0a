//! A cluster is upgraded from the last release one server at a time. `scripts/dev/compat` builds
//! that release.

mod federation;
mod levels;
mod recorded;
mod rolling;
mod voters;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::Who;
use flip_tests::probe::Holders;
use flip_tests::until::until;
use serde_json::json;

use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

/// The number of items without addresses in a cluster that is upgraded.
const MANY: usize = 130;

/// Returns the path of the released program that this one is tested against.
fn released() -> PathBuf {
    std::env::var_os("FLIP_RELEASED").expect("scripts/dev/compat sets it").into()
}

#[test]
#[ignore = "system"]
fn a_killed_daemon_leaves_neither_its_leased_addresses_nor_their_fence() {
    let spec = ClusterSpec::new(3, 1, "balanced");
    let (address, mut config) = (spec.addresses()[0], spec.config());
    config["cluster"]["system"]["ip"]["data"] = json!([{"ip": address, "isolated": "drop"}]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    let left = |cluster: &Cluster| {
        let mut command = cluster.lab().command(Who::Host(0), "nft").unwrap();
        let tables = command.args(["list", "tables"]).run().stdout;
        (tables, cluster.lab().addresses(Who::Host(0)).unwrap().contains(&address))
    };
    let (tables, is_there) = left(&cluster);
    assert!(tables.contains("flip") && is_there, "{tables}");
    cluster.kill(0).unwrap();
    until(
        "nothing is left",
        TIMEOUT,
        || format!("{:?}", left(&cluster)),
        || left(&cluster) == (String::new(), false),
    );
}

/// Upgrades a cluster from the released version to this one, one server at a time, and back. At
/// each restart the address of that server moves away and returns, and nothing else moves. An
/// address that is `drop` is never on two hosts, and every other one always is on some host. The
/// config has a `lease` that is the default of one release and not of another.
#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_cluster_is_upgraded_one_by_one_and_back() {
    let released = released();
    let spec = ClusterSpec::new(3, 6, "balanced");
    let (addresses, mut config) = (spec.addresses(), spec.config());
    let (keep, drop) = addresses.split_at(3);
    let drop_item = |ip| json!({"ip": ip, "isolated": "drop"});
    let data: Vec<_> = keep.iter().map(|ip| json!(ip)).chain(drop.iter().map(drop_item)).collect();
    config["cluster"]["system"]["ip"]["data"] = data.into();
    (config["ping_timeout"], config["lease"]) = (json!(1875), json!(3000));
    // So many items that a server's report about them does not fit into one datagram.
    let jobs: Vec<_> = (0..MANY).map(|job| json!(format!("job{job}"))).collect();
    config["cluster"]["system"]["job"] = json!({"alive": "memory_up", "down": "memory_down", "data": jobs});
    for server in config["servers"].as_object_mut().unwrap().values_mut() {
        server["systems"] = json!(["ip", "job"]);
    }
    let mut cluster = Cluster::prepare(spec, &released).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();
    let began = Instant::now();
    let mut restarts = Vec::new();
    for (binary, order) in [(flip(), [0, 1, 2]), (released.as_path(), [2, 0, 1])] {
        cluster.use_binary(binary).unwrap();
        for n in order {
            let from = Instant::now();
            cluster.term(n).unwrap();
            cluster.wait_exit(n, TIMEOUT).unwrap();
            cluster.restart(n).unwrap();
            cluster.wait_healthy(TIMEOUT).unwrap();
            let home = |status: &Status| status.items.iter().all(|item| item.holders.len() == 1);
            (0..3).for_each(|each| drop_status(cluster.wait_for(each, TIMEOUT, home)));
            restarts.push((n, from, Instant::now()));
            // An edit of either version reaches the other.
            let name = format!("h{n}");
            let edit = |value: &str| {
                let mut command = Command::new(binary);
                command.args(["item", "set", "ip", &keep[0].to_string(), value, "--socket"]);
                command.arg(cluster.socket(n)).stdout(Stdio::null()).status().unwrap().success()
            };
            assert!(edit("when_all_fail=keep") && edit("when_all_fail=null"), "{name}");
        }
    }
    let end = Instant::now();
    let report = holders.stop().unwrap();
    for (at, address) in addresses.iter().enumerate() {
        let timeline = || format!("{address}: {:?}", report.timeline(*address));
        if at < 3 {
            assert!(report.unheld(*address, began, end).is_empty(), "{}", timeline());
        } else {
            assert!(report.contested(*address, began, end).is_empty(), "{}", timeline());
        }
        for (n, from, to) in &restarts {
            let moves = report.moves_in(*address, *from, *to);
            let own = at % 3 == *n;
            assert_eq!(moves, if own { 2 } else { 0 }, "restart of h{n}, {}", timeline());
        }
    }
}

fn drop_status<T>(status: anyhow::Result<T>) {
    status.map(drop).unwrap();
}
