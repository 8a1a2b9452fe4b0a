//! The files that `scripts/package` has made, on an amd64 host. `FLIP_RELEASE` names their folder.
//! The tests of the manual cover the Debian package.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use flip_tests::lab::{Lab, Process, Scratch, Who, host_ip, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::probe::wait_held;
use flip_tests::until::until;

use crate::support::{TIMEOUT, flip};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// By their position in the lab. The last one only votes.
const SERVERS: [&str; 3] = ["web1", "web2", "vote"];

fn release() -> Result<PathBuf> {
    let folder = std::env::var_os("FLIP_RELEASE");
    Ok(folder.context("run scripts/package, and name its output in FLIP_RELEASE")?.into())
}

/// Runs a command that has to succeed, and returns its output.
fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(text(&output))
}

/// Writes `cluster.json` and `key` as the quick start does.
fn write_config(folder: &Path) -> Result<()> {
    let server = |at: usize| format!("{}={}", SERVERS[at], host_ip(Who::Host(at)));
    let mut init = Command::new(flip());
    init.args(["init", &server(0), &server(1), "--arbiter", &server(2), "--interface", "eth0"]);
    init.args(["--address", &vip(0).to_string(), "--config"]).arg(folder.join("cluster.json"));
    output_of(&mut init).map(drop)
}

/// Unpacks the tar file of a machine, and returns the path of its program.
fn unpack(machine: &str, folder: &Path) -> Result<PathBuf> {
    let (archive, root) = (release()?.join(format!("flip-{VERSION}-{machine}.tar.gz")), folder.join(machine));
    fs::create_dir(&root)?;
    output_of(Command::new("tar").arg("--extract").arg("--file").arg(archive).current_dir(&root))?;
    Ok(root.join("usr/bin/flip"))
}

/// Cuts the holder off. The address then moves only if both other servers vote.
fn fail_over(lab: &Lab) -> Result<()> {
    wait_held(lab, vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0]))?;
    lab.cut(0)?;
    wait_held(lab, vip(0), TIMEOUT, |hosts| hosts.contains(&1)).map(drop)
}

#[test]
#[ignore = "long, because it needs a release"]
fn all_files_have_checksums_and_need_no_more_than_the_glibc_of_rhel_8() -> Result<()> {
    let checked =
        output_of(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(release()?))?;
    assert_eq!(checked.lines().count(), 10, "five files for each architecture:\n{checked}");

    let folder = Scratch::new()?;
    for machine in ["x86_64", "aarch64"] {
        let program = unpack(machine, folder.path())?;
        let needs = output_of(Command::new("readelf").args(["--dynamic", "--version-info"]).arg(program))?;
        assert!(!needs.contains("libstdc++") && !needs.contains("libgcc"), "{needs}");

        let minor_version =
            |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse::<u32>().ok();
        let newest = needs.split_whitespace().filter_map(minor_version).max();
        assert!(newest <= Some(28), "{machine} needs glibc 2.{newest:?}");

        let unstripped = release()?.join(format!("flip-{VERSION}-{machine}.unstripped"));
        let sections = output_of(Command::new("readelf").arg("--sections").arg(unstripped))?;
        assert!(sections.contains(".symtab"), "{machine} has no symbols:\n{sections}");
    }
    Ok(())
}

#[test]
#[ignore = "long, because it needs a release"]
fn the_rpm_fails_over_and_hands_over_when_it_is_erased() -> Result<()> {
    let (lab, config) = (Lab::new(SERVERS.len())?, Scratch::new()?);
    write_config(config.path())?;
    let package = fs::read(release()?.join(format!("flip-cluster-{VERSION}-1.x86_64.rpm")))?;

    let mut machines = Vec::new();
    for (at, name) in SERVERS.into_iter().enumerate() {
        let machine = Machine::boot(&lab, at, name)?;
        machine.write("/root/flip.rpm", &package)?;
        // The hosts run Debian, so rpm does not know that they have glibc and a shell.
        machine.type_in("rpm --install --nodeps flip.rpm")?;

        for file in ["cluster.json", "key"] {
            machine.write(&format!("/etc/flip/{file}"), config.read(file).as_bytes())?;
        }
        machine.type_in("chmod 600 /etc/flip/key; systemctl enable --now flip")?;
        machines.push(machine);
    }
    let (web1, web2) = (&machines[0], &machines[1]);
    web2.type_in("flip status --wait 50")?;

    fail_over(&lab)?;
    lab.mend(0)?;
    wait_held(&lab, vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0]))?;

    web1.type_in("rpm --erase flip-cluster")?;
    assert!(!lab.addresses(Who::Host(0))?.contains(&vip(0)), "web1 has left the address behind");
    assert!(lab.addresses(Who::Host(1))?.contains(&vip(0)), "web1 has stopped without a handover");
    assert_eq!(web1.type_in("find /usr/bin /etc/systemd/system -name 'flip*'")?, "");
    Ok(())
}

/// A podman with a store of its own. Its containers end when this is dropped.
struct Podman(Scratch);

impl Podman {
    fn arguments(&self) -> Vec<String> {
        let store = self.0.path().display();
        let options = "--storage-driver vfs --runtime runc --cgroup-manager cgroupfs --events-backend none";
        let folders = [
            format!("--root={store}/root"),
            format!("--runroot={store}/run"),
            format!("--tmpdir={store}/tmp"),
        ];
        options.split(' ').map(str::to_owned).chain(folders).collect()
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        output_of(Command::new("podman").args(self.arguments()).args(arguments))
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        if let Err(error) = self.run(&["rm", "--all", "--force", "--time", "0"]) {
            eprintln!("{error:#}");
        }
    }
}

#[test]
#[ignore = "long, because it needs a release"]
fn three_containers_fail_over() -> Result<()> {
    let (lab, config, podman) = (Lab::new(SERVERS.len())?, Scratch::new()?, Podman(Scratch::new()?));
    write_config(config.path())?;
    let image = release()?.join(format!("flip-{VERSION}-x86_64.image.tar"));
    podman.run(&["load", "--input", &image.to_string_lossy()])?;

    for (at, name) in SERVERS.into_iter().enumerate() {
        // The network of the host is that of the lab's host here.
        let mut run = lab.command(Who::Host(at), "podman")?;
        run.args(podman.arguments()).args(["run", "--detach", "--name", name, "--network", "host"]);
        // podman's default limits are above those that a test machine may allow.
        run.args(["--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1024:1024"]);

        // The rest is as in examples/container/compose.yaml.
        run.args(["--cap-drop", "ALL", "--volume", "/var/lib/flip", "--volume"]);
        run.arg(format!("{}:/etc/flip:ro", config.path().display()));
        if name != "vote" {
            run.args(["--cap-add", "NET_ADMIN,NET_RAW"]);
        }
        output_of(run.arg(format!("flip:{VERSION}")))?;
    }

    let log = || podman.run(&["logs", "web2"]).unwrap_or_else(|error| error.to_string());
    until("the health check passes", TIMEOUT, log, || podman.run(&["healthcheck", "run", "web2"]).is_ok());
    podman.run(&["exec", "web2", "/usr/bin/flip", "status", "--wait", "50"])?;
    fail_over(&lab).with_context(log)
}

#[test]
#[ignore = "long, because it needs a release"]
fn the_program_for_arm64_votes_among_servers_of_amd64() -> Result<()> {
    let (lab, folder) = (Lab::new(SERVERS.len())?, Scratch::new()?);
    write_config(folder.path())?;
    // qemu has a thread of its own, and flip drops its privileges only while it has no second one.
    let config =
        folder.read("cluster.json").replacen(r#""servers""#, r#""privileges": "keep", "servers""#, 1);
    fs::write(folder.path().join("cluster.json"), config)?;
    let (amd64, arm64) = (unpack("x86_64", folder.path())?, unpack("aarch64", folder.path())?);

    let command_on = |at: usize| -> Result<Command> {
        if SERVERS[at] != "vote" {
            return lab.command(Who::Host(at), &amd64);
        }
        let mut emulator = lab.command(Who::Host(at), "qemu-aarch64-static")?;
        emulator.args(["-L", "/usr/aarch64-linux-gnu"]).arg(&arm64);
        Ok(emulator)
    };
    let flip_on = |at: usize, arguments: &[&str]| -> Result<Command> {
        let mut command = command_on(at)?;
        command.current_dir(folder.path()).args(arguments);
        command.args(["--id", SERVERS[at], "--state-dir", "state"]);
        Ok(command)
    };

    let mut daemons: Vec<Process> = Vec::new();
    for (at, name) in SERVERS.into_iter().enumerate() {
        let mut daemon = flip_on(at, &["--config", "cluster.json"])?;
        daemon.stdout(Stdio::null()).stderr(folder.log(name)?);
        daemons.push(lab.spawn(daemon)?);
    }

    let log = || folder.tail("vote");
    output_of(&mut flip_on(2, &["status", "--wait", "50"])?).with_context(log)?;
    fail_over(&lab).with_context(log)
}
