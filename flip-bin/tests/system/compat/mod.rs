//! The state dirs of each release open whole, and a cluster is upgraded from the last release one
//! server at a time. `released/` has the recorded states, and `scripts/dev/compat` builds the last
//! release.

mod federation;
mod levels;
mod voters;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Lab, Process, Who};
use flip_tests::probe::Holders;
use flip_tests::until::until;
use serde_json::{Value, json};

use crate::support::released::{read, recorded};
use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

/// The number of items without addresses in a cluster that is upgraded.
const MANY: usize = 130;

/// Returns the path of the released program that this one is tested against.
fn released() -> PathBuf {
    std::env::var_os("FLIP_RELEASED").expect("scripts/dev/compat sets it").into()
}

/// Sends a GET request to a daemon by its socket, and returns the body.
fn get(socket: &Path, path: &str) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Collects the keys that `old` has at any depth and `new` does not.
fn lost(old: &Value, new: &Value, path: &str, lost: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in old {
                match new.get(key) {
                    Some(now) => self::lost(value, now, &format!("{path}.{key}"), lost),
                    None => lost.push(format!("{path}.{key}")),
                }
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            if let (Some(old), Some(new)) = (old.first(), new.first()) {
                self::lost(old, new, &format!("{path}[]"), lost);
            }
        }
        _ => {}
    }
}

/// Copies a state dir as the released daemon left it.
fn restore(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let copy = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            restore(&entry.path(), &copy);
        } else {
            fs::write(&copy, fs::read(entry.path()).unwrap()).unwrap();
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_98c8019_opens_whole_and_answers_as_before() {
    opens("98c8019");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_a7e94e9_opens_whole_and_answers_as_before() {
    opens("a7e94e9");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_a547dcd_opens_whole_and_answers_as_before() {
    opens("a547dcd");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_0991801_opens_whole_and_answers_as_before() {
    opens("0991801");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_22b1e62_opens_whole_and_answers_as_before() {
    opens("22b1e62");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_f5c25d62_opens_whole_and_answers_as_before() {
    opens("f5c25d62");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_2efe4220_opens_whole_and_answers_as_before() {
    opens("2efe4220");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_cad74acb_opens_whole_and_answers_as_before() {
    opens("cad74acb");
}

#[test]
#[ignore = "system"]
fn the_clusters_of_cad74acb_export_the_configs_that_they_had() {
    const RELEASE: &str = "cad74acb";
    let clusters = [
        ("cluster.json", "export.json", ["a", "b", "c"]),
        ("plain.json", "export-plain.json", ["p", "q", "r"]),
    ];
    for (config, export, ids) in clusters {
        let dir = tempfile::tempdir().unwrap();
        restore(&recorded(RELEASE, "state"), dir.path());
        let lab = Lab::new(1).unwrap();
        let _daemons = ids.map(|id| start_recorded(&lab, &recorded(RELEASE, config), id, dir.path()));

        let exported = || {
            let mut command = Command::new(flip());
            command.args(["export", "--id", ids[0], "--state-dir"]).arg(dir.path()).run().stdout
        };
        until("the recorded config", TIMEOUT, exported, || exported() == read(RELEASE, export));
    }
}

fn start_recorded(lab: &Lab, config: &Path, id: &str, state_dir: &Path) -> Process {
    let mut command = lab.command(Who::Host(0), flip()).unwrap();
    command.args(["--id", id, "--config"]).arg(config).arg("--state-dir").arg(state_dir);
    lab.spawn(command).unwrap()
}

/// Starts three servers of a release, with edits, a drained server and a second key, as this version.
fn opens(release: &str) {
    let dir = tempfile::tempdir().unwrap();
    restore(&recorded(release, "state"), dir.path());
    // Its servers share one loopback. On a host of its own, their ports are free.
    let lab = Lab::new(1).unwrap();
    let config = recorded(release, "cluster.json");
    let _daemons = ["a", "b", "c"].map(|id| start_recorded(&lab, &config, id, dir.path()));
    let socket = dir.path().join("a/flip.sock");
    let mut before: Value = serde_json::from_str(&read(release, "status.json")).unwrap();
    // The address of its site is not here.
    before.as_object_mut().unwrap().remove("federation");
    // Which datagrams are refused depends on who starts first.
    before["refused"] = json!({});
    let then: Status = serde_json::from_str(&read(release, "status.json")).unwrap();
    let now = std::cell::RefCell::new(None);
    let items = |status: &Status| -> BTreeSet<_> {
        status
            .items
            .iter()
            .map(|item| (item.item.clone(), item.prefer.clone(), item.wanted.clone()))
            .collect()
    };
    until(
        "the same items in the same places",
        TIMEOUT,
        || format!("{:#?}", now.borrow()),
        || {
            // A daemon that is just starting does not listen yet.
            if UnixStream::connect(&socket).is_err() {
                return false;
            }
            let status: Status = serde_json::from_str(&get(&socket, "/v1/status")).unwrap();
            let same = status.live == 3 && items(&status) == items(&then);
            now.replace(Some(status));
            same
        },
    );
    let now = now.take().unwrap();
    assert!(now.generation > then.generation);
    let drained = |status: &Status| -> Vec<_> {
        status.members.iter().filter(|member| member.drained).map(|member| member.id.clone()).collect()
    };
    assert_eq!((drained(&now), drained(&then)), (vec!["c".to_owned()], vec!["c".to_owned()]));
    let keys =
        |status: &Status| status.keys.iter().map(|key| (key.id.clone(), key.in_use)).collect::<Vec<_>>();
    assert_eq!(keys(&now), keys(&then));
    let catalog = |status: &Status| status.catalog.as_ref().map(|found| (found.version, found.hash.clone()));
    assert_eq!(catalog(&now), catalog(&then));
    assert_eq!(now.frozen.map(|frozen| frozen.since_ms), then.frozen.map(|frozen| frozen.since_ms));

    // Some fields appear only when a hook has run, or has failed.
    let lost_fields = || {
        // `flip status --json` adds the resources, which have a route of their own.
        let fetch = |path: &str| -> Value { serde_json::from_str(&get(&socket, path)).unwrap() };
        let mut status = fetch("/v1/status");
        status["resources"] = fetch("/v1/resources")["resources"].take();

        let mut fields = Vec::new();
        lost(&before, &status, "status", &mut fields);
        fields
    };
    until("all fields of the status", TIMEOUT, || lost_fields().join(", "), || lost_fields().is_empty());

    // The first releases had no fencing tokens.
    if let Ok(tokens) = fs::read_to_string(recorded(release, "tokens.txt")) {
        let last: u64 = tokens.lines().filter_map(|line| line.parse().ok()).max().unwrap();
        let reports = then.items.iter().find(|item| item.item == "reports").unwrap();
        let holder = reports.wanted.first().map_or("a", String::as_str);
        assert!(next_token(&lab, &dir.path().join(holder).join("flip.sock")) > last);
    }
}

/// Runs the recorded item `reports`, and returns its fencing token.
fn next_token(lab: &Lab, socket: &Path) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let mut run = lab.command(Who::Host(0), flip()).unwrap();
    run.args(["run", "reports", "--socket"]).arg(socket);
    run.args(["--", "sh", "-c", r#"echo "$FLIP_TOKEN" >"$0"; exec sleep infinity"#]).arg(&file);
    let _run = lab.spawn(run).unwrap();

    let written = || fs::read_to_string(&file).unwrap_or_default();
    until("the token", TIMEOUT, written, || written().ends_with('\n'));
    written().trim().parse().unwrap()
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
