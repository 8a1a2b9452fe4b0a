//! The first commands of a new user: `flip demo` with and without privileges, and `scripts/demo`
//! and `scripts/test` on a machine that has only the commands that a test gives it.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::support::run::Run;
use crate::support::{FLIP, flip};

const NOBODY: u32 = 65534;

/// Returns a folder that every user may use.
fn public_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    dir
}

/// Copies by another process: a program cannot be started while a fork of this one has it open.
fn install(from: impl AsRef<Path>, to: &Path) {
    assert!(Command::new("install").arg("-D").arg(from.as_ref()).arg(to).status().unwrap().success());
}

fn without_root(program: &Path) -> Command {
    let mut command = Command::new(program);
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Runs a demo, which must succeed and fit one screen with a prompt before and after it.
fn demo(command: &mut Command) -> String {
    let out = command.args(["demo", "--profile", "balanced"]).run();
    let text = out.text();
    assert!(out.is_ok() && text.ends_with("Everything is cleaned up.\n"), "{text}");
    assert!(text.lines().map(|line| line.len().div_ceil(80).max(1)).sum::<usize>() <= 22, "{text}");
    text
}

fn assert_on_loopback(command: &mut Command, reason: &str) {
    let text = demo(command);
    let first = text.lines().next().unwrap();
    assert!(first.starts_with("Running on loopback") && first.contains(reason), "{text}");
    assert!(text.contains("a down") && text.contains("job1 is on b"), "{text}");
}

#[test]
#[ignore = "system"]
fn root_sees_a_real_address_move_on_one_screen() {
    let text = demo(&mut Command::new(flip()));
    assert!(text.contains("h0 down") && text.contains("answered by h0"), "{text}");
}

#[test]
#[ignore = "system"]
fn another_user_sees_a_failover_on_loopback() {
    let dir = public_dir();
    install(flip(), &dir.path().join("flip"));
    assert_on_loopback(&mut without_root(&dir.path().join("flip")), "require root");
}

#[test]
#[ignore = "system"]
fn root_without_nftables_sees_a_failover_on_loopback() {
    assert_on_loopback(Command::new(flip()).env("PATH", "/nonexistent"), "nftables");
}

#[test]
#[ignore = "system"]
fn root_without_a_capability_sees_a_failover_on_loopback() {
    for (dropped, reason) in
        [("-all", "CAP_SYS_ADMIN"), ("-net_admin", "CAP_NET_ADMIN"), ("-net_raw", "CAP_NET_RAW")]
    {
        // Without capabilities, root may not get into the folders of other users.
        let dir = public_dir();
        install(flip(), &dir.path().join("flip"));
        let mut command = Command::new("setpriv");
        command.args(["--inh-caps=-all", &format!("--bounding-set={dropped}")]).arg(dir.path().join("flip"));
        assert_on_loopback(&mut command, reason);
    }
}

#[test]
#[ignore = "system"]
fn root_sees_a_failover_on_loopback_where_the_kernel_refuses_the_lab() {
    // As in a container.
    let read_only = r#"mount --bind -o ro /proc/sys /proc/sys && exec "$0" "$@""#;
    let mut command = Command::new("unshare");
    assert_on_loopback(command.args(["--mount", "sh", "-c", read_only, FLIP]), "/proc/sys/net");
}

/// A copy of the scripts, for an ordinary user whose `PATH` has next to nothing.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let (dir, scripts) = (public_dir(), Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts"));
        for script in ["demo", "test", "lib.sh"] {
            install(scripts.join(script), &dir.path().join("scripts").join(script));
        }
        for command in ["bash", "dirname", "env", "mktemp", "nproc", "rm"] {
            let found = ["/usr/bin", "/bin"].map(|folder| Path::new(folder).join(command));
            symlink(found.iter().find(|path| path.exists()).unwrap(), dir.path().join(command)).unwrap();
        }
        Self(dir)
    }

    /// Adds a command that prints its command line to the file `calls`, and then runs `body`.
    fn with(self, name: &str, body: &str) -> Self {
        let text = self.0.path().join("text");
        fs::write(&text, format!("#!/bin/sh\necho \"{name} $*\" >> \"$HOME/calls\"\n{body}\n")).unwrap();
        install(text, &self.0.path().join(name));
        self
    }

    /// Returns whether the script succeeded, what it printed, and the calls that it made.
    fn run(&self, script: &str) -> (bool, String, String) {
        let dir = self.0.path();
        let mut command = without_root(&dir.join(script));
        command.env_clear().env("PATH", dir).env("HOME", dir).env("SSL_CERT_FILE", dir.join("text"));
        let out = command.run();
        let text = out.stderr.clone() + &out.stdout;
        (out.is_ok(), text, fs::read_to_string(dir.join("calls")).unwrap())
    }
}

#[test]
#[ignore = "system"]
fn the_script_names_all_that_it_cannot_install_at_once_and_builds_nothing() {
    let machine =
        Machine::new().with("cargo", "echo cargo 1.63.0").with("apt-get", "").with("sudo", "exit 1");
    let (succeeded, text, calls) = machine.run("scripts/demo");
    assert!(!succeeded && text.matches("error").count() == 1, "{text}");
    for part in ["not cargo 1.63.0", "a C compiler", "a C++ compiler", "recommends gcc libc6-dev g++"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!calls.contains("cargo build") && !calls.contains("apt-get"), "{calls}");
}

#[test]
#[ignore = "system"]
fn the_script_installs_compilers_before_it_builds_and_shows_progress_in_a_pipe() {
    let machine = Machine::new()
        .with("cargo", "echo cargo 1.95.0; echo Compiling flip >&2")
        .with("sudo", r#"shift; [ "$1" != -- ] || { shift; exec "$@"; }"#)
        .with("apt-cache", "")
        .with("apt-get", r#": > "$HOME/installed""#)
        // It is there, and lacks its libraries.
        .with("cc", r#"test -e "$HOME/installed""#)
        .with("c++", "")
        .with("target/debug/flip", "");
    let (succeeded, text, calls) = machine.run("scripts/demo");
    assert!(succeeded && text.contains("Compiling flip"), "{text}");
    let order = ["recommends gcc libc6-dev\n", "--bin flip", "flip demo"].map(|call| calls.find(call));
    assert!(order[0].is_some() && order.is_sorted(), "{calls}");
}

#[test]
#[ignore = "system"]
fn the_test_script_counts_all_results_and_fails_after_a_failure() {
    let cargo = r#"[ "$1" = test ] || { echo cargo 1.95.0; exit; }
        echo 'test result: FAILED. 2 passed; 1 failed; 4 ignored;'
        echo 'test result: ok. 3 passed; 0 failed; 0 ignored;'
        exit 101"#;
    let machine = Machine::new().with("cargo", cargo).with("cc", "").with("c++", "");
    let (succeeded, text, calls) = machine.run("scripts/test");
    // Cargo runs twice: for the tests, and for the examples in the rustdoc.
    assert!(!succeeded && text.contains("FAILED: 10 passed, 2 failed"), "{text}");
    assert!(calls.contains("--no-fail-fast --tests") && calls.contains("--no-fail-fast --doc"), "{calls}");
}
