//! The part of root's privileges that a daemon keeps on the real kernel, and that it is enough.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{INTERFACE, Lab, Process, Who, host_ip, vip};
use flip_tests::local::KEY;
use flip_tests::until::until;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketType, netdevice, sockopt};
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip, started};

const NET_BIND_SERVICE: u64 = 1 << 10;
const NET_ADMIN: u64 = 1 << 12;
const NET_RAW: u64 = 1 << 13;

/// Creates a folder that all users may enter.
fn open_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

/// Returns the config of a cluster with one server, which holds `vip(0)`.
fn config(more: &[(&str, Value)]) -> Value {
    let mut config = json!({
        "key": KEY,
        "profile": "balanced",
        "servers": { "a": { "ip": host_ip(Who::Host(0)), "port": 1022, "systems": ["ip"] } },
        "cluster": { "system": { "ip": {
            "alive": "ip_up", "down": "ip_down", "config": { "interface": INTERFACE }, "data": [vip(0)],
        }}},
    });
    for (key, value) in more {
        config[*key] = value.clone();
    }
    config
}

/// Starts a daemon in a lab of one host, with its files in `dir`.
fn start(lab: &Lab, dir: &Path, config: &Value) -> Process {
    let file = dir.join("cluster.json");
    fs::write(&file, config.to_string()).unwrap();
    let mut command = lab.command(Who::Host(0), flip().to_str().unwrap()).unwrap();
    command.arg("--config").arg(&file).args(["--id", "a", "--state-dir"]).arg(dir.join("state"));
    let log = fs::File::create(dir.join("log")).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    lab.spawn(command).unwrap()
}

fn wait_until(what: &str, dir: &Path, done: impl FnMut() -> bool) {
    until(what, TIMEOUT, || fs::read_to_string(dir.join("log")).unwrap_or_default(), done);
}

/// Reads fields of /proc/PID/status, which must be the same in all threads of a process.
fn of_all_threads(pid: u32, names: &[&str]) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let status = fs::read_to_string(thread.unwrap().path().join("status")).unwrap();
        for name in names {
            let value = value_of(&status, name);
            let first = found.entry((*name).to_owned()).or_insert_with(|| value.clone());
            assert_eq!(*first, value, "{name} differs between threads of {pid}");
        }
    }
    found
}

fn value_of(status: &str, name: &str) -> String {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {name} in {status}")).trim().to_owned()
}

fn capabilities(status: &str, name: &str) -> u64 {
    u64::from_str_radix(&value_of(status, name), 16).unwrap()
}

/// Opens a socket that receives all ARP of this network namespace.
fn arp_socket() -> OwnedFd {
    const ETH_P_ARP: u16 = 0x0806;
    let protocol = Protocol::from_raw(u32::from(ETH_P_ARP.to_be()).try_into().unwrap());
    let socket = rustix::net::socket(AddressFamily::PACKET, SocketType::RAW, Some(protocol)).unwrap();
    // The interface exists, so this is the right namespace.
    netdevice::name_to_index(&socket, INTERFACE).unwrap();
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(TIMEOUT)).unwrap();
    socket
}

/// Waits for a gratuitous ARP request for `address`: both protocol addresses are its own (RFC 5227
/// §3).
fn hear_announcement(socket: &OwnedFd, address: IpAddr) {
    let IpAddr::V4(address) = address else { panic!("ARP is IPv4's") };
    let mut frame = [0u8; 1500];
    loop {
        let (length, _) = rustix::net::recv(socket, &mut frame, RecvFlags::empty()).expect("an announcement");
        let frame = &frame[..length];
        if frame.len() >= 42 && frame[28..32] == address.octets() && frame[38..42] == address.octets() {
            return;
        }
    }
}

#[test]
#[ignore = "system"]
fn a_daemon_as_nobody_takes_and_announces_an_address() {
    let lab = Lab::new(1).unwrap();
    let dir = open_dir();
    let socket = lab.enter(Who::Client, arp_socket).unwrap();
    let mut daemon = start(&lab, dir.path(), &config(&[("user", json!("65534"))]));
    hear_announcement(&socket, vip(0));
    let held = || lab.addresses(Who::Host(0)).unwrap().contains(&vip(0));
    assert!(held());

    let found = of_all_threads(
        daemon.pid(),
        &["Uid", "Gid", "Groups", "CapEff", "CapPrm", "CapBnd", "CapInh", "CapAmb", "NoNewPrivs"],
    );
    // The daemon has bound its port below 1024 after that.
    let kept = format!("{:016x}", NET_ADMIN | NET_RAW | NET_BIND_SERVICE);
    let none = format!("{:016x}", 0);
    let all_nobody = ["65534"; 4].join("\t");
    for (name, value) in [
        ("Uid", &all_nobody),
        ("Gid", &all_nobody),
        ("CapEff", &kept),
        ("CapPrm", &kept),
        ("CapBnd", &kept),
        ("CapInh", &none),
        ("CapAmb", &none),
        ("NoNewPrivs", &"1".to_owned()),
    ] {
        assert_eq!(found[name], *value, "{name}");
    }
    assert!(!found["Groups"].split_whitespace().any(|group| group == "0"), "{found:?}");

    // `flip status` shows the remaining privileges.
    let status: Status = Command::new(flip())
        .args(["status", "--json", "--state-dir"])
        .arg(dir.path().join("state"))
        .run()
        .json();
    let privileges = status.privileges.unwrap();
    assert_eq!(privileges.capabilities, ["CAP_NET_BIND_SERVICE", "CAP_NET_ADMIN", "CAP_NET_RAW"]);
    assert!(privileges.no_new_privileges && privileges.kept_everything.is_none());
    let log = fs::read_to_string(dir.path().join("log")).unwrap();
    assert!(log.contains("privileges kept") && log.contains("CAP_NET_RAW"), "{log}");

    // The daemon releases the address, and the next one can use the folder.
    daemon.signal(Signal::TERM).unwrap();
    assert!(daemon.wait(TIMEOUT).unwrap().success());
    assert!(!held());
    // Without `user`, the folder belongs to root again.
    let mut daemon = start(&lab, dir.path(), &config(&[]));
    wait_until("the address", dir.path(), held);
    let found = of_all_threads(daemon.pid(), &["Uid", "CapEff", "NoNewPrivs"]);
    assert_eq!(found["Uid"], ["0"; 4].join("\t"));
    assert_eq!(found["CapEff"], kept);
    assert_eq!(found["NoNewPrivs"], "1");
    daemon.signal(Signal::TERM).unwrap();
    assert!(daemon.wait(TIMEOUT).unwrap().success());
}

/// Monitoring, cron jobs and prompts ask as users of their own.
#[test]
#[ignore = "system"]
fn every_user_of_the_host_may_look_and_nothing_else() {
    let lab = Lab::new(1).unwrap();
    for keys in [&[][..], &[("user", json!("65533"))]] {
        let dir = open_dir();
        let (state, program) = (dir.path().join("state"), dir.path().join("flip"));
        fs::copy(flip(), &program).unwrap();
        let mut daemon = start(&lab, dir.path(), &config(keys));
        let ask = |words: &[&str]| {
            let mut command = Command::new(&program);
            command.args(words).arg("--state-dir").arg(&state).uid(65534).gid(65534).env("HOME", "/nowhere");
            command.run()
        };
        let item = vip(0).to_string();
        wait_until("nobody sees the address", dir.path(), || ask(&["holds", &item]).is_ok());
        for words in [&["status"][..], &["why", &item], &["outages"], &["metrics"], &["status", "--id", "a"]]
        {
            assert_eq!(ask(words).ok().stderr, "", "{words:?}");
        }
        for words in [&["drain", "a", "--no-wait"][..], &["export"], &["reload"], &["item", "remove", &item]]
        {
            ask(words).exits(1).warns("this user may only read");
        }
        // Settings of scripts may have passwords.
        for (path, status) in [("status", 200), ("catalog", 403), ("reload", 403)] {
            let mut socket = UnixStream::connect(state.join(".look/a")).unwrap();
            write!(socket, "GET /v1/{path} HTTP/1.0\r\n\r\n").unwrap();
            let mut answer = String::new();
            socket.read_to_string(&mut answer).unwrap();
            assert!(answer.starts_with(&format!("HTTP/1.0 {status} ")), "{path}: {answer}");
        }

        // An operator can close it, and then the message does not say that nothing runs.
        fs::set_permissions(&state, fs::Permissions::from_mode(0o700)).unwrap();
        ask(&["status"]).exits(2).warns("permission denied when accessing");
        fs::set_permissions(&state, fs::Permissions::from_mode(0o711)).unwrap();
        daemon.signal(Signal::TERM).unwrap();
        assert!(daemon.wait(TIMEOUT).unwrap().success());
        assert!(!state.join(".look/a").exists());
    }
}

#[test]
#[ignore = "system"]
fn programs_of_hooks_keep_what_they_had_unless_the_config_limits_them() {
    let lab = Lab::new(1).unwrap();
    let everything = fs::read_to_string("/proc/self/status").unwrap();
    let everything = capabilities(&everything, "CapEff");
    // The config, and then the user and the capabilities of programs that the daemon runs.
    for (keys, uid, has, alone) in [
        (vec![], "0", everything, false),
        (vec![("privileges", json!("least"))], "0", NET_ADMIN | NET_RAW | NET_BIND_SERVICE, false),
        (vec![("user", json!("65534"))], "65534", NET_ADMIN | NET_RAW, false),
    ] {
        let dir = open_dir();
        let seen = dir.path().join("seen");
        fs::create_dir(&seen).unwrap();
        fs::set_permissions(&seen, fs::Permissions::from_mode(0o777)).unwrap();
        let told = seen.join("status");
        let script = format!("cat /proc/self/status > {0}.new && mv {0}.new {0}", told.display());
        let mut config = config(&keys);
        config["cluster"]["system"]["ip"]["checks"] =
            json!([{ "type": "exec", "command": "/bin/sh", "args": ["-c", script] }]);
        let daemon = start(&lab, dir.path(), &config);
        wait_until("the word of the program", dir.path(), || told.exists());
        let status = fs::read_to_string(&told).unwrap();
        assert_eq!(value_of(&status, "Uid"), [uid; 4].join("\t"), "{keys:?}");
        assert_eq!(capabilities(&status, "CapEff"), has, "{keys:?}");
        // Set-user-id programs of hooks still work.
        assert_eq!(value_of(&status, "NoNewPrivs") == "1", alone, "{keys:?}");
        wait_until("the address", dir.path(), || lab.addresses(Who::Host(0)).unwrap().contains(&vip(0)));
        daemon.signal(Signal::TERM).unwrap();
        assert!(daemon.ended_within(TIMEOUT).unwrap());
    }
}

#[test]
#[ignore = "system"]
fn a_daemon_that_touches_nothing_keeps_nothing_and_says_so() {
    // With a faster profile, the daemon would need the right to raise its priority.
    let extra: Map<String, Value> = Map::from_iter([("profile".to_owned(), json!("balanced"))]);
    let local = started(1, 0, &["x"], extra);
    let status = local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    let privileges = status.privileges.expect("a daemon says what it may do");
    assert_eq!(privileges.capabilities, [""; 0]);
    assert!(privileges.no_new_privileges);
    let shown = local.status_command(0).arg("--verbose").run().stdout;
    assert!(shown.ends_with(&format!("runs as {} without privileges\n", privileges.user)), "{shown}");
}

#[test]
#[ignore = "system"]
fn a_port_for_the_privileged_is_named_with_its_remedy() {
    let lab = Lab::new(1).unwrap();
    let dir = open_dir();
    let file = dir.path().join("cluster.json");
    let config = json!({ "key": KEY, "servers": { "a": { "ip": host_ip(Who::Host(0)), "port": 1022 } } });
    fs::write(&file, config.to_string()).unwrap();
    let mut command = lab.command(Who::Host(0), "setpriv").unwrap();
    command.args(["--bounding-set=-all", "--inh-caps=-all", "--"]).arg(flip());
    command.arg("--config").arg(&file).args(["--id", "a", "--state-dir"]).arg(dir.path().join("state"));
    let log = fs::File::create(dir.path().join("log")).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    let mut daemon = lab.spawn(command).expect("setpriv is installed");
    assert_eq!(daemon.wait(TIMEOUT).unwrap().code(), Some(1));
    let log = fs::read_to_string(dir.path().join("log")).unwrap();
    assert!(log.contains("below 1024") && log.contains("AmbientCapabilities=CAP_NET_BIND_SERVICE"), "{log}");
}

#[test]
#[ignore = "system"]
fn what_is_wrong_with_the_user_is_said_with_its_remedy() {
    let said = |user: &str, dir: &Path| {
        let file = dir.join("cluster.json");
        let config = json!({ "user": user, "servers": { "a": { "ip": "127.0.0.1" } } });
        fs::write(&file, config.to_string()).unwrap();
        let mut command = Command::new(flip());
        command.arg("--config").arg(&file).args(["--id", "a", "--state-dir"]).arg(dir.join("state"));
        command.stdin(Stdio::null()).run()
    };
    let dir = open_dir();
    said("no.such.user", dir.path()).exits(1).warns("user `no.such.user` does not exist").warns("useradd");
    let closed = tempfile::tempdir().unwrap();
    fs::set_permissions(closed.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let error = said("65534", closed.path()).exits(1).stderr;
    let path = closed.path().display().to_string();
    assert!(
        error.contains(&format!("no search permission on {path};")) && error.contains("chmod a+x"),
        "{error}"
    );
}

#[test]
#[ignore = "system"]
fn a_voter_that_gets_addresses_takes_none_before_its_restart() {
    let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 6, "balanced") };
    let mut cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.flip(1, &["server", "set", "h2", r#"systems=["ip"]"#]).prints("restart flip on h2");

    let all_on = |cluster: &Cluster, host: usize| {
        let is_there = |n: usize| cluster.real_holders(vip(n)).unwrap().contains(&host);
        until("one server has all addresses", TIMEOUT, || cluster.log(2), || (0..6).all(is_there));
    };
    cluster.lab().unplug(0).unwrap();
    all_on(&cluster, 1);

    cluster.lab().plug(0).unwrap();
    cluster.term(2).unwrap();
    cluster.wait_exit(2, TIMEOUT).unwrap();
    cluster.restart(2).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    for host in ["h0", "h1"] {
        cluster.flip(1, &["drain", host]).ok();
    }
    all_on(&cluster, 2);
}
