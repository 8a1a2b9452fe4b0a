//! The upgrade and the way back as `docs/upgrade.md` has them, for configs as users write them.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use flip_tests::cluster::{ClusterSpec, name};
use flip_tests::lab::{Lab, Process, Who, host_ip, vip};
use flip_tests::probe::Holders;
use flip_tests::until::until;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::released;
use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

/// It notes its state in a file beside the config.
const SCRIPT: &str = r#"
local function file() return `{flip.item}.{flip.node}` end
return {
  alive = function() flip.write(file(), "up") end,
  down = function() flip.write(file(), "down") end,
  observe = function()
    local ok, state = pcall(flip.read, file())
    return ok and state == "up"
  end,
}"#;

struct Site {
    lab: Lab,
    dir: TempDir,
    servers: Vec<(String, Who)>,
}

impl Site {
    fn of_three_hosts() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("scripts")).unwrap();
        fs::write(dir.path().join("scripts/job.lua"), SCRIPT).unwrap();
        Self { lab: Lab::new(3).unwrap(), dir, servers: (0..3).map(|n| (name(n), Who::Host(n))).collect() }
    }

    fn command(&self, program: &Path, n: usize, words: &[&str]) -> Command {
        let (id, host) = &self.servers[n];
        let mut command = self.lab.command(*host, program).unwrap();
        command.current_dir(&self.dir).args(words).args(["--id", id, "--state-dir"]).arg(self.dir.path());
        command
    }

    fn start(&self, program: &Path, n: usize) -> Process {
        let mut command = self.command(program, n, &["--config", "cluster.json"]);
        command.stdin(Stdio::null());
        self.lab.spawn(command).unwrap()
    }

    fn upgrade_and_go_back(&self, keep: &[IpAddr]) {
        let released = released();
        let wait = |program: &Path, n| self.command(program, n, &["status", "--wait", "60"]).run().ok();
        let mut daemons: Vec<_> = (0..3).map(|n| self.start(&released, n)).collect();
        wait(&released, 0);
        let holders = Holders::start(&self.lab).unwrap();
        let began = Instant::now();

        for program in [flip(), &released] {
            let path = self.dir.path().join("cluster.json");
            let text = fs::read_to_string(&path).unwrap();
            if program == released && !text.contains("edition") {
                fs::write(&path, text.replacen('{', r#"{"edition": 2028, "#, 1)).unwrap();
            }

            for (n, daemon) in daemons.iter_mut().enumerate() {
                self.command(program, n, &["check", "--config", "cluster.json"]).run().ok();
                daemon.signal(Signal::TERM).unwrap();
                daemon.wait(TIMEOUT).unwrap();
                *daemon = self.start(program, n);
                wait(program, n);
            }
        }

        let end = Instant::now();
        let report = holders.stop().unwrap();
        for address in keep {
            assert!(
                report.unheld(*address, began, end).is_empty(),
                "{address}: {:?}",
                report.timeline(*address)
            );
        }
    }
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn the_config_of_flip_init() {
    let site = Site::of_three_hosts();
    let server = |n| format!("{}={}", name(n), host_ip(Who::Host(n)));
    let mut init = site.lab.command(Who::Host(0), released()).unwrap();
    init.args(["init", &server(0), &server(1), "--arbiter", &server(2), "--address", &vip(0).to_string()]);
    init.arg("--config").arg(site.dir.path().join("cluster.json")).run().ok();

    site.upgrade_and_go_back(&[vip(0)]);
}

/// Without an edition, its checks, its script and its placement get other defaults.
#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_config_by_hand_with_a_service() {
    let site = Site::of_three_hosts();
    let spec = ClusterSpec::new(3, 2, "balanced");
    let mut config = spec.config();
    let systems = &mut config["cluster"]["system"];
    systems["ip"]["checks"] = json!([{"type": "exec", "command": "/bin/true"}]);
    systems["jobs"] = json!({"alive": "job", "down": "job", "isolated": "drop", "data": ["report"]});
    systems["services"] = json!({"data": [{"name": "shop", "ip": vip(2), "group": [{"script": "job"}]}]});
    for server in config["servers"].as_object_mut().unwrap().values_mut() {
        server["systems"] = json!(["ip", "jobs", "services"]);
    }
    fs::write(site.dir.path().join("cluster.json"), config.to_string()).unwrap();

    site.upgrade_and_go_back(&spec.addresses());
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn the_config_of_the_original_flip() {
    let (lab, host) = (Lab::new(1).unwrap(), Who::Host(0));
    for args in ["link add lo0 type veth peer name lo1", "link set lo0 up", "link set lo1 up"] {
        lab.command(host, "ip").unwrap().args(args.split(' ')).run().ok();
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cluster.json"), include_str!("../../../../examples/original/cluster.json"))
        .unwrap();

    let site = Site { lab, dir, servers: ["flip", "flip1", "flip2"].map(|id| (id.to_owned(), host)).into() };
    site.upgrade_and_go_back(&["192.168.0.1", "192.168.0.2"].map(|ip| ip.parse().unwrap()));
}

/// In 0.1.5 without an edition, a check that returns nothing passes.
#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_check_that_returns_nothing_takes_no_address_away() {
    const CHECK: &str =
        r#"return { check = function() if flip.read("answer") == "yes" then return true end end }"#;
    let site = Site::of_three_hosts();
    let write = |name: &str, text: &str| fs::write(site.dir.path().join(name), text).unwrap();
    let mut config = ClusterSpec::new(3, 1, "balanced").config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["checks"] = json!([{"type": "lua", "script": "silent", "interval": 200}]);
    system["when_all_fail"] = json!("release");
    write("cluster.json", &config.to_string());
    write("scripts/silent.lua", CHECK);
    write("answer", "");

    let mut daemons: Vec<_> = (0..3).map(|n| site.start(&released(), n)).collect();
    site.command(&released(), 0, &["status", "--wait", "60"]).run().ok();
    for daemon in &mut daemons {
        daemon.kill().unwrap();
    }
    let _daemons: Vec<_> = (0..3).map(|n| site.start(flip(), n)).collect();

    let status = || site.command(flip(), 0, &["status", "--json"]).run().stdout;
    let is_active = || status().contains(r#""state":"active""#);
    until("the advice", TIMEOUT, status, || status().contains("add `return true`") && is_active());

    let export = || site.command(flip(), 0, &["export", "--config", "cluster.json"]).run().stdout;
    let timeout = || {
        let exported: Value = serde_json::from_str(&export()).unwrap_or_default();
        exported["cluster"]["system"]["ip"]["checks"][0]["timeout"].clone()
    };
    until("the old timeout", TIMEOUT, export, || timeout() == 5000);
    assert!(is_active(), "{}", status());

    // Once the script has said yes on each server, nothing means no.
    write("answer", "yes");
    for n in 0..3 {
        let own = || site.command(flip(), n, &["status"]).run();
        until(
            "the check passes",
            TIMEOUT,
            || own().stdout,
            || own().is_ok() && !own().stdout.contains("return true"),
        );
    }
    write("answer", "");
    until("the address is released", TIMEOUT, status, || !is_active());
}
