//! `flip-cluster/examples/service.rs` through a rolling update.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flip_tests::processes::{HOST, Processes, address};
use flip_tests::until::until;
use rustix::process::Signal;

const MEMBERS: usize = 4;
const CLIENTS: usize = 4;
const KEYS: usize = 16;

fn http_address(n: usize) -> String {
    address(n).replace(":7946", ":8080")
}

fn start(processes: &mut Processes, n: usize) {
    let mut command = processes.member(env!("CARGO_BIN_EXE_example-service"), n, 3).unwrap();
    command.env("HTTP", http_address(n)).env("STORE", processes.scratch.path());
    processes.start(&n.to_string(), command).unwrap();
}

/// Sends one request, without a retry. Returns the body of a successful response, or else all of
/// it.
fn send(member: usize, method: &str, path: &str, body: &str) -> Result<String, String> {
    let mut stream = TcpStream::connect(http_address(member)).unwrap();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: shop\r\nConnection: close");
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();

    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(response),
    }
}

fn request(member: usize, method: &str, key: &str, body: &str) -> String {
    let response = send(member, method, &format!("/carts/{key}"), body);
    response.unwrap_or_else(|response| panic!("{method} {key} at member {member}: {response}"))
}

/// Waits as a readiness probe does.
fn await_ready(processes: &Processes, member: usize) {
    let is_ready = || processes.lab.enter(HOST, || send(member, "GET", "/ready", "").is_ok()).unwrap();
    until("the member is ready", Duration::from_secs(60), String::new, is_ready);
}

/// Checks that a member's metrics are the daemon's, with the same types and labels.
fn check_metrics(processes: &Processes, member: usize) {
    let documented = include_str!("../../../docs/metrics.md");
    let text = processes.lab.enter(HOST, || send(member, "GET", "/metrics", "")).unwrap().unwrap();

    for family in text.split("# TYPE ").skip(1) {
        let mut lines = family.lines();
        let (name, kind) = lines.next().unwrap().split_once(' ').unwrap();
        let pairs = lines.next().unwrap().split(['{', ',']).filter_map(|pair| pair.split_once('='));
        let labels: Vec<_> = pairs.map(|(label, _)| format!("`{label}`")).collect();

        let row = format!("| `{name}` | {kind} | {} |", labels.join(", "));
        assert!(documented.contains(&row), "the daemon has no metric {row}");
    }
    assert!(text.contains("flip_quorum_seen 1\n"), "{text}");
}

/// Ends the clients, also if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "system"]
fn a_rolling_update_of_all_processes_fails_no_request_and_loses_no_value() {
    let mut processes = Processes::new().unwrap();
    (0..MEMBERS).for_each(|n| start(&mut processes, n));
    for _ in 0..MEMBERS {
        processes.until_line("a member has started", |line| line.text == "started").unwrap();
    }
    (0..MEMBERS).for_each(|n| await_ready(&processes, n));
    check_metrics(&processes, 0);

    // A load balancer: it takes a member out when its requests have ended.
    let backends = RwLock::new(Vec::from_iter(0..MEMBERS));
    let (stop, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    let client = |client: usize| {
        for value in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let (key, backends) = (format!("{client}-{}", value % KEYS), backends.read().unwrap());
            if value >= KEYS {
                assert_eq!(
                    request(backends[value % backends.len()], "GET", &key, ""),
                    (value - KEYS).to_string()
                );
            }
            request(backends[(value + 1) % backends.len()], "PUT", &key, &value.to_string());
            rounds.fetch_add(1, Ordering::Relaxed);
            drop(backends);
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let more_rounds = || {
        let goal = rounds.load(Ordering::Relaxed) + 2 * CLIENTS * KEYS;
        until("the clients go on", Duration::from_secs(60), String::new, || {
            rounds.load(Ordering::Relaxed) > goal
        });
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for n in 0..CLIENTS {
            let lab = processes.lab.clone();
            scope.spawn(move || lab.enter(HOST, || client(n)).unwrap());
        }
        for n in 0..MEMBERS {
            more_rounds();
            backends.write().unwrap().retain(|backend| *backend != n);
            processes.stop(&n.to_string(), Signal::TERM).unwrap();
            start(&mut processes, n);
            processes.until_line("the new process has started", |line| line.text == "started").unwrap();
            await_ready(&processes, n);
            backends.write().unwrap().push(n);
        }
        more_rounds();
    });
    println!("{} rounds of two requests", rounds.into_inner());
}
