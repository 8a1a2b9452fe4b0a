//! Users of older tools bring along what they have: files and requests as those tools know them,
//! with real daemons in a lab.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{INTERFACE, Lab, Who, host_ip, vip};
use flip_tests::probe::wait_held;
use serde_json::{Value, json};

use crate::support::{TIMEOUT, flip};

/// Sends a request of LINK to a daemon. Returns the code and the body.
fn ask(cluster: &Cluster, n: usize, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
    let mut stream = UnixStream::connect(cluster.socket(n)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = body.map_or_else(String::new, Value::to_string);
    let length = body.len();
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap_or(Value::Null))
}

/// Two hosts are told to hold an IP. One of them does as long as one lives, whatever becomes of the
/// third.
#[test]
#[ignore = "system"]
fn an_ip_of_link_is_on_one_of_the_hosts_that_were_told() {
    let mut cluster = Cluster::start(ClusterSpec::new(3, 0, "fast"), flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let held = |cluster: &Cluster, hosts: &[usize]| {
        let hosts: BTreeSet<_> = hosts.iter().copied().collect();
        wait_held(cluster.lab(), vip(0), TIMEOUT, |held| *held == hosts).unwrap();
    };
    let ip = json!({ "ip": format!("{}/32", vip(0)) });
    let (code, added) = ask(&cluster, 0, "POST", "/ips", Some(&ip));
    assert_eq!(code, 201, "{added}");
    held(&cluster, &[0]);
    let mut checked = ip.clone();
    checked["checks"] = json!([{ "type": "TCP", "host": "127.0.0.1", "port": 80 }]);
    let (code, refused) = ask(&cluster, 1, "POST", "/ips", Some(&checked));
    let msg = refused["msg"].as_str().unwrap();
    assert!(code == 400 && msg.contains("has different health checks"), "{refused}");
    let (code, again) = ask(&cluster, 1, "POST", "/ips", Some(&ip));
    assert_eq!((code, &again["id"]), (201, &added["id"]), "{again}");
    let (code, twice) = ask(&cluster, 1, "POST", "/ips", Some(&ip));
    assert_eq!((code, twice), (400, json!({ "msg": "IP already assigned" })));

    let path = format!("/ips/{}", added["id"].as_str().unwrap());
    assert_eq!(ask(&cluster, 2, "DELETE", &path, None).0, 404, "this host was never told");
    cluster.kill(2).unwrap();
    cluster.kill(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |held| held.contains(&1)).unwrap();
    cluster.restart(0).unwrap();
    cluster.restart(2).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();

    assert_eq!(ask(&cluster, 0, "DELETE", &path, None).0, 204);
    held(&cluster, &[1]);
    // Version 3 has the same IP under another name.
    let path = path.replace("/ips/", "/endpoints/");
    let (_, found) = ask(&cluster, 1, "GET", &path, None);
    assert_eq!(found["endpoint"]["status"], "ACTIVATED", "{found}");
    let hosts = json!({ "hosts": [{ "hostname": name(1) }] });
    assert_eq!(ask(&cluster, 1, "GET", &format!("{path}/hosts"), None), (200, hosts));
    let endpoint = json!({ "plugin": "arp", "plugin_config": ip });
    assert_eq!(ask(&cluster, 1, "POST", "/endpoints", Some(&endpoint)).0, 409);
    assert_eq!(ask(&cluster, 2, "POST", "/endpoints", Some(&endpoint)).0, 201);
    assert_eq!(ask(&cluster, 1, "DELETE", &path, None).0, 204);
    held(&cluster, &[2]);
    assert_eq!(ask(&cluster, 2, "DELETE", &path, None).0, 204);
    held(&cluster, &[]);
}

/// The form of vippy's own example: loose quotes, a preferred node, a group.
#[test]
#[ignore = "system"]
fn vippys_file_starts_as_it_stands() {
    let lab = Lab::new(2).unwrap();
    // The lab has no names. This short form of an address is one for flip, and the resolver
    // knows it.
    let node = |n: usize| host_ip(Who::Host(n)).to_string().replacen(".0.", ".", 1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("vippy.conf");
    let text = format!(
        r#"{{
  "chat": "224.1.1.1:5007", "chat_interface": "all", "secret": "between us", "version": 5,
  "vips": [
    [ {{ "interface": "{INTERFACE}", "ip": "{}/24" }} ],
    [ '{}', {{ "interface": "{INTERFACE}", "ip": "{}/24" }}, {{ "interface": "{INTERFACE}", "ip": "{}/24" }} ]
  ],
  "nodes": [ "{}", "{}" ],
  "interval": 0.5, "mature": 1, "stale": 5, "arp-cache": "90", "notify": [ "arp-cache" ],
  "management": "/var/run/vippy.socket", "logging": {{ "driver": "console" }}
}}"#,
        vip(0),
        node(1),
        vip(1),
        vip(2),
        node(0),
        node(1),
    );
    std::fs::write(&file, text).unwrap();
    let mut daemons = Vec::new();
    for n in 0..2 {
        let mut command = lab.command(Who::Host(n), flip().to_str().unwrap()).unwrap();
        command
            .arg("-c")
            .arg(&file)
            .args(["-n", &node(n)])
            .arg("--state-dir")
            .arg(folder.path().join(node(n)));
        daemons.push(lab.spawn(command).unwrap());
    }
    wait_held(&lab, vip(0), TIMEOUT, |held| *held == BTreeSet::from([0])).unwrap();
    for k in [1, 2] {
        wait_held(&lab, vip(k), TIMEOUT, |held| *held == BTreeSet::from([1])).unwrap();
    }
    drop(daemons.pop());
    for k in [0, 1, 2] {
        wait_held(&lab, vip(k), TIMEOUT, |held| held.contains(&0)).unwrap();
    }
}
