//! `flip run` with real daemons and real leases: whatever happens to flip, a job runs on one server
//! at most.
//!
//! On each server, a loop starts `flip run` again and again, as a service manager does. The job
//! ignores every signal that it can, and consists of processes that run away from each other. All
//! write to one file, so the order of its lines shows whether two servers had the job.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use flip_core::config::IsolationPolicy;
use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_systems::internal::clock;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Process, Who, host_ip, vip};
use flip_tests::until::until;
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::run::{Outcome, Run};
use crate::support::{FLIP, TIMEOUT, flip};

/// One process stays, one has a session of its own, one is forked twice, and one hops from process
/// to process. Each line has the life of the job and the time since the boot.
const JOB: &str = r#"
trap '' TERM HUP INT QUIT USR1 USR2
exec 3>>"$LINES"
beat() { while :; do read up idle </proc/uptime; echo "$1 $up" >&3; sleep 0.02; done; }
hop() { read up idle </proc/uptime; echo "$1 $up" >&3; sleep 0.02; hop "$1" & }
case "$1" in
    beat) beat "$2" ;;
    *)
        life="$SERVER-$(date +%s%N)"
        echo "$FLIP_TOKEN" >>"$LINES.tokens"
        setsid sh "$0" beat "$life" &
        (beat "$life" &)
        hop "$life"
        beat "$life"
        ;;
esac
"#;

/// Where `flip run` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Host,
    /// A container without CAP_SYS_ADMIN, whose first process it is.
    Container,
}

impl Place {
    /// Returns what a shell writes before the command.
    const fn wrap(self) -> &'static str {
        match self {
            Self::Host => "",
            Self::Container => "unshare --pid --fork --kill-child setpriv --bounding-set=-sys_admin",
        }
    }
}

/// Servers that all want to run the job.
struct Workers {
    place: Place,
    item: String,
    loops: Vec<Process>,
    cluster: Cluster,
    dir: tempfile::TempDir,
}

/// The time for which one start of the job ran, in seconds since the boot.
#[derive(Clone, Debug)]
struct Life {
    server: usize,
    first: f64,
    last: f64,
}

/// Returns a config whose only system is `run`, with these items.
fn config(spec: &ClusterSpec, items: &Value) -> Value {
    let mut config = spec.config();
    config["cluster"]["system"] = json!({ "run": { "data": items } });
    for server in config["servers"].as_object_mut().unwrap().values_mut() {
        server["systems"] = json!(["run"]);
    }
    config
}

/// A fault on the server that runs the job.
#[derive(Clone, Copy, Debug)]
enum Fault {
    KillDaemon,
    StopDaemon,
    Cut,
    KillRun,
    StopRun,
    Drain,
    Move,
}

impl Fault {
    const ALL: [(&'static str, Self); 7] = [
        ("`kill -9` of the daemon", Self::KillDaemon),
        ("`kill -STOP` of the daemon", Self::StopDaemon),
        ("its network is cut", Self::Cut),
        ("`kill -9` of `flip run`, which starts again", Self::KillRun),
        ("`kill -STOP` of `flip run`, which starts again", Self::StopRun),
        ("`flip drain`", Self::Drain),
        ("`flip move`", Self::Move),
    ];
}

impl Workers {
    /// Starts three servers, and waits until the job runs.
    fn start(lease: u64) -> Self {
        Self::start_in(Place::Host, lease)
    }

    fn start_in(place: Place, lease: u64) -> Self {
        let lease = Some(Duration::from_secs(lease));
        let spec = ClusterSpec { lease, ..ClusterSpec::new(3, 0, "fast") };
        let config = config(&spec, &json!(["job"]));
        Self::with(place, spec, &config, "job")
    }

    /// The same for a job that belongs to this item.
    fn with(place: Place, spec: ClusterSpec, config: &Value, item: &str) -> Self {
        let mut cluster = Cluster::prepare(spec, flip()).unwrap();
        cluster.set_config(config).unwrap();
        (0..3).for_each(|n| cluster.restart(n).unwrap());
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("job"), JOB).unwrap();
        let mut workers = Self { place, item: item.to_owned(), loops: Vec::new(), cluster, dir };
        for n in 0..3 {
            let mut sh = workers.cluster.lab().command(Who::Host(n), "sh").unwrap();
            let script = r#"while :; do $WRAP "$FLIP" run --grace 1 --socket "$SOCKET" "$ITEM" -- sh "$JOB"; sleep 0.1; done"#;
            sh.args(["-c", script])
                .env("WRAP", place.wrap())
                .env("FLIP", flip())
                .env("SOCKET", workers.cluster.socket(n))
                .env("ITEM", item);
            sh.env("JOB", workers.path("job")).env("LINES", workers.path("lines")).env("SERVER", name(n));
            let log = fs::File::create(workers.path(&name(n))).unwrap();
            sh.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
            workers.loops.push(workers.cluster.lab().spawn(sh).unwrap());
        }
        workers.settle();
        workers
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the lives of the job in their order.
    ///
    /// # Panics
    /// When a life is interrupted by another one: two ran at a time.
    fn lives(&self) -> Vec<Life> {
        let mut lives: Vec<(String, Life)> = Vec::new();
        let text = fs::read_to_string(self.path("lines")).unwrap_or_default();
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let (id, time) = line.split_once(' ').unwrap();
            let time = time.parse().unwrap();
            match lives.last_mut() {
                Some((last, life)) if last == id => life.last = time,
                _ => {
                    let server = id.strip_prefix('h').and_then(|id| id.split('-').next()).unwrap();
                    let server = server.parse().unwrap();
                    lives.push((id.to_owned(), Life { server, first: time, last: time }));
                }
            }
        }
        let ids: BTreeSet<_> = lives.iter().map(|(id, _)| id).collect();
        assert_eq!(ids.len(), lives.len(), "two at a time: {lives:?}\n{}", self.logs());
        lives.into_iter().map(|(_, life)| life).collect()
    }

    /// Returns the fencing token of each life.
    fn tokens(&self) -> Vec<u64> {
        let text = fs::read_to_string(self.path("lines.tokens")).unwrap();
        text.lines().map(|token| token.parse().unwrap()).collect()
    }

    /// Waits until all is well and the job runs. Returns its server.
    fn settle(&self) -> usize {
        self.cluster.wait_healthy(TIMEOUT).unwrap();
        let status = self.cluster.status(0).unwrap();
        let holder = status.items[0].holders[0].server.clone();
        let runs = || self.lives().last().is_some_and(|life| name(life.server) == holder);
        until(&format!("the job on {holder}"), TIMEOUT, || self.logs(), runs);
        self.lives().last().unwrap().server
    }

    /// Lets something happen to the server that runs the job, and waits for the next life of the
    /// job. Returns the time without it, in seconds.
    fn strike(&mut self, fault: Fault) -> f64 {
        let (here, lives) = (self.settle(), self.lives().len());
        let (own, next) = (name(here), name((here + 1) % 3));
        match fault {
            Fault::KillDaemon => self.cluster.kill(here).unwrap(),
            Fault::StopDaemon => self.cluster.stop(here).unwrap(),
            Fault::Cut => self.cluster.lab().cut(here).unwrap(),
            Fault::KillRun => kill_process(self.guard(here), Signal::KILL).unwrap(),
            // Nobody thaws it: the fuse is in the kernel.
            Fault::StopRun => kill_process(self.guard(here), Signal::STOP).unwrap(),
            Fault::Drain => self.tell(&["drain", &own]),
            Fault::Move => self.tell(&["move", &self.item, &next]),
        }
        let found = self.next_life(lives);
        let stays = matches!(fault, Fault::KillRun | Fault::StopRun);
        assert_eq!(found[lives].server == here, stays, "{fault:?}: {found:?}");
        match fault {
            Fault::KillDaemon => self.cluster.restart(here).unwrap(),
            Fault::StopDaemon => self.cluster.cont(here).unwrap(),
            Fault::Cut => self.cluster.lab().heal().unwrap(),
            Fault::Drain => self.tell(&["undrain", &own]),
            Fault::KillRun | Fault::StopRun | Fault::Move => {}
        }
        found[lives].first - found[lives - 1].last
    }

    /// Waits for more than `lives` lives, and until the last one would have met one that goes on.
    fn next_life(&self, lives: usize) -> Vec<Life> {
        let is_alone = |found: &[Life]| found.last().is_some_and(|life| life.last - life.first > 0.3);
        let mut found = Vec::new();
        until(
            "another life of the job",
            TIMEOUT,
            || self.logs(),
            || {
                found = self.lives();
                found.len() > lives && is_alone(&found)
            },
        );
        found
    }

    fn logs(&self) -> String {
        (0..3)
            .map(|n| {
                let own = fs::read_to_string(self.path(&name(n))).unwrap_or_default();
                format!("--- h{n}\n{own}{}", self.cluster.log(n))
            })
            .collect()
    }

    /// Returns the process of `flip run` on a server.
    fn guard(&self, n: usize) -> Pid {
        let child = |of: i32| {
            let text = fs::read_to_string(format!("/proc/{of}/task/{of}/children")).unwrap();
            text.trim().parse::<i32>().unwrap()
        };
        let own = child(self.loops[n].pid().try_into().unwrap());
        Pid::from_raw(if self.place == Place::Host { own } else { child(own) }).unwrap()
    }

    fn tell(&self, args: &[&str]) {
        self.flip(1, args).ok();
    }

    fn flip(&self, n: usize, args: &[&str]) -> Outcome {
        let socket = self.cluster.socket(n);
        let mut flip = Command::new(flip());
        flip.arg(args[0]).arg("--socket").arg(socket).args(&args[1..]).run()
    }
}

/// Lets one fault after the other happen.
fn strikes(faults: &[Fault]) {
    let mut workers = Workers::start(3);
    for fault in faults {
        workers.strike(*fault);
    }
}

#[test]
#[ignore = "system"]
fn a_job_ends_before_another_server_begins_whatever_stops_the_daemon() {
    strikes(&[Fault::StopDaemon, Fault::KillDaemon]);
}

#[test]
#[ignore = "system"]
fn the_token_of_a_job_grows_through_a_kill() {
    let mut workers = Workers::start(3);
    workers.strike(Fault::KillDaemon);
    workers.strike(Fault::Drain);
    let tokens = workers.tokens();
    assert!(tokens.len() >= 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

/// Its `flip run` is frozen until the next daemon has given its own token to another command.
#[test]
#[ignore = "system"]
fn a_job_does_not_go_on_with_the_token_of_an_earlier_lease() {
    let mut workers = Workers::start(8);
    let here = workers.settle();
    let guard = workers.guard(here);
    kill_process(guard, Signal::STOP).unwrap();
    workers.cluster.restart(here).unwrap();
    workers.cluster.wait_for(here, TIMEOUT, |_| true).unwrap();
    let other = workers.flip(here, &["run", "job", "--", "printenv", "FLIP_TOKEN"]);
    let token: u64 = other.stdout.trim().parse().unwrap();
    kill_process(guard, Signal::CONT).unwrap();
    assert_eq!(workers.next_life(1)[1].server, here);
    assert!(matches!(workers.tokens()[..], [old, new] if old < new && new == token), "{}", workers.logs());
    assert!(workers.logs().contains("the item has a new fencing token"), "{}", workers.logs());
}

/// The next daemon knows nothing of this job, because its `flip run` is frozen. It takes the item,
/// and is asked at once to move it.
#[test]
#[ignore = "system"]
fn a_new_daemon_does_not_give_away_what_a_job_of_the_last_one_uses() {
    let mut workers = Workers::start(4);
    let here = workers.settle();
    kill_process(workers.guard(here), Signal::STOP).unwrap();
    workers.cluster.restart(here).unwrap();
    let own = name(here);
    let has = |status: &Status| {
        status.items[0].holders.iter().any(|at| at.server == own && at.state == ItemState::Active)
    };
    workers.cluster.wait_for(here, TIMEOUT, has).unwrap();
    let next = (here + 1) % 3;
    workers.tell(&["move", "job", &name(next)]);
    assert_eq!(workers.next_life(1)[1].server, next);
}

#[test]
#[ignore = "system"]
fn a_job_ends_before_another_server_begins_when_its_network_is_cut() {
    strikes(&[Fault::Cut]);
}

#[test]
#[ignore = "system"]
fn a_job_ends_with_flip_run_and_before_a_planned_move() {
    strikes(&[Fault::KillRun, Fault::StopRun, Fault::Move, Fault::Drain]);
}

/// The address leaves when its command is gone, and not before.
#[test]
#[ignore = "system"]
fn a_job_may_belong_to_an_address() {
    let (lease, isolated) = (Some(Duration::from_secs(3)), Some(IsolationPolicy::Drop));
    let spec = ClusterSpec { lease, isolated, ..ClusterSpec::new(3, 1, "fast") };
    let config = spec.config();
    let mut workers = Workers::with(Place::Host, spec, &config, &vip(0).to_string());
    workers.strike(Fault::Move);
}

/// There it cannot make a namespace, and its own end is that of the container.
#[test]
#[ignore = "system"]
fn a_job_in_a_container_without_rights_ends_before_another_server_begins() {
    let mut workers = Workers::start_in(Place::Container, 3);
    for fault in [Fault::KillDaemon, Fault::Cut, Fault::KillRun, Fault::Move] {
        workers.strike(fault);
    }
}

/// It cannot hear that it has to end, and the item waits for its fuse.
#[test]
#[ignore = "system"]
fn a_planned_move_waits_for_a_frozen_flip_run() {
    let mut workers = Workers::start(3);
    let here = workers.settle();
    let elsewhere = workers.flip((here + 1) % 3, &["run", "--no-wait", "job", "--", "false"]);
    assert!(elsewhere.is_ok() && elsewhere.stderr.is_empty(), "a timer is no failure: {elsewhere:?}");
    let began = clock::now();
    kill_process(workers.guard(here), Signal::STOP).unwrap();
    workers.strike(Fault::Move);
    assert!(clock::now().since(began) < Duration::from_secs(8), "the grace and a lease\n{}", workers.logs());
}

/// A service manager starts the daemon again, and it finds its item before the lease is over.
#[test]
#[ignore = "system"]
fn a_job_outlives_a_crash_of_the_daemon() {
    // The job is asked to end after two thirds of the lease, and a busy machine starts a daemon
    // slowly.
    const LEASE: u64 = 6;
    let mut workers = Workers::start(LEASE);
    let here = workers.settle();
    let killed = clock::now().as_nanos() as f64 / 1e9;
    workers.cluster.restart(here).unwrap();
    let over = killed + LEASE as f64 + 0.1;
    let goes_on = || workers.lives().last().is_some_and(|life| life.last > over);
    until("a life beyond the lease", TIMEOUT, || workers.logs(), goes_on);
    assert_eq!(workers.lives().len(), 1, "{}", workers.logs());
    let other = workers.flip(here, &["run", "job", "--", "printenv", "FLIP_TOKEN"]);
    assert_eq!(other.stdout, format!("{}\n", workers.tokens()[0]));
}

/// The address has a check that only its program passes.
#[test]
#[ignore = "system"]
fn an_address_follows_its_program() {
    const SERVICE: &str = "use IO::Socket::INET; $door = IO::Socket::INET->new(Listen => 9, LocalPort => 5432, \
                           ReuseAddr => 1) or die; while ($guest = $door->accept) { close $guest }";
    let spec = ClusterSpec { lease: Some(Duration::from_secs(3)), ..ClusterSpec::new(3, 1, "fast") };
    let mut config = spec.config();
    let check = json!({ "type": "tcp", "port": 5432, "interval": 500, "fall": 1 });
    config["cluster"]["system"]["ip"]["checks"] = json!([check]);
    config["cluster"]["system"]["run"] = json!({ "data": ["db"] });
    // Both begin on the first server.
    config["spread_systems"] = json!(false);
    for server in config["servers"].as_object_mut().unwrap().values_mut() {
        server["systems"] = json!(["ip", "run"]);
    }
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    let run = |n| {
        let mut flip = cluster.lab().command(Who::Host(n), flip()).unwrap();
        flip.args(["run", "--socket"]).arg(cluster.socket(n)).args(["db", "--", "perl", "-e", SERVICE]);
        flip.stderr(Stdio::null());
        cluster.lab().spawn(flip).unwrap()
    };
    let _services: Vec<_> = (0..3).map(run).collect();
    let both_on = |server: &'static str| {
        move |status: &Status| {
            status.items.iter().all(|item| {
                item.holders.iter().any(|at| at.server == server && at.state == ItemState::Active)
            })
        }
    };
    cluster.wait_for(0, TIMEOUT, both_on("h0")).unwrap();
    let mut flip = Command::new(flip());
    flip.args(["move", "--socket"]).arg(cluster.socket(0)).args(["db", "h1"]).run().ok();
    cluster.wait_for(0, TIMEOUT, both_on("h1")).unwrap();
}

/// Prints how long a job runs nowhere, by fault. FLIP_ROUNDS says how often each fault happens.
#[test]
#[ignore = "measures for minutes"]
fn figures() {
    let rounds = std::env::var("FLIP_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    for place in [Place::Host, Place::Container] {
        println!("\n{place:?}:\n");
        figures_of(place, rounds);
    }
}

fn figures_of(place: Place, rounds: usize) {
    let mut gaps: BTreeMap<usize, Vec<f64>> = BTreeMap::new();
    for _ in 0..rounds {
        // A server that crashed several times gets no items for a while, so each round has new
        // ones.
        let mut workers = Workers::start_in(place, 4);
        for (at, (_, fault)) in Fault::ALL.iter().enumerate().rev() {
            // The kernel does not let a timer kill the first process of a container.
            if place == Place::Host || !matches!(fault, Fault::StopRun) {
                gaps.entry(at).or_default().push(workers.strike(*fault));
            }
        }
        workers.settle();
    }
    println!("| fault | rounds | on two servers | without the job: median | least | most |");
    for (at, mut gaps) in gaps {
        gaps.sort_by(f64::total_cmp);
        let [least, median, most] = [gaps[0], gaps[gaps.len() / 2], gaps[gaps.len() - 1]];
        let (what, _) = Fault::ALL[at];
        println!("| {what} | {} | 0 | {median:.2} s | {least:.2} s | {most:.2} s |", gaps.len());
    }
}

/// Runs a program with arguments in the lab's only host, and returns its output and exit code.
fn output(cluster: &Cluster, line: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(line[0]);
    command.args(&line[1..]).env("SOCKET", cluster.socket(0)).env("FLIP", flip()).stdin(Stdio::null());
    let out = command.run();
    (out.code, out.text().trim_end().to_owned())
}

#[test]
#[ignore = "system"]
fn a_command_is_as_it_would_be_without_flip() {
    let spec = ClusterSpec { lease: Some(Duration::from_secs(3)), ..ClusterSpec::new(1, 0, "fast") };
    let mut config = config(&spec, &json!(["job", { "name": "free", "isolated": "keep" }]));
    // Many commands fail here. Each third would make the item leave, and stop the next command.
    config["cluster"]["system"]["run"]["fall"] = json!(1000);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    cluster.restart(0).unwrap();
    cluster.wait_settled(TIMEOUT).unwrap();
    let socket = cluster.socket(0);
    let socket = socket.to_str().unwrap();
    let run = |item: &str, options: &[&str], command: &[&str]| {
        let line = [&[FLIP, "run", "--socket", socket], options, &[item, "--"], command].concat();
        output(&cluster, &line)
    };
    let inherits =
        ["env", "FLIP_TOKEN=1", FLIP, "run", "--socket", socket, "free", "--", "printenv", "FLIP_TOKEN"];
    assert_eq!(output(&cluster, &inherits), (Some(1), String::new()), "no lease, no token");
    for item in ["job", "free", "run/job"] {
        assert_eq!(
            run(item, &[], &["sh", "-c", "echo here; exit 7"]),
            (Some(7), "here".to_owned()),
            "{item}"
        );
    }
    // `nginx -s reload` and the like signal a process outside.
    let signals = format!("kill -0 {}", std::process::id());
    let reaches = |item| run(item, &["--no-wait"], &["sh", "-c", &signals]).0;
    assert_eq!((reaches("free"), reaches("job")), (Some(0), Some(1)), "only without a lease");
    // What stays in the background would keep the output open.
    assert_eq!(run("job", &[], &["sh", "-c", "setsid sleep 1000 & kill -9 $$"]).0, Some(128 + 9));
    assert_eq!(run("job", &[], &["/no/such/program"]).0, Some(127));
    assert_eq!(run("job", &[], &["/dev"]).0, Some(126));
    let (code, text) = run("jbo", &[], &["true"]);
    assert!(code == Some(125) && text.contains("there is no item jbo"), "{text}");
    let who = run("job", &["--user", "nobody"], &["sh", "-c", "echo $(id -un) $USER; id -G"]);
    assert_eq!(who, (Some(0), "nobody nobody\n65534".to_owned()));
    // Signals have their ordinary effect: none is blocked or ignored.
    let signals = ["grep", "-E", "SigBlk|SigIgn", "/proc/self/status"];
    assert_eq!(run("job", &[], &signals), output(&cluster, &signals));
    let (code, text) = run("job", &["--user", "no.such.user"], &["true"]);
    assert!(code == Some(125) && text.contains("no.such.user"), "{text}");

    // Its number is the same inside and outside, and signals reach it.
    let mut command = cluster.lab().command(Who::Host(0), flip()).unwrap();
    let script = "trap 'exit 9' TERM; echo $$ $WATCHDOG_PID; while :; do sleep 0.02; done";
    command.args(["run", "--socket", socket, "job", "--", "sh", "-c", script]);
    command.env("WATCHDOG_PID", "1").stdout(Stdio::piped());
    let mut guard = cluster.lab().spawn(command).unwrap();
    let mut numbers = String::new();
    BufReader::new(guard.child().stdout.take().unwrap()).read_line(&mut numbers).unwrap();
    let (number, watched) = numbers.trim_end().split_once(' ').unwrap();
    assert_eq!(number, watched, "a service manager asks for signs of life of the command");
    let outside = fs::read_to_string(format!("/proc/{number}/cmdline")).unwrap();
    assert!(outside.contains("trap 'exit 9'"), "{outside}");
    assert_eq!(cluster.status(0).unwrap().items[0].commands, 1);
    guard.signal(Signal::TERM).unwrap();
    assert_eq!(guard.wait(TIMEOUT).unwrap().code(), Some(9));

    // Without the right to make a namespace.
    let without = ["setpriv", "--bounding-set=-sys_admin"];
    let job = [FLIP, "run", "--socket", socket, "job", "--", "sh", "-c", "echo $PPID; sleep 1000 & exit 5"];
    let (code, text) = output(&cluster, &[&without[..], &job].concat());
    assert!(code == Some(125) && text.contains("RestrictNamespaces="), "{text}");
    let container = ["unshare", "--pid", "--fork", "--kill-child"];
    let (code, text) = output(&cluster, &[&container[..], &without, &job].concat());
    assert_eq!((code, text.as_str()), (Some(5), "1"), "it is the first process of a container");
}

#[test]
#[ignore = "system"]
fn a_unit_is_ready_where_its_command_waits() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut command = Command::new(flip());
    command.args(["run", "--socket", "/no/such/socket", "job", "--", "true"]);
    command.env("NOTIFY_SOCKET", &path).stderr(Stdio::piped());
    let mut waits = command.spawn().unwrap();
    let mut message = [0; 512];
    let length = manager.recv(&mut message).unwrap();
    let message = String::from_utf8_lossy(&message[..length]).into_owned();
    assert!(message.contains("READY=1") && message.contains("STATUS=waiting for the daemon"), "{message}");
    kill_process(Pid::from_child(&waits), Signal::TERM).unwrap();
    assert_eq!(waits.wait().unwrap().code(), Some(128 + 15));
}

/// A cgroup for one `flip run`, as each unit of systemd has one.
struct Group(PathBuf);

impl Group {
    fn new() -> Self {
        let mounts = fs::read_to_string("/proc/mounts").unwrap();
        let mount =
            mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>()).find(|at| at[2] == "cgroup2");
        let mount = mount.expect("a cgroup2 file system, as systemd mounts it")[1];
        let group = Path::new(mount).join(format!("flip-test-{}", std::process::id()));
        fs::create_dir(&group).unwrap();
        Self(group)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // Its processes have just been killed, and leave it one by one.
        let emptied = || fs::remove_dir(&self.0).is_ok();
        until("an empty cgroup", TIMEOUT, String::new, emptied);
    }
}

/// Killing is not enough for what waits in a socket: the kernel sends it long after.
#[test]
#[ignore = "system"]
fn nothing_leaves_the_sockets_of_a_job_after_its_lease() {
    let group = Group::new();
    let spec = ClusterSpec { lease: Some(Duration::from_secs(3)), ..ClusterSpec::new(3, 0, "fast") };
    let mut cluster = Cluster::prepare(spec.clone(), flip()).unwrap();
    cluster.set_config(&config(&spec, &json!(["job"]))).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_settled(TIMEOUT).unwrap();
    let address = SocketAddr::new(host_ip(Who::Client).into(), 7007);
    let listener = cluster.lab().enter(Who::Client, || TcpListener::bind(address)).unwrap().unwrap();
    let mut sh = cluster.lab().command(Who::Host(0), "sh").unwrap();
    let script = r#"echo $$ >"$GROUP/cgroup.procs"
        exec "$FLIP" run --socket "$SOCKET" job -- bash -c "exec cat /dev/zero >/dev/tcp/$PEER/7007""#;
    sh.args(["-c", script]).env("FLIP", flip()).env("SOCKET", cluster.socket(0)).env("GROUP", &group.0);
    sh.env("PEER", address.ip().to_string()).stderr(Stdio::null());
    let mut job = cluster.lab().spawn(sh).unwrap();
    let (mut peer, _) = listener.accept().unwrap();
    // It reads nothing until the lease is over, so the job's socket is full.
    let waits = || ioctl_fionread(&peer).unwrap();
    let mut before = 0;
    until("a full socket", TIMEOUT, String::new, || {
        let now = waits();
        now > 0 && std::mem::replace(&mut before, now) == now
    });
    cluster.kill(0).unwrap();
    job.wait(TIMEOUT).unwrap();
    let moved = |status: &Status| {
        status.items[0].holders.iter().any(|at| at.server != "h0" && at.state == ItemState::Active)
    };
    cluster.wait_for(1, TIMEOUT, moved).unwrap();
    let arrived = waits();
    peer.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let (mut read, mut chunk) = (0, vec![0; 1 << 20]);
    while let Ok(length @ 1..) = peer.read(&mut chunk) {
        read += length as u64;
    }
    assert!(read - arrived < 64 * 1024, "{} bytes came after the lease", read - arrived);
}
