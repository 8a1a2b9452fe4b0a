//! Servers of two releases see the same config: `testdata/released` has configs with the
//! `content_hash` and the `voters_hash` that the last release computes after the migration.

use super::*;
use crate::config::{Config, NamedScript, ScriptFileStatus};

const RELEASED: &str = include_str!("../testdata/released/cad74acb.txt");

/// Returns the configs of a release whose digests are others now.
fn other_digests(released: &str, digest: fn(&Config) -> u64) -> Vec<&str> {
    let scripts = [NamedScript { name: "job", found: ScriptFileStatus::Body }];
    let overrides = ConfigOverrides { id: Some("a"), scripts: &scripts, ..ConfigOverrides::default() };
    let differs = |line: &&str| {
        let (digests, text) = line.split_at("0123456789abcdef 01234567 ".len());
        let config = load_quickly(text, &overrides).unwrap_or_else(|why| panic!("{}", render(&why))).config;
        format!("{:016x} {:08x} ", digest(&config), config.voters_hash()) != digests
    };
    released.lines().filter(differs).collect()
}

#[test]
fn the_last_release_has_the_same_digests() {
    assert_eq!(other_digests(RELEASED, Config::content_hash), [""; 0]);
}

/// Scripts have settings with these names, which flip also uses for keys of its own.
#[test]
fn settings_of_scripts_keep_their_names() {
    let config = |system: &str, settings: &str| {
        let text = format!(
            r#"{{"servers": {{"a": {{"ip": "10.0.0.1", "systems": ["s"]}}, "b": {{"ip": "10.0.0.2", "systems": ["s"]}}}},
            "cluster": {{"system": {{"s": {{"alive": "job", "down": "job"{system}, "data": [{{"name": "x"{settings}}}]}}}}}}}}"#
        );
        let scripts = [NamedScript { name: "job", found: ScriptFileStatus::Body }];
        let overrides = ConfigOverrides { id: Some("a"), scripts: &scripts, ..ConfigOverrides::default() };
        load_quickly(&text, &overrides).unwrap_or_else(|why| panic!("{}", render(&why))).config
    };
    let plain = config("", "");
    for (name, value) in [
        ("failback", "true"),
        ("failback", r#""at night""#),
        ("servers", r#"["a"]"#),
        ("servers", r#""b""#),
        ("apart", r#""rack 7""#),
        ("global", "true"),
        ("notify", r#"["me"]"#),
    ] {
        let config = config("", &format!(r#", "{name}": {value}"#));
        let item = &config.systems[0].items[0];
        assert_eq!(item.own.as_ref().map(|own| own[name].to_string()), Some(value.to_owned()), "{name}");
        assert_eq!(
            (&item.placing, item.policy.failback),
            (&None, plain.systems[0].items[0].policy.failback),
            "{name}"
        );
        assert_eq!(config.content_hash(), plain.content_hash(), "{name}");
    }
    // The system says that the key is meant for flip.
    let limited = config(r#", "servers": ["a", "b"]"#, r#", "servers": ["b"]"#);
    assert!(!limited.systems[0].items[0].may_be_on(0));
}
