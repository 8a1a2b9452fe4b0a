//! Services whose holder loses its lease, under a real systemd.

use flip_tests::machine::Machine;
use flip_tests::services::{ServiceLab, config, install_flip};
use flip_tests::until::until;
use serde_json::{Value, json};

use crate::support::{TIMEOUT, flip};

/// Like PostgreSQL: `ExecStop=` waits for the main process, and a worker goes on writing without
/// it.
const UNIT: &str = r#"[Service]
ExecStart=/bin/sh -c 'echo starts %H >>/shared/log; trap "" TERM; while sleep 0.1; do echo writes %H >>/shared/log; done & wait'
ExecStop=/bin/sh -c 'while kill -0 $MAINPID; do sleep 0.1; done; echo stops %H >>/shared/log'
"#;

const AGENT_PATH: &str = "/usr/lib/ocf/resource.d/heartbeat/Note";
const AGENT: &str = r#"#!/bin/sh
case $1 in
meta-data) echo '<action name="start"/> <action name="stop" timeout="1h"/> <action name="monitor"/>' ;;
start) touch "/run/$OCF_RESOURCE_INSTANCE"; echo starts >>/shared/log ;;
stop) rm -f "/run/$OCF_RESOURCE_INSTANCE"; echo "timeout $OCF_RESKEY_CRM_meta_timeout" >>/shared/log ;;
monitor) [ -e "/run/$OCF_RESOURCE_INSTANCE" ] || exit 7 ;;
esac
"#;

/// Three machines with one service, which writes to a shared log.
struct Site {
    machines: [Machine; 3],
    services: ServiceLab,
}

impl Site {
    fn new(item: &Value) -> Self {
        let services = ServiceLab::new().unwrap();
        let system = json!({ "alive": "services_up", "down": "services_down", "data": [item] });
        let boot = |host| {
            let machine = services.boot(host).unwrap();
            machine.write("/etc/systemd/system/store.service", UNIT.as_bytes()).unwrap();
            machine.write(AGENT_PATH, AGENT.as_bytes()).unwrap();
            install_flip(&machine, flip(), &config(3, "4s", &system)).unwrap();
            let start = "systemctl enable flip-host@db && systemctl start --no-block flip";
            machine.type_in(&format!("chmod +x {AGENT_PATH} && {start}")).unwrap();
            machine
        };
        Self { machines: [0, 1, 2].map(boot), services }
    }

    /// Returns the log once it has a text that often.
    fn wait_for(&self, text: &str, count: usize) -> String {
        let log = || self.machines[2].type_in("cat /shared/log").unwrap_or_default();
        let journal = || self.machines[0].type_in("journalctl --no-pager --lines 60").unwrap_or_default();
        until(text, TIMEOUT, journal, || log().matches(text).count() >= count);
        log()
    }
}

#[test]
#[ignore = "interop"]
fn a_lost_lease_ends_all_processes_of_a_unit_but_those_of_its_stop_command() {
    let site = Site::new(&json!({ "name": "store", "stop_timeout": "2s" }));
    site.wait_for("writes a", 1);
    // The third machine may still be booting. Without its vote, b would get no lease.
    site.machines[0].type_in("flip status --wait 120").unwrap();

    site.services.lab.cut(0).unwrap();
    let log = site.wait_for("writes b", 10);
    let (before, after) = log.split_once("starts b").unwrap();
    assert!(before.contains("stops a") && !after.contains(" a"), "{log}");
}

/// Agents compute with it in a shell, which fails at a fraction. One in five is whole by chance.
#[test]
#[ignore = "interop"]
fn agents_get_whole_milliseconds_of_the_time_that_a_lost_lease_leaves() {
    // The stop begins a little before the lease ends, and the last resource fills that time.
    let mut group = vec![json!({ "agent": "Note" }); 4];
    group.push(json!({ "start": "echo ready >>/shared/log", "stop": "sleep 2" }));
    let site = Site::new(&json!({ "name": "shop", "group": group }));
    site.wait_for("ready", 1);

    site.services.lab.cut(0).unwrap();
    let log = site.wait_for("timeout", 4);
    for timeout in log.lines().filter_map(|line| line.strip_prefix("timeout ")) {
        assert!(timeout.parse().is_ok_and(|ms: u32| ms < 10_000), "{log}");
    }
}
