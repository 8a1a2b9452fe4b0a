//! A writer on a shared disk is on one host at a time, even if its stop fails or flip hangs.

mod vm;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use flip_tests::lab::Lab;
use flip_tests::local::name;
use flip_tests::machine::{Disk, Machine, text};
use flip_tests::services::{config, install_flip};
use flip_tests::until::until;
use serde_json::{Value, json};

use crate::support::flip;

/// Longer than a lease, a stop and a reset, after the same time of quarantine.
const TIMEOUT: Duration = Duration::from_secs(120);
const HOOK_TIMEOUT: Duration = Duration::from_secs(8);

const WRITER: &str = "#!/bin/sh\nexec >>/srv/db/log\nwhile :; do hostname; sleep 0.05; done\n";
/// Starts a writer that flip does not know, so that the disk cannot be unmounted.
const KEEP_DISK_BUSY: &str = "systemd-run --unit busy /usr/bin/writer";
const ARM: &str = "echo RuntimeWatchdogSec=5 >>/etc/systemd/system.conf; systemctl daemon-reexec
                   systemctl enable --now flip-watchdog.socket";

/// Two holders and a voter.
struct Site {
    lab: Lab,
    shared: tempfile::TempDir,
    config: Value,
}

fn service(group: &Value, fence: &str) -> Value {
    json!({
        "alive": "services_up", "down": "services_up", "timeout": format!("{HOOK_TIMEOUT:?}"),
        "data": [{ "name": "db", "stop_timeout": "3s", "fence": fence, "group": group }],
    })
}

fn writer_on_disk() -> Value {
    service(&json!([{ "unit": "srv-db.mount" }, { "unit": "writer" }]), "watchdog")
}

impl Site {
    fn new(system: &Value) -> Result<Self> {
        let shared = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        Ok(Self { lab: Lab::new(3)?, shared, config: config(3, "4s", system) })
    }

    /// Boots a machine, and starts flip after these commands.
    fn boot(&self, host: usize, commands: &str) -> Result<Machine> {
        let disk = Disk::new(&self.lab)?;
        let machine = Machine::boot_from(&self.lab, host, &name(host), &disk, Some(self.shared.path()))?;
        machine.write("/usr/bin/writer", WRITER.as_bytes())?;
        machine.write("/etc/systemd/system/writer.service", b"[Service]\nExecStart=/usr/bin/writer\n")?;
        machine.write("/etc/fstab", b"/shared /srv/db none bind,noauto\n")?;
        machine.type_in(concat!(
            "set -e; chmod +x /usr/bin/writer; mkdir -p /srv/db\n",
            include_str!("container.sh")
        ))?;

        install_flip(&machine, Path::new(&flip()), &self.config)?;
        machine.type_in(&format!(
            "set -e; {commands}; systemctl enable flip-host@db; systemctl start --no-block flip"
        ))?;
        Ok(machine)
    }

    /// Boots all three, and waits until the first one writes.
    fn start(&self) -> Result<[Machine; 3]> {
        let machines = [self.boot(0, ARM)?, self.boot(1, ARM)?, self.boot(2, "true")?];
        self.await_writers("a", &machines[0]);
        await_command(&machines[2], "flip status");
        Ok(machines)
    }

    /// Returns the hosts that have written to the disk, in their order.
    fn writers(&self) -> String {
        let log = fs::read_to_string(self.shared.path().join("log")).unwrap_or_default();
        let mut hosts: Vec<_> = log.lines().collect();
        hosts.dedup();
        hosts.concat()
    }

    /// Two hosts that write at once would make the list longer.
    fn await_writers(&self, expected: &str, witness: &Machine) {
        until("the next host writes", TIMEOUT, || report(witness), || self.writers().len() >= expected.len());
        assert_eq!(self.writers(), expected, "{}", report(witness));
    }
}

fn report(machine: &Machine) -> String {
    machine.run("flip status; journalctl --no-pager --lines 60").map(|out| text(&out)).unwrap_or_default()
}

fn await_command(machine: &Machine, command: &str) {
    let succeeds = || machine.type_in(&format!("{command} || {{ sleep 0.3; false; }}")).is_ok();
    until(command, TIMEOUT, || report(machine), succeeds);
}

/// Lets a fault hit a holder whose disk is busy. It must be off when the successor writes.
fn assert_reset_after(fault: impl FnOnce(&Site, &Machine) -> Result<()>) -> Result<()> {
    let site = Site::new(&writer_on_disk())?;
    let [a, b, _voter] = site.start()?;
    a.type_in(KEEP_DISK_BUSY)?;

    fault(&site, &a)?;
    site.await_writers("ab", &b);
    assert!(!a.is_on(), "{}", report(&a));
    Ok(())
}

#[test]
#[ignore = "interop"]
fn a_planned_move_resets_a_host_that_cannot_unmount_for_the_whole_timeout() -> Result<()> {
    assert_reset_after(|_, holder| {
        let began = Instant::now();
        holder.run("flip drain")?;
        await_command(holder, "flip status | grep 'a resets itself'");

        until("the host is reset", TIMEOUT, || report(holder), || !holder.is_on());
        assert!(began.elapsed() >= HOOK_TIMEOUT);
        Ok(())
    })
}

#[test]
#[ignore = "interop"]
fn a_host_that_is_cut_off_and_cannot_unmount_is_reset() -> Result<()> {
    assert_reset_after(|site, _| site.lab.cut(0))
}

#[test]
#[ignore = "interop"]
fn a_host_on_which_all_of_flip_hangs_is_reset() -> Result<()> {
    assert_reset_after(|_, holder| holder.type_in("pkill -STOP '^flip|^exe$'").map(drop))
}

#[test]
#[ignore = "interop"]
fn a_host_whose_daemon_dies_and_cannot_unmount_is_reset() -> Result<()> {
    assert_reset_after(|_, holder| holder.type_in("systemctl kill --signal KILL flip").map(drop))
}

#[test]
#[ignore = "interop"]
fn everyday_commands_reset_no_host_and_one_without_a_watchdog_starts_nothing() -> Result<()> {
    let site = Site::new(&writer_on_disk())?;
    let [a, b, voter] = [site.boot(0, ARM)?, site.boot(1, "true")?, site.boot(2, "true")?];
    site.await_writers("a", &a);
    await_command(&voter, "flip status | grep 'enable --now flip-watchdog.socket'");

    // Meanwhile b is the last resort.
    for command in [
        "flip item restart db",
        "flip item stop db && ! systemctl is-active flip-watchdog && flip item start db",
        "flip item set db db stop_timeout=2s",
        "flip item set db db fence=none && timeout 30 sh -c 'while systemctl is-active flip-watchdog; do sleep 0.1; done' \
         && flip item set db db fence=watchdog --force",
        "systemctl daemon-reexec && ! systemctl stop flip-watchdog",
        "systemctl kill --kill-who main --signal KILL flip",
        "systemctl stop flip && sleep 7 && systemctl start flip",
    ] {
        a.type_in(command)?;
        await_command(
            &a,
            "flip holds db && systemctl is-active --quiet writer && systemctl is-active flip-watchdog",
        );
    }
    assert_eq!(site.writers(), "a");

    b.type_in(&format!("{ARM}; flip retry db"))?;
    await_command(&voter, "flip status");
    a.type_in("systemctl --no-block reboot")?;
    site.await_writers("ab", &b);

    // Nothing watches the item without this process.
    b.run("systemctl kill --signal KILL flip-watchdog")?;
    until("the host is reset", TIMEOUT, || report(&b), || !b.is_on());
    Ok(())
}

#[test]
#[ignore = "interop"]
fn what_a_command_has_started_is_killed_when_its_time_to_stop_ends() -> Result<()> {
    let command = json!({ "start": "setsid writer </dev/null >/dev/null 2>&1 &", "stop": "while pgrep -x writer; do sleep 0.1; done" });
    let site = Site::new(&service(&json!([{ "unit": "srv-db.mount" }, command]), "none"))?;
    let [a, b, _voter] = site.start()?;

    site.lab.cut(0)?;
    site.await_writers("ab", &b);
    a.type_in("! pgrep -x writer && ! mountpoint /srv/db").map(drop)
}
