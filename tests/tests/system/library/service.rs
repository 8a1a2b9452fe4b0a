//! `flip-cluster/examples/service.rs` through rolling updates under a steady load, and with a log
//! that blocks.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flip_tests::processes::{HOST, Processes, SECRET, address};
use flip_tests::until::until;
use rustix::process::Signal;

const NEW_SECRET: &str = "202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f";
/// The secret and the one that is also accepted: at first, and after each update.
const SECRETS: [(&str, &str); 4] =
    [(SECRET, ""), (SECRET, NEW_SECRET), (NEW_SECRET, SECRET), (NEW_SECRET, "")];
const CLIENTS: usize = 4;
const KEYS: usize = 16;

fn http_address(n: usize) -> String {
    address(n).replace(":7946", ":8080")
}

/// Returns the command of a member. `seeds` stands for the DNS name of a headless Service.
fn command(
    processes: &Processes,
    n: usize,
    seeds: &[usize],
    (secret, accepted): (&str, &str),
    load: Duration,
) -> Command {
    let mut command = processes.member(env!("CARGO_BIN_EXE_example-service"), n, 0).unwrap();
    let seeds: Vec<_> = seeds.iter().map(|seed| address(*seed)).collect();
    command.env("SEEDS", seeds.join(",")).env("SECRET", secret).env("ALSO_ACCEPT", accepted);
    command.env("HTTP", http_address(n)).env("STORE", processes.scratch.path());
    command.env("LOAD_MS", load.as_millis().to_string());
    command
}

/// Starts a member, and waits for nothing.
fn start(processes: &mut Processes, n: usize, seeds: &[usize], secrets: (&str, &str), load: Duration) {
    let command = command(processes, n, seeds, secrets, load);
    processes.start(&n.to_string(), command).unwrap();
}

/// Sends one request, without a retry. Returns the body of a successful response. The error is any
/// other response in full, or the reason why there is no connection.
fn send(member: usize, method: &str, path: &str, body: &str) -> Result<String, String> {
    let mut stream = TcpStream::connect(http_address(member)).map_err(|error| error.to_string())?;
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
    let documented = include_str!("../../../../docs/metrics.md");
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

/// Ends all clients, also if the test or one of them fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "system"]
fn rolling_updates_change_the_secret_fail_no_request_and_lose_no_value() {
    rotate_under_load(3, Duration::from_millis(20));
}

#[test]
#[ignore = "long"]
fn so_do_those_of_ten_pods_whose_shards_take_a_second_to_load() {
    rotate_under_load(10, Duration::from_secs(1));
}

#[test]
#[ignore = "long"]
fn among_ten_pods_a_good_release_moves_each_shard_once_and_a_bad_one_stops() {
    const PODS: usize = 10;
    const SHARDS: usize = 256;
    let mut processes = Processes::new().unwrap();
    let start = |processes: &mut Processes, n: usize, seeds: &[usize], load_ms: &str| {
        let mut command = command(processes, n, seeds, SECRETS[0], Duration::ZERO);
        command.env("SHARDS", SHARDS.to_string()).env("LOAD_MS", load_ms);
        processes.start(&n.to_string(), command).unwrap();
    };
    let first = Vec::from_iter(0..PODS);
    first.iter().for_each(|n| start(&mut processes, *n, &first, "300"));
    first.iter().for_each(|n| await_ready(&processes, *n));

    let backends = RwLock::new(first);
    let (stop, sent, failed) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let client = || {
        while !stop.load(Ordering::Relaxed) {
            let (number, backends) = (sent.fetch_add(1, Ordering::Relaxed), backends.read().unwrap());
            let response =
                send(backends[number % backends.len()], "PUT", &format!("/carts/{}", number % 4096), "");
            failed.fetch_add(usize::from(response.is_err()), Ordering::Relaxed);
            drop(backends);
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let counts = || (sent.swap(0, Ordering::Relaxed), failed.swap(0, Ordering::Relaxed));

    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..CLIENTS {
            let lab = processes.lab.clone();
            scope.spawn(move || lab.enter(HOST, client).unwrap());
        }

        let moves_before = count_moves(&processes, PODS);
        for old in 0..PODS {
            start(&mut processes, old + PODS, &Vec::from_iter(old..=old + PODS), "300");
            await_ready(&processes, old + PODS);
            *backends.write().unwrap() = Vec::from_iter(old + 1..=old + PODS);
            processes.stop(&old.to_string(), Signal::TERM).unwrap();
        }

        let bad = 2 * PODS;
        until("the shares are even", Duration::from_secs(60), String::new, || {
            // Not the leases: a move counts only when its shard is loaded.
            let active = |n| read_metric(&processes, n, r#"flip_items{state="active""#);
            let loads: Vec<_> = (PODS..bad).map(active).collect();
            loads.iter().sum::<usize>() == SHARDS
                && loads.iter().all(|load| (SHARDS / PODS..=SHARDS.div_ceil(PODS)).contains(load))
                && count_moves(&processes, bad) >= moves_before + SHARDS
        });
        let moves = count_moves(&processes, bad) - moves_before;
        let (good_sent, good_failed) = counts();

        // This release cannot parse the variable, so each of its shards fails to load. It has until
        // its third attempt.
        start(&mut processes, bad, &Vec::from_iter(PODS..=bad), "never");
        let why_not = || processes.lab.enter(HOST, || send(bad, "GET", "/ready", "")).unwrap().unwrap_err();
        until("it has tried three shards", Duration::from_secs(60), String::new, || {
            assert!(!why_not().is_empty());
            read_metric(&processes, bad, r#"flip_hook_failures_total{system="carts",action="alive"}"#) >= 3
        });
        let (bad_sent, bad_failed) = counts();
        // During an attempt, and until its next look at its items, it says that it serves too few.
        until("it names the failed handler", Duration::from_secs(60), why_not, || {
            let answer = why_not();
            answer.contains("the handler of carts/") && answer.contains(" has failed")
        });

        println!("good release: {moves} moves, {good_failed} of {good_sent} requests failed");
        println!("bad release: {bad_failed} of {bad_sent} requests failed");
        assert!(good_failed == 0 && bad_failed * 100 <= bad_sent);
        // The first new pod cannot know of the update, and takes its share from all. Each other one
        // takes one shard for its probation.
        assert!(moves <= SHARDS + SHARDS.div_ceil(PODS + 1) + (PODS - 1));
        assert_eq!(processes.warnings(0..bad), "");
    });
}

/// Returns the first sample of a member whose series begins so; zero if it has not joined.
fn read_metric(processes: &Processes, member: usize, series: &str) -> usize {
    let metrics =
        processes.lab.enter(HOST, || send(member, "GET", "/metrics", "")).unwrap().unwrap_or_default();
    let sample = metrics.lines().find_map(|line| line.strip_prefix(series)?.rsplit_once(' '));
    sample.map_or(0, |(_, count)| count.parse().unwrap())
}

/// Returns how many items the first `count` members have taken.
fn count_moves(processes: &Processes, count: usize) -> usize {
    let logs = (0..count).map(|n| processes.scratch.read(&format!("{n}.log")));
    logs.map(|log| log.matches("item is active here").count()).sum()
}

#[test]
#[ignore = "system"]
fn a_member_serves_and_leaves_although_nobody_reads_its_log() {
    // Under systemd, standard error is such a socket. This one is full from the start.
    let (_reader, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(&[b'.'; 1024]).is_ok() {}
    log.set_nonblocking(false).unwrap();

    let processes = Processes::new().unwrap();
    let mut command = command(&processes, 0, &[0], SECRETS[0], Duration::ZERO);
    command.stderr(OwnedFd::from(log));
    let mut member = processes.lab.spawn(command).unwrap();
    await_ready(&processes, 0);

    processes.lab.enter(HOST, || request(0, "PUT", "alice", "two apples")).unwrap();
    let cart = processes.lab.enter(HOST, || request(0, "GET", "alice", "")).unwrap();
    assert_eq!(cart, "two apples");

    member.signal(Signal::TERM).unwrap();
    assert!(member.wait(Duration::from_secs(60)).unwrap().success());
}

#[test]
#[ignore = "system"]
fn a_second_signal_does_not_wait_for_the_handlers() {
    let mut processes = Processes::new().unwrap();
    start(&mut processes, 0, &[0], SECRETS[0], Duration::from_secs(3600));
    let log = || processes.scratch.read("0.log");
    until("the shards are loading", Duration::from_secs(60), log, || {
        read_metric(&processes, 0, "flip_leases_held") > 0
    });

    // The member takes the first signals for one.
    until("it has ended", Duration::from_secs(60), log, || {
        let has_ended = log().contains("a second signal came");
        has_ended || processes.signal("0", Signal::TERM).is_err()
    });
    assert!(log().contains("a second signal came"), "{}", log());
}

/// Replaces each process three times, as a Deployment does: the new one has another address, and is
/// ready first.
fn rotate_under_load(members: usize, load: Duration) {
    let mut processes = Processes::new().unwrap();
    let first: Vec<_> = (0..members).collect();
    first.iter().for_each(|n| start(&mut processes, *n, &first, SECRETS[0], load));
    for _ in 0..members {
        processes.until_line("a member has started", |line| line.text == "started").unwrap();
    }
    first.iter().for_each(|n| await_ready(&processes, *n));
    check_metrics(&processes, 0);

    // A load balancer: it takes a member out when its requests have ended.
    let backends = RwLock::new(first);
    let (stop, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    let client = |client: usize| {
        let _stop = StopOnDrop(&stop);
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
    let more_rounds = |processes: &Processes| {
        let goal = rounds.load(Ordering::Relaxed) + 2 * CLIENTS * KEYS;
        let is_done = || rounds.load(Ordering::Relaxed) > goal || stop.load(Ordering::Relaxed);
        let logs = || processes.warnings(0..SECRETS.len() * members);
        until("the clients go on", Duration::from_secs(60), logs, is_done);
        assert!(!stop.load(Ordering::Relaxed), "a client has failed; the members have logged:\n{}", logs());
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for n in 0..CLIENTS {
            let lab = processes.lab.clone();
            scope.spawn(move || lab.enter(HOST, || client(n)).unwrap());
        }
        for old in 0..3 * members {
            more_rounds(&processes);
            let new = old + members;
            start(&mut processes, new, &Vec::from_iter(old..=new), SECRETS[new / members], load);
            processes.until_line("the new process has started", |line| line.text == "started").unwrap();
            await_ready(&processes, new);

            *backends.write().unwrap() = Vec::from_iter(old + 1..=new);
            processes.stop(&old.to_string(), Signal::TERM).unwrap();
        }
        more_rounds(&processes);
    });
    println!("{} rounds of two requests", rounds.into_inner());
}
