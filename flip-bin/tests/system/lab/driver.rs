//! The daemon's loop under load, commands of operators, and a second daemon of the same server, on
//! loopback.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flip_core::status::Status;
use flip_tests::local::{Local, free_port};
use flip_tests::until::until;
use rustix::process::Signal;
use serde_json::Map;

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, healthy, started};

/// Sends datagrams that belong to no cluster, as fast as one thread can, until it is dropped.
struct Flood {
    ends: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Flood {
    fn start(to: SocketAddr) -> Self {
        let (ends, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (until, count) = (Arc::clone(&ends), Arc::clone(&sent));
        let thread = std::thread::spawn(move || {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            while !until.load(Ordering::Relaxed) {
                if socket.send_to(&[0xf1; 200], to).is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Self { ends, sent, thread: Some(thread) }
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || std::thread::panicking());
        }
    }
}

#[test]
#[ignore = "system"]
fn a_flood_of_forgeries_holds_up_neither_tools_nor_hooks_nor_signals() {
    let mut local = started(3, 1, &["one", "two"], Map::new());
    let first = local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    let flood = Flood::start(first.members[0].address.parse().unwrap());
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        let start = Instant::now();
        let out = local.status_command(0).arg("--json").run();
        slowest = slowest.max(start.elapsed());
        let status: Status = out.json();
        assert!(!status.refused.is_empty(), "the flood is counted");
        std::thread::sleep(Duration::from_millis(100));
    }
    let sent = flood.sent.load(Ordering::Relaxed);
    let log = local.log(0);
    assert!(log.matches("refused a datagram").count() <= 1, "{log}");
    // The end needs hooks and a signal, and both wait for the thread of the loop.
    let start = Instant::now();
    local.signal(0, Signal::TERM).unwrap();
    let status = local.wait(0).unwrap();
    let ended = start.elapsed();
    drop(flood);
    println!("{sent} forgeries; status within {slowest:?}; ended after {ended:?}");
    assert_eq!(status.code(), Some(0), "{}", local.log(0));
    assert!(slowest < Duration::from_secs(2), "{slowest:?} for a status");
}

/// Starts `a` and `b` with an item each, and the arbiter `c`.
fn cluster() -> Local {
    healthy(3, 1, &["one", "two"], Map::new())
}

fn holders(status: &Status, item: usize) -> Vec<&str> {
    status.items[item].holders.iter().map(|holder| holder.server.as_str()).collect()
}

#[test]
#[ignore = "system"]
fn a_drained_server_holds_nothing_until_it_is_undrained() {
    let mut local = cluster();
    let watch = local.watch(1).unwrap();
    local.flip(0, &["drain"]).ok().prints("a is drained");
    watch.until(TIMEOUT, |s| holders(s, 0) == ["b"] && holders(s, 1) == ["b"]).unwrap();
    local.flip(2, &["status"]).prints("drained until flip undrain");

    let why = local.flip(1, &["drain", "nobody"]).exits(1).stderr;
    assert!(why.starts_with("error: there is no server nobody"), "{why}");
    local.flip(1, &["confirm-released", "one"]).exits(1).warns("one is not marked unclean");

    // Any daemon can undrain any server.
    local.flip(1, &["undrain", "a"]).ok();
    watch.until(TIMEOUT, |s| s.healthy() && holders(s, 0) == ["a"]).unwrap();
    local.kill(0).unwrap();
    local.flip(0, &["drain"]).exits(2).warns("no daemon at");
}

/// After that, only the disks know which server is drained.
#[test]
#[ignore = "system"]
fn a_drained_server_stays_so_when_all_are_started_again() {
    let mut local = cluster();
    local.flip(0, &["drain"]).ok();
    let stored = || (0..3).all(|n| local.state_dir().join(["a", "b", "c"][n]).join("marks").exists());
    until("all have stored it", TIMEOUT, String::new, stored);
    for n in 0..3 {
        local.kill(n).unwrap();
    }
    for n in 0..3 {
        local.start(n).unwrap();
    }
    let watch = local.watch(1).unwrap();
    let status = watch.until(TIMEOUT, |s| holders(s, 0) == ["b"] && holders(s, 1) == ["b"]).unwrap();
    assert!(status.members[0].drained);
    local.flip(1, &["undrain", "a"]).ok();
    watch.until(TIMEOUT, |s| s.healthy() && holders(s, 0) == ["a"]).unwrap();
}

#[test]
#[ignore = "system"]
fn a_twin_is_refused_and_says_where_the_other_is() {
    let local = cluster();
    let known = local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap().members[0].address.clone();
    let mut config: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(local.config()).unwrap()).unwrap();
    config["servers"]["a"]["port"] = free_port().into();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let mut twin = local.command();
    twin.arg("--config").arg(&file).args(["--id", "a", "--state-dir"]).arg(dir.path());
    let told = twin.run().exits(3).stderr;
    let last = told.lines().last().unwrap();
    assert!(last.starts_with("error: server id \"a\" is already in use by the daemon at "), "{told}");
    assert!(last.contains(&known), "{known}: {told}");
    assert!(local.watch(0).unwrap().until(TIMEOUT, Status::healthy).is_ok(), "the first one goes on");
}
