//! The command line of the real binary.

use std::path::{Path, PathBuf};
use std::process::Command;

use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_lab::local::Local;
use rustix::process::Signal;
use serde_json::{Map, json};

use crate::support::run::{Outcome, Run, run};
use crate::support::{TIMEOUT, flip, healthy};

fn example(name: &str) -> String {
    let path: PathBuf = [env!("CARGO_MANIFEST_DIR"), "..", "examples", name, "cluster.json"].iter().collect();
    path.to_str().unwrap().to_owned()
}

/// Runs `flip check` on a config, as server `a`.
fn check(config: &str, more: &[&str]) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    std::fs::write(&file, config).unwrap();
    run(&[&["check", "--id", "a", "--config", file.to_str().unwrap()], more].concat())
}

/// Config management checks a copy in a temporary folder before it replaces the file.
#[test]
fn a_copy_is_checked_as_the_file_that_it_will_be() {
    let (etc, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let key = etc.path().join("key");
    run(&["keygen", "--out", key.to_str().unwrap()]).ok();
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
    assert_eq!(check(&[]).code, Some(2), "there is no key beside the copy");
    let said = check(&["--as", file]).ok().stderr;
    assert!(!said.contains("cannot") && !said.contains("create the script"), "{said}");
}

/// Starts `a`, `b` and the arbiter `c`, and waits until all are up and each item is in its place.
fn cluster() -> Local {
    healthy(3, 1, &["one", "two"], Map::new())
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
    let told = run(&["check", "--config", &file]).ok().stderr;
    assert!(told.contains(":20:32 (key cluster.system.ip.config.interface)"), "{told}");
    assert!(told.contains("interface \"lo0\" is not on this host"), "{told}");
    assert!(told.contains("this host has: lo"), "{told}");
    assert!(!told.contains("\"secret\""), "the key is not shown: {told}");
    run(&["check", "--strict", "--config", &file]).exits(1);
    run(&["check", "--config", &file, "--id", "flip9"]).exits(2);
}

#[test]
fn the_other_examples_are_valid_too() {
    for (name, id) in [("lua", "a"), ("vip", "web1")] {
        run(&["check", "--config", &example(name), "--id", id]).ok();
    }
}

/// Writes the config of `flip init` for servers that this host is none of, and returns its path.
fn first_config(dir: &Path) -> String {
    let file = dir.join("cluster.json").display().to_string();
    let servers = ["a=203.0.113.1,b=203.0.113.2", "--arbiter", "c=203.0.113.3"];
    run(&[&["init", "--config", &file, "--address", "203.0.113.9", "--interface", "lo"], &servers[..]]
        .concat())
    .ok();
    file
}

#[test]
fn a_config_is_checked_on_any_host() {
    let dir = tempfile::tempdir().unwrap();
    let file = first_config(dir.path());
    let out = run(&["check", "--config", &file]).ok().prints("3 servers").prints("use --id to select");
    assert!(!out.stderr.contains("is not on this host"), "{}", out.stderr);
    // A daemon has to be one of the servers.
    run(&["--config", &file]).exits(2).warns("cannot identify this server");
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
    check(&config("fd77:1:2:3::9"), &[]).ok().warns("the interface of fd77:1:2:3::9 is `auto`, but no interface of this host is currently in the same subnet").warns("key cluster.system.ip.data[1]");
    // The loopback has the network 127.0.0.0/8.
    let told = check(&config("127.4.0.1"), &[]).stderr;
    assert!(!told.contains("`auto`"), "{told}");
    check(&config("fd77:1:2:3::9@wan9"), &[]).warns("interface \"wan9\" is not on this host");
}

#[test]
fn never_two_holders_takes_more_than_half_of_the_votes() {
    let pair = r#"{
        "quorum": 1,
        "servers": {"a": {"ip": "192.0.2.1", "systems": ["ip"]}, "b": {"ip": "192.0.2.2", "systems": ["ip"]}},
        "cluster": {"system": {"ip": {"data": [{"ip": "192.0.2.10@lo", "isolated": "drop"}]}}},
    }"#;
    check(pair, &[])
        .exits(2)
        .warns("cluster.json:2:19 (key quorum)")
        .warns("cluster.system.ip.data[0].isolated on line 4 is \"drop\"")
        .warns("as an arbiter");
}

#[test]
fn an_error_tells_where_what_and_what_else() {
    check("{\n\t\"servers\": {\"a\": {\"ip\": \"10.0.0.1\", \"prioritty\": 1}},\n}", &[])
        .exits(2)
        .warns("cluster.json:2:38 (key servers.a.prioritty)")
        .warns("`priority`");
    check("{\"servers\": {\"a\": {\"ip\": \"10.0.0.1\"},,}}", &[]).exits(2).warns("cluster.json:1:");
    run(&["check", "--config", "/nowhere/cluster.json"]).exits(2).warns("/nowhere/cluster.json");
}

#[test]
fn warnings_matter_and_change_the_code_only_when_strict() {
    let two = r#"{ // two servers
        "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "servers": {"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"}},
    }"#;
    check(two, &[]).ok().warns("cannot fail over").warns("arbiter");
    check(two, &["--strict"]).exits(1);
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
    let told = check(&config, &[]).ok().stderr;
    assert!(told.contains("check command /no/such cannot be read"), "{told}");
    assert!(told.contains("key cluster.system.memory.checks[1].command"), "{told}");
    assert!(told.contains(&format!("check command {plain} is not executable")), "{told}");
    assert!(told.contains("key cluster.system.memory.data[1].checks[0].command"), "{told}");
    assert!(!told.contains("/bin/true, which"), "{told}");
}

#[test]
fn keys_are_random_and_accepted_from_a_file() {
    use std::os::unix::fs::PermissionsExt;
    let (one, two) = (run(&["keygen"]).stdout, run(&["keygen"]).stdout);
    assert_eq!(one.trim().len(), 64);
    assert_ne!(one, two);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("new");
    let write = || run(&["keygen", "--out", file.to_str().unwrap()]);
    let out = write();
    assert_eq!((out.code, out.stdout.as_str()), (Some(0), ""), "{}", out.stderr);
    let written = std::fs::read_to_string(&file).unwrap();
    assert!(written.len() == 65 && written.trim_end().bytes().all(|b| b.is_ascii_hexdigit()), "{written:?}");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    write().exits(1).warns("already exists");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written, "it is kept");
    let (config, key) = (dir.path().join("c.json"), dir.path().join("key"));
    let servers = r#"{"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"}, "c": {"ip": "10.0.0.3"}}"#;
    std::fs::write(&config, format!(r#"{{"key_file": "key", "servers": {servers}}}"#)).unwrap();
    let check = || run(&["check", "--strict", "--id", "a", "--config", config.to_str().unwrap()]);
    check().exits(2).warns("flip keygen");
    std::fs::write(&key, &one).unwrap();
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).unwrap();
    check().ok();
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o640)).unwrap();
    check().exits(1).warns("is group-readable");

    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o644)).unwrap();
    let help = format!("can forge cluster messages; run: chmod 600 {}", key.display());
    check().exits(2).warns(&help);
    let mut daemon = Command::new(flip());
    daemon.args(["--id", "a", "--config"]).arg(&config).arg("--state-dir").arg(dir.path());
    daemon.run().exits(2).warns(&help);
}

#[test]
#[ignore = "system"]
fn status_shows_the_cluster_and_its_exit_code_its_health() {
    let mut local = cluster();
    let table = local.status_command(2).run().ok().stdout;
    assert!(table.starts_with("healthy: 3 of 3 members live, quorum 2, seen by c\n"), "{table}");
    assert!(table.lines().position(|line| line.starts_with("SYSTEM")).unwrap() <= 5, "{table}");
    let verbose = local.status_command(2).arg("--verbose").run().stdout;
    assert!(verbose.contains("GENERATION") && !table.contains("GENERATION"), "{verbose}");
    assert!(!table.contains('\x1b'), "no colours in a pipe: {table}");
    let status: Status = local.status_command(0).arg("--json").run().json();
    assert_eq!(holder(&status, "one").as_deref(), Some("a"));
    assert_eq!(holder(&status, "two").as_deref(), Some("b"));
    assert!(status.members[2].arbiter);

    // Without --id it is not clear which of the three daemons is meant.
    let mut which = local.command();
    which.args(["status", "--state-dir"]).arg(local.state_dir()).run().exits(2).warns("a, b, c");

    let watch = local.watch(2).unwrap();
    local.kill(0).unwrap();
    watch.until(TIMEOUT, |s| s.members[0].state == MemberState::Down && holder(s, "one").is_some()).unwrap();
    let out = local.status_command(2).run().exits(1);
    assert!(out.stdout.starts_with("degraded: 2 of 3 members live"), "{}", out.stdout);
    let out = local.status_command(0).run();
    assert_eq!(out.code, Some(2), "a killed daemon does not answer");
    out.warns("no daemon at");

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
    let out = second.run().exits(1).warns("another flip daemon (process ");
    assert_eq!(out.stderr.lines().count(), 1, "{}", out.stderr);
    assert_eq!(local.status_command(0).run().code, Some(1), "the first one still runs");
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
        assert!(log.contains("INFO flip has started on "), "{log}");
        assert!(!log.contains('\x1b'), "{log}");
    }
    let alone = Local::prepare(flip(), 1, 0, &["one"], Map::new()).unwrap();
    let mut command = alone.command();
    command.arg("--config").arg(alone.config()).args(["--log", "json", "--state-dir"]).arg(alone.state_dir());
    let child = command.args(["--id", "a"]).stderr(std::process::Stdio::piped()).spawn().unwrap();
    alone.watch(0).unwrap().until(TIMEOUT, |s| holder(s, "one").is_some()).unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), Signal::TERM).unwrap();
    let told = Outcome::from(child.wait_with_output().unwrap()).ok().stderr;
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
    let man = run(&["man"]).stdout;
    for word in [".TH flip 8", "SH COMMANDS", "\\-\\-strict", "SH CONFIG", "EXIT STATUS"] {
        assert!(man.contains(word), "{word}");
    }
    run(&["completions", "bash"]).prints("_flip()");
    run(&[]).exits(2);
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
    let mut simulate = Command::new(flip());
    simulate.args("simulate --id a --seeds 40 --faults checks,edit,adopt --json --config".split(' '));
    let report: serde_json::Value = simulate.arg(&file).run().ok().json();
    for row in report["rows"].as_array().unwrap() {
        let gap = row["without_holder_ms"]["worst"].as_u64().unwrap();
        assert!(gap < 10_000, "{row}");
        assert_eq!(row["two_holders_ms"].is_null(), row["system"] == "agent", "{row}");
    }
}

#[test]
#[ignore = "system"]
fn a_config_can_be_simulated() {
    let dir = tempfile::tempdir().unwrap();
    let file = first_config(dir.path());
    let args = ["simulate", "--config", &file, "--seeds", "2", "--faults", "power-off,leave", "--json"];
    let out = run(&args).ok();
    let report: serde_json::Value = out.json();
    let rows = report["rows"].as_array().unwrap();
    assert!(rows.iter().any(|row| row["fault"] == "power-off"), "{report}");
    assert!(rows.iter().any(|row| row["fault"] == "leave"), "{report}");
    let gap = |row: &serde_json::Value| row["without_holder_ms"]["worst"].as_u64().unwrap();
    let worst = rows.iter().filter(|row| row["fault"] == "power-off").map(gap).max().unwrap();
    assert!(worst > 0 && worst < 10_000, "a host that died was noticed and replaced: {report}");
    assert_eq!(run(&args).stdout, out.stdout, "the same runs each time");
    run(&args[..args.len() - 1]).prints("no holder, s");
    run(&["simulate", "--config", &file, "--id", "a", "--seeds", "0"]).exits(2);
    let empty = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(empty.path(), r#"{"servers": {"a": {"ip": "192.0.2.1"}, "b": {"ip": "192.0.2.2"}}}"#)
        .unwrap();
    run(&["simulate", "--config", empty.path().to_str().unwrap(), "--id", "a", "--faults", "adopt"])
        .exits(2)
        .warns("no items");
    let wrong = run(&["simulate", "--config", &file, "--faults", "earthquake"]).exits(2);
    assert!(wrong.stderr.contains("power-off"), "the kinds are named: {}", wrong.stderr);
}
