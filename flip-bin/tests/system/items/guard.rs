//! The `drop` items of scripts and programs when their daemon stops, dies or hangs.

use std::fs;
use std::path::Path;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::lab::{Lab, Scratch, Who};
use flip_tests::local::Local;
use flip_tests::until::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, flip, started};

/// Gets the action and the server. A file such as `delay-down-a` has the seconds that it takes.
const SERVICE: &str = r#"
cd "$(dirname "$0")" || exit
if [ -e delay-$1-$2 ]; then sleep $(cat delay-$1-$2) & echo $! >sleeper; wait; fi
case $1 in
    alive) touch up-$2 ;;
    down) rm -f up-$2 ;;
    observe) exec test -e up-$2 ;;
esac
printf '%s %s, ' $1 $2 >>calls
"#;

const SCRIPT: &str = "
local function run(_, config) return flip.exec('sh', { config.service, flip.action, flip.node }) == 0 end
return { alive = run, down = run, observe = run }";

/// The servers `a` and `b`, and the arbiter `c`.
struct Cluster {
    local: Local,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// `keys` replace those of the system, and `files` exist from the start.
    fn start(keys: &Value, files: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("service", SERVICE), ("job.lua", SCRIPT)].iter().chain(files) {
            fs::write(dir.path().join(name), text).unwrap();
        }

        let mut system = json!({
            "alive": "job", "down": "job", "isolated": "drop", "timeout": "10m", "failback": "never",
            "config": { "service": dir.path().join("service") }, "data": ["x"],
        });
        system.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        let extra = json!({ "profile": "balanced", "scripts_dir": dir.path(), "cluster": { "system": { "items": system } } });

        let local = started(3, 1, &[], extra.as_object().unwrap().clone());
        Self { local, dir }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn wait_until(&self, what: &str, done: impl FnMut() -> bool) {
        until(what, TIMEOUT, || self.local.log(0), done);
    }

    /// Waits until the item is active on a server, and returns the hooks that have ended by then.
    fn calls_until_on(&self, server: &str) -> String {
        let is_there = |status: &Status| {
            status.items[0]
                .holders
                .iter()
                .any(|holder| holder.server == server && holder.state == ItemState::Active)
        };
        self.local.watch(2).unwrap().until(TIMEOUT, is_there).unwrap();
        self.read("calls")
    }

    fn guard_of_a(&self) -> Option<Pid> {
        let children =
            fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.local.pid(0).ok()?)).ok()?;
        let is_guard =
            |pid: &&str| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"flip-hook-guard\n");
        Pid::from_raw(children.split(' ').find(is_guard)?.parse().ok()?)
    }

    fn kill_guard_of_a(&self) -> Pid {
        self.wait_until("there is a guard", || self.guard_of_a().is_some());
        let guard = self.guard_of_a().unwrap();
        kill_process(guard, Signal::KILL).unwrap();
        guard
    }
}

#[test]
#[ignore = "system"]
fn a_killed_daemon_is_cleaned_up_after_with_the_script_that_it_ran() {
    let mut cluster = Cluster::start(&json!({}), &[]);
    cluster.calls_until_on("a");
    let first = cluster.kill_guard_of_a();
    cluster.wait_until("the guard is replaced", || cluster.guard_of_a().is_some_and(|guard| guard != first));

    fs::write(cluster.dir.path().join("job.lua"), "half an edit").unwrap();
    cluster.local.kill(0).unwrap();
    assert_eq!(cluster.calls_until_on("b"), "alive a, down a, alive b, ");
}

#[test]
#[ignore = "system"]
fn a_daemon_that_hangs_is_killed_with_its_running_hook() {
    let mut cluster = Cluster::start(&json!({}), &[("delay-alive-a", "600")]);
    cluster.wait_until("the hook runs", || !cluster.read("sleeper").is_empty());
    cluster.local.signal(0, Signal::STOP).unwrap();

    assert_eq!(cluster.calls_until_on("b"), "down a, alive b, ");
    assert_eq!(cluster.local.wait(0).unwrap().code(), None);
    assert!(!Path::new("/proc").join(cluster.read("sleeper").trim()).join("exe").exists());
}

#[test]
#[ignore = "system"]
fn a_stop_that_is_longer_than_the_lease_ends_before_the_next_start_with_a_stop_timeout() {
    for signal in [Signal::KILL, Signal::STOP] {
        let mut cluster = Cluster::start(&json!({ "stop_timeout": "8s" }), &[("delay-down-a", "5")]);
        cluster.calls_until_on("a");
        let lease = cluster.local.state_dir().join("a/guard.lease");
        cluster.wait_until("it has a lease", || lease.metadata().is_ok_and(|file| file.len() > 0));

        cluster.local.signal(0, signal).unwrap();
        assert_eq!(cluster.calls_until_on("b"), "alive a, down a, alive b, ", "{signal:?}");
        assert_eq!(cluster.local.wait(0).unwrap().code(), None);
    }
}

#[test]
#[ignore = "system"]
fn an_item_of_programs_is_guarded_from_when_it_becomes_drop() {
    let program = json!(["/bin/sh", "-c", r#"sh $(echo "$1" | cut -d'"' -f4) $FLIP_ACTION $FLIP_NODE"#]);
    let mut cluster = Cluster::start(&json!({ "alive": program, "down": program, "isolated": "keep" }), &[]);
    cluster.calls_until_on("a");
    assert_eq!(cluster.guard_of_a(), None);

    cluster.local.flip(0, &["system", "set", "items", "isolated=drop"]).ok();
    let lease = cluster.local.state_dir().join("a/guard.lease");
    cluster.wait_until("it has a lease", || lease.metadata().is_ok_and(|file| file.len() > 0));

    cluster.local.kill(0).unwrap();
    assert_eq!(cluster.calls_until_on("b"), "alive a, down a, alive b, ");
}

#[test]
#[ignore = "system"]
fn a_late_release_undoes_only_what_observe_finds() {
    for (is_left, calls) in [(true, "alive a, alive b, down a, "), (false, "alive a, alive b, ")] {
        let mut cluster = Cluster::start(&json!({}), &[]);
        cluster.calls_until_on("a");
        cluster.local.signal(0, Signal::STOP).unwrap();
        cluster.kill_guard_of_a();
        cluster.local.kill(0).unwrap();
        cluster.calls_until_on("b");

        if !is_left {
            fs::remove_file(cluster.dir.path().join("up-a")).unwrap();
        }
        let mut release = cluster.local.command_about(0, &["release"]);
        release.arg("--config").arg(cluster.local.config()).run().ok();
        assert_eq!(cluster.read("calls"), calls);
    }
}

#[test]
#[ignore = "system"]
fn a_stop_that_is_longer_than_the_lease_ends_in_order_and_gets_a_warning() {
    let mut cluster = Cluster::start(&json!({}), &[("delay-down-a", "6")]);
    cluster.calls_until_on("a");
    cluster.local.signal(0, Signal::TERM).unwrap();
    assert_eq!(cluster.calls_until_on("b"), "alive a, down a, alive b, ");
    assert!(cluster.local.wait(0).unwrap().success());
    assert!(!cluster.local.log(0).contains("hook failed"), "{}", cluster.local.log(0));

    cluster.local.start(0).unwrap();
    let warns = |status: &Status| status.hints.iter().any(|hint| hint.contains("`down` of x took"));
    cluster.local.watch(2).unwrap().until(TIMEOUT, warns).unwrap();
}

#[test]
#[ignore = "system"]
fn a_stop_that_loses_its_renewals_is_cut_short_and_then_gets_its_time() {
    let mut cluster = Cluster::start(&json!({}), &[("delay-down-a", "6")]);
    cluster.calls_until_on("a");
    cluster.local.signal(0, Signal::TERM).unwrap();
    cluster.wait_until("the hook runs", || !cluster.read("sleeper").is_empty());
    (1..3).for_each(|n| cluster.local.kill(n).unwrap());

    assert!(cluster.local.wait(0).unwrap().success(), "{}", cluster.local.log(0));
    assert!(cluster.local.log(0).contains("lease is expiring"), "{}", cluster.local.log(0));
    assert_eq!(cluster.read("calls"), "alive a, down a, ");
}

#[test]
#[ignore = "system"]
fn a_daemon_that_is_pid_1_says_that_it_has_no_guard() {
    let system = json!({ "alive": "/bin/true", "down": "/bin/true", "isolated": "drop", "data": ["x"] });
    let extra = json!({ "cluster": { "system": { "items": system } } });
    let local = Local::prepare(flip(), 1, 0, &[], extra.as_object().unwrap().clone()).unwrap();

    let lab = Lab::new(1).unwrap();
    let logs = Scratch::new().unwrap();
    let mut daemon = lab.command(Who::Host(0), "unshare").unwrap();
    daemon
        .args(["--pid", "--fork", "--kill-child", "--mount-proc"])
        .arg(flip())
        .args(["--id", "a", "--config"]);
    daemon.arg(local.config()).arg("--state-dir").arg(local.state_dir()).stderr(logs.log("a").unwrap());
    let _daemon = lab.spawn(daemon).unwrap();

    until("the warning", TIMEOUT, || logs.read("a"), || logs.read("a").contains("flip is PID 1"));
}
