//! The command line of the real binary.

use std::path::PathBuf;
use std::process::{Command, Output};

use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_lab::local::Local;
use rustix::process::Signal;
use serde_json::{Map, json};

use crate::support::{TIMEOUT, flip, text};

fn run(args: &[&str]) -> Output {
    Command::new(flip()).args(args).output().unwrap()
}

fn example(name: &str) -> String {
    let path: PathBuf = [env!("CARGO_MANIFEST_DIR"), "..", "examples", name, "cluster.json"].iter().collect();
    path.to_str().unwrap().to_owned()
}

/// Runs `flip check` on a config, as server `a`.
fn check(config: &str, more: &[&str]) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    std::fs::write(&file, config).unwrap();
    let out = run(&[&["check", "--id", "a", "--config", file.to_str().unwrap()], more].concat());
    (out.status.code(), text(&out.stderr))
}

/// Config management checks a copy in a temporary folder before it replaces the file.
#[test]
fn a_copy_is_checked_as_the_file_that_it_will_be() {
    let (etc, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let key = etc.path().join("key");
    assert!(run(&["keygen", "--out", key.to_str().unwrap()]).status.success());
    std::fs::create_dir(etc.path().join("scripts")).unwrap();
    std::fs::write(etc.path().join("scripts/job.lua"), "return { alive = print, down = print }").unwrap();
    let config = json!({
        "key_file": "key", "admin": {"listen": "127.0.0.1:7600", "token_file": "key"},
        "servers": {"a": {"ip": "127.0.0.1", "systems": ["job"]}},
        "cluster": {"system": {"job": {"alive": "job", "down": "job", "data": ["x"]}}},
    });
    let (copy, file) = (copies.path().join("source"), etc.path().join("cluster.json"));
    std::fs::write(&copy, config.to_string()).unwrap();
    let [copy, file] = [&copy, &file].map(|path| path.to_str().unwrap());
    let check = |more: &[&str]| run(&[&["check", "--id", "a", "--config", copy], more].concat());
    assert_eq!(check(&[]).status.code(), Some(2), "there is no key beside the copy");
    let out = check(&["--as", file]);
    let said = text(&out.stderr);
    assert!(
        out.status.success() && !said.contains("cannot") && !said.contains("create the script"),
        "{said}"
    );
}

/// Starts `a`, `b` and the arbiter `c`, and waits until all are up and each item is in its place.
fn cluster() -> Local {
    let mut local = Local::prepare(flip(), 3, 1, &["one", "two"], Map::new()).unwrap();
    for n in 0..3 {
        local.start(n).unwrap();
    }
    for n in 0..3 {
        local.watch(n).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    }
    local
}

fn holder(status: &Status, item: &str) -> Option<String> {
    let item = status.items.iter().find(|found| found.item == item)?;
    match &item.holders[..] {
        [one] if one.state == ItemState::Active => Some(one.server.clone()),
        _ => None,
    }
}

#[test]
fn the_original_config_is_valid_and_names_the_missing_interface() {
    let file = example("original");
    let out = run(&["check", "--config", &file]);
    let told = text(&out.stderr);
    assert_eq!(out.status.code(), Some(0), "{told}");
    assert!(told.contains(":20:32 (key cluster.system.ip.config.interface)"), "{told}");
    assert!(told.contains("interface \"lo0\" is not on this host"), "{told}");
    assert!(told.contains("this host has: lo"), "{told}");
    assert!(!told.contains("\"secret\""), "the key is not shown: {told}");
    assert_eq!(run(&["check", "--strict", "--config", &file]).status.code(), Some(1));
    assert_eq!(run(&["check", "--config", &file, "--id", "flip9"]).status.code(), Some(2));
}

#[test]
fn the_other_examples_are_valid_too() {
    for (name, id) in [("three-servers", "a"), ("never-two", "db1"), ("two-servers", "a"), ("vip", "web1")] {
        let out = run(&["check", "--config", &example(name), "--id", id]);
        assert_eq!(out.status.code(), Some(0), "{name}: {}", text(&out.stderr));
    }
}

#[test]
fn a_config_is_checked_on_any_host() {
    // A server is also known by its address, and this host may have those of the example.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json").display().to_string();
    let example = std::fs::read_to_string(example("three-servers")).unwrap();
    std::fs::write(&file, example.replace("192.0.2.", "203.0.113.")).unwrap();
    let out = run(&["check", "--config", &file]);
    assert_eq!(out.status.code(), Some(0), "{}", text(&out.stderr));
    assert!(text(&out.stdout).contains("3 servers") && text(&out.stdout).contains("use --id to select"));
    assert!(!text(&out.stderr).contains("is not on this host"), "{}", text(&out.stderr));
    // A daemon has to be one of the servers.
    let out = run(&["--config", &file]);
    assert_eq!(out.status.code(), Some(2));
    assert!(text(&out.stderr).contains("cannot identify this server"), "{}", text(&out.stderr));
}

#[test]
fn interfaces_of_items_are_looked_for_on_this_host() {
    let config = |item: &str| {
        let servers = r#""id": "a", "servers": {"a": {"ip": "127.0.0.1", "systems": ["ip"]}}"#;
        let data = format!(r#"["127.3.0.1", "{item}"]"#);
        format!(
            r#"{{{servers}, "cluster": {{"system": {{"ip": {{"config": {{"interface": "auto"}}, "data": {data}}}}}}}}}"#
        )
    };
    let (code, told) = check(&config("fd77:1:2:3::9"), &[]);
    assert_eq!(code, Some(0), "{told}");
    assert!(
        told.contains(
            "the interface of fd77:1:2:3::9 is `auto`, but no interface of this host is currently in the same subnet"
        ),
        "{told}"
    );
    assert!(told.contains("key cluster.system.ip.data[1]"), "{told}");
    // The loopback has the network 127.0.0.0/8.
    let (_, told) = check(&config("127.4.0.1"), &[]);
    assert!(!told.contains("`auto`"), "{told}");
    let (_, told) = check(&config("fd77:1:2:3::9@wan9"), &[]);
    assert!(told.contains("interface \"wan9\" is not on this host"), "{told}");
}

#[test]
fn never_two_holders_takes_more_than_half_of_the_votes() {
    let file = std::fs::read_to_string(example("two-servers")).unwrap();
    let (code, told) =
        check(&file.replace("\"192.0.2.10/24\"", r#"{"ip": "192.0.2.10", "isolated": "drop"}"#), &[]);
    assert_eq!(code, Some(2), "{told}");
    assert!(told.contains("cluster.json:8:15 (key quorum)"), "{told}");
    assert!(told.contains("cluster.system.ip.data[0].isolated on line 23 is \"drop\""), "{told}");
    assert!(told.contains("as an arbiter"), "{told}");
}

#[test]
fn an_error_tells_where_what_and_what_else() {
    let (code, told) = check("{\n\t\"servers\": {\"a\": {\"ip\": \"10.0.0.1\", \"prioritty\": 1}},\n}", &[]);
    assert_eq!(code, Some(2), "{told}");
    assert!(told.contains("cluster.json:2:38 (key servers.a.prioritty)"), "{told}");
    assert!(told.contains("`priority`"), "{told}");
    let (code, told) = check("{\"servers\": {\"a\": {\"ip\": \"10.0.0.1\"},,}}", &[]);
    assert_eq!(code, Some(2), "{told}");
    assert!(told.contains("cluster.json:1:"), "{told}");
    let out = run(&["check", "--config", "/nowhere/cluster.json"]);
    assert_eq!(out.status.code(), Some(2));
    assert!(text(&out.stderr).contains("/nowhere/cluster.json"), "{}", text(&out.stderr));
}

#[test]
fn warnings_matter_and_change_the_code_only_when_strict() {
    let two = r#"{ // two servers
        "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "servers": {"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"}},
    }"#;
    let (code, told) = check(two, &[]);
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains("cannot fail over") && told.contains("arbiter"), "{told}");
    assert_eq!(check(two, &["--strict"]).0, Some(1));
}

#[test]
fn a_check_whose_program_cannot_be_run_here_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let plain = dir.path().join("text");
    std::fs::write(&plain, "no program").unwrap();
    let plain = plain.display().to_string();
    let exec = |program: &str| format!(r#"{{"type": "exec", "command": "{program}"}}"#);
    let config = format!(
        r#"{{"key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "servers": {{"a": {{"ip": "10.0.0.1", "systems": ["memory"]}}}},
        "cluster": {{"system": {{"memory": {{"checks": [{}, {}],
            "data": ["x", {{"name": "y", "checks": [{}]}}]}}}}}}}}"#,
        exec("/bin/true"),
        exec("/no/such"),
        exec(&plain),
    );
    let (code, told) = check(&config, &[]);
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains("check command /no/such cannot be read"), "{told}");
    assert!(told.contains("key cluster.system.memory.checks[1].command"), "{told}");
    assert!(told.contains(&format!("check command {plain} is not executable")), "{told}");
    assert!(told.contains("key cluster.system.memory.data[1].checks[0].command"), "{told}");
    assert!(!told.contains("/bin/true, which"), "{told}");
}

#[test]
fn keys_are_random_and_accepted_from_a_file() {
    use std::os::unix::fs::PermissionsExt;
    let (one, two) = (text(&run(&["keygen"]).stdout), text(&run(&["keygen"]).stdout));
    assert_eq!(one.trim().len(), 64);
    assert_ne!(one, two);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("new");
    let write = || run(&["keygen", "--out", file.to_str().unwrap()]);
    let out = write();
    assert_eq!((out.status.code(), text(&out.stdout).as_str()), (Some(0), ""), "{}", text(&out.stderr));
    let written = std::fs::read_to_string(&file).unwrap();
    assert!(written.len() == 65 && written.trim_end().bytes().all(|b| b.is_ascii_hexdigit()), "{written:?}");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let out = write();
    assert_eq!(out.status.code(), Some(1));
    assert!(text(&out.stderr).contains("already exists"), "{}", text(&out.stderr));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written, "it is kept");
    let (config, key) = (dir.path().join("c.json"), dir.path().join("key"));
    let servers = r#"{"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"}, "c": {"ip": "10.0.0.3"}}"#;
    std::fs::write(&config, format!(r#"{{"key_file": "key", "servers": {servers}}}"#)).unwrap();
    let check = || {
        let out = run(&["check", "--strict", "--id", "a", "--config", config.to_str().unwrap()]);
        (out.status.code(), text(&out.stderr))
    };
    let (code, told) = check();
    assert_eq!(code, Some(2), "{told}");
    assert!(told.contains("flip keygen"), "{told}");
    std::fs::write(&key, &one).unwrap();
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).unwrap();
    assert_eq!(check().0, Some(0), "{}", check().1);
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o640)).unwrap();
    let (code, told) = check();
    assert_eq!(code, Some(1), "{told}");
    assert!(told.contains("is group-readable"), "{told}");

    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o644)).unwrap();
    let help = format!("can forge cluster messages; run: chmod 600 {}", key.display());
    let (code, told) = check();
    assert_eq!(code, Some(2), "{told}");
    assert!(told.contains(&help), "{told}");
    let out = run(&[
        "--id",
        "a",
        "--config",
        config.to_str().unwrap(),
        "--state-dir",
        dir.path().to_str().unwrap(),
    ]);
    let told = text(&out.stderr);
    assert!(out.status.code() == Some(2) && told.contains(&help), "{:?}: {told}", out.status);
}

#[test]
#[ignore = "system"]
fn status_shows_the_cluster_and_its_exit_code_its_health() {
    let mut local = cluster();
    let out = local.status_command(2).output().unwrap();
    let table = text(&out.stdout);
    assert_eq!(out.status.code(), Some(0), "{table}");
    assert!(table.starts_with("healthy: 3 of 3 members live, quorum 2, seen by c\n"), "{table}");
    assert!(table.lines().position(|line| line.starts_with("SYSTEM")).unwrap() <= 5, "{table}");
    let verbose = text(&local.status_command(2).arg("--verbose").output().unwrap().stdout);
    assert!(verbose.contains("GENERATION") && !table.contains("GENERATION"), "{verbose}");
    assert!(!table.contains('\x1b'), "no colours in a pipe: {table}");
    let json = local.status_command(0).arg("--json").output().unwrap();
    let status: Status = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(holder(&status, "one").as_deref(), Some("a"));
    assert_eq!(holder(&status, "two").as_deref(), Some("b"));
    assert!(status.members[2].arbiter);

    // Without --id it is not clear which of the three daemons is meant.
    let mut which = local.command();
    let out = which.args(["status", "--state-dir"]).arg(local.state_dir()).output().unwrap();
    assert_eq!(out.status.code(), Some(2));
    assert!(text(&out.stderr).contains("a, b, c"), "{}", text(&out.stderr));

    let watch = local.watch(2).unwrap();
    local.kill(0).unwrap();
    watch.until(TIMEOUT, |s| s.members[0].state == MemberState::Down && holder(s, "one").is_some()).unwrap();
    let out = local.status_command(2).output().unwrap();
    assert_eq!(out.status.code(), Some(1), "{}", text(&out.stdout));
    assert!(text(&out.stdout).starts_with("degraded: 2 of 3 members live"), "{}", text(&out.stdout));
    let out = local.status_command(0).output().unwrap();
    assert_eq!(out.status.code(), Some(2), "a killed daemon does not answer");
    assert!(text(&out.stderr).contains("no daemon at"), "{}", text(&out.stderr));

    local.kill(2).unwrap();
    assert_eq!(watch.end().unwrap().code(), Some(2), "a watch ends with its daemon");
}

#[test]
#[ignore = "system"]
fn sigterm_says_goodbye_and_a_return_begins_a_new_generation() {
    let mut local = cluster();
    let watch = local.watch(1).unwrap();
    // A terminal that closes does not end the daemon.
    local.signal(0, Signal::HUP).unwrap();
    let before = watch.until(TIMEOUT, |_| true).unwrap().members[0].generation;
    local.signal(0, Signal::TERM).unwrap();
    let status = watch.until(TIMEOUT, |s| holder(s, "one").as_deref() == Some("b")).unwrap();
    assert_eq!(status.members[0].state, MemberState::Left);
    assert_eq!(local.wait(0).unwrap().code(), Some(0), "{}", local.log(0));
    assert!(!local.state_dir().join("a/flip.sock").exists());
    local.start(0).unwrap();
    let status = watch.until(TIMEOUT, |s| s.healthy() && s.members[0].state == MemberState::Up).unwrap();
    assert!(status.members[0].generation > before);
    assert_eq!(holder(&status, "one").as_deref(), Some("a"));
}

#[test]
#[ignore = "system"]
fn a_second_daemon_of_the_same_server_is_refused() {
    let mut local = Local::prepare(flip(), 3, 1, &["one"], Map::new()).unwrap();
    local.start(0).unwrap();
    drop(local.watch(0).unwrap());
    let mut second = local.command();
    second.arg("--config").arg(local.config()).args(["--id", "a", "--state-dir"]).arg(local.state_dir());
    let out = second.output().unwrap();
    assert_eq!(out.status.code(), Some(1));
    assert!(text(&out.stderr).contains("another flip daemon (process "), "{}", text(&out.stderr));
    assert_eq!(text(&out.stderr).lines().count(), 1, "{}", text(&out.stderr));
    assert_eq!(local.status_command(0).output().unwrap().status.code(), Some(1), "the first one still runs");
}

#[test]
#[ignore = "system"]
fn a_bad_config_starts_nothing() {
    let mut extra = Map::new();
    extra.insert("quorum".into(), json!("two"));
    let mut local = Local::prepare(flip(), 3, 1, &["one"], extra).unwrap();
    local.start(0).unwrap();
    assert_eq!(local.wait(0).unwrap().code(), Some(2));
    assert!(local.log(0).starts_with("error: ") && local.log(0).contains("(key quorum)"), "{}", local.log(0));
    assert!(!local.state_dir().join("a").exists());
}

#[test]
#[ignore = "system"]
fn the_log_is_quiet_when_nothing_happens_and_json_on_request() {
    let local = cluster();
    for n in 0..3 {
        let log = local.log(n);
        assert!(log.lines().count() < 20, "{log}");
        assert!(log.contains("INFO started server="), "{log}");
        assert!(!log.contains('\x1b'), "{log}");
    }
    let alone = Local::prepare(flip(), 1, 0, &["one"], Map::new()).unwrap();
    let mut command = alone.command();
    command.arg("--config").arg(alone.config()).args(["--log", "json", "--state-dir"]).arg(alone.state_dir());
    let child = command.args(["--id", "a"]).stderr(std::process::Stdio::piped()).spawn().unwrap();
    alone.watch(0).unwrap().until(TIMEOUT, |s| holder(s, "one").is_some()).unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), Signal::TERM).unwrap();
    let out = child.wait_with_output().unwrap();
    assert_eq!(out.status.code(), Some(0));
    let told = text(&out.stderr);
    let lines: Vec<serde_json::Value> = told
        .lines()
        .filter(|line| line.starts_with('{'))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(lines.iter().any(|line| line["message"] == "started" && line["server"] == "a"), "{told}");
    assert!(lines.iter().any(|line| line["key"] == "servers" && line["level"] == "WARN"), "{told}");
    assert!(lines.iter().any(|line| line["item"] == "one" && line["to"] == "active"), "{told}");
}

#[test]
fn manual_and_completions_are_there() {
    let man = text(&run(&["man"]).stdout);
    for word in [".TH flip 8", "SH COMMANDS", "\\-\\-strict", "SH CONFIG", "EXIT STATUS"] {
        assert!(man.contains(word), "{word}");
    }
    assert!(text(&run(&["completions", "bash"]).stdout).contains("_flip()"));
    assert_eq!(run(&[]).status.code(), Some(2));
}

/// Three things are no harm: an item that all servers hold by its config, an item that was removed
/// from the config, and an item that is unhealthy everywhere and therefore stays with its last
/// holder.
#[test]
#[ignore = "system"]
fn a_simulation_reports_no_harm_that_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let config = r#"{
        "key": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
        "servers": {
            "a": {"ip": "127.0.0.1", "systems": ["ip", "agent"]},
            "b": {"ip": "127.0.0.2", "systems": ["ip", "agent"]},
            "c": {"ip": "127.0.0.3", "systems": ["ip", "agent"]}
        },
        "cluster": {"system": {
            "ip": {"config": {"interface": "lo"}, "data": ["10.0.0.1"], "checks": [{"type": "tcp", "port": 80}], "when_all_fail": "keep"},
            "agent": {"alive": "memory_up", "down": "memory_down", "type": "replicate", "data": ["one"]}
        }}
    }"#;
    let file = dir.path().join("cluster.json");
    std::fs::write(&file, config).unwrap();
    let faults = "checks,edit,adopt";
    let out = run(&[
        "simulate",
        "--config",
        file.to_str().unwrap(),
        "--id",
        "a",
        "--seeds",
        "40",
        "--faults",
        faults,
        "--json",
    ]);
    assert_eq!(out.status.code(), Some(0), "{}{}", text(&out.stdout), text(&out.stderr));
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    for row in report["rows"].as_array().unwrap() {
        let gap = row["without_holder_ms"]["worst"].as_u64().unwrap();
        assert!(gap < 10_000, "{row}");
        assert_eq!(row["two_holders_ms"].is_null(), row["system"] == "agent", "{row}");
    }
}

#[test]
#[ignore = "system"]
fn a_config_can_be_simulated() {
    let file = example("three-servers");
    let args = ["simulate", "--config", &file, "--seeds", "2", "--faults", "power-off,leave", "--json"];
    let out = run(&args);
    assert_eq!(out.status.code(), Some(0), "{}{}", text(&out.stdout), text(&out.stderr));
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let rows = report["rows"].as_array().unwrap();
    assert!(rows.iter().any(|row| row["fault"] == "power-off"), "{report}");
    assert!(rows.iter().any(|row| row["fault"] == "leave"), "{report}");
    let gap = |row: &serde_json::Value| row["without_holder_ms"]["worst"].as_u64().unwrap();
    let worst = rows.iter().filter(|row| row["fault"] == "power-off").map(gap).max().unwrap();
    assert!(worst > 0 && worst < 10_000, "a host that died was noticed and replaced: {report}");
    assert_eq!(run(&args).stdout, out.stdout, "the same runs each time");
    let table = run(&args[..args.len() - 1]);
    assert!(text(&table.stdout).contains("no holder, s"), "{}", text(&table.stdout));
    let never = run(&["simulate", "--config", &file, "--id", "a", "--seeds", "0"]);
    assert_eq!(never.status.code(), Some(2));
    let empty = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(empty.path(), r#"{"servers": {"a": {"ip": "192.0.2.1"}, "b": {"ip": "192.0.2.2"}}}"#)
        .unwrap();
    let empty =
        run(&["simulate", "--config", empty.path().to_str().unwrap(), "--id", "a", "--faults", "adopt"]);
    assert_eq!(empty.status.code(), Some(2), "{}", text(&empty.stderr));
    assert!(text(&empty.stderr).contains("no items"), "{}", text(&empty.stderr));
    let wrong = run(&["simulate", "--config", &file, "--faults", "earthquake"]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(text(&wrong.stderr).contains("power-off"), "the kinds are named: {}", text(&wrong.stderr));
}
