//! The examples of `docs/run.md` and `docs/services.md`, typed as they stand there, on machines with
//! a systemd of their own: a cron job, a worker, a consumer of a queue, and PostgreSQL with its address.

use std::fs;
use std::process::Command;
use std::time::Instant;

use flip_tests::lab::{Lab, Who, host_ip, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::probe::wait_held;
use flip_tests::services::UNITS;
use flip_tests::until::until;
use serde_json::{Value, json};

use crate::support::{self, TIMEOUT, in_repository};

const NAMES: [&str; 3] = ["web1", "web2", "vote"];

/// A worker that forks, ignores what it can, and notes when it runs.
const WORKER: &str = r#"#!/bin/bash
trap '' TERM HUP INT
export LIFE=$(date +%s%N)
beat() { while :; do read up idle </proc/uptime; echo "$LIFE $up" >>/tmp/beats; sleep 0.02; done; }
beat & (setsid bash -c "$(declare -f beat); beat" &)
beat
"#;

/// Returns the blocks of code under a heading of the page.
fn blocks(heading: &str) -> Vec<String> {
    blocks_of("docs/run.md", heading)
}

fn blocks_of(page: &str, heading: &str) -> Vec<String> {
    let page = fs::read_to_string(in_repository(page)).unwrap();
    let (_, after) = page.split_once(&format!("# {heading}\n")).expect("the heading");
    let section = after.split("\n## ").next().unwrap().split("\n### ").next().unwrap();
    let blocks = section.split("\n```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1.to_owned() + "\n").collect()
}

struct Machines {
    all: Vec<Option<Machine>>,
    lab: Lab,
}

impl Machines {
    fn of(&self, n: usize) -> &Machine {
        self.all[n].as_ref().unwrap()
    }

    fn up(&self) -> impl Iterator<Item = &Machine> {
        self.all.iter().flatten()
    }

    /// Returns the only one of the first two on which a command succeeds.
    fn only(&self, what: &str) -> usize {
        let mut found = Vec::new();
        let one = || {
            let does =
                |n: &usize| self.all[*n].as_ref().is_some_and(|one| one.run(what).unwrap().status.success());
            found = (0..2).filter(does).collect();
            found.len() == 1
        };
        until(&format!("one server for `{what}`"), TIMEOUT, || self.logs(), one);
        found[0]
    }

    /// Waits until each server could lose everything to the other one. One whose `flip-run@db` has
    /// just come back has to keep it for a while first.
    fn settle(&self) {
        let plans = "flip status && flip plan --drain web1 && flip plan --drain web2";
        let ready = || self.of(2).run(plans).unwrap().status.success();
        until("two servers for everything", TIMEOUT, || self.logs(), ready);
    }

    fn logs(&self) -> String {
        let log = "hostname; flip status; journalctl --no-pager --output cat -n 60 -u flip -u 'flip-run@*' -u worker";
        self.up().map(|one| text(&one.run(log).unwrap())).collect()
    }

    /// Returns when the worker ran: the server and life, the first and the last moment.
    ///
    /// # Panics
    /// When it ran on two servers at a time.
    fn lives(&self) -> Vec<(String, f64, f64)> {
        let mut lives: Vec<(String, f64, f64)> = Vec::new();
        for (n, one) in self.all.iter().enumerate().filter_map(|(n, one)| Some((n, one.as_ref()?))) {
            let beats = text(&one.run("cat /tmp/beats 2>/dev/null").unwrap());
            for line in beats.lines() {
                let Some((life, up)) = line.split_once(' ') else { continue };
                let (life, Ok(up)) = (format!("{}-{life}", NAMES[n]), up.parse::<f64>()) else { continue };
                match lives.iter_mut().find(|known| known.0 == life) {
                    Some(known) => known.2 = known.2.max(up),
                    None => lives.push((life, up, up)),
                }
            }
        }
        lives.sort_by(|a, b| a.1.total_cmp(&b.1));
        let apart = lives.windows(2).all(|pair| pair[0].2 < pair[1].1);
        assert!(apart, "two at a time: {lives:?}\n{}", self.logs());
        lives
    }
}

/// Returns the config of the page, with the database of the other page and the addresses of the
/// lab.
fn config() -> String {
    let mut config: Value = serde_json::from_str(&blocks("Begin")[0]).unwrap();
    let database = &blocks_of("docs/services.md", "A service and its address")[0];
    let database: Value = serde_json::from_str(&format!("{{{database}}}")).unwrap();
    let systems = &mut config["cluster"]["system"];
    systems["ip"] = database["ip"].clone();
    systems["ip"]["config"] = json!({ "interface": "eth0" });
    // A busy machine.
    systems["ip"]["timeout"] = json!(60_000);
    systems["ip"]["data"][0]["checks"] = json!([{ "type": "tcp", "port": 5432, "interval": 1000 }]);
    for (n, name) in NAMES.iter().enumerate() {
        let server = &mut config["servers"][name];
        server["ip"] = json!(host_ip(Who::Host(n)).to_string());
        if n < 2 {
            server["systems"] = json!(["run", "ip"]);
        }
    }
    config.to_string().replace("10.0.0.50", &vip(0).to_string())
}

#[test]
#[ignore = "interop"]
fn the_examples_of_the_page_work_as_they_are_typed() {
    let dir = tempfile::tempdir().unwrap();
    let flip = dir.path().join("flip");
    let stripped = Command::new("strip").arg("-o").arg(&flip).arg(support::flip()).status();
    assert!(stripped.is_ok_and(|status| status.success()), "strip");
    let flip = fs::read(flip).unwrap();
    let unit = |name: &str| fs::read(in_repository("examples/systemd").join(name)).unwrap();

    let lab = Lab::new(3).unwrap();
    let boot = |(n, name): (usize, &&str)| Some(Machine::boot(&lab, n, name).unwrap());
    let all = NAMES.iter().enumerate().map(boot).collect();
    let mut machines = Machines { all, lab };
    let [worker] = &blocks("A worker")[..] else { panic!("one unit") };
    let [consume, consumer] = &blocks_of("examples/systemd/README.md", "A consumer of a queue")[..] else {
        panic!("a script and a unit")
    };
    for one in machines.up() {
        one.write("/usr/bin/flip", &flip).unwrap();
        for name in UNITS {
            one.write(&format!("/etc/systemd/system/{name}"), &unit(name)).unwrap();
        }
        one.write("/etc/flip/key", &b"7".repeat(64)).unwrap();
        one.write("/etc/flip/cluster.json", config().as_bytes()).unwrap();
        let own = "[Unit]\nStartLimitIntervalSec=0\n[Service]\nTimeoutStopSec=2\nExecStart=/usr/bin/worker --queue mails\n[Install]\nWantedBy=multi-user.target\n";
        one.write("/etc/systemd/system/worker.service", own.as_bytes()).unwrap();
        one.type_in("mkdir /etc/systemd/system/worker.service.d /srv/queue").unwrap();
        one.write("/etc/systemd/system/worker.service.d/override.conf", worker.as_bytes()).unwrap();
        one.write("/usr/bin/worker", WORKER.as_bytes()).unwrap();
        one.write("/usr/local/bin/consume", consume.as_bytes()).unwrap();
        one.write("/usr/local/bin/work-on", b"#!/bin/sh\ncat \"$1\" >>/tmp/worked\n").unwrap();
        one.write("/usr/local/bin/reports", b"#!/bin/sh\nhostname\n").unwrap();
        one.write("/etc/systemd/system/consumer.service", consumer.as_bytes()).unwrap();
        one.type_in(
            "chmod 755 /usr/bin/* /usr/local/bin/*; chmod 600 /etc/flip/key; systemctl daemon-reload",
        )
        .unwrap();
        one.type_in("systemctl enable --now --no-block flip").unwrap();
    }
    let healthy = || machines.of(2).run("flip status").unwrap();
    until("the cluster", TIMEOUT, || machines.logs(), || text(&healthy()).contains("run"));

    // Cron: each server runs the line, without its times and its user.
    let line = blocks("A cron job").remove(0);
    let job = line.split_whitespace().skip(6).collect::<Vec<_>>().join(" ");
    assert!(job.starts_with("flip run --no-wait reports"), "{job}");
    let reports = || -> Vec<_> { (0..2).map(|n| text(&machines.of(n).run(&job).unwrap())).collect() };
    until("a server for reports", TIMEOUT, || machines.logs(), || reports().concat() != "");
    assert_eq!(reports().iter().filter(|said| !said.is_empty()).count(), 1);

    // The worker and the consumer are enabled on both, and run on one.
    for n in 0..2 {
        machines.of(n).type_in("systemctl enable --now worker consumer").unwrap();
        machines.of(n).write("/srv/queue/1", b"one\n").unwrap();
    }
    machines.only("test -s /tmp/worked && test ! -e /srv/queue/1");
    let here = machines.only("test -s /tmp/beats");
    for n in 0..2 {
        let state = text(&machines.of(n).run("systemctl is-active worker consumer").unwrap());
        assert_eq!(state, "active\nactive\n", "where it waits, too");
    }
    // What systemd does with Restart=always.
    let lives = |least: usize| {
        let mut lives = Vec::new();
        let more = || {
            lives = machines.lives();
            lives.len() >= least && lives.last().is_some_and(|life| life.2 - life.1 > 0.3)
        };
        until(&format!("{least} lives of the worker"), TIMEOUT, || machines.logs(), more);
        lives
    };
    assert_eq!(lives(1).len(), 1);
    let gap = |lives: &[(String, f64, f64)]| {
        let [.., before, last] = lives else { panic!("two lives") };
        println!("  {:.2} s without it: {} to {}", last.1 - before.2, before.0, last.0);
    };
    println!("kill -9 of `flip run`, with Restart=always and RestartSec=3");
    machines.of(here).type_in("systemctl kill --kill-who=main --signal KILL worker").unwrap();
    gap(&lives(2));
    println!("systemctl restart worker");
    machines.of(here).type_in("systemctl restart worker").unwrap();
    gap(&lives(3));
    println!("flip drain");
    machines.of(here).type_in("flip drain").unwrap();
    let drained = lives(4);
    gap(&drained);
    assert!(drained[3].0.starts_with(NAMES[1 - here]), "{drained:?}");
    println!("kill -9 of the daemon, which starts again");
    machines.of(1 - here).type_in("systemctl kill --kill-who=main --signal KILL flip").unwrap();
    let back = || machines.of(1 - here).run("flip holds mails").unwrap().status.success();
    until("the daemon is back", TIMEOUT, || machines.logs(), back);
    assert_eq!(lives(4).len(), 4, "the worker goes on");
    machines.of(here).type_in("flip undrain").unwrap();

    // PostgreSQL, whose disk is a folder that has to be mounted.
    let typed = &blocks_of("docs/services.md", "A service and its address")[1];
    for n in 0..2 {
        let one = machines.of(n);
        one.type_in("mkdir -p /srv/db /var/disk && echo '/var/disk /srv/db none bind,noauto' >>/etc/fstab")
            .unwrap();
        one.type_in("rm -rf /etc/postgresql/*; mount /srv/db && pg_createcluster 15 main -d /srv/db/main")
            .unwrap();
        one.type_in(
            "echo \"listen_addresses = '*'\" >>/etc/postgresql/15/main/postgresql.conf; umount /srv/db",
        )
        .unwrap();
        one.type_in(typed).unwrap();
    }
    let answers = format!("ip -o address show to {0} | grep -q . && pg_isready -h {0}", vip(0));
    let begun = Instant::now();
    let here = machines.only(&answers);
    println!("PostgreSQL answers at its address after {:?}", begun.elapsed());
    let mounted = || machines.only("mountpoint -q /srv/db && systemctl is-active postgresql@15-main");
    assert_eq!(mounted(), here, "{}", machines.logs());
    machines.settle();
    let begun = Instant::now();
    machines.of(here).type_in("flip drain && ! mountpoint -q /srv/db && ! pgrep -x postgres").unwrap();
    assert_eq!(machines.only(&answers), 1 - here, "{}", machines.logs());
    println!("and on the next server {:?} after `flip drain`", begun.elapsed());
    machines.of(here).type_in("flip undrain").unwrap();
    machines.settle();
    let holder = machines.only(&answers);
    let begun = Instant::now();
    machines.of(holder).type_in("systemctl stop postgresql").unwrap();
    let moved = || machines.of(1 - holder).run(&answers).unwrap().status.success();
    until("another server with the database", TIMEOUT, || machines.logs(), moved);
    println!("and {:?} after the database ended", begun.elapsed());
    let holder = 1 - holder;
    // The other one gets it back after its failure, because there is no third.
    machines.lab.unplug(holder).unwrap();
    machines.all[holder].take().unwrap().power_off().unwrap();
    let begun = Instant::now();
    assert_eq!(machines.only(&answers), 1 - holder, "{}", machines.logs());
    println!("and {:?} after a server lost its power", begun.elapsed());
    wait_held(&machines.lab, vip(0), TIMEOUT, |hosts| hosts.iter().eq([&(1 - holder)])).unwrap();
}
