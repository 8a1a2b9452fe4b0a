//! The holder is a virtual machine with systemd and an emulated watchdog.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use flip_tests::lab::{Process, Who, host_ip};
use flip_tests::services::UNITS;
use flip_tests::until::until;
use serde_json::json;

use super::{ARM, Site, TIMEOUT, await_command, report, service};
use crate::support::{flip, in_repository};

/// The variable that names Debian's unpacked kernel package. `scripts/dev/check --long=real` sets
/// it.
const KERNEL: &str = "FLIP_VM_KERNEL";
const PANIC: &str = "echo c >/proc/sysrq-trigger";

/// Moves the host's cable to a virtual machine. That ends at its first reset. Without
/// `no_timer_check`, the kernel would not boot on a busy host.
const BOOT: &str = r#"set -e
ip address flush dev eth0
ip link add br0 up type bridge
ip tuntap add tap0 mode tap
for link in eth0 tap0; do ip link set $link up master br0; done
exec qemu-system-x86_64 -accel tcg -m 768 -nographic -nodefaults -no-reboot -serial stdio \
    -netdev tap,id=lan,ifname=tap0,script=no,downscript=no -device e1000,netdev=lan,romfile= \
    -device i6300esb -action "watchdog=$0" \
    -kernel "$1"/boot/vmlinuz-* -initrd "$2" -append 'console=ttyS0 quiet panic=0 no_timer_check'"#;

fn write_initramfs(site: &Site, kernel: &Path, path: &Path) -> Result<()> {
    let root = tempfile::tempdir()?;
    let save = |path: &str, content: &[u8]| {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().context("it is below the root")?)?;
        anyhow::Ok(fs::write(path, content)?)
    };
    for unit in UNITS {
        save(
            &format!("lib/systemd/system/{unit}"),
            &fs::read(in_repository("examples/systemd").join(unit))?,
        )?;
    }
    save("etc/flip/cluster.json", site.config.to_string().as_bytes())?;
    // Its stop fails while the file exists.
    let writer =
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\nExecStop=/bin/test ! -e /busy\n";
    save("etc/systemd/system/writer.service", writer.as_bytes())?;
    save("usr/bin/flip", &[])?;
    fs::copy(flip(), root.path().join("usr/bin/flip"))?;

    let mut command = Command::new(in_repository("flip-bin/tests/system/host/watchdog/initramfs.sh"));
    command.arg(kernel).arg(root.path()).arg(host_ip(Who::Host(0)).to_string());
    ensure!(command.stdout(File::create(path)?).status()?.success(), "cannot build the initramfs");
    Ok(())
}

fn boot(site: &Site, watchdog_action: &str) -> Result<Process> {
    let kernel = PathBuf::from(std::env::var_os(KERNEL).with_context(|| format!("{KERNEL} is not set"))?);
    let initramfs = site.shared.path().join("initramfs");
    write_initramfs(site, &kernel, &initramfs)?;

    let mut command = site.lab.command(Who::Host(0), "sh")?;
    command.args(["-c", BOOT, watchdog_action]).arg(kernel).arg(initramfs);
    command.stdin(Stdio::piped()).stdout(File::create(site.shared.path().join("console"))?);
    site.lab.spawn(command)
}

/// Types a fault into the holder. Returns whether that is off when its successor starts.
fn is_reset_in_time(watchdog_action: &str, fault: &str) -> Result<bool> {
    let mut site = Site::new(&service(&json!([{ "unit": "writer" }]), "watchdog"))?;
    // Emulation is slow.
    site.config["profile"] = "wan".into();
    site.config["lease"] = "8s".into();
    site.config["cluster"]["system"]["db"]["timeout"] = "1m".into();

    let mut holder = boot(&site, watchdog_action)?;
    let voter = site.boot(2, "true")?;
    let console = || fs::read_to_string(site.shared.path().join("console")).unwrap_or_default();
    let is_held = || voter.type_in("sleep 1; flip why db | grep 'a holds it'").is_ok();
    until("the virtual machine holds the item", 2 * TIMEOUT, || console() + &report(&voter), is_held);
    let successor = site.boot(1, &format!("{ARM}; mount /srv/db"))?;
    await_command(&voter, "flip status");

    writeln!(holder.child().stdin.as_mut().context("it was asked for")?, "{fault}")?;
    site.await_writers("b", &successor);
    Ok(!holder.running())
}

#[test]
#[ignore = "long, because it emulates a machine"]
fn a_machine_whose_kernel_hangs_is_reset_by_its_device() -> Result<()> {
    assert!(is_reset_in_time("reset", PANIC)?);
    Ok(())
}

#[test]
#[ignore = "long, because it emulates a machine"]
fn a_machine_whose_kernel_hangs_outlasts_the_failover_if_the_device_does_nothing() -> Result<()> {
    assert!(!is_reset_in_time("none", PANIC)?);
    Ok(())
}

#[test]
#[ignore = "long, because it emulates a machine"]
fn a_machine_that_is_cut_off_and_cannot_stop_is_reset_by_systemd() -> Result<()> {
    assert!(is_reset_in_time("none", "touch /busy; ip link set eth0 down")?);
    Ok(())
}
