//! Records which release of flip introduced each config key, each form of a value, and each
//! built-in script and its settings. A server with an older release cannot read them, which matters
//! in two places:
//!
//! - During a rolling upgrade, the cluster refuses a change with a key that some member cannot read
//!   (`node::replica::older_members`).
//! - Before a downgrade, `flip check` lists the keys that prevent it.
//!
//! Releases are compared by their *feature version*, a number that servers announce to each other
//! and that grows when a release accepts something new.

mod scan;

use std::fmt;

use serde_json::Value;

use self::scan::Scanner;
use super::edition::MERGING_EDITION;
use super::reference::{ValueKind, kinds_of};
use super::scripts::ScriptRules;

/// The releases to which a cluster can be downgraded, each with its feature version. Three builds
/// were released as 0.1.0, and this entry is the last of them.
pub const DOWNGRADE_TARGETS: &[(&str, u16)] =
    &[("0.1.0", 3), ("0.1.1", 4), ("0.1.2", 5), ("0.1.3", 7), ("0.1.4", 8), ("0.1.5", 9)];

/// The first two of [`DOWNGRADE_TARGETS`]. The length is part of the released type.
#[doc(hidden)]
pub const EARLIER_RELEASES: [(&str, u16); 2] = [DOWNGRADE_TARGETS[0], DOWNGRADE_TARGETS[1]];

/// The keys that the first two builds of 0.1.0 lack. Each entry has the key's section in the config
/// reference, its name, and the feature version that introduced it.
const NEW_KEYS: [(&str, &str, u16); 26] = [
    ("first", "start", 3),
    ("first", "stop", 3),
    ("ip-items", "first", 3),
    ("settings", "finish", 3),
    ("systems", "trial", 3),
    ("bootstrap", "bootstrap_expect", 4),
    ("bootstrap", "cluster", 4),
    ("checks", "passes_on", 4),
    ("checks.http", "cert_file", 4),
    ("checks.http", "key_file", 4),
    ("checks.http", "token_file", 4),
    ("cluster-wide", "edition", 4),
    ("local", "join", 4),
    ("pool.script", "script", 4),
    ("systems", "observe_interval", 4),
    ("systems", "via", 4),
    ("timings", "drained_as_last_resort", 4),
    ("timings", "forget_after", 4),
    ("local", "$schema", 5),
    ("local", "join_systems", 5),
    ("local", "reload", 5),
    ("addresses", "label", 7),
    ("systems", "context", 7),
    ("systems", "fence", 8),
    ("systems", "stop_timeout", 8),
    ("checks", "start_period", 9),
];

/// A kind of value that a key did not take from its beginning.
struct NewForm {
    version: u16,
    /// Describes it, as words that follow the key.
    words: &'static str,
    /// Gets the section, the key and the value.
    matches: fn(&str, &str, &Value) -> bool,
}

const NEW_FORMS: [NewForm; 3] = [
    NewForm {
        version: 5,
        words: "from 2028 on",
        matches: |section, key, value| {
            (section, key) == ("cluster-wide", "edition") && value.as_u64() >= Some(MERGING_EDITION)
        },
    },
    NewForm {
        version: 7,
        words: "with a unit",
        matches: |section, key, value| {
            has_unit(value) && kinds_of(key).contains(&(section, ValueKind::Duration))
        },
    },
    NewForm {
        version: 7,
        words: "as an array",
        matches: |section, key, value| {
            value.is_array() && matches!((section, key), ("checks.exec", "command") | ("first", _))
        },
    },
];

/// A built-in script that 0.1.1 lacks.
struct NewScript {
    name: &'static str,
    version: u16,
    /// Describes its use, as words that follow the key.
    words: &'static str,
}

const NEW_SCRIPTS: [NewScript; 3] = [
    NewScript { name: super::SERVICES_UP, version: 8, words: "as the built-in system `services`" },
    NewScript { name: "ocf", version: 7, words: "with the built-in script `ocf`" },
    NewScript { name: "systemd", version: 7, words: "with the built-in script `systemd`" },
];

/// The settings that a built-in script did not have from its beginning: the script, the setting, and
/// the feature version that introduced it.
const NEW_SCRIPT_SETTINGS: [(&str, &str, u16); 12] = [
    ("aws", "private_ip", 5),
    ("aws", "profile", 5),
    ("hetzner_cloud", "hcloud_token_file", 5),
    ("hetzner_cloud", "network", 5),
    ("hetzner_failover", "server_ipv6", 5),
    ("kubernetes", "kube_token_file", 5),
    ("ocf", "fence", 8),
    ("ocf", "stop_timeout", 8),
    ("route53", "profile", 5),
    ("route53", "region", 5),
    ("systemd", "fence", 8),
    ("systemd", "stop_timeout", 8),
];

/// Returns the highest feature version that any config needs.
pub(crate) fn newest_key_version() -> u16 {
    let of_keys = NEW_KEYS.iter().chain(&NEW_SCRIPT_SETTINGS).map(|(.., version)| *version);
    let of_forms = NEW_FORMS.iter().map(|form| form.version);
    let of_scripts = NEW_SCRIPTS.iter().map(|script| script.version);
    of_keys.chain(of_forms).chain(of_scripts).fold(SETTINGS_SECTION, u16::max)
}

/// The feature version that gave each script its own object under `config`.
const SETTINGS_SECTION: u16 = 5;

/// Returns the feature version that brought a key of a section; zero if every release has it.
#[must_use]
pub fn version_of_key(section: &str, key: &str) -> u16 {
    let row = NEW_KEYS.iter().find(|(known_section, name, _)| *known_section == section && *name == key);
    row.map_or(0, |(_, _, version)| *version)
}

/// Returns whether a duration, or one in an array, has a unit: `"5m"` and `"expire:1m"` do, but not
/// `"expire:60"` and `"auto"`.
fn has_unit(value: &Value) -> bool {
    match value {
        Value::Array(elements) => elements.iter().any(has_unit),
        Value::String(text) => {
            text.contains(|c: char| c.is_ascii_digit()) && !text.ends_with(|c: char| c.is_ascii_digit())
        }
        _ => false,
    }
}

/// A key of a config that some release cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewKey {
    /// The key's path, such as `cluster.system.ip.via`.
    pub path: String,
    /// The feature version that brought it.
    pub version: u16,
    /// True if the key concerns one server alone, so that the other servers never read it.
    pub is_local: bool,
    /// What is new about the value of an older key, as words that follow the key.
    form: Option<&'static str>,
}

/// With `#`, the path is in backticks.
impl fmt::Display for NewKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = if f.alternate() { "`" } else { "" };
        write!(f, "{quote}{}{quote}", self.path)?;
        self.form.map_or(Ok(()), |form| write!(f, " {form}"))
    }
}

/// Returns the new keys of a config file, if it has no scripts of its own.
#[must_use]
pub fn new_keys(file: &Value) -> Vec<NewKey> {
    new_keys_with_scripts(file, None)
}

/// Returns the new keys of a config file, also those that only its scripts can tell.
#[must_use]
pub fn new_keys_with_scripts(file: &Value, scripts: Option<&dyn ScriptRules>) -> Vec<NewKey> {
    Scanner::scan(file, scripts)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn paths(file: &Value) -> Vec<String> {
        new_keys(file).into_iter().map(|key| format!("{} {}", key.path, key.version)).collect()
    }

    #[test]
    fn new_keys_are_found_in_their_places_only() {
        let checks = json!([{"type": "tcp"}, {"type": "http", "key_file": "k", "passes_on": null}]);
        let ip = json!({"via": "ec2", "config": {"finish": 1}, "data": ["10.0.0.1", {"checks": checks}]});
        let file = json!({
            "edition": 2027, "key_file": "k", "servers": {"via": {}},
            "cluster": {"systems": {"ip": ip}},
        });
        let expected = [
            "edition 4",
            "cluster.system.ip.via 4",
            "cluster.system.ip.config.finish 3",
            "cluster.system.ip.data[1].checks[1].key_file 4",
        ];
        assert_eq!(paths(&file), expected);

        assert_eq!(paths(&json!({"bind": "10.0.0.1", "join": "a"})), [""; 0]);
        assert_eq!(paths(&json!({"servers": {}, "join": "a"})), ["join 4"]);
    }

    #[test]
    fn new_forms_of_values_are_found_at_any_depth() {
        let item = json!({
            "ip": ["10.0.0.1", {"ip": "10.0.0.2", "label": "eth0:2"}],
            "announce": {"again_after": [1000, "1m"], "refresh": 60_000},
            "first": [{"start": "mount /srv", "stop": ["/bin/umount", "/srv"]}],
            "failback": "auto",
        });
        let ip = json!({"on_daemon_death": "expire:60", "arp_witness": "veto:1m", "data": [item]});
        let file = json!({"servers": {}, "edition": 2028, "cluster": {"system": {"ip": ip}}});

        let found: Vec<_> = new_keys(&file).iter().map(ToString::to_string).collect();
        let expected = [
            "edition from 2028 on",
            "cluster.system.ip.arp_witness with a unit",
            "cluster.system.ip.data[0].ip[1].label",
            "cluster.system.ip.data[0].announce.again_after with a unit",
            "cluster.system.ip.data[0].first",
            "cluster.system.ip.data[0].first[0].start",
            "cluster.system.ip.data[0].first[0].stop as an array",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_built_in_script_may_be_new() {
        let systems = json!({
            "db": {"alive": "own", "down": "ocf", "config": {"alive": "ocf"}},
            "ip": {"via": "systemd"},
            "systemd": {"alive": "route53"},
        });
        let found = paths(&json!({"servers": {}, "cluster": {"system": systems}}));
        assert_eq!(found, ["cluster.system.db.down 7", "cluster.system.ip.via 7"]);
    }

    #[test]
    fn a_setting_is_new_only_for_the_handler_that_got_it() {
        let settings = json!({"region": "eu-west-1", "probe": "1s"});
        let system = |alive: &str| json!({"alive": alive, "config": settings, "data": [{"label": "www"}]});
        let systems = json!({"own": system("my_script"), "dns": system("route53")});
        let file = json!({"servers": {"a": {"config": {"profile": "dns"}}}, "cluster": {"system": systems}});

        assert_eq!(paths(&file), ["servers.a.config.profile 5", "cluster.system.dns.config.region 5"]);
    }
}
