//! A unit whose holder loses its lease, under a real systemd.

use flip_tests::machine::Machine;
use flip_tests::services::{ServiceLab, config, install_flip};
use flip_tests::until::until;
use serde_json::json;

use crate::support::{TIMEOUT, flip};

/// Like PostgreSQL: `ExecStop=` waits for the main process, and a worker goes on writing without it.
const UNIT: &str = r#"[Service]
ExecStart=/bin/sh -c 'echo starts %H >>/shared/log; trap "" TERM; while sleep 0.1; do echo writes %H >>/shared/log; done & wait'
ExecStop=/bin/sh -c 'while kill -0 $MAINPID; do sleep 0.1; done; echo stops %H >>/shared/log'
"#;

#[test]
#[ignore = "interop"]
fn a_lost_lease_ends_all_processes_of_a_unit_but_those_of_its_stop_command() {
    let services = ServiceLab::new().unwrap();
    let system =
        json!({ "alive": "services_up", "down": "services_down", "stop_timeout": "2s", "data": ["store"] });
    let boot = |host| -> Machine {
        let machine = services.boot(host).unwrap();
        machine.write("/etc/systemd/system/store.service", UNIT.as_bytes()).unwrap();
        install_flip(&machine, flip(), &config(3, "4s", &system)).unwrap();
        machine.type_in("systemctl enable flip-host@db && systemctl start --no-block flip").unwrap();
        machine
    };
    let machines = [0, 1, 2].map(boot);
    let log = || machines[2].type_in("cat /shared/log").unwrap_or_default();
    let journal = || machines[0].type_in("journalctl --no-pager --lines 60").unwrap_or_default();
    until("a writes", TIMEOUT, journal, || log().contains("writes a"));

    services.lab.cut(0).unwrap();
    until("b has written for a while", TIMEOUT, journal, || log().matches("writes b").count() >= 10);
    let log = log();
    let (before, after) = log.split_once("starts b").unwrap();
    assert!(before.contains("stops a") && !after.contains(" a"), "{log}");
}
