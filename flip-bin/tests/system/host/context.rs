//! The sandbox of flip's unit, programs outside of it, and the script `systemd`, on one machine.

use std::path::PathBuf;
use std::time::Duration;

use flip_tests::lab::{Lab, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::services::{config, install_flip};
use flip_tests::until::until;
use serde_json::{Value, json};

use crate::support::{TIMEOUT, flip};

const MOUNT_SCRIPT: &str = "
local function shell(line)
  return function()
    local code, _, stderr = flip.exec('sh', { '-c', line })
    return code == 0, stderr
  end
end
return {
  alive = shell('mountpoint /srv || mount -t tmpfs disk /srv'),
  down = shell('! mountpoint /srv || umount /srv'),
  observe = shell('mountpoint /srv'),
}";

fn machine_with(lab: &Lab, system: &Value) -> Machine {
    let machine = Machine::boot(lab, 0, "a").unwrap();
    install_flip(&machine, &PathBuf::from(flip()), &config(1, "4s", system)).unwrap();
    machine.write("/etc/flip/scripts/mount.lua", MOUNT_SCRIPT.as_bytes()).unwrap();
    machine
}

/// Waits until a line of the shell succeeds.
fn wait(machine: &Machine, line: &str) {
    let log = || text(&machine.run("flip status; journalctl --no-pager --lines 40").unwrap());
    until(line, TIMEOUT, log, || {
        std::thread::sleep(Duration::from_millis(100));
        machine.type_in(line).is_ok()
    });
}

fn add_drop_in(machine: &Machine, unit: &str, text: &str) {
    let dir = format!("/etc/systemd/system/{unit}.d");
    machine.type_in(&format!("mkdir {dir}; echo '{text}' >{dir}/a.conf; systemctl daemon-reload")).unwrap();
}

#[test]
#[ignore = "interop"]
fn a_mount_in_the_sandbox_fails_and_names_the_unit() {
    let lab = Lab::new(1).unwrap();
    let machine = machine_with(&lab, &json!({ "alive": "mount", "down": "mount", "data": ["disk"] }));
    let by_hand = machine.run("flip hook run db alive disk").unwrap();
    assert!(text(&by_hand).contains("permission denied"), "{}", text(&by_hand));
    machine.type_in("systemctl start flip").unwrap();
    wait(&machine, "flip status | grep 'denied.*sandbox'");

    add_drop_in(
        &machine,
        "flip.service",
        "[Service]\nSystemCallFilter=@mount\nCapabilityBoundingSet=CAP_SYS_ADMIN",
    );
    machine.type_in("flip hook run db alive disk && ! mountpoint /srv && systemctl restart flip").unwrap();
    wait(&machine, "flip status | grep '/srv is mounted only in the sandbox'");

    machine.type_in("systemctl stop flip; mount -t tmpfs disk /srv; systemctl start flip").unwrap();
    wait(&machine, "flip retry disk; flip holds disk");
    machine.type_in("flip item remove db disk --allow-unserved").unwrap();
    wait(&machine, "journalctl -u flip | grep '/srv is unmounted only in the sandbox'");
}

#[test]
#[ignore = "interop"]
fn only_root_can_give_a_system_the_context_of_the_host() {
    let lab = Lab::new(1).unwrap();
    let system =
        json!({ "alive": "mount", "down": "mount", "context": "host", "isolated": "drop", "data": ["disk"] });
    let machine = machine_with(&lab, &system);
    machine
        .type_in(r#"sed -i 's/^{/{"user": "nobody",/' /etc/flip/cluster.json; systemctl start flip"#)
        .unwrap();
    wait(&machine, "flip status | grep 'systemctl enable --now flip-host@db'");
    wait(&machine, "flip hook run db alive disk | grep 'systemctl enable --now flip-host@db'");

    machine.type_in("systemctl enable --now flip-host@db").unwrap();
    wait(&machine, "flip status | grep SocketUser=");
    add_drop_in(&machine, "flip-host@db.socket", "[Socket]\nSocketUser=nobody");
    machine.type_in("! mountpoint /srv && systemctl restart flip-host@db.socket").unwrap();
    wait(&machine, "mountpoint /srv && flip status");

    // The daemon hangs, and the executor has to be started for the guard.
    add_drop_in(&machine, "flip.service", "[Service]\nRestart=no");
    machine
        .type_in("systemctl stop flip-host@db; systemctl kill --kill-who main --signal STOP flip")
        .unwrap();
    wait(&machine, "! mountpoint /srv");
    wait(&machine, "systemctl show --property Result flip | grep =signal");
    wait(&machine, "journalctl --unit flip | grep 'the daemon hangs'");
}

#[test]
#[ignore = "interop"]
fn a_unit_starts_after_its_address_and_is_killed_before_its_lease_ends() {
    let lab = Lab::new(1).unwrap();
    let item = json!({ "name": "shop", "group": [{ "ip": vip(0) }, { "unit": "stubborn" }] });
    let machine = machine_with(
        &lab,
        &json!({ "alive": "systemd", "down": "systemd", "isolated": "drop", "data": [item] }),
    );
    wait(&machine, "flip hook run db preflight shop | grep 'cannot load stubborn'");

    let has_address = format!("grep -wF {} /proc/net/fib_trie", vip(0));
    let unit = format!(
        "[Service]\nExecStartPre={has_address}\nExecStart=sleep 900\nKillSignal=SIGCONT\nTimeoutStopSec=900\n\
         [Install]\nWantedBy=multi-user.target\n"
    );
    machine.write("/etc/systemd/system/stubborn.service", unit.as_bytes()).unwrap();
    machine.type_in("systemctl enable stubborn").unwrap();
    wait(&machine, "flip hook run db preflight shop | grep 'systemctl disable stubborn'");

    add_drop_in(&machine, "flip.service", "[Service]\nRestart=no");
    machine.type_in("systemctl disable stubborn; systemctl start flip").unwrap();
    wait(&machine, "systemctl is-active stubborn && flip status");
    machine.type_in("systemctl kill --signal KILL flip").unwrap();
    wait(&machine, &format!("systemctl is-failed stubborn && ! {has_address}"));
}

#[test]
#[ignore = "interop"]
fn a_service_fails_while_the_link_of_its_address_has_no_carrier() {
    let lab = Lab::new(1).unwrap();
    let item = json!({ "name": "app", "ip": "192.0.2.50/24@front" });
    let system = json!({ "alive": "systemd", "down": "systemd", "isolated": "drop", "observe_interval": "1s", "data": [item] });
    let machine = machine_with(&lab, &system);
    machine.write("/etc/systemd/system/app.service", b"[Service]\nExecStart=sleep 900\n").unwrap();
    machine.type_in("ip link add front up type veth peer name port && ip link set port up").unwrap();
    machine.type_in("systemctl start flip").unwrap();
    wait(&machine, "systemctl is-active app && flip status");

    machine.type_in("ip link set port down").unwrap();
    wait(&machine, "flip status | grep 'front has no carrier'");

    machine.type_in("ip link set port up").unwrap();
    wait(&machine, "systemctl is-active app && grep -wF 192.0.2.50 /proc/net/fib_trie");
}

#[test]
#[ignore = "interop"]
fn a_change_restarts_a_unit_and_no_stop_of_flip_waits_in_a_circle() {
    let lab = Lab::new(1).unwrap();
    let system = json!({ "alive": "systemd", "down": "systemd", "isolated": "drop", "data": ["app"] });
    let machine = machine_with(&lab, &system);
    let unit = b"[Unit]\nBefore=flip.service\n[Service]\nExecStart=sleep 900\n";
    machine.write("/etc/systemd/system/app.service", unit).unwrap();
    machine.type_in("systemctl start flip").unwrap();
    wait(&machine, "systemctl is-active app && flip status");

    let answer = machine.type_in("flip item set db app unit=app.service").unwrap();
    assert!(answer.contains("this restarts app"), "{answer}");
    wait(&machine, "systemctl is-active app && flip status");

    // A unit that depends on the item stops with it.
    machine
        .write(
            "/etc/systemd/system/part.service",
            b"[Unit]\nPartOf=app.service\n[Service]\nExecStart=sleep 900\n",
        )
        .unwrap();
    machine
        .type_in("systemctl daemon-reload; systemctl start part; timeout 60 systemctl restart flip")
        .unwrap();
    wait(&machine, "systemctl is-active app && ! systemctl is-active part && flip status");

    // `flip release` takes the item down for a daemon that is killed while it stops.
    add_drop_in(&machine, "flip.service", "[Service]\nKillSignal=SIGKILL");
    machine.type_in("timeout 60 systemctl stop flip && ! systemctl is-active app").unwrap();
    machine
        .type_in("rm -r /etc/systemd/system/flip.service.d; systemctl daemon-reload; systemctl start flip")
        .unwrap();
    wait(&machine, "systemctl is-active app && flip status");
    machine.shut_down().unwrap();
}
