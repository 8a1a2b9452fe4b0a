//! `recover_after` with real sockets and the system's resolver, when DNS is wrong about a cut.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::time::{Duration, Instant};

use flip_tests::lab::{Lab, Who, host_ip};
use flip_tests::processes::{Processes, SECRET};
use flip_tests::until::until;

const PODS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sets the pods that the seeds' name lists for one of them.
fn set_dns(processes: &Processes, pod: usize, listed: &[usize]) {
    let mut hosts = String::new();
    for other in listed {
        writeln!(hosts, "{} pods.example.net", host_ip(Who::Host(*other))).unwrap();
    }
    // The file is changed in place, because it is mounted.
    fs::write(processes.scratch.path().join(format!("hosts.{pod}")), hosts).unwrap();
}

fn start(processes: &mut Processes, pod: usize) {
    let mut command = processes.lab.command(Who::Host(pod), "unshare").unwrap();
    command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$1""#]);
    command.arg(processes.scratch.path().join(format!("hosts.{pod}"))).arg(env!("CARGO_BIN_EXE_flip-pod"));
    command.env("SECRET", SECRET).env("ADDR", host_ip(Who::Host(pod)).to_string());
    command.env("SEEDS", "pods.example.net").env("RESOLV_MULTI", "on");
    processes.start(&pod.to_string(), command).unwrap();
}

/// The pods that lead now, each with its token, and the highest token so far.
#[derive(Debug, Default)]
struct Leaders {
    tokens: BTreeMap<String, u64>,
    highest: u64,
}

impl Leaders {
    fn follow_until(&mut self, processes: &Processes, what: &str, is_reached: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_reached(self) {
            let Some(line) = processes.next_line(deadline) else {
                panic!("{what}: {self:?}\n{}", processes.warnings(processes.running.keys()));
            };
            if let Ok(token) = line.text.parse() {
                self.tokens.insert(line.name, token);
                self.highest = self.highest.max(token);
            } else {
                self.tokens.remove(&line.name);
            }
        }
    }
}

#[test]
#[ignore = "system"]
fn a_pod_recovers_without_the_voters_that_dns_has_dropped_and_they_yield_when_they_return() {
    let mut processes = Processes::in_lab(Lab::new(PODS).unwrap()).unwrap();
    for pod in 0..PODS {
        set_dns(&processes, pod, &[0, 1, 2]);
        start(&mut processes, pod);
    }
    let mut leaders = Leaders::default();
    leaders.follow_until(&processes, "a leader", |it| it.tokens.len() == 1);

    let first_token = leaders.highest;
    processes.lab.partition(&[&[0], &[1, 2]], 0).unwrap();
    set_dns(&processes, 0, &[0]);
    let has_recovered = |it: &Leaders| it.tokens.get("0").is_some_and(|token| *token > first_token);
    leaders.follow_until(&processes, "one on each side", |it| has_recovered(it) && it.tokens.len() == 2);

    processes.lab.heal().unwrap();
    set_dns(&processes, 0, &[0, 1, 2]);
    leaders.follow_until(&processes, "one with the highest token", |it| it.tokens.values().eq([&it.highest]));

    let log = |pod: usize| processes.scratch.read(&format!("{pod}.log"));
    assert!(log(0).contains("absent from DNS"), "{}", log(0));
    until("an error of the other side", TIMEOUT, || log(1), || (log(1) + &log(2)).contains("split brain"));
}
