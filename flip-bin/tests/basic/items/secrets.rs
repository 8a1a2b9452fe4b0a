//! What a daemon and its commands write has no secret of the config, and no line that a hook has
//! begun. The core's tests do the same for every mistake in a file.

use std::fs;
use std::path::Path;

use flip_core::status::Status;
use flip_lab::local::{Local, free_port};
use flip_lab::until::until;
use serde_json::{Map, Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

const MARK: &str = "7dK2";
const SECRET: &str = "/7dK2+q=";

/// It fails with two lines and an escape code, and refuses an item that is called `refused`.
const SCRIPT: &str = r#"
return {
  alive = function(_, config)
    pcall(flip.http, { url = `http://a:{config.pw}@127.0.0.1:{config.port}{config.pw}` })
    return false, "first line\nFORGED\27[2J"
  end,
  down = function() end,
  validate_config = function(_, items)
    if items[#items].name == "refused" then return false, "no\nFORGED\27[2J" end
  end,
}"#;

/// Returns systems in which everything fails that has a secret. Nothing listens on the port.
fn systems(port: u16) -> Value {
    let program = json!(["/bin/false", SECRET]);
    let mut checks = json!([
        {"type": "http", "url": format!("http://127.0.0.1:{port}{SECRET}?{SECRET}"), "headers": {"X-Pw": SECRET}},
        {"type": "exec", "command": "/bin/false", "args": [SECRET]},
        {"type": "exec", "command": format!("/bin/false -p {SECRET}")},
        {"type": "postgres", "host": "127.0.0.1", "port": port, "query": SECRET},
    ]);
    for check in checks.as_array_mut().unwrap() {
        check["fall"] = 1.into();
    }

    json!({
        "items": {"alive": "memory_up", "down": "memory_down", "data": ["checked"], "checks": checks},
        "program": {"alive": program, "down": ["/bin/true", SECRET], "notify": program, "isolated": "keep",
            "data": ["program"]},
        "script": {"alive": "job", "down": "job", "isolated": "keep", "config": {"pw": SECRET, "port": port},
            "data": [{"name": "script", "pw": SECRET}]},
    })
}

fn start(scripts: &Path) -> (Local, Value) {
    fs::write(scripts.join("job.lua"), SCRIPT).unwrap();
    let mut local = Local::prepare(flip(), 1, 0, &[], Map::new()).unwrap();

    let mut config: Value = serde_json::from_str(&fs::read_to_string(local.config()).unwrap()).unwrap();
    config["scripts_dir"] = json!(scripts);
    config["log_level"] = "debug".into();
    config["cluster"] = json!({"system": systems(free_port()), "config": {"pw": SECRET}});
    config["servers"]["a"]["systems"] = json!(["items", "program", "script"]);
    fs::write(local.config(), config.to_string()).unwrap();
    local.start(0).unwrap();

    let has_all_failed = |status: &Status| {
        let failed_checks = status.items[0].checks.iter().filter(|check| check.error.is_some());
        failed_checks.count() == 4 && status.items[1..].iter().all(|item| item.failure.is_some())
    };
    local.until_all(1, TIMEOUT, has_all_failed);
    (local, config)
}

#[test]
fn no_log_event_or_error_has_a_secret_or_a_line_of_a_hook() {
    let scripts = tempfile::tempdir().unwrap();
    let (local, config) = start(scripts.path());
    let path = local.config();
    let mut written = String::new();
    let mut run = |words: &[&str]| {
        let out = local.flip(0, words);
        assert!(!out.stderr.contains("Usage:"), "{out:?}");
        written += &out.text();
        out.is_ok()
    };

    let url = format!("http://shop:{SECRET}@127.0.0.1/");
    for (key, value) in [
        ("checks", json!([{"type": "http", "url": url}])),
        ("checks", json!([{"type": "http", "url": "http://127.0.0.1/", "headers": [SECRET]}])),
        ("checks", json!([{"type": "exec", "command": "/bin/true", "args": SECRET}])),
        ("checks", json!([format!("curl -u {SECRET}")])),
        ("alive", json!(format!("curl -u {SECRET}"))),
        ("notify", json!(["false", SECRET])),
        ("pool", json!({"etcd": url})),
        ("config", json!(SECRET)),
        ("pasword", json!(SECRET)),
    ] {
        assert!(!run(&["system", "set", "program", &format!("{key}={value}")]), "{key}={value}");

        let mut refused = config.clone();
        refused["cluster"]["system"]["program"][key] = value;
        fs::write(&path, refused.to_string()).unwrap();
        assert!(!run(&["check", "--config", path.to_str().unwrap()]) && !run(&["reload"]), "{refused}");
    }

    fs::write(local.config(), config.to_string()).unwrap();
    assert!(!run(&["item", "add", "script", &json!({"name": "refused", "pw": SECRET}).to_string()]));
    assert!(!run(&["item", "add", "items", "x\nFORGED"]));
    assert!(run(&["system", "set", "script", &format!("config.pw={SECRET}2")]));
    for words in
        [&["status"][..], &["status", "--json"], &["why", "checked"], &["why", "script"], &["events"]]
    {
        run(words);
    }

    until("the refusal", TIMEOUT, || local.log(0), || local.log(0).contains("no FORGED"));
    written += &local.log(0);
    assert!(written.contains("first line FORGED") && written.contains("found an invalid `url`"), "{written}");

    let is_wrong = |line: &&str| line.contains(MARK) || line.starts_with("FORGED") || line.contains('\x1b');
    assert_eq!(written.lines().filter(is_wrong).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn a_secret_for_a_program_begins_no_cluster_and_enters_none() {
    let prepare = |settings: Value| {
        let system =
            json!({"alive": ["/bin/true"], "down": ["/bin/true"], "config": settings, "data": ["x"]});
        let extra = Map::from_iter([("cluster".to_owned(), json!({"system": {"items": system}}))]);
        let mut local = Local::prepare(flip(), 1, 0, &[], extra).unwrap();
        local.start(0).unwrap();
        local
    };

    let mut refused = prepare(json!({"password": MARK}));
    assert_eq!(refused.wait(0).unwrap().code(), Some(2));
    assert!(refused.log(0).contains("`ps` would show") && !refused.log(0).contains(MARK));

    let local = prepare(json!({"password_file": "/etc/flip/password"}));
    local.until_all(1, TIMEOUT, Status::healthy);
    let set = |setting: &str| local.flip(0, &["system", "set", "items", setting]);
    set(&format!("config.password={MARK}")).fails().says("`ps` would show");

    // A config that has one takes other edits.
    local.flip(0, &["system", "set", "--force", "items", &format!("config.password={MARK}")]).ok();
    set("config.user=ann").ok();
}
