//! The daemon under a service manager: the messages that it sends, the unit in the package, and the
//! addresses that are left when the daemon is killed.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{INTERFACE, Lab, Who, host_ip, vip, vip6};
use flip_tests::local::Local;
use flip_tests::until::until;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use serde_json::Map;

use crate::support::run::{Run, run};
use crate::support::{TIMEOUT, flip, healthy};

/// How long a daemon may be silent before the manager of these tests would restart it.
const WATCHDOG: Duration = Duration::from_millis(900);

/// A service manager that starts one daemon and receives its messages.
struct Manager {
    socket: UnixDatagram,
    child: Child,
    _dir: tempfile::TempDir,
}

impl Manager {
    fn start(local: &Local) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let mut command = local.command();
        command.arg("--config").arg(local.config()).args(["--id", "a", "--state-dir"]).arg(local.state_dir());
        command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: one system call between fork and exec, which allocates nothing.
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        Self { socket, child: command.spawn().unwrap(), _dir: dir }
    }

    /// Waits up to `limit` for the next messages. Several may arrive together.
    fn hear(&self, limit: Duration) -> Option<Vec<String>> {
        self.socket.set_read_timeout(Some(limit.max(Duration::from_millis(1)))).unwrap();
        let mut buffer = [0; 4096];
        let length = self.socket.recv(&mut buffer).ok()?;
        Some(std::str::from_utf8(&buffer[..length]).unwrap().lines().map(str::to_owned).collect())
    }

    /// Returns all messages up to the first that `last` accepts.
    fn hear_until(&self, last: impl Fn(&str) -> bool) -> Vec<String> {
        let end = Instant::now() + TIMEOUT;
        let mut words = Vec::new();
        while !words.last().is_some_and(|word: &String| last(word)) {
            assert!(Instant::now() < end, "heard only {words:?}");
            for word in self.hear(Duration::from_millis(100)).unwrap_or_default() {
                words.push(word);
                if words.last().is_some_and(|word| last(word)) {
                    break;
                }
            }
        }
        words
    }

    /// Returns all messages that arrive within a time.
    fn hear_for(&self, time: Duration) -> Vec<String> {
        let end = Instant::now() + time;
        let mut words = Vec::new();
        while Instant::now() < end {
            words.extend(self.hear(end.saturating_duration_since(Instant::now())).unwrap_or_default());
        }
        words
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        // The daemon may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn pings(words: &[String]) -> usize {
    words.iter().filter(|word| *word == "WATCHDOG=1").count()
}

#[test]
#[ignore = "system"]
fn the_service_manager_hears_that_the_daemon_is_ready_lives_and_stops() {
    let local = Local::prepare(flip(), 1, 0, &["one", "two"], Map::new()).unwrap();
    let mut manager = Manager::start(&local);
    // READY comes once the items are here, so that services that start later find them.
    let words = manager.hear_until(|word| word.starts_with("STATUS=holds 2 items"));
    assert!(words.contains(&"READY=1".to_owned()), "{words:?}");
    assert_eq!(words.last().unwrap(), "STATUS=holds 2 items; 1 of 1 servers up");

    // The watchdog is fed three times per period, and not more often.
    let fed = pings(&manager.hear_for(WATCHDOG * 4));
    assert!((6..=13).contains(&fed), "fed {fed} times in four periods");

    // A loop that does not turn sends nothing, so only older messages are left.
    manager.signal(Signal::STOP);
    while manager.hear(Duration::from_millis(100)).is_some() {}
    assert_eq!(manager.hear(WATCHDOG * 2), None, "a stopped daemon says that it lives");
    manager.signal(Signal::CONT);
    manager.hear_until(|word| word == "WATCHDOG=1");

    manager.signal(Signal::TERM);
    let words = manager.hear_until(|word| word.starts_with("EXTEND_TIMEOUT_USEC="));
    let stopping = words.iter().position(|word| word == "STOPPING=1").expect("it says that it stops");
    assert!(words[stopping..].iter().any(|word| word.starts_with("STATUS=leaving")), "{words:?}");
    assert!(manager.child.wait().unwrap().success());
}

#[test]
#[ignore = "system"]
fn who_finds_nobody_says_so_and_keeps_no_machine_from_booting() {
    let local = Local::prepare(flip(), 3, 0, &["one"], Map::new()).unwrap();
    let started = Instant::now();
    let manager = Manager::start(&local);
    let words = manager.hear_until(|word| word == "READY=1");
    let ready = started.elapsed();
    // The daemon has waited for the others: it gives a second to servers that it has never seen.
    assert!(ready >= Duration::from_secs(1), "ready after {ready:?}");
    assert!(
        words.contains(&"STATUS=holds 0 items; 1 of 3 servers up, NO QUORUM (needs 2)".to_owned()),
        "{words:?}"
    );
}

#[test]
#[ignore = "system"]
fn checks_do_not_hear_of_the_service_manager() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("environment");
    let script = format!("env > {}", file.display());
    let system = serde_json::json!({
        "alive": "memory_up", "down": "memory_down", "data": ["one"],
        "checks": [{"type": "exec", "command": "/bin/sh", "args": ["-c", script]}],
    });
    let cluster = serde_json::json!({ "system": { "items": system } });
    let local = Local::prepare(flip(), 1, 0, &[], Map::from_iter([("cluster".to_owned(), cluster)])).unwrap();
    let manager = Manager::start(&local);
    // An item comes when its checks have succeeded.
    manager.hear_until(|word| word.starts_with("STATUS=holds 1 item"));
    let environment = fs::read_to_string(file).unwrap();
    assert!(environment.contains("FLIP_NODE=a\n"), "{environment}");
    for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC"] {
        assert!(!environment.contains(name), "{environment}");
    }
}

fn unit() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "..", "examples", "systemd", "flip.service"].iter().collect()
}

/// Returns the settings of the unit as section, key and value.
fn keys(text: &str) -> Vec<(&str, &str, &str)> {
    let mut section = "";
    let mut keys = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(name) => section = name,
            None => {
                let (key, value) = line.split_once('=').unwrap_or_else(|| panic!("{line}"));
                keys.push((section, key, value));
            }
        }
    }
    keys
}

#[test]
#[ignore = "system"]
fn the_unit_gives_up_on_a_config_with_a_mistake_and_tells_of_a_refused_reload() {
    let text = fs::read_to_string(unit()).unwrap();
    let keys = keys(&text);
    let value = |wanted: &str| {
        let found: Vec<_> = keys.iter().filter(|(_, key, _)| *key == wanted).collect();
        assert_eq!(found.len(), 1, "{wanted}: {found:?}");
        found[0].2
    };
    // systemd restarts a service whose ExecStartPre failed whatever its exit code.
    assert!(keys.iter().all(|(_, key, _)| *key != "ExecStartPre"), "{text}");
    let mut local = healthy(1, 0, &["one"], Map::new());
    let reload = value("ExecReload").strip_prefix("/usr/bin/flip ").unwrap();
    let reloaded = || {
        let mut command = local.command();
        command.args(reload.split(' ')).arg("--state-dir").arg(local.state_dir()).run()
    };
    reloaded().ok();

    fs::write(local.config(), "{").unwrap();
    reloaded().exits(1).warns("nothing was changed");
    local.kill(0).unwrap();
    local.start(0).unwrap();
    let code = local.wait(0).unwrap().code().unwrap().to_string();
    assert!(value("RestartPreventExitStatus").split(' ').any(|given| given == code), "{code}");
}

#[test]
#[ignore = "interop"]
fn the_unit_is_one_that_systemd_takes() {
    let text = fs::read_to_string(unit()).unwrap();
    let keys = keys(&text);
    for wanted in [
        ("Service", "Type", "notify"),
        (
            "Service",
            "ExecStopPost",
            "/usr/bin/flip release --config /etc/flip/cluster.json --unless-restarted",
        ),
        ("Service", "Restart", "on-failure"),
    ] {
        assert!(keys.contains(&wanted), "{wanted:?}");
    }
    assert!(keys.iter().any(|(_, key, value)| *key == "WatchdogSec" && value.parse::<u32>().is_ok()));

    // systemd-analyze also looks for the programs.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("flip.service");
    fs::write(&file, text.replace("/usr/bin/flip", flip().to_str().unwrap())).unwrap();
    let said = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&file).run().ok().stderr;
    assert!(!said.contains("flip.service"), "{said}");
}

#[test]
#[ignore = "system"]
fn the_capabilities_of_the_unit_are_enough_for_a_daemon_with_a_user() {
    let text = fs::read_to_string(unit()).unwrap();
    let keys = keys(&text);
    let (.., names) = keys.iter().find(|(_, key, _)| *key == "CapabilityBoundingSet").unwrap();
    let names = names.split(' ').map(|name| format!(",+{}", name.strip_prefix("CAP_").unwrap()));
    let bounds = format!("--bounding-set=-all{}", names.collect::<String>().to_lowercase());

    let lab = Lab::new(1).unwrap();
    let dir = tempfile::tempdir().unwrap();
    // The daemon's user has to get to its folder.
    fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let config = dir.path().join("cluster.json");
    let system = serde_json::json!({ "config": { "interface": INTERFACE }, "data": [vip(0)] });
    let text = serde_json::json!({
        "key": flip_tests::local::KEY, "user": "65534", "profile": "fast", "cluster": { "system": { "ip": system } },
        "servers": { "a": { "ip": host_ip(Who::Host(0)), "systems": ["ip"] } },
    });
    fs::write(&config, text.to_string()).unwrap();
    let run = |args: &[&str]| {
        let log = fs::File::options().create(true).append(true).open(dir.path().join("log")).unwrap();
        let mut command = lab.command(Who::Host(0), "setpriv").unwrap();
        command.args([&bounds, "--inh-caps=-all", "--"]).arg(flip()).args(args);
        command.arg("--state-dir").arg(dir.path().join("state"));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        lab.spawn(command).unwrap()
    };
    let log = || fs::read_to_string(dir.path().join("log")).unwrap();
    let config = ["--config", config.to_str().unwrap(), "--id", "a"];
    let is_here = || lab.addresses(Who::Host(0)).unwrap().contains(&vip(0));
    // The second daemon finds the folder of another user.
    for _ in 0..2 {
        let mut daemon = run(&config);
        until("the address", TIMEOUT, log, is_here);
        assert_eq!(run(&["reload"]).wait(TIMEOUT).unwrap().code(), Some(0), "{}", log());
        daemon.kill().unwrap();
        assert!(is_here(), "a kill releases nothing");
        let release = run(&[&["release"], &config[..]].concat()).wait(TIMEOUT).unwrap();
        assert_eq!(release.code(), Some(0), "{}", log());
        assert!(!is_here(), "{}", log());
    }
}

/// Runs `flip release` on the first host of a cluster.
fn release(cluster: &Cluster, more: &[&str]) -> (Option<i32>, String) {
    let mut command = cluster.lab().command(Who::Host(0), flip().to_str().unwrap()).unwrap();
    command.args(["release", "--state-dir"]).arg(cluster.socket(0).parent().unwrap()).args(more);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = cluster.lab().spawn(command).unwrap();
    let status = process.wait(TIMEOUT).unwrap();
    let mut said = String::new();
    let child = process.child();
    std::io::Read::read_to_string(&mut child.stdout.take().unwrap(), &mut said).unwrap();
    std::io::Read::read_to_string(&mut child.stderr.take().unwrap(), &mut said).unwrap();
    (status.code(), said)
}

#[test]
#[ignore = "system"]
fn what_a_killed_daemon_left_is_released() {
    let spec = ClusterSpec { ip6: true, ..ClusterSpec::new(1, 2, "fast") };
    let mut cluster = Cluster::start(spec, flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    let all = [vip(0), vip(1), vip6(0), vip6(1)];
    // An address that is not flip's stays.
    cluster.lab().add_address(Who::Host(0), vip(7)).unwrap();
    let held = |cluster: &Cluster| {
        let there = cluster.lab().addresses(Who::Host(0)).unwrap();
        assert!(there.contains(&vip(7)), "{there:?}");
        all.iter().filter(|address| there.contains(address)).count()
    };
    let config = cluster.config_path().to_str().unwrap().to_owned();
    let with_config = ["--config", config.as_str(), "--id", "h0"];

    // A running daemon keeps its addresses, even if it is suspended and does not answer.
    for _ in 0..2 {
        for more in [&[][..], &with_config] {
            let (code, said) = release(&cluster, more);
            assert_eq!(code, Some(3), "{said}");
            let pid = cluster.pid(0).unwrap().to_string();
            assert!(said.contains(&format!("process {pid}")) && said.contains("--force"), "{said}");
        }
        assert_eq!(held(&cluster), 4);
        cluster.stop(0).unwrap();
    }

    cluster.kill(0).unwrap();
    assert_eq!(held(&cluster), 4, "a kill releases nothing");
    let (code, said) = release(&cluster, &with_config);
    assert_eq!(code, Some(0), "{said}");
    assert_eq!(held(&cluster), 0);
    for address in all {
        assert!(said.contains(&format!("removed {address}/")), "{said}");
    }
    let (code, said) = release(&cluster, &[]);
    assert_eq!((code, said.as_str()), (Some(0), "no flip addresses found on this host\n"));

    // The link, routes and rules of an address are removed with it.
    let mut text =
        serde_json::from_str::<serde_json::Value>(&std::fs::read_to_string(&config).unwrap()).unwrap();
    let before = text.clone();
    let systems = text["cluster"]["system"].as_object_mut().unwrap();
    let data = systems.values_mut().next().unwrap()["data"].as_array_mut().unwrap();
    let first =
        data.iter_mut().find(|item| item.as_str().is_some_and(|item| item.starts_with(&vip(0).to_string())));
    *first.unwrap() = serde_json::json!({
        "ip": vip(0).to_string(),
        "mac": "virtual",
        "routes": [{"to": "198.51.100.0/24", "table": 100}],
        "rules": [{"table": 100}],
    });
    cluster.set_config(&text).unwrap();
    cluster.restart(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.kill(0).unwrap();
    let (code, said) = release(&cluster, &with_config);
    assert_eq!(code, Some(0), "{said}");
    let rule = format!("removed the rule from {}/32 for table 100\n", vip(0));
    for what in ["removed the link flip", &rule] {
        assert!(said.contains(what), "{what} not in {said}");
    }
    // The kernel removed the route together with the last address of its link, so nothing of it is
    // left to find.
    assert_eq!(release(&cluster, &[]).1, "no flip addresses found on this host\n");
    cluster.set_config(&before).unwrap();

    // --force works although the daemon runs. Without a usable config, the addresses of all daemons
    // are removed.
    cluster.restart(0).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    assert_eq!(release(&cluster, &["--force"]).0, Some(0));
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.kill(0).unwrap();
    cluster.set_config(&serde_json::json!({"servers": 7})).unwrap();
    let (code, said) = release(&cluster, &with_config);
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("removing the addresses of all flip daemons"), "{said}");
    assert_eq!(held(&cluster), 0);
}

#[test]
#[ignore = "system"]
fn release_needs_the_capability_and_says_so() {
    let mut cluster = Cluster::start(ClusterSpec::new(1, 1, "fast"), flip()).unwrap();
    cluster.wait_healthy(TIMEOUT).unwrap();
    cluster.kill(0).unwrap();
    let mut command = cluster.lab().command(Who::Host(0), "setpriv").unwrap();
    command.args(["--bounding-set=-all", "--inh-caps=-all", "--"]).arg(flip());
    command.args(["release", "--state-dir"]).arg(cluster.socket(0).parent().unwrap());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut process = cluster.lab().spawn(command).expect("setpriv is installed");
    let status = process.wait(TIMEOUT).unwrap();
    let mut said = String::new();
    let mut pipe = process.child().stderr.take().unwrap();
    std::io::Read::read_to_string(&mut pipe, &mut said).unwrap();
    assert_eq!(status.code(), Some(1), "{said}");
    assert!(said.contains("CAP_NET_ADMIN is missing"), "{said}");
    assert!(cluster.lab().addresses(Who::Host(0)).unwrap().contains(&vip(0)));
}

#[test]
#[ignore = "system"]
fn the_manual_names_release_and_its_exit_codes() {
    run(&["man"]).prints(".SS release").prints("ExecStopPost");
}
