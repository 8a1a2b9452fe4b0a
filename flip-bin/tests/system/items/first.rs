//! A service and its address (`first`), with real daemons: what the address needs runs before it,
//! in order, and stops after it, in reverse, all on one server.
//!
//! On each server, a loop starts `flip run db` again and again, as a service manager does. Each
//! command writes a line, with the number of addresses that the server had then.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Process, Who, vip};
use flip_tests::until::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::run::{Outcome, Run};
use crate::support::{TIMEOUT, flip};

/// Writes who does what, and how many of the addresses this server has meanwhile.
const NOTE: &str =
    r#"note() { echo "$SERVER $* $(ip -o address show to "$ADDRESS" | wc -l)" >>"$DIR/lines"; }"#;

struct Servers {
    loops: Vec<Process>,
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl Servers {
    /// Starts three servers. The database is a process that writes all the time.
    fn start(timeout: u64) -> Self {
        let lease = Some(Duration::from_secs(4));
        let spec = ClusterSpec { lease, ..ClusterSpec::new(3, 1, "fast") };
        let mut config = spec.config();
        let system = &mut config["cluster"]["system"]["ip"];
        system["timeout"] = json!(timeout);
        system["cool_down"] = json!(600_000);
        system["data"] = json!([{
            "name": "db",
            "first": [
                {
                    "start": format!("{NOTE}; note mounts; [ $FLIP_TOKEN -gt 0 ]"),
                    "stop": format!("{NOTE}; note unmounts; [ ! -e $DIR/busy-$SERVER ]"),
                },
                {
                    "start": format!("{NOTE}; note starts; [ ! -e $DIR/hangs-$SERVER ] || sleep 1000; \
                        [ ! -e $DIR/broken-$SERVER ] && {{ : >$DIR/runs-$SERVER; setsid sh $DIR/db $SERVER-$(date +%s%N) & }}"),
                    "stop": format!("{NOTE}; note stops; rm -f $DIR/runs-$SERVER"),
                },
            ],
            "ip": vip(0).to_string(),
        }]);
        let mut cluster = Cluster::prepare(spec, flip()).unwrap();
        cluster.set_config(&config).unwrap();
        (0..3).for_each(|n| cluster.restart(n).unwrap());
        let dir = tempfile::tempdir().unwrap();
        let db = r#"while [ -e "$DIR/runs-$SERVER" ]; do
            read up idle </proc/uptime; echo "$1 $up" >>"$DIR/beats"; sleep 0.02; done"#;
        fs::write(dir.path().join("db"), db).unwrap();
        let mut servers = Self { loops: Vec::new(), cluster, dir };
        for n in 0..3 {
            let process = servers.run(n);
            servers.loops.push(process);
        }
        servers
    }

    fn run(&self, n: usize) -> Process {
        let mut sh = self.cluster.lab().command(Who::Host(n), "sh").unwrap();
        let script = r#"while :; do "$FLIP" run --grace 5 --socket "$SOCKET" db; sleep 0.1; done"#;
        sh.args(["-c", script]).env("FLIP", flip()).env("SOCKET", self.cluster.socket(n));
        sh.env("SERVER", name(n)).env("DIR", self.dir.path()).env("ADDRESS", vip(0).to_string());
        let log = fs::File::create(self.path(&name(n))).unwrap();
        sh.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.cluster.lab().spawn(sh).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn lines(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("lines")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits until a server has the address and its database runs, and returns it.
    fn settle(&self, may: impl Fn(usize) -> bool) -> usize {
        let mut found = None;
        let on = |status: &Status| {
            let mut holders = status.items[0].holders.iter().filter(|at| at.state == ItemState::Active);
            let server = &holders.next()?.server;
            (0..3).find(|n| name(*n) == *server).filter(|_| holders.next().is_none())
        };
        let settled = || {
            let all: Vec<_> = (0..3).filter_map(|n| on(&self.cluster.status(n).ok()?)).collect();
            found = all.iter().copied().find(|n| may(*n) && all.iter().filter(|m| *m == n).count() >= 2);
            found.is_some()
        };
        until("a holder that all agree on", TIMEOUT, || self.logs(), settled);
        let found = found.unwrap();
        // It runs in the background of a command that has ended.
        let beats = || self.beats().last().is_some_and(|last| last.starts_with(&name(found)));
        until("the database", TIMEOUT, || self.logs(), beats);
        found
    }

    /// Returns the lives of the database, in order.
    ///
    /// # Panics
    /// When two ran at a time.
    fn beats(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("beats")).unwrap_or_default();
        let mut lives: Vec<String> = Vec::new();
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let (life, _) = line.split_once(' ').unwrap();
            if lives.last().is_none_or(|last| last != life) {
                assert!(!lives.iter().any(|known| known == life), "two at a time\n{}", self.logs());
                lives.push(life.to_owned());
            }
        }
        lives
    }

    fn flip(&self, n: usize, args: &[&str]) -> Outcome {
        let mut flip = Command::new(flip());
        flip.arg(args[0]).arg("--socket").arg(self.cluster.socket(n)).args(&args[1..]).run()
    }

    fn tell(&self, n: usize, args: &[&str]) {
        let out = self.flip(n, args);
        assert!(out.is_ok(), "{args:?}: {}\n{}", out.stderr, self.logs());
    }

    fn logs(&self) -> String {
        let mut text = self.lines().join("\n");
        for n in 0..3 {
            let own = fs::read_to_string(self.path(&name(n))).unwrap_or_default();
            text += &format!("\n--- h{n}\n{own}{}", self.cluster.log(n));
        }
        text
    }

    /// Returns the process of `flip run` on a server.
    fn guard(&self, n: usize) -> Pid {
        let sh = self.loops[n].pid();
        let text = fs::read_to_string(format!("/proc/{sh}/task/{sh}/children")).unwrap();
        Pid::from_raw(text.trim().parse().unwrap()).unwrap()
    }
}

/// The lines of one server that takes the item, and of one that gives it away.
fn comes(n: usize) -> [String; 2] {
    ["mounts", "starts"].map(|what| format!("h{n} {what} 0"))
}

fn goes(n: usize) -> [String; 2] {
    ["stops", "unmounts"].map(|what| format!("h{n} {what} 0"))
}

#[test]
#[ignore = "system"]
fn what_an_address_needs_starts_before_it_and_stops_after_it() {
    let servers = Servers::start(10_000);
    let here = servers.settle(|_| true);
    assert_eq!(servers.lines(), comes(here), "{}", servers.logs());
    let next = (here + 1) % 3;
    let second = servers.flip(here, &["run", "db"]);
    let said = second.stderr;
    assert!(second.code == Some(125) && said.contains("is already running"), "{said}");
    servers.tell(here, &["move", "db", &name(next)]);
    servers.settle(|n| n == next);
    let mut expected = [comes(here), goes(here), comes(next)].concat();
    assert_eq!(servers.lines(), expected, "{}", servers.logs());
    // The next daemon finds all as it was, and starts nothing again.
    let mut servers = servers;
    servers.cluster.restart(next).unwrap();
    servers.settle(|n| n == next);
    assert_eq!(servers.lines(), expected, "{}", servers.logs());
    // A server that is cut off stops in time.
    servers.cluster.lab().cut(next).unwrap();
    let last = servers.settle(|n| n != next);
    expected.extend([goes(next), comes(last)].concat());
    assert_eq!(servers.lines(), expected, "{}", servers.logs());
    assert_eq!(servers.beats().len(), 3);
}

#[test]
#[ignore = "system"]
fn a_command_that_fails_or_hangs_sends_everything_to_another_server() {
    // The commands of an attempt share its timeout. On a busy machine, they may need more than a
    // second to get to the fault.
    for (fault, timeout) in [("broken", 20_000), ("hangs", 3_000)] {
        let servers = Servers::start(timeout);
        let here = servers.settle(|_| true);
        let next = (here + 1) % 3;
        fs::write(servers.path(&format!("{fault}-{}", name(next))), "").unwrap();
        servers.tell(here, &["move", "--no-wait", "db", &name(next)]);
        let tried = || servers.lines().contains(&comes(next)[1]);
        until("an attempt", TIMEOUT, || servers.logs(), tried);
        let last = servers.settle(|n| n != next);
        // Each attempt is undone, three are made, and then all goes elsewhere.
        let attempt = || [comes(next), goes(next)].concat();
        let mut expected = [comes(here), goes(here)].concat();
        expected.extend((0..3).flat_map(|_| attempt()).chain(comes(last)));
        assert_eq!(servers.lines(), expected, "{}", servers.logs());
        let why = servers.flip(next, &["why", "db"]);
        let why = why.stdout;
        let said = if fault == "broken" { "exited with code 1" } else { "timed out after 3s" };
        assert!(why.contains(said), "{why}");
    }
}

/// Somebody is in the folder that is to be unmounted.
#[test]
#[ignore = "system"]
fn what_does_not_stop_is_started_nowhere_else() {
    let servers = Servers::start(10_000);
    let here = servers.settle(|_| true);
    let next = (here + 1) % 3;
    let busy = servers.path(&format!("busy-{}", name(here)));
    fs::write(&busy, "").unwrap();
    servers.tell(here, &["move", "--no-wait", "db", &name(next)]);
    let is_unclean = || servers.cluster.status(next).is_ok_and(|status| status.items[0].unclean_on.is_some());
    until("a warning", TIMEOUT, || servers.logs(), is_unclean);
    let status = servers.cluster.status(here).unwrap();
    let why = status.items[0].failure.as_ref().map_or("", |failure| &failure.error[..]);
    assert!(why.contains("].stop: ") && why.contains("…` exited with code 1"), "{why}\n{}", servers.logs());
    fs::remove_file(&busy).unwrap();
    servers.settle(|n| n == next);
    let lines = servers.lines();
    let (before, after) = lines.split_at(lines.len() - 2);
    assert!(before.last() == Some(&goes(here)[1]) && after == comes(next), "{}", servers.logs());
}

/// The address does not wait for its database where nobody knows whether it lives.
#[test]
#[ignore = "system"]
fn an_address_leaves_when_its_flip_run_is_killed() {
    let servers = Servers::start(10_000);
    let here = servers.settle(|_| true);
    kill_process(servers.guard(here), Signal::KILL).unwrap();
    until("another start", TIMEOUT, || servers.logs(), || servers.lines().len() == 6);
    let next = servers.settle(|_| true);
    // The next `flip run` there undoes what the killed one had started, while the address leaves.
    let undone: Vec<_> = servers.lines()[2..4].iter().map(|line| line[..line.len() - 2].to_owned()).collect();
    assert_eq!(undone, goes(here).map(|line| line[..line.len() - 2].to_owned()), "{}", servers.logs());
    assert_eq!(servers.lines()[4..], comes(next), "{}", servers.logs());
    until("another database", TIMEOUT, || servers.logs(), || servers.beats().len() == 2);
}

/// Nobody has enabled it there, so everything goes to the servers where it waits.
#[test]
#[ignore = "system"]
fn a_server_without_flip_run_does_not_get_the_address() {
    let mut servers = Servers::start(10_000);
    let here = servers.settle(|_| true);
    servers.loops[here].kill().unwrap();
    let next = servers.settle(|n| n != here);
    let unfit = || {
        let why = servers.flip(here, &["why", "db"]);
        why.stdout.contains("systemctl enable --now flip-run@db")
    };
    until("a reason with its remedy", TIMEOUT, || servers.logs(), unfit);
    assert_eq!(servers.settle(|_| true), next, "it does not go home");
}
