//! Systems with `"alive": "native"`.

use std::time::Duration;

use super::*;
use crate::config::{Config, IsolationPolicy, NamedScript, ScriptFileStatus};

fn load_system(keys: &str, scripts: &[NamedScript]) -> Result<Config, String> {
    let text = format!(
        r#"{{"id": "a", "servers": {{"a": {{"ip": "127.0.0.1", "systems": ["s"]}}}},
            "cluster": {{"system": {{"s": {{{keys}, "data": ["x"]}}}}}}}}"#
    );
    let loaded = load_quickly(&text, &ConfigOverrides { scripts, ..ConfigOverrides::default() });
    loaded.map(|loaded| loaded.config).map_err(|problems| render(&problems))
}

#[test]
fn only_a_sharded_one_without_keep_has_leases() {
    for (keys, expected) in [
        (r#""alive": "native""#, IsolationPolicy::Drop),
        (r#""alive": "native", "down": "native""#, IsolationPolicy::Drop),
        (r#""alive": "native", "isolated": "keep""#, IsolationPolicy::Keep),
        (r#""alive": "native", "type": "replicate""#, IsolationPolicy::Keep),
    ] {
        let config = load_system(keys, &[]).unwrap();
        assert!(config.systems[0].is_embedded() && !config.systems[0].is_declared(), "{keys}");
        assert_eq!(config.systems[0].items[0].policy.isolated, expected, "{keys}");
    }
}

#[test]
fn its_lease_is_that_of_a_member_without_a_file() {
    let config = load_system(r#""alive": "native", "isolated": "drop""#, &[]).unwrap();
    assert_eq!(config.lease, Duration::from_secs(2));
}

#[test]
fn a_typo_and_another_down_are_errors() {
    let error = |keys| load_system(keys, &[]).unwrap_err();

    assert!(error(r#""alive": "natve""#).contains(r#"did you mean "native"?"#));
    assert!(error(r#""alive": "native", "down": "close""#).contains(r#"`down` cannot be "close""#));
}

#[test]
fn a_script_of_that_name_stays_a_script() {
    let functions = ["alive".to_owned(), "down".to_owned()];
    let script = NamedScript { name: "native", found: ScriptFileStatus::Functions(&functions) };

    let config = load_system(r#""alive": "native", "down": "native""#, &[script]).unwrap();
    assert!(config.systems[0].has_script() && !config.systems[0].is_embedded());
}
