//! `flip init` with two servers, whose choice depends on the network, and the Compose file that runs it.

use std::fs;
use std::path::Path;
use std::process::Command;

use flip_tests::lab::{Lab, Who, host_ip, vip};
use flip_tests::probe::wait_held;

use crate::support::run::{Outcome, Run};
use crate::support::{TIMEOUT, flip, in_repository};

/// Runs `flip init` on the first of two hosts. Returns what it has said, and the config.
fn init(lab: &Lab, config: &Path) -> (String, String) {
    let servers = [0, 1].map(|n| format!("h{n}={}", host_ip(Who::Host(n))));
    let mut command = lab.command(Who::Host(0), flip()).unwrap();
    command.arg("init").args(servers).args(["--address", &vip(0).to_string(), "--config"]).arg(config);

    let output = command.run().ok();
    (output.stdout, fs::read_to_string(config).unwrap())
}

fn set_gateway(lab: &Lab, gateway: &str) {
    let mut ip = lab.command(Who::Host(0), "ip").unwrap();
    assert!(ip.args(["route", "replace", "default", "via", gateway]).status().unwrap().success());
}

#[test]
#[ignore = "system"]
fn two_servers_get_a_gateway_that_answers_as_their_witness_and_fail_over() {
    let lab = Lab::new(2).unwrap();
    let dir = tempfile::tempdir().unwrap();

    for (gateway, why) in
        [(vip(9), "no answer to a ping"), (host_ip(Who::Host(1)).into(), "There is no gateway")]
    {
        set_gateway(&lab, &gateway.to_string());
        let (said, config) = init(&lab, &dir.path().join(format!("{gateway}.json")));
        assert!(said.contains(why) && said.contains("--witness none"), "{said}");
        assert!(config.contains("\"quorum\": 1") && !config.contains("\"witness\""), "{config}");
    }

    let gateway = host_ip(Who::Client).to_string();
    set_gateway(&lab, &gateway);
    let file = dir.path().join("cluster.json");
    let (said, config) = init(&lab, &file);
    assert!(said.contains("--arbiter") && said.contains(&format!("--witness {gateway}")), "{said}");
    assert!(config.contains(&format!("\"ping\": \"{gateway}\"")), "{config}");

    let _daemons = [0, 1].map(|n| {
        let mut command = lab.command(Who::Host(n), flip()).unwrap();
        command.arg("--config").arg(&file).arg("--state-dir").arg(dir.path().join("state"));
        lab.spawn(command).unwrap()
    });
    wait_held(&lab, vip(0), TIMEOUT, |hosts| hosts.iter().eq([&0])).unwrap();
    lab.unplug(0).unwrap();
    wait_held(&lab, vip(0), TIMEOUT, |hosts| hosts.contains(&1)).unwrap();
}

#[test]
#[ignore = "interop"]
fn docker_compose_accepts_the_example() {
    let mut compose = Command::new("docker-compose");
    compose.arg("--file").arg(in_repository("examples/container/compose.yaml"));
    let Outcome { stdout: resolved, stderr, .. } =
        compose.env("COMPOSE_PROFILES", "init,holder,voter").arg("config").run().ok();
    assert_eq!(stderr, "");
    assert_eq!(resolved.matches("network_mode: host").count(), 3, "{resolved}");
}
