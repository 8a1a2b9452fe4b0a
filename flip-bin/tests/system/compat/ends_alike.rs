//! Situations that end alike with a release and with this version, except as [`INTENDED`] says.

use crate::support::run::Run;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Who, host_ip, vip};
use flip_tests::local::KEY;
use flip_tests::until::until_ok;
use serde_json::{Value, json};

use super::{TIMEOUT, flip, released};

/// Every intended difference: the situation, a release, and how it ends with that release. Each is
/// also under "What you may notice" in CHANGELOG.md.
const INTENDED: [(&str, &str, &str); 5] = [
    ("the word master in a check", "a547dcd", "on h1"),
    ("an active/standby check", "a547dcd", "on h0, flip status ends with 1"),
    ("the program of a check is removed", "a7e94e9", "nowhere"),
    ("a standby with a notify program", "a7e94e9", "other words: []"),
    ("joining without an answer", "a7e94e9", "ends with 1"),
];

/// How long an outcome must last to count as the end: many rounds of checks, and of `mature`.
const STEADY: Duration = Duration::from_secs(3);

/// One program in a situation, and how that must end.
struct Play<'a> {
    program: &'a Path,
    end: &'a str,
}

/// Plays a situation with both programs. With this version it ends as `end` says.
fn compare(situation: &str, end: &str, play: fn(&Play)) {
    let release = std::env::var("FLIP_RELEASE").expect("scripts/dev/compat sets it");
    let intended = INTENDED.iter().find(|row| (row.0, row.1) == (situation, &release));
    let then = Play { program: &released(), end: intended.map_or(end, |row| row.2) };
    thread::scope(|scope| {
        thread::Builder::new().name(release.clone()).spawn_scoped(scope, || play(&then)).unwrap();
        play(&Play { program: flip(), end });
    });
}

impl Play<'_> {
    /// Starts h0, h1 and an arbiter, and waits until their one address is on h0. `item` and `system`
    /// have more keys for these.
    fn start(&self, mut item: Value, system: &Value) -> Cluster {
        let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 1, "balanced") };
        let mut config = spec.config();
        // No server dies here, so a busy machine must not look like that.
        (config["ping_timeout"], config["mature"]) = (json!(5000), json!(500));
        (item["ip"], item["prefer"]) = (json!(vip(0)), json!("h0"));
        let ip = &mut config["cluster"]["system"]["ip"];
        ip["data"] = json!([item]);
        ip.as_object_mut().unwrap().extend(system.as_object().unwrap().clone());
        let mut cluster = Cluster::prepare(spec, self.program).unwrap();
        cluster.set_config(&config).unwrap();
        // Without h1, the address begins on h0 whatever its failback is.
        [0, 2].into_iter().for_each(|n| cluster.restart(n).unwrap());
        self.reaches("on h0", Duration::ZERO, || place(&cluster));
        cluster.restart(1).unwrap();
        cluster.wait_all(&[0, 1, 2], TIMEOUT, |all| all.values().all(|status| status.live == 3)).unwrap();
        cluster
    }

    /// Waits until `observe` has returned `outcome` for so long.
    fn reaches(&self, outcome: &str, steady: Duration, mut observe: impl FnMut() -> String) {
        let mut since = None;
        until_ok(&format!("{} with {}", outcome, self.program.display()), TIMEOUT, || {
            let seen = observe();
            since = (seen == outcome).then(|| since.unwrap_or_else(Instant::now));
            if since.is_some_and(|since| since.elapsed() >= steady) { Ok(()) } else { Err(seen) }
        });
    }

    fn ends(&self, observe: impl FnMut() -> String) {
        self.reaches(self.end, STEADY, observe);
    }

    /// Runs a command line against h0, and returns its exit code.
    fn run(&self, cluster: &Cluster, line: &str) -> i32 {
        let mut command = Command::new(self.program);
        command.args(line.split(' ')).arg("--socket").arg(cluster.socket(0));
        command.run().code.unwrap()
    }

    /// Stops h0 until h1 has the address, and starts it again.
    fn restart_home(&self, cluster: &mut Cluster) {
        cluster.term(0).unwrap();
        cluster.wait_exit(0, TIMEOUT).unwrap();
        self.reaches("on h1", Duration::ZERO, || place(cluster));
        cluster.restart(0).unwrap();
        cluster.wait_healthy(TIMEOUT).unwrap();
    }
}

/// Says which kernels have the address.
fn place(cluster: &Cluster) -> String {
    let hosts: Vec<_> = cluster.real_holders(vip(0)).unwrap().into_iter().map(name).collect();
    if hosts.is_empty() { "nowhere".to_owned() } else { format!("on {}", hosts.join(" and ")) }
}

/// Returns the keys of an item with an `exec` check.
fn checked_by(command: impl AsRef<Path>, args: &[&str]) -> Value {
    json!({"checks": [{"type": "exec", "command": command.as_ref(), "args": args, "interval": 200}]})
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn the_word_master_in_a_check_does_not_keep_an_address_from_failing_back() {
    compare("the word master in a check", "on h0", |play| {
        // As in `pgrep -x master`, the usual check of Postfix.
        let mut cluster = play.start(checked_by("/bin/true", &["-x", "master"]), &json!({}));
        play.restart_home(&mut cluster);
        play.ends(|| place(&cluster));
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn an_address_without_failback_stays_after_a_restart() {
    compare("failback is never", "on h1", |play| {
        let mut cluster = play.start(json!({"failback": "never"}), &json!({}));
        play.restart_home(&mut cluster);
        play.ends(|| place(&cluster));
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_cluster_is_healthy_where_only_one_server_ever_passes_a_check() {
    compare("an active/standby check", "on h0, flip status ends with 0", |play| {
        let cluster = play.start(checked_by("/bin/sh", &["-c", "test $FLIP_NODE = h0"]), &json!({}));
        play.ends(|| format!("{}, flip status ends with {}", place(&cluster), play.run(&cluster, "status")));
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn an_address_leaves_a_server_whose_check_fails() {
    compare("a check fails", "on h1", |play| {
        let dir = tempfile::tempdir().unwrap();
        let test = format!("test ! -e {}/$FLIP_NODE", dir.path().display());
        let cluster = play.start(checked_by("/bin/sh", &["-c", &test]), &json!({}));
        fs::write(dir.path().join("h0"), "").unwrap();
        play.ends(|| place(&cluster));
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn an_address_stays_where_the_program_of_its_check_is_removed() {
    compare("the program of a check is removed", "on h0", |play| {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("true");
        std::os::unix::fs::symlink("/bin/true", &program).unwrap();
        let cluster = play.start(checked_by(&program, &[]), &json!({}));
        fs::remove_file(program).unwrap();
        play.ends(|| place(&cluster));
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_notify_program_hears_the_words_that_it_knows() {
    compare("a standby with a notify program", r#"other words: ["standby"]"#, |play| {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("words");
        let notify = json!(["/bin/sh", "-c", format!("echo $1 >> {}", log.display()), "notify"]);
        let _cluster = play.start(json!({}), &json!({ "notify": notify }));
        play.ends(|| {
            let log = fs::read_to_string(&log).unwrap_or_default();
            let mut words: BTreeSet<_> = log.lines().collect();
            if !words.remove("acquired") {
                return "it was not told of the address".to_owned();
            }
            format!("other words: {:?}", Vec::from_iter(words))
        });
    });
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn commands_move_an_address_and_end_with_the_same_codes() {
    compare("commands of an operator", "on h0", |play| {
        let cluster = play.start(json!({}), &json!({}));
        cluster.wait_healthy(TIMEOUT).unwrap();
        for (line, code, then) in [
            ("why 192.0.2.1", 1, "on h0"),
            ("status --no-such-flag", 2, "on h0"),
            ("drain", 0, "on h1"),
            ("undrain", 0, "on h0"),
            ("freeze", 0, "on h0"),
            ("unfreeze", 0, "on h0"),
        ] {
            assert_eq!(play.run(&cluster, line), code, "{} {line}", play.program.display());
            play.reaches(then, Duration::ZERO, || place(&cluster));
        }
        play.ends(|| place(&cluster));
    });
}

/// This takes over a minute, so it is played only against releases that differ.
#[test]
#[ignore = "scripts/dev/compat runs it"]
fn joining_goes_on_after_a_minute_unlike_before_a547dcd() {
    compare("joining without an answer", "goes on", |play| {
        let mut cluster = Cluster::prepare(ClusterSpec::new(1, 1, "balanced"), play.program).unwrap();
        let ip = host_ip(Who::Host(0));
        let config = json!({"id": "h0", "key": KEY, "bind": ip, "join": [format!("{ip}:2999")]});
        cluster.set_config(&config).unwrap();
        cluster.restart(0).unwrap();
        let end = match cluster.wait_exit(0, Duration::from_secs(75)) {
            Ok(exit) => format!("ends with {}", exit.code().unwrap()),
            Err(_) => "goes on".to_owned(),
        };
        assert_eq!(end, play.end, "{}", cluster.log(0));
    });
}
