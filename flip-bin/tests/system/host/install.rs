//! The Debian package, and its unit on a machine with a systemd of its own.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use flip_tests::lab::{Lab, Who, host_ip, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::probe::Holders;
use flip_tests::until::until;
use rustix::fs::{FlockOperation, flock};

use crate::support::{TIMEOUT, flip, in_repository};

pub const PACKAGE: &str = concat!("flip-cluster_", env!("CARGO_PKG_VERSION"), "_amd64.deb");

/// Returns the Debian package of the tested program, or the one that `FLIP_PACKAGE` names.
pub fn package() -> Vec<u8> {
    if let Some(made) = std::env::var_os("FLIP_PACKAGE") {
        return fs::read(made).unwrap();
    }

    // Each test is a process of its own, and making the package takes most of their processor time.
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let lock = fs::File::create(cache.join("package.lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();

    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    if fs::read_to_string(cache.join("package.run")).ok().as_ref() != Some(&run) {
        fs::write(cache.join(PACKAGE), make_package()).unwrap();
        fs::write(cache.join("package.run"), run).unwrap();
    }
    fs::read(cache.join(PACKAGE)).unwrap()
}

fn make_package() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("flip");
    // The symbols are some hundred megabytes.
    let stripped = Command::new("strip").arg("-o").arg(&program).arg(flip()).status();
    assert!(stripped.is_ok_and(|status| status.success()), "strip");
    let mut command = Command::new(in_repository("scripts/package"));
    command.args(["--format", "deb", "--program"]).arg(&program).arg("--output").arg(dir.path());
    let out = command.env("DPKG_DEB_COMPRESSOR_TYPE", "none").output().unwrap();
    assert!(out.status.success(), "{}", text(&out));
    fs::read(dir.path().join(PACKAGE)).unwrap()
}

#[test]
#[ignore = "interop"]
fn the_package_has_a_sample_config_and_a_manual_without_dead_links() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(PACKAGE), package()).unwrap();
    let unpacked =
        Command::new("dpkg-deb").current_dir(dir.path()).args(["--extract", PACKAGE, "."]).status();
    assert!(unpacked.unwrap().success());

    let manual = dir.path().join("usr/share/doc/flip-cluster");
    assert!(fs::read_to_string(manual.join("cluster.sample.json")).unwrap().contains("\"servers\""));
    assert!(manual.join("docs/README.md").exists());
    assert_eq!(flip_tests::links::dead_links(&flip_tests::links::pages_in(&manual)), [""; 0]);
}

/// The item is stopped, so this server is no holder, and must not be able to start the unit.
#[test]
#[ignore = "interop"]
fn the_drop_ins_last_from_the_start_of_the_daemon_to_the_removal_of_the_package() {
    const DROP_IN: &str = "/run/systemd/system/job.service.d/flip.service.conf";
    const CANNOT_START: &str = "systemctl start job; ! systemctl is-active job";

    let lab = Lab::new(1).unwrap();
    let one = Machine::boot(&lab, 0, "one").unwrap();
    let log = || text(&one.run("flip status; journalctl --no-pager --lines 40").unwrap());
    let wait = |line: &str| until(line, TIMEOUT, log, || one.type_in(line).is_ok());
    one.write(&format!("/root/{PACKAGE}"), &package()).unwrap();
    one.write("/etc/systemd/system/job.service", b"[Service]\nExecStart=/bin/sleep infinity").unwrap();
    one.type_in(&format!("dpkg --install {PACKAGE}")).unwrap();
    one.type_in(&format!("flip init one={} --unit job", host_ip(Who::Host(0)))).unwrap();
    one.type_in("systemctl start flip").unwrap();
    wait("systemctl is-active job");
    one.type_in("flip item stop job").unwrap();
    one.type_in(CANNOT_START).unwrap();

    // While the daemon is stopped, it cannot make up for the package.
    one.type_in("systemctl stop flip").unwrap();
    one.type_in(&format!("dpkg --install {PACKAGE}")).unwrap();
    one.type_in(CANNOT_START).unwrap();
    one.type_in("! systemctl is-active flip && systemctl start flip").unwrap();

    // The daemon restores a drop-in that somebody has deleted.
    one.type_in(&format!("rm {DROP_IN}; systemctl daemon-reload")).unwrap();
    wait(&format!("systemctl show --property DropInPaths job | grep {DROP_IN}"));
    one.type_in(CANNOT_START).unwrap();

    // Unlike a server, this machine has a mount there, and may have a container's ban on stopping services.
    one.type_in("umount --lazy /var/lib/flip; rm --force /usr/sbin/policy-rc.d").unwrap();
    one.type_in("dpkg --purge flip-cluster").unwrap();
    assert_eq!(one.type_in("find /etc/systemd/system -name 'flip*'").unwrap(), "");
    one.type_in("systemctl start job; systemctl is-active job").unwrap();
}

const CONFIG: &str = r#"{
    "key_file": "/etc/flip/key",
    USER
    "servers": { "one": { "ip": "HOST", "systems": ["ip", "leader"] } },
    "cluster": { "system": {
        "ip": { "config": { "interface": "eth0" }, "data": ["VIP"] },
        "leader": { "alive": "leader", "down": "leader", "data": ["reports"] },
    } },
}"#;

/// Tests all that the unit has to do, step by step on one machine.
#[test]
#[ignore = "interop"]
fn the_unit_does_what_the_page_says() {
    let lab = Lab::new(1).unwrap();
    let one = Machine::boot(&lab, 0, "one").unwrap();
    one.write(&format!("/root/{PACKAGE}"), &package()).unwrap();
    one.type_in(&format!("apt install ./{PACKAGE}")).unwrap();
    assert_eq!(
        one.type_in("systemd-analyze verify --man=no flip.service").unwrap(),
        "",
        "nothing to complain of"
    );

    let config =
        CONFIG.replace("HOST", &host_ip(Who::Host(0)).to_string()).replace("VIP", &vip(0).to_string());
    one.write("/etc/flip/cluster.json", config.replace("USER", "").as_bytes()).unwrap();
    one.type_in("flip keygen --out /etc/flip/key; mkdir /etc/flip/scripts").unwrap();
    let script = "return { alive = function(item) flip.log.warn('leads', item) end, down = function() end }";
    one.write("/etc/flip/scripts/leader.lua", script.as_bytes()).unwrap();
    let log = || one.type_in("journalctl --unit flip --no-pager").unwrap();
    let begins = |why: &str| {
        let out = one.run("systemctl restart flip").unwrap();
        assert!(out.status.success(), "{why}: {}\n{}", text(&out), log());
        one.type_in("flip status").unwrap();
    };
    begins("a script");
    let warnings = one.type_in("journalctl --unit flip --priority warning --no-pager --output cat").unwrap();
    assert!(warnings.contains("leads reports") && !warnings.contains(" INFO "), "{warnings}\n{}", log());

    one.type_in("flip system set ip 'config={\"secret_key\": \"TOPSECRET\"}'; flip events")
        .unwrap_or_default();
    assert!(!log().contains("TOPSECRET"), "{}", log());

    // After a crash, the address never leaves the host.
    until("a life that is no crash at the start", TIMEOUT, log, || {
        one.run("test $(($(date +%s) - $(stat -c %Y /var/lib/flip/one/generation))) -gt 10")
            .is_ok_and(|out| out.status.success())
    });
    let holders = Holders::start(&lab).unwrap();
    let killed = Instant::now();
    // Only the daemon crashes, not what it has started.
    one.type_in("systemctl kill --kill-who main --signal KILL flip").unwrap();
    let is_back = || one.run("flip holds reports").is_ok_and(|out| out.status.success());
    until("the daemon is back", TIMEOUT, log, is_back);
    let back = Instant::now();
    assert_eq!(holders.stop().unwrap().unheld(vip(0), killed, back), [], "{}", log());

    // Another user, and a reload that is refused.
    one.type_in("useradd --system --home-dir /var/lib/flip --shell /usr/sbin/nologin flip").unwrap();
    one.write("/etc/flip/cluster.json", config.replace("USER", "\"user\": \"flip\",").as_bytes()).unwrap();
    begins("a user");
    begins("a state dir that is the user's");
    one.type_in("systemctl reload flip").unwrap();
    one.write("/etc/flip/cluster.json", b"{").unwrap();
    assert!(!one.run("systemctl reload flip").unwrap().status.success(), "a refused config is reported");
    assert!(one.run("flip holds reports").unwrap().status.success(), "and the daemon goes on");

    // systemd does not restart a daemon whose config cannot be used.
    assert!(!one.run("systemctl restart flip").unwrap().status.success());
    let state = one.type_in("systemctl show flip --property ActiveState,ExecMainStatus,NRestarts").unwrap();
    let mut state: Vec<_> = state.lines().collect();
    state.sort_unstable();
    assert_eq!(state, ["ActiveState=failed", "ExecMainStatus=2", "NRestarts=0"], "{}", log());

    one.type_in("apt remove --yes flip-cluster").unwrap();
    assert!(!one.run("command -v flip").unwrap().status.success());
}
