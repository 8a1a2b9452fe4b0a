//! Addresses that etcd lists: real daemons, and a real etcd of three members, in a lab.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec, Watch, name};
use flip_tests::lab::{INTERFACE, Lab, Process, Who, host_ip, vip};
use flip_tests::probe::wait_held;
use flip_tests::until::until_ok;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

const HOSTS: usize = 3;

fn member(n: usize) -> String {
    format!("http://{}:2379", host_ip(Who::Host(n)))
}

/// Starts a member of etcd on a host of the lab, with both versions of its API.
fn start(lab: &Lab, folder: &Path, n: usize) -> Process {
    start_one_of(HOSTS, lab, folder, n, true)
}

fn start_one_of(members: usize, lab: &Lab, folder: &Path, n: usize, version_2: bool) -> Process {
    let peer = |n: usize| format!("http://{}:2380", host_ip(Who::Host(n)));
    let all = (0..members).map(|n| format!("e{n}={}", peer(n))).collect::<Vec<_>>().join(",");
    let mut command = lab.command(Who::Host(n), "etcd").unwrap();
    command
        .args(["--name", &format!("e{n}"), "--logger=zap", "--unsafe-no-fsync"])
        .arg(format!("--enable-v2={version_2}"))
        .args([
            "--listen-client-urls",
            &format!("{},http://127.0.0.1:2379", member(n)),
            "--advertise-client-urls",
            &member(n),
        ])
        .args(["--listen-peer-urls", &peer(n), "--initial-advertise-peer-urls", &peer(n)])
        .args(["--initial-cluster", &all])
        .arg("--data-dir")
        .arg(folder.join(n.to_string()))
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null());
    lab.spawn(command).unwrap()
}

/// Runs curl as an operator does, on a host of the lab. Returns the answer.
fn curl(lab: &Lab, n: usize, path: &str, args: &[&str]) -> Result<Value, String> {
    let mut command = lab.command(Who::Host(n), "curl").unwrap();
    command.args(["--silent", "--show-error", "--max-time", "5"]).args(args).arg(member(n) + path);
    let done = command.run();
    let text = done.stdout;
    let answer: Value = serde_json::from_str(&text).map_err(|_| format!("{text}{}", done.stderr))?;
    if answer.get("error").is_some() { Err(text) } else { Ok(answer) }
}

fn entry(address: IpAddr) -> String {
    format!("/v2/keys/yaim_service/ips/{address}")
}

#[test]
#[ignore = "interop"]
fn addresses_come_and_go_with_their_entries_in_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(ClusterSpec::new(HOSTS, 1, "fast"), flip());
    let cluster = cluster.unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let mut members: Vec<_> = (0..HOSTS).map(|n| start(cluster.lab(), folder.path(), n)).collect();
    until_ok("etcd has a leader", TIMEOUT, || curl(cluster.lab(), 0, "/v2/keys/?quorum=true", &[]).map(drop));
    let mut config = cluster.spec().config();
    config["cluster"]["system"]["ip"]["pool"] =
        json!({ "etcd": (0..HOSTS).map(member).collect::<Vec<_>>(), "prefix": 24 });
    cluster.set_config(&config).unwrap();
    (0..HOSTS).for_each(|n| cluster.process(n).unwrap().signal(Signal::HUP).unwrap());

    let held = |address: IpAddr, count: usize| {
        wait_held(cluster.lab(), address, TIMEOUT, |hosts: &BTreeSet<usize>| hosts.len() == count).unwrap()
    };
    // As the README of yaim says it.
    curl(cluster.lab(), 0, &entry(vip(1)), &["-XPUT", "-d", "dir=true"]).unwrap();
    let holder = *held(vip(1), 1).first().unwrap();
    until_ok("its holder has marked it", TIMEOUT, || {
        let marked = curl(cluster.lab(), 1, &(entry(vip(1)) + "/marked"), &[])?;
        if marked["node"]["value"] == name(holder) { Ok(()) } else { Err(marked.to_string()) }
    });

    // By version 3, and with a member that is gone.
    drop(members.remove(0));
    let key = STANDARD.encode(format!("/yaim_service/ips/{}", vip(2)));
    until_ok("the others have a leader", TIMEOUT, || {
        curl(cluster.lab(), 1, "/v3/kv/put", &["-d", &json!({ "key": key }).to_string()]).map(drop)
    });
    held(vip(2), 1);

    // One of three members cannot answer for all.
    drop(members.remove(0));
    let told = |cluster: &Cluster, n: usize| {
        let status = cluster.status(n).map_err(|error| error.to_string())?;
        let is_told = status.hints.iter().any(|hint| hint.contains("the pool of system ip has been failing"));
        if is_told { Ok(()) } else { Err(format!("{:?}", status.hints)) }
    };
    (0..HOSTS).for_each(|n| until_ok("everybody is told", TIMEOUT, || told(&cluster, n)));
    for address in [vip(0), vip(1), vip(2)] {
        held(address, 1);
    }

    members.insert(0, start(cluster.lab(), folder.path(), 1));
    until_ok("the entry is removed", TIMEOUT, || {
        curl(cluster.lab(), 1, &(entry(vip(1)) + "?recursive=true"), &["-XDELETE"]).map(drop)
    });
    held(vip(1), 0);

    // An address that a running yaim holds is left to it.
    let marked = entry(vip(3)) + "/marked";
    curl(cluster.lab(), 1, &marked, &["-XPUT", "-d", "value=db9"]).unwrap();
    curl(cluster.lab(), 1, &entry(vip(4)), &["-XPUT", "-d", "dir=true"]).unwrap();
    held(vip(4), 1);
    held(vip(3), 0);
    curl(cluster.lab(), 1, &marked, &["-XDELETE"]).unwrap();
    held(vip(3), 1);
    for address in [vip(0), vip(2)] {
        held(address, 1);
    }
}

/// etcd 3.6 has no version 2 of the API, and until then it is started without one.
#[test]
#[ignore = "interop"]
fn addresses_outlive_version_2_of_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(ClusterSpec::new(1, 1, "fast"), flip());
    let cluster = cluster.unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let lab = cluster.lab();
    let etcd = start_one_of(1, lab, folder.path(), 0, true);
    until_ok("etcd has a leader", TIMEOUT, || curl(lab, 0, "/v2/keys/?quorum=true", &[]).map(drop));
    let mut config = cluster.spec().config();
    config["cluster"]["system"]["ip"]["pool"] = json!({ "etcd": [member(0)], "prefix": 24 });
    cluster.set_config(&config).unwrap();
    cluster.process(0).unwrap().signal(Signal::HUP).unwrap();
    let held = |address: IpAddr, count: usize| {
        wait_held(lab, address, TIMEOUT, |hosts: &BTreeSet<usize>| hosts.len() == count).unwrap()
    };
    let key = |address: IpAddr| STANDARD.encode(format!("/yaim_service/ips/{address}"));
    let ask = |path: &str, body: Value| curl(lab, 0, path, &["-d", &body.to_string()]);
    let in_3 = |address: IpAddr| {
        let answer = ask("/v3/kv/range", json!({ "key": key(address) }))?;
        if answer["kvs"].is_array() { Ok(()) } else { Err(answer.to_string()) }
    };

    // What is removed from one version goes, though the other one lists it too.
    for (added, removed) in [(vip(1), "version 2"), (vip(2), "version 3")] {
        curl(lab, 0, &entry(added), &["-XPUT", "-d", "dir=true"]).unwrap();
        held(added, 1);
        until_ok("it is copied", TIMEOUT, || in_3(added));
        if removed == "version 2" {
            curl(lab, 0, &(entry(added) + "?recursive=true"), &["-XDELETE"]).unwrap();
        } else {
            ask("/v3/kv/deleterange", json!({ "key": key(added) })).unwrap();
        }
        held(added, 0);
    }

    // A mark in version 2 does not keep an address that only version 3 lists.
    ask("/v3/kv/put", json!({ "key": key(vip(3)) })).unwrap();
    held(vip(3), 1);
    ask("/v3/kv/deleterange", json!({ "key": key(vip(3)) })).unwrap();
    held(vip(3), 0);

    curl(lab, 0, &entry(vip(4)), &["-XPUT", "-d", "dir=true"]).unwrap();
    held(vip(4), 1);
    until_ok("it is copied", TIMEOUT, || in_3(vip(4)));
    drop(etcd);
    let _etcd = start_one_of(1, lab, folder.path(), 0, false);
    // Another address shows that flip reads the pool again.
    until_ok("etcd is back", TIMEOUT, || ask("/v3/kv/put", json!({ "key": key(vip(5)) })).map(drop));
    held(vip(5), 1);
    held(vip(4), 1);
    ask("/v3/kv/deleterange", json!({ "key": key(vip(4)) })).unwrap();
    held(vip(4), 0);
    held(vip(5), 1);
}

#[test]
#[ignore = "interop"]
fn addresses_outlive_the_data_of_etcd() {
    let [lost, empty] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut cluster = Cluster::prepare(ClusterSpec::new(1, 1, "fast"), flip()).unwrap();
    let mut config = cluster.spec().config();
    config["cluster"]["system"]["ip"]["pool"] = json!({ "etcd": [member(0)], "prefix": 24 });
    cluster.set_config(&config).unwrap();
    cluster.restart(0).unwrap();

    let lab = cluster.lab();
    let put = |key: &str| {
        let body = json!({ "key": STANDARD.encode(key) }).to_string();
        until_ok("etcd answers", TIMEOUT, || curl(lab, 0, "/v3/kv/put", &["-d", &body]).map(drop));
    };
    let etcd = start_one_of(1, lab, lost.path(), 0, false);
    put(&format!("/yaim_service/ips/{}", vip(1)));
    wait_held(lab, vip(1), TIMEOUT, |hosts: &BTreeSet<usize>| hosts.len() == 1).unwrap();

    // The daemon sees the new database only when other clients have brought its revision further.
    cluster.process(0).unwrap().signal(Signal::STOP).unwrap();
    drop(etcd);
    let _etcd = start_one_of(1, lab, empty.path(), 0, false);
    (0..10).for_each(|n| put(&format!("/other/{n}")));
    cluster.process(0).unwrap().signal(Signal::CONT).unwrap();

    let is_told = |status: &Status| status.hints.iter().any(|hint| hint.contains("database was recreated"));
    until_ok("the loss is reported", TIMEOUT, || is_so(&cluster.socket(0), is_told));
    assert_eq!(cluster.real_holders(vip(1)).unwrap().len(), 1);
}

/// Fails while the daemon at a socket sees it otherwise.
fn is_so(socket: &Path, expected: impl Fn(&Status) -> bool) -> Result<(), String> {
    let status = Watch::get(socket, TIMEOUT).map_err(|error| error.to_string())?;
    if expected(&status) { Ok(()) } else { Err(format!("{:?} {:?}", status.members, status.items)) }
}

/// The form of the file that yaim ships. It names no other server, and the check is that of the
/// member of etcd beside the daemon.
#[test]
#[ignore = "interop"]
fn yaims_file_starts_as_it_stands() {
    let folder = tempfile::tempdir().unwrap();
    let lab = Lab::new(HOSTS).unwrap();
    let mut members: Vec<_> = (0..HOSTS).map(|n| start(&lab, folder.path(), n)).collect();
    let daemon = |n: usize| {
        let text = format!(
            "interval: 200\nretry_num: 2\nretry_after: 250 # milliseconds\nnodename: {}\ninterface: {INTERFACE}\n\
             netmask: 24\ndcs-type: etcd\ndcs-endpoints:\n  - {}\n  - {}\ndcs-namespace: \"/yaim_service/\"\n\
             checker-type: http\nhttp-url: \"http://127.0.0.1:2379/health\"\nhttp-expected-code: 200\n",
            name(n),
            member(n),
            member((n + 1) % HOSTS),
        );
        let file = folder.path().join(format!("{n}.yml"));
        std::fs::write(&file, text).unwrap();
        let mut command = lab.command(Who::Host(n), flip()).unwrap();
        command.arg("--config").arg(&file).arg("--state-dir").arg(folder.path().join("state"));
        lab.spawn(command).unwrap()
    };
    let mut daemons: Vec<_> = (0..HOSTS).map(daemon).collect();
    for k in 0..HOSTS {
        until_ok("an address is added", TIMEOUT, || {
            curl(&lab, 0, &entry(vip(k)), &["-XPUT", "-d", "dir=true"]).map(drop)
        });
    }
    let holders = || -> BTreeSet<usize> {
        let held = |k| wait_held(&lab, vip(k), TIMEOUT, |hosts: &BTreeSet<usize>| hosts.len() == 1).unwrap();
        (0..HOSTS).flat_map(held).collect()
    };
    let are_held_by = |expected: &BTreeSet<usize>| {
        let found = holders();
        if found == *expected { Ok(()) } else { Err(format!("{found:?} have them")) }
    };
    let all: BTreeSet<usize> = (0..HOSTS).collect();
    until_ok("each server has one", TIMEOUT, || are_held_by(&all));

    // A server that has just joined has no vote yet, and two voters cannot do without one.
    let socket = folder.path().join("state").join(name(0)).join("flip.sock");
    let voters = |status: &Status| status.members.iter().filter(|member| member.votes).count();
    until_ok("all vote", TIMEOUT, || is_so(&socket, |status| voters(status) == HOSTS));

    // A server starts again with what it has learned, also while its member of etcd is gone. Its
    // check fails, so the others have its address.
    drop(members.remove(0));
    drop(daemons.remove(0));
    daemons.insert(0, daemon(0));
    let others = BTreeSet::from([1, 2]);
    until_ok("the others have all", TIMEOUT, || are_held_by(&others));
    // As with yaim, nothing goes back to a server that is well again. It takes what another one
    // had.
    members.insert(0, start(&lab, folder.path(), 0));
    let is_well = |status: &Status| status.items.iter().all(|item| !item.unhealthy_on.contains(&name(0)));
    // The others place the address, and they pass over a server that has only just started.
    for n in 0..HOSTS {
        let socket = folder.path().join("state").join(name(n)).join("flip.sock");
        until_ok("it is well again", TIMEOUT, || {
            is_so(&socket, |status| is_well(status) && status.healthy())
        });
    }
    // A daemon that is killed would leave its address on the host for a minute.
    let mut stopped = daemons.remove(1);
    stopped.signal(Signal::TERM).unwrap();
    assert!(stopped.wait(TIMEOUT).unwrap().success());
    // The third server may have none: if its check timed out while etcd elected a leader, it waits
    // for a minute.
    until_ok("it has one again", TIMEOUT, || {
        are_held_by(&BTreeSet::from([0, 2])).or_else(|_| are_held_by(&BTreeSet::from([0])))
    });
}
