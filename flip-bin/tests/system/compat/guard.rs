//! The guard for older releases (`config::releases`) is compared with such a release: it must load
//! each config that the guard passes, and refuse one for each key that the guard holds back.
//!
//! A *variant* is a key with one of its values. Starting the release takes long, so the variants
//! that pass are tried several in one config.

use std::path::Path;
use std::process::Command;

use flip_core::config::reference::{ConfigSection, Key, Values, sections};
use flip_core::config::releases::{DOWNGRADE_TARGETS, new_keys};
use flip_core::config::{ConfigOverrides, ConfigSource, load};
use flip_core::internal::{ValueKind, kinds_of};
use serde_json::{Map, Value, json};

use super::released;
use crate::support::flip;
use crate::support::run::Run;

/// The commits of `DOWNGRADE_TARGETS`.
const COMMITS: [&str; 6] = ["a547dcd", "0991801", "22b1e62", "f5c25d62", "2efe4220", "cad74acb"];
/// No later release has added a key to the config.
const LAST_WITH_NEW_KEYS: &str = "f5c25d62";

type Keys = Map<String, Value>;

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
fn variants(section: &str, key: &Key) -> Vec<Keys> {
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

    let example: Keys = serde_json::from_str(&format!("{{{}}}", key.example)).unwrap();
    let mut variants = vec![example.clone()];
    for value in values {
        let mut variant = example.clone();
        variant.insert(key.name.to_owned(), value);
        variants.push(variant);
    }
    variants
}

/// Tries variants in one section of a config.
struct Trial<'a> {
    section: &'a ConfigSection,
    base: Value,
    pointer: String,
    /// The feature version of the release.
    version: u16,
    file: &'a Path,
}

impl Trial<'_> {
    fn config(&self, keys: &Keys) -> Value {
        let mut config = self.base.clone();
        config.pointer_mut(&self.pointer).unwrap().as_object_mut().unwrap().extend(keys.clone());
        config
    }

    fn is_valid(&self, keys: &Keys) -> bool {
        let text = self.config(keys).to_string();
        let overrides = ConfigOverrides { id: Some("web1"), ..ConfigOverrides::default() };
        load(&ConfigSource { file: "cluster.json", text: &text }, &overrides).is_ok()
    }

    fn passes_guard(&self, keys: &Keys) -> bool {
        new_keys(&self.config(keys)).iter().all(|key| key.version <= self.version)
    }

    fn is_loaded_by(&self, program: &Path, keys: &Keys) -> bool {
        std::fs::write(self.file, self.config(keys).to_string()).unwrap();
        let mut check = Command::new(program);
        check.args(["check", "--id", "web1", "--config"]).arg(self.file);
        check.arg("--state-dir").arg(self.file.with_file_name("state"));
        check.run().is_ok()
    }

    /// Returns the valid variants that the guard passes, and one for each key that it holds back.
    fn sorted_variants(&self) -> (Vec<Keys>, Vec<Keys>) {
        let (mut passed, mut held_back) = (Vec::new(), Vec::new());
        for key in &self.section.keys {
            let valid = variants(self.section.name, key).into_iter().filter(|keys| self.is_valid(keys));
            let (old, new): (Vec<_>, Vec<_>) = valid.partition(|keys| self.passes_guard(keys));
            passed.extend(old);
            held_back.extend(new.into_iter().next());
        }
        (passed, held_back)
    }

    /// Returns the variants that this version loads, and the release does not.
    fn refused_by_release(&self, mut variants: Vec<Keys>) -> Vec<Keys> {
        let mut refused = Vec::new();
        while !variants.is_empty() {
            let mut merged = Keys::new();
            let group: Vec<_> = variants.extract_if(.., |keys| self.try_merge(&mut merged, keys)).collect();
            if self.is_loaded_by(&released(), &merged) {
                continue;
            }

            // `flip check` also needs the files that a config names.
            let is_refused =
                |keys: &Keys| !self.is_loaded_by(&released(), keys) && self.is_loaded_by(flip(), keys);
            refused.extend(group.into_iter().filter(is_refused));
        }
        refused
    }

    /// Adds a variant to others, unless it replaces one of them or makes them invalid.
    fn try_merge(&self, merged: &mut Keys, variant: &Keys) -> bool {
        let mut both = merged.clone();
        both.extend(variant.clone());

        let fits = both.len() == merged.len() + variant.len() && self.is_valid(&both);
        if fits {
            *merged = both;
        }
        fits
    }
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn the_release_loads_the_configs_that_the_guard_passes_and_no_others() {
    let commit = std::env::var("FLIP_RELEASE").expect("scripts/dev/compat sets it");
    let (_, version) = DOWNGRADE_TARGETS[COMMITS.iter().position(|known| *known == commit).unwrap()];
    let dir = tempfile::tempdir().unwrap();
    let file = &dir.path().join("cluster.json");

    let (mut passed_count, mut held_back_count, mut wrong) = (0, 0, Vec::new());
    for section in &sections() {
        let Some((base, pointer)) = config_with(section.name) else { continue };
        let trial = Trial { section, base, pointer, version, file };
        let (passed, held_back) = trial.sorted_variants();
        passed_count += passed.len();
        held_back_count += held_back.len();

        for keys in trial.refused_by_release(passed) {
            wrong.push(format!("{}: the release refuses {}", section.name, Value::Object(keys)));
        }
        for keys in held_back.into_iter().filter(|keys| trial.is_loaded_by(&released(), keys)) {
            wrong.push(format!("{}: the release loads {}", section.name, Value::Object(keys)));
        }
    }

    println!("the guard passes {passed_count} variants, and holds back {held_back_count}");
    assert!(wrong.is_empty(), "correct `config::releases`: {wrong:#?}");
    assert!(passed_count > 150, "too few of the variants are valid");
    let knows_every_key = COMMITS.iter().skip_while(|it| **it != LAST_WITH_NEW_KEYS).any(|it| *it == commit);
    assert!(held_back_count > 15 || knows_every_key, "too few of the variants are held back");
}
