//! `flip init`, in a temporary folder. `host::install` runs it on real machines.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::flip;
use crate::support::run::{Outcome, Run};

/// Addresses for documentation, so that this host is none of the servers.
const THREE: &str = "one=198.51.100.1 two=198.51.100.2 --arbiter vote=198.51.100.3 --address 198.51.100.50";

fn run(dir: &Path, arguments: &str) -> Outcome {
    Command::new(flip()).current_dir(dir).args(arguments.split_whitespace()).run()
}

fn init(dir: &Path, arguments: &str) -> Outcome {
    run(dir, &format!("init --config etc/cluster.json {arguments}"))
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join("etc").join(name)).unwrap()
}

/// Types the command that `flip init` has printed for the other servers.
fn type_on_other(dir: &Path, printed: &Outcome) -> Outcome {
    let printed = &printed.stdout;
    let line = printed.lines().find(|line| line.contains("| sudo flip init")).expect(printed);
    let mut shell = Command::new("sh");
    shell.current_dir(dir).env("FLIP", flip()).args(["-c", &line.replace("sudo flip", "\"$FLIP\"")]);
    shell.run()
}

#[test]
fn the_printed_command_gives_another_server_the_same_files() {
    let (first, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let printed =
        init(first.path(), &format!("{THREE} --interface lo --check http://127.0.0.1/?a=1&b='")).ok();

    let repeated = type_on_other(other.path(), &printed).ok();
    for name in ["cluster.json", "key"] {
        assert_eq!(read(first.path(), name), read(other.path(), name));
    }
    assert!(!repeated.stdout.contains(read(other.path(), "key").trim()), "it is printed only once");

    let mode = fs::metadata(other.path().join("etc/key")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let summary = run(other.path(), "check --strict --config etc/cluster.json").ok().stdout;
    assert!(
        summary.contains("3 voters, quorum 2, 1 system, 1 item") && !summary.contains("edition"),
        "{summary}"
    );
}

#[test]
fn no_file_is_replaced() {
    let (first, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let arguments = format!("{THREE} --interface lo");
    run(first.path(), "keygen --out etc/key").ok();
    let key = read(first.path(), "key");

    let printed = init(first.path(), &arguments);
    assert!(printed.stdout.contains(key.trim()), "the key that was there is used");
    let config = read(first.path(), "cluster.json");

    init(first.path(), &format!("{arguments} --check tcp:80")).exits(1).warns("already exists");
    assert_eq!((read(first.path(), "cluster.json"), read(first.path(), "key")), (config, key));

    run(other.path(), "keygen --out etc/key").ok();
    type_on_other(other.path(), &printed).warns("has another key");
    assert!(!other.path().join("etc/cluster.json").exists());
}

#[test]
fn a_mistake_is_named_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        (THREE, "198.51.100.50 is in no network of this host"),
        ("one=198.51.100.300 --address 198.51.100.50", "expected NAME=IP"),
        ("one=198.51.100.1 one=198.51.100.2 --address 198.51.100.50", "servers.one"),
        ("one=198.51.100.1 --address 198.51.100.1", "data[0]"),
        ("one=198.51.100.1 --address 198.51.100.50-60", "data[0]"),
        ("one=198.51.100.1 --address 198.51.100.50 --check nginx", "tcp:443"),
        ("one=198.51.100.1 --address 198.51.100.50 --witness 198.51.100.254", "only for two servers"),
        ("one=198.51.100.1 --address 198.51.100.50 --key-file missing", "cannot read the key"),
    ] {
        init(dir.path(), arguments).fails().warns(expected);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{arguments}");
    }
}

#[test]
fn a_missing_config_points_to_init() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in ["check --config cluster.json", "--config cluster.json --state-dir state"] {
        run(dir.path(), arguments).exits(2).warns("`flip init`");
    }
}
