//! Servers by host name, on hosts of a lab. Each host has an `/etc/hosts` of its own, and a
//! resolver that may be silent.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Instant;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec, PORT};
use flip_tests::lab::{Lab, Who, host_ip, vip};
use flip_tests::until::{until, until_logged};
use serde_json::{Value, json};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip};

/// The files of the resolvers, one set for each host.
struct Resolvers(tempfile::TempDir);

impl Resolvers {
    /// Writes a program that starts flip on a host with the files of that host. They are mounted
    /// for this process alone.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
        let script = format!(
            "#!/bin/sh\nfor word; do [ \"$before\" = --id ] && id=$word; before=$word; done\n\
             exec unshare --mount sh -c '\n\
             mount --bind \"$0/hosts.$1\" /etc/hosts && mount --bind \"$0/resolv.conf\" /etc/resolv.conf || exit 9\n\
             shift; exec {} \"$@\"' {} \"$id\" \"$@\"\n",
            flip().display(),
            dir.path().display()
        );
        let program = dir.path().join("flip");
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        Self(dir)
    }

    fn program(&self) -> PathBuf {
        self.0.path().join("flip")
    }

    /// Sets what a host finds. Its own name leads to 127.0.1.1, as on Debian.
    fn write(&self, host: usize, others: &[(usize, Ipv4Addr)]) {
        let mut text = format!("127.0.0.1 localhost\n127.0.1.1 {}\n", name(host));
        for (other, ip) in others.iter().filter(|(other, _)| *other != host) {
            text += &format!("{ip} {}\n", name(*other));
        }
        // The file is changed in place, because it is mounted.
        fs::write(self.0.path().join(format!("hosts.h{host}")), text).unwrap();
    }
}

fn name(host: usize) -> String {
    format!("h{host}.example.net")
}

fn ips<const N: usize>(hosts: [usize; N]) -> [(usize, Ipv4Addr); N] {
    hosts.map(|host| (host, host_ip(Who::Host(host))))
}

/// Makes a cluster whose config has host names, and starts none of its daemons.
fn prepare(hosts: usize, extra: Value, resolvers: &Resolvers) -> Cluster {
    let mut spec = ClusterSpec::new(hosts, 2, "fast");
    spec.extra = extra.as_object().unwrap().clone();
    let mut config = spec.config();
    for host in 0..hosts {
        config["servers"][format!("h{host}")]["ip"] = name(host).into();
    }
    let cluster = Cluster::prepare(spec, &resolvers.program()).unwrap();
    cluster.set_config(&config).unwrap();
    cluster
}

/// Returns whether a server is known at this address.
fn is_at(status: &Status, server: usize, ip: Ipv4Addr) -> bool {
    status.members[server].address == format!("{ip}:{PORT}")
}

fn state(cluster: &Cluster, host: usize, file: &str) -> PathBuf {
    cluster.socket(host).parent().unwrap().join(format!("h{host}")).join(file)
}

fn export(cluster: &Cluster) -> Value {
    cluster.flip(0, &["export", "--config", cluster.config_path().to_str().unwrap()]).ok().json()
}

/// A machine is rebuilt with another address while the cluster runs, and knows nobody. The others
/// find it by its name.
#[test]
#[ignore = "system"]
fn an_address_changes_while_the_cluster_runs() {
    let resolvers = Resolvers::new();
    let mut cluster = prepare(3, json!({}), &resolvers);
    for host in 0..3 {
        resolvers.write(host, &ips([0, 1, 2]));
        cluster.restart(host).unwrap();
    }
    let all = cluster.wait_healthy(TIMEOUT).unwrap();
    for status in all.values() {
        assert!((0..3).all(|host| is_at(status, host, host_ip(Who::Host(host)))), "{:?}", status.members);
        assert!(status.hints.is_empty(), "{:?}", status.hints);
    }

    let new = Ipv4Addr::new(10, 77, 0, 50);
    cluster.kill(2).unwrap();
    fs::remove_dir_all(state(&cluster, 2, "")).unwrap();
    cluster.lab().add_address(Who::Host(2), IpAddr::V4(new)).unwrap();
    resolvers.write(2, &[]);
    let own = resolvers.0.path().join("hosts.h2");
    fs::write(own, format!("127.0.0.1 localhost\n{new} {}\n", name(2))).unwrap();
    for host in 0..2 {
        resolvers.write(host, &[ips([0, 1]).as_slice(), &[(2, new)]].concat());
    }
    cluster.restart(2).unwrap();
    let wanted = |status: &Status| status.healthy() && is_at(status, 2, new);
    cluster.wait_all(&[0, 1, 2], TIMEOUT, |all| all.values().all(wanted)).unwrap();
    until_logged(&cluster, &[0], &["h2.example.net resolves to 10.77.0.50"], TIMEOUT);
    assert_eq!(export(&cluster)["servers"]["h2"]["ip"], name(2), "the name stays in the config");
}

/// A resolver that never answers: servers that know the last answers start as always. One that
/// knows none takes nothing alone, although one vote is enough, until the name is found.
#[test]
#[ignore = "system"]
fn a_silent_resolver_stops_nothing_and_makes_nobody_take_over() {
    let resolvers = Resolvers::new();
    let mut cluster = prepare(2, json!({ "quorum": 1 }), &resolvers);
    for host in 0..2 {
        resolvers.write(host, &ips([0, 1]));
        cluster.restart(host).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();

    let silent = [0, 1].map(|host| {
        let listen = || UdpSocket::bind("127.0.0.1:53").unwrap();
        cluster.lab().enter(Who::Host(host), listen).unwrap()
    });
    for host in 0..2 {
        // Not even the own name is there.
        fs::write(resolvers.0.path().join(format!("hosts.h{host}")), "127.0.0.1 localhost\n").unwrap();
        cluster.kill(host).unwrap();
    }
    let began = Instant::now();
    (0..2).for_each(|host| cluster.restart(host).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    println!("healthy {:?} after a start with a silent resolver", began.elapsed());

    // Now h0 starts without its state dir, and h1 is not there.
    for host in 0..2 {
        cluster.term(host).unwrap();
        cluster.wait_exit(host, TIMEOUT).unwrap();
    }
    fs::remove_dir_all(state(&cluster, 0, "")).unwrap();
    resolvers.write(0, &[]);
    cluster.restart(0).unwrap();
    let hint = "cannot resolve h1.example.net (server h1)";
    let says = |status: &Status| status.hints.iter().any(|said| said.contains(hint));
    let status = cluster.wait_for(0, TIMEOUT, says).unwrap();
    assert!(!status.has_quorum && cluster.real_holders(vip(0)).unwrap().is_empty(), "{status:?}");
    until_logged(&cluster, &[0], &["cannot resolve h1.example.net"], TIMEOUT);

    // The name leads to a host that does not answer. That is silence, and one vote is enough.
    resolvers.write(0, &ips([1]));
    cluster.wait_for(0, TIMEOUT, |status| status.has_quorum).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    drop(silent);
}

/// The name in `join` leads nowhere at first, and then to a dead host and to a member.
#[test]
#[ignore = "system"]
fn a_server_joins_by_a_name_of_several_members() {
    let resolvers = Resolvers::new();
    let mut cluster = Cluster::prepare(ClusterSpec::new(3, 2, "fast"), &resolvers.program()).unwrap();
    let mut config = cluster.spec().config();
    config["servers"].as_object_mut().unwrap().remove("h2");
    cluster.set_config(&config).unwrap();
    for host in 0..2 {
        resolvers.write(host, &[]);
        cluster.restart(host).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let (file, log) = (dir.path().join("join.json"), dir.path().join("log"));
    let own = json!({
        "id": "h2", "key": config["key"], "bind": host_ip(Who::Host(2)), "join": "flip.example.net", "systems": ["ip"],
    });
    fs::write(&file, own.to_string()).unwrap();
    resolvers.write(2, &[]);
    let mut command = cluster.lab().command(Who::Host(2), resolvers.program().to_str().unwrap()).unwrap();
    command.arg("--config").arg(&file).args(["--id", "h2"]).arg("--state-dir").arg(dir.path().join("state"));
    command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let joins = cluster.lab().spawn(command).unwrap();
    let said = || fs::read_to_string(&log).unwrap();
    until("it says which name", TIMEOUT, said, || said().contains("cannot resolve flip.example.net"));

    let [dead, member] = [Ipv4Addr::new(10, 77, 0, 60), host_ip(Who::Host(1))];
    let hosts = format!("{dead} flip.example.net\n{member} flip.example.net\n");
    fs::write(resolvers.0.path().join("hosts.h2"), hosts).unwrap();
    let joined = |status: &Status| status.healthy() && status.members.len() == 3;
    cluster.wait_for(0, TIMEOUT, joined).unwrap();
    drop(joins);
}

#[test]
#[ignore = "system"]
fn flip_check_says_what_each_name_resolves_to() {
    let (resolvers, lab) = (Resolvers::new(), Lab::new(1).unwrap());
    let mut config = ClusterSpec::new(5, 1, "fast").config();
    for host in 0..5 {
        config["servers"][format!("h{host}")]["ip"] = name(host).into();
    }
    let file = resolvers.0.path().join("flip.json");
    fs::write(&file, config.to_string()).unwrap();
    let item: Ipv4Addr = vip(0).to_string().parse().unwrap();
    let [one, loopback] = [host_ip(Who::Host(1)), Ipv4Addr::new(127, 0, 1, 1)];
    resolvers.write(0, &[(1, one), (2, loopback), (3, item)]);
    let mut command = lab.command(Who::Host(0), resolvers.program().to_str().unwrap()).unwrap();
    let out = command.args(["check", "--id", "h0", "--config"]).arg(&file).run();
    let (said, warned) = (out.stdout, out.stderr);
    assert!(said.contains("h1.example.net resolves to server h1 at 10.77.0.2\n"), "{said}");
    assert!(!warned.contains("h0.example.net resolves"), "the own name may resolve to 127.0.1.1: {warned}");
    for expected in [
        "h2.example.net of server h2 resolves to the non-routable address 127.0.1.1 on this host",
        "h3.example.net of server h3 resolves to 10.77.0.200, which is the address of item 10.77.0.200",
        "cannot resolve h4.example.net: ",
    ] {
        assert!(warned.contains(expected), "{expected}:\n{warned}");
    }
}
