//! The guard for older releases (`config::releases`) is compared with such a release: it must load
//! each config that the guard passes, and refuse each one that the guard holds back.

use std::path::Path;
use std::process::Command;

use flip_core::config::reference::{Key, Values, sections};
use flip_core::config::releases::{DOWNGRADE_TARGETS, new_keys};
use flip_core::internal::{ValueKind, kinds_of};
use serde_json::{Map, Value, json};

use super::released;
use crate::support::flip;

/// The commits of `DOWNGRADE_TARGETS`.
const COMMITS: [&str; 3] = ["a547dcd", "0991801", "22b1e62"];

/// Returns a config that has an object of a section, and the JSON pointer to that object. The
/// sections that are left out concern one server alone.
fn config_with(section: &str) -> Option<(Value, String)> {
    let system = |pointer: &str, keys: Value| (format!("/cluster/system/ip{pointer}"), keys);
    let item = |key: &str, value: Value| {
        system(&format!("/data/0/{key}/0"), json!({"data": [{"ip": "10.0.0.100", key: [value]}]}))
    };
    let check = |check: Value| system("/checks/0", json!({"checks": [check]}));

    let (pointer, keys) = match section {
        "cluster-wide" | "timings" => (String::new(), json!({})),
        "servers" => ("/servers/web1".to_owned(), json!({})),
        "cluster" => ("/cluster".to_owned(), json!({})),
        "systems" => system("", json!({})),
        "pool" => system("/pool", json!({"pool": {"etcd": "http://10.0.0.5"}})),
        "pool.script" => system("/pool", json!({"pool": {"script": "kubernetes"}})),
        "settings" => system("/config", json!({})),
        "announce" => system("/config/announce", json!({"config": {"interface": "eth0", "announce": {}}})),
        "items" | "ip-items" | "addresses" => system("/data/0", json!({})),
        "first" => item("first", json!({"start": "true"})),
        "routes" => item("routes", json!({"to": "default"})),
        "rules" => item("rules", json!({"table": 1})),
        "checks" | "checks.tcp" => check(json!({"type": "tcp", "port": 80})),
        "checks.http" => check(json!({"type": "http", "url": "https://127.0.0.1/"})),
        "checks.exec" => check(json!({"type": "exec", "command": "/bin/true"})),
        "checks.lua" => check(json!({"type": "lua", "script": "is_healthy"})),
        "checks.postgres" => check(json!({"type": "postgres"})),
        "checks.pgbouncer" => check(json!({"type": "pgbouncer"})),
        "checks.ping" => check(json!({"type": "ping", "ip": "10.0.0.254"})),
        "local" | "witness" | "admin" | "admin.tls" | "federation" | "joining" | "bootstrap" => return None,
        other => panic!("add a config with {other}"),
    };

    let mut ip = json!({"config": {"interface": "eth0"}, "data": [{"ip": "10.0.0.100"}]});
    ip.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    let server = |n: u8| json!({"ip": format!("10.0.0.{n}"), "systems": ["ip"]});
    let servers = json!({"web1": server(1), "web2": server(2), "vote": {"ip": "10.0.0.3"}});
    Some((json!({"servers": servers, "cluster": {"system": {"ip": ip}}}), pointer))
}

/// Returns the example of a key, and variants of it with other values. Not all of them are valid.
fn variants(section: &str, key: &Key) -> Vec<Map<String, Value>> {
    let mut values = match &key.values {
        Values::Number(range, _) => vec![json!(range.start()), json!(range.end())],
        Values::Words(words) => words.iter().map(|word| json!(word)).collect(),
        Values::Truth => vec![json!(true), json!(false)],
        // The words that its description quotes.
        Values::Text(text) => text.split('"').skip(1).step_by(2).map(|word| json!(word)).collect(),
    };
    if kinds_of(key.name).contains(&(section, ValueKind::Duration)) {
        let durations =
            json!([5000, "5s", "1h", [5000], ["5s"], "expire:60", "expire:1m", "veto:60", "veto:1m"]);
        values.extend(durations.as_array().unwrap().clone());
    }
    if kinds_of(key.name).contains(&(section, ValueKind::Program)) {
        values.extend([json!("/bin/true"), json!(["/bin/true", "-x"])]);
    }

    let example: Map<_, _> = serde_json::from_str(&format!("{{{}}}", key.example)).unwrap();
    let mut variants = vec![example.clone()];
    for value in values {
        let mut variant = example.clone();
        variant.insert(key.name.to_owned(), value);
        variants.push(variant);
    }
    variants
}

fn loads(program: &Path, file: &Path) -> bool {
    let mut check = Command::new(program);
    check.args(["check", "--id", "web1", "--config"]).arg(file);
    check.arg("--state-dir").arg(file.with_file_name("state"));
    check.output().unwrap().status.success()
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn the_release_loads_exactly_the_configs_that_the_guard_passes() {
    let commit = std::env::var("FLIP_RELEASE").expect("scripts/dev/compat sets it");
    let (_, version) = DOWNGRADE_TARGETS[COMMITS.iter().position(|known| *known == commit).unwrap()];
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");

    let (mut passed, mut held_back, mut wrong) = (0, 0, Vec::new());
    for section in sections() {
        let Some((base, pointer)) = config_with(section.name) else { continue };
        for variant in section.keys.iter().flat_map(|key| variants(section.name, key)) {
            let mut config = base.clone();
            config.pointer_mut(&pointer).unwrap().as_object_mut().unwrap().extend(variant.clone());
            std::fs::write(&file, config.to_string()).unwrap();
            if !loads(flip(), &file) {
                continue;
            }

            let passes = new_keys(&config).iter().all(|key| key.version <= version);
            *if passes { &mut passed } else { &mut held_back } += 1;
            if passes != loads(&released(), &file) {
                wrong.push(format!("{}: {} passes: {passes}", section.name, Value::Object(variant)));
            }
        }
    }

    println!("the guard passes {passed} configs, and holds back {held_back}");
    assert!(wrong.is_empty(), "correct `config::releases`: {wrong:#?}");
    assert!(passed > 150 && held_back > 20, "too few of the variants are valid");
}
