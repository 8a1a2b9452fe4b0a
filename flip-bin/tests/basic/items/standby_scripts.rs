//! Scripts that test a standby (`preflight`), refuse a config (`validate_config`), and have settings of their own.

use std::fs;
use std::path::Path;
use std::process::Command;

use flip_core::event::ItemState;
use flip_core::status::{HealthLevel, Status};
use flip_lab::local::Local;
use serde_json::{Map, json};

use crate::support::run::{Daemons, Outcome, Run};
use crate::support::{TIMEOUT, flip, started};

/// A server lacks its rights while a file has its name.
const SCRIPT: &str = r#"
return {
  settings = { "size" },
  preflight_interval = 1000,
  preflight = function() return not pcall(flip.read, `@/{flip.node}`), "no rights" end,
  validate_config = function(config, items)
    for _, item in items do
      if (item.size or config.size or 0) > 9 then return false, `{item.name} is too large` end
    end
  end,
  alive = function() end,
  down = function() end,
}"#;

/// Starts `a`, `b` and `c`, of which `a` holds the item.
fn cluster(dir: &Path) -> Local {
    fs::write(dir.join("job.lua"), SCRIPT.replace('@', dir.to_str().unwrap())).unwrap();
    let system = json!({"alive": "job", "down": "job", "isolated": "keep", "data": [{"name": "x", "prefer": ["a", "b"]}]});
    let keys = [("scripts_dir", json!(dir)), ("cluster", json!({"system": {"items": system}}))];

    let local = started(3, 0, &[], Map::from_iter(keys.map(|(key, it)| (key.into(), it))));
    local.until_all(3, TIMEOUT, |status| status.level() == HealthLevel::Ok && holder(status) == Some("a"));
    local
}

fn holder(status: &Status) -> Option<&str> {
    let mut holders = status.items[0].holders.iter();
    holders.find(|holder| holder.state == ItemState::Active).map(|holder| holder.server.as_str())
}

#[test]
#[ignore = "system"]
fn a_standby_without_rights_is_reported_and_passed_over() {
    let dir = tempfile::tempdir().unwrap();
    let mut local = cluster(dir.path());
    let watch = local.watch(2).unwrap();

    for server in ["a", "b", "c"] {
        fs::write(dir.path().join(server), "").unwrap();
    }
    let names_cause = |status: &Status| status.summary.matches("preflight: ").count() == 3;
    let status = watch.until(TIMEOUT, names_cause).unwrap();
    assert!(status.summary.starts_with("degraded: x is on a, with no standby"), "{}", status.summary);
    assert_eq!(holder(&status), Some("a"), "nothing was taken away");

    fs::remove_file(dir.path().join("c")).unwrap();
    let status = watch.until(TIMEOUT, |status| status.summary.contains("b is no standby for x")).unwrap();
    assert!(status.summary.starts_with("degraded: a could not bring up x"), "{}", status.summary);

    local.kill(0).unwrap();
    let status = watch.until(TIMEOUT, |status| holder(status).is_some_and(|holder| holder != "a")).unwrap();
    assert_eq!(holder(&status), Some("c"), "although b is preferred");
}

#[test]
#[ignore = "system"]
fn a_script_refuses_an_edit() {
    let dir = tempfile::tempdir().unwrap();
    let local = cluster(dir.path());
    let add = |item: &str| local.flip(1, &["item", "add", "items", item]);

    add(r#"{"name": "y", "size": 10}"#).fails().warns("job.lua: y is too large");

    add(r#"{"name": "y", "size": 9}"#).ok();
}

/// Runs a command from another directory, with this script and these keys of its system.
fn run_with(script: &str, keys: &str, words: &[&str]) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("scripts")).unwrap();
    fs::write(dir.path().join("scripts/job.lua"), script).unwrap();
    fs::write(dir.path().join("token"), "beside the config").unwrap();

    let system = format!(r#"{{"isolated": "keep", "data": ["x"], {keys}}}"#);
    let servers = r#"{"a": {"ip": "127.0.0.1", "systems": ["job"]}}"#;
    let config =
        format!(r#"{{"id": "a", "servers": {servers}, "cluster": {{"system": {{"job": {system}}}}}}}"#);
    fs::write(dir.path().join("cluster.json"), config).unwrap();

    let mut command = Command::new(flip());
    command.current_dir("/").args(words).arg("--config").arg(dir.path().join("cluster.json")).run()
}

const HOOKS: &str = r#""alive": "job", "down": "job""#;

#[test]
fn flip_check_names_the_mistakes_that_only_a_script_reveals() {
    let misspelt = "return { alive = print, down = print, obsreve = print }";
    for (script, keys, code, expected) in [
        (SCRIPT, format!(r#"{HOOKS}, "config": {{"size": 10}}"#), 2, "job.lua: x is too large"),
        (SCRIPT, format!(r#"{HOOKS}, "config": {{"size": 10, "job": {{"size": 1}}}}"#), 0, "1 item"),
        (SCRIPT, format!(r#"{HOOKS}, "config": {{"job": {{"sise": 1}}}}"#), 0, "unknown key `sise`"),
        (misspelt, HOOKS.to_owned(), 0, "did you mean `observe`?"),
        (
            SCRIPT,
            r#""alive": "job.lua", "down": "job.lua""#.to_owned(),
            2,
            r#"without its suffix: write "job""#,
        ),
    ] {
        run_with(script, &keys, &["check"]).exits(code).says(expected);
    }
}

#[test]
fn a_question_that_returns_nothing_says_no() {
    let script = "return { alive = print, down = print, observe = function() end, check = function() end }";
    for hook in ["observe", "check"] {
        run_with(script, HOOKS, &["hook", "run", "job", hook, "x"]).exits(1);
    }
}

#[test]
fn a_relative_path_begins_at_the_config_and_a_table_prints_as_json() {
    let script =
        "return { down = print, alive = function() print({ flip.read('token'), flip.json.null }) end }";
    run_with(script, HOOKS, &["hook", "run", "job", "alive", "x"]).ok().says(r#"["beside the config",null]"#);
}

#[test]
fn no_program_runs_with_recorded_answers() {
    let dir = tempfile::tempdir().unwrap();
    let (mark, answers) = (dir.path().join("mark"), dir.path().join("answers.json"));
    let script = format!(
        "return {{ down = print, alive = function() return flip.exec('touch', {{ {mark:?} }}) == 0 end }}"
    );
    let run = |flag| {
        run_with(&script, HOOKS, &["hook", "run", "job", "alive", "x", flag, answers.to_str().unwrap()])
    };

    fs::write(&answers, "[]").unwrap();
    let told = run("--answers").exits(2).text();
    assert!(told.contains("no answer is left for exec touch") && !mark.exists(), "{told}");

    run("--record").ok();
    fs::remove_file(&mark).unwrap();
    assert!(run("--answers").is_ok() && !mark.exists());

    run_with(&script, HOOKS, &["hook", "run", "job", "alive", "x", "--answers", "/dev/zero"])
        .exits(2)
        .says("the file is too large");
}
