//! `flip init`, in a temporary folder. The tests of `manual` run it on real machines.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::flip;
use crate::support::run::{Outcome, Run, run_in_terminal};

/// Addresses for documentation, so that this host is none of the servers.
const THREE: &str = "one=198.51.100.1 two=198.51.100.2 --arbiter vote=198.51.100.3 --address 198.51.100.50";

fn run(dir: &Path, arguments: &str) -> Outcome {
    Command::new(flip()).current_dir(dir).args(arguments.split_whitespace()).run()
}

fn init(dir: &Path, arguments: &str) -> Outcome {
    run(dir, &format!("init --config etc/cluster.json {arguments}"))
}

/// Runs `flip init` in a terminal.
fn type_init(dir: &Path, arguments: &str) -> Outcome {
    let mut command = Command::new(flip());
    command.current_dir(dir).args(["init", "--config", "etc/cluster.json"]);
    run_in_terminal(command.args(arguments.split_whitespace()))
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
        type_init(first.path(), &format!("{THREE} --interface lo --check http://127.0.0.1/?a=1&b='")).ok();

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
fn a_pipe_does_not_get_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let printed = init(dir.path(), &format!("{THREE} --interface lo")).ok().prints("key to etc/key");
    assert!(!printed.text().contains(read(dir.path(), "key").trim()));
}

#[test]
fn no_file_is_replaced() {
    let (first, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let arguments = format!("{THREE} --interface lo");
    run(first.path(), "keygen --out etc/key").ok();
    let key = read(first.path(), "key");

    let printed = type_init(first.path(), &arguments);
    assert!(printed.stdout.contains(key.trim()), "the key that was there is used");
    let config = read(first.path(), "cluster.json");

    init(first.path(), &format!("{arguments} --check tcp:80")).exits(1).warns("already exists");
    assert_eq!((read(first.path(), "cluster.json"), read(first.path(), "key")), (config, key));

    run(other.path(), "keygen --out etc/key").ok();
    type_on_other(other.path(), &printed).warns("has another key");
    assert!(!other.path().join("etc/cluster.json").exists());
}

#[test]
fn the_state_of_an_earlier_cluster_is_named_and_kept() {
    let (dir, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let init = || {
        let _ = fs::remove_dir_all(dir.path().join("etc"));
        let mut command = Command::new(flip());
        command.current_dir(dir.path()).env("STATE_DIRECTORY", state.path());
        command.args(format!("init --config etc/cluster.json {THREE} --interface lo").split(' ')).run().ok()
    };
    assert!(!init().stderr.contains("state directory"));

    let leftover = state.path().join("two");
    fs::create_dir(&leftover).unwrap();
    fs::write(leftover.join("catalog"), "").unwrap();
    init().warns(&format!("rm -r {}`", leftover.display()));
    assert!(leftover.join("catalog").exists());
}

#[test]
fn a_target_as_the_unit_of_a_service_gets_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), "one=198.51.100.1 two=198.51.100.2 three=198.51.100.3 --unit app.target").ok();

    let check = run(dir.path(), "check --strict --config etc/cluster.json");
    check.exits(1).warns("warning: app.target only stands for other units");
}

#[test]
fn each_pair_of_options_makes_a_valid_config() {
    const OPTIONS: [&str; 11] = [
        "--arbiter vote=198.51.100.3",
        "--witness 198.51.100.254",
        "--address 198.51.100.50/24 --interface lo",
        "--address 2001:db8::50/64 --address 2001:db8::51/64 --interface lo",
        "--unit app",
        "--unit srv.mount --unit db.service",
        "--script job.lua",
        "--check tcp:80",
        "--check http://127.0.0.1/",
        "--check /bin/true",
        "--key-file given",
    ];
    let pairs =
        OPTIONS.iter().enumerate().flat_map(|(at, one)| OPTIONS[..at].iter().map(move |it| [it, one]));

    let mut failures = Vec::new();
    for [first, second] in pairs {
        let mut options = format!("{first} {second}").replacen(" --interface lo --address", " --address", 1);
        if !["--address", "--unit", "--script"].iter().any(|item| options.contains(item)) {
            options += " --address 198.51.100.50/24 --interface lo";
        }
        let has_two_servers = options.contains("--witness") || options.contains("--arbiter");
        let third = if has_two_servers { "" } else { "three=198.51.100.4" };

        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("given"), flip_lab::local::KEY).unwrap();
        let outcome = init(dir.path(), &format!("one=198.51.100.1 two=198.51.100.2 {third} {options}"));

        // A witness stands in for a third voter, which a unit needs for its lease.
        if options.contains("--witness") && (options.contains("--arbiter") || options.contains("--unit")) {
            outcome.exits(1).warns("arbiter");
        } else {
            let check = || run(dir.path(), "check --config etc/cluster.json --id one").result();
            failures.extend(outcome.result().and_then(|()| check()).err());
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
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
        ("--script no.such.lua", "such as job.lua"),
        ("four=127.0.0.1 --join 127.0.0.2", "needs the cluster's key"),
    ] {
        init(dir.path(), arguments).fails().warns(expected);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{arguments}");
    }
}

#[test]
fn a_file_for_joining_is_written_only_on_its_host() {
    let dir = tempfile::tempdir().unwrap();
    run(dir.path(), "keygen --out etc/key").ok();

    init(dir.path(), "four=198.51.100.4 --join 198.51.100.1").exits(1).warns("no address of this host");
    init(dir.path(), "four=127.0.0.1 --join 127.0.0.2 --set colour=red").exits(1).warns("colour");
    init(dir.path(), "four=127.0.0.1 --join 127.0.0.2 --set cluster_id=office").ok();
    assert!(read(dir.path(), "cluster.json").contains(r#""cluster_id": "office""#));
}

#[test]
fn a_missing_config_points_to_init() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in ["check --config cluster.json", "--config cluster.json --state-dir state"] {
        run(dir.path(), arguments).exits(2).warns("`flip init`");
    }
}

#[test]
fn a_script_gets_three_servers_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run(dir.path(), "init --script job.lua").ok().stdout;

    let hook = printed.lines().find_map(|line| line.strip_prefix("  flip hook ")).expect(&printed);
    run(dir.path(), &format!("hook {hook} --state-dir state")).ok().prints("a starts example");
    run(dir.path(), "check --strict --config cluster.json --id b --state-dir state").ok().prints("3 voters");
}

#[test]
fn a_script_of_the_user_is_copied_and_replaces_none() {
    let dir = tempfile::tempdir().unwrap();
    let script = "return { alive = print, down = print }";
    fs::write(dir.path().join("job.lua"), script).unwrap();
    let arguments = format!("{THREE} --interface lo --script job.lua --check tcp:80 --check tcp:443");

    init(dir.path(), &arguments).ok().prints("copy etc/scripts/job.lua to the same path");
    assert_eq!(read(dir.path(), "scripts/job.lua"), script);
    assert_eq!(read(dir.path(), "cluster.json").matches("\"port\"").count(), 4, "two checks in two systems");

    fs::remove_file(dir.path().join("etc/cluster.json")).unwrap();
    fs::write(dir.path().join("job.lua"), "return {}").unwrap();
    init(dir.path(), &arguments).exits(1).warns("is another script");
    assert_eq!(read(dir.path(), "scripts/job.lua"), script);
}

#[test]
fn a_script_writes_beside_the_config_whatever_the_working_directory_has() {
    let dir = tempfile::tempdir().unwrap();
    let script = "return { alive = function() flip.write('note', 'new') end, down = print }";
    fs::write(dir.path().join("job.lua"), script).unwrap();
    fs::write(dir.path().join("note"), "old").unwrap();
    init(dir.path(), "--script job.lua").ok();

    run(dir.path(), "hook run -c etc/cluster.json --id a --state-dir state job alive example").ok();
    assert_eq!([read(dir.path(), "note"), read(dir.path(), "../note")], ["new", "old"]);
}

#[test]
fn a_program_that_a_script_ignores_is_shown() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        local function sh(line) flip.exec("sh", { "-c", line }) end
        return {
          alive = function() sh("true") sh("echo broken >&2; exit 3") end,
          down = function() sh("false") sh("true") end,
        }"#;
    fs::write(dir.path().join("job.lua"), script).unwrap();
    run(dir.path(), "init --script job.lua").ok();
    let hook = |name| {
        run(dir.path(), &format!("hook run -c cluster.json --id a --state-dir state job {name} example"))
    };

    let alive =
        hook("alive").ok().warns("sh -c true: exit code 0").warns("exit 3: exit code 3\n      broken");
    alive.prints("`alive` succeeded, but its last program failed: sh exited with 3: broken");
    assert!(!hook("down").ok().warns("sh -c false: exit code 1").stdout.contains("last program"));
}
