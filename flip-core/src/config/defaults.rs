//! The defaults of a system that depend on its other keys, or on its scripts.

use super::parsed::{ParsedConfig, ParsedItem, ParsedSetting, ParsedSystem};
use super::source::LocatedValue;
use super::{
    Check, Failback, IP_TICKLE, IsolationPolicy, NamedScript, SystemKind, WhenAllFail, handlers, hooks, ip,
    programs,
};
use crate::base::secret::Secret;

/// Sets these defaults. Call it after those of `isolated`, on which `when_all_fail` depends.
pub(super) fn apply(parsed: &mut ParsedConfig, scripts: &[NamedScript]) {
    for system in &mut parsed.cluster.systems {
        // A routed system has its addresses on `lo`, and a routing daemon announces them. If all
        // checks fail, withdrawing a route is safer than keeping it on an unhealthy server.
        let is_routed = ip::is_routed(&parsed.cluster.config, system);
        if !is_routed {
            apply_when_all_fail(system);
        }
        apply_failback_of_jobs(system, scripts);
        apply_observe_interval(system);
        if ip::has_addresses(system) && !is_routed {
            apply_tickle(&parsed.cluster.config, system);
        }
    }
}

/// Lets items stay where they are if their checks or their links fail everywhere.
fn apply_when_all_fail(system: &mut ParsedSystem) {
    if system.given_keys.has("when_all_fail") {
        return;
    }

    // The setting is in the config's hash if any item of the system has a check. So beside such
    // items, a new default for an address without checks would split a cluster during its upgrade.
    let has_only_links = ip::is_ip(system)
        && system.checks.is_empty()
        && system.items.iter().all(|item| item.checks.is_empty());

    for item in &mut system.items {
        let can_fail = has_only_links || !system.checks.is_empty() || !item.checks.is_empty();
        if can_fail && !item.given_keys.has("when_all_fail") && may_stay_unhealthy(item, &system.checks) {
            item.policy.when_all_fail = WhenAllFail::Keep;
        }
    }
}

/// Returns whether an item may stay on a server on which it fails. Having no holder is safer for an
/// item that needs a lease (`"isolated": "drop"`), or that has a role check.
fn may_stay_unhealthy(item: &ParsedItem, system_checks: &[Check]) -> bool {
    let follows_role = system_checks.iter().chain(&item.checks).any(Check::tests_a_role);
    !follows_role && item.policy.isolated != IsolationPolicy::Drop
}

/// Turns failback off for the items of `flip run`, so that a running job is not stopped only to
/// move it back to its home.
fn apply_failback_of_jobs(system: &mut ParsedSystem, scripts: &[NamedScript]) {
    let is_job =
        system.kind == SystemKind::Shard && handlers::has_run_handler(system, scripts) && !system.is_native;
    if !is_job || system.given_keys.has("failback") {
        return;
    }

    for item in system.items.iter_mut().filter(|item| !item.given_keys.has("failback")) {
        item.policy.failback = Failback::Never;
        // `failback::for_item` uses the value only if the key counts as given.
        item.given_keys.add_implied("failback", system.name.at.clone());
    }
}

fn apply_observe_interval(system: &mut ParsedSystem) {
    let alive = handlers::alive_name(system);
    if handlers::is_user_defined(&alive) && !programs::is_program(&alive) {
        system.hooks.default_observe_interval = Some(hooks::DEFAULT_OBSERVE_INTERVAL);
    }
}

/// Turns `tickle` on, unless the system or the `shared` settings of all systems have the key.
fn apply_tickle(shared: &[ParsedSetting], system: &mut ParsedSystem) {
    if shared.iter().chain(&system.config).any(|setting| setting.key.value == IP_TICKLE) {
        return;
    }

    system.config.push(ParsedSetting {
        key: LocatedValue { value: IP_TICKLE.to_owned(), at: system.name.at.clone() },
        value: Secret::new(true.into()),
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::checks::PassesOn;
    use crate::config::{Config, ConfigOverrides, ConfigSource, load};

    const SYSTEMS: &str = r#"
        "ip": {"config": {"interface": "eth0"}, "data": [
            {"ip": "10.0.0.10", "checks": [{"type": "http", "url": "http://127.0.0.1/", "interval": 2000}]},
            {"ip": "10.0.0.11", "checks": [{"type": "tcp", "port": 1, "timeout": 4000}], "when_all_fail": "release"},
            {"ip": "10.0.0.12", "checks": [{"type": "tcp", "port": 1}], "isolated": "drop"},
            {"ip": "10.0.0.13", "checks": [{"type": "postgres", "role": "primary"}]},
            {"ip": "10.0.0.14", "checks": [{"type": "http", "url": "http://127.0.0.1/primary", "status": 200}]},
            "10.0.0.15"]},
        "routed": {"alive": "ip_up", "down": "ip_down", "config": {"interface": "lo"}, "data": ["10.1.0.1"],
            "checks": [{"type": "tcp", "port": 1}]},
        "run": {"data": ["backup", {"name": "mails", "failback": "auto"}]}"#;

    fn config(top: &str) -> Config {
        let text = format!(
            r#"{{{top} "id": "a", "cluster": {{"system": {{{SYSTEMS}}}}},
            "servers": {{"a": {{"ip": "10.0.0.1", "systems": ["ip", "routed", "run"]}}}}}}"#
        );
        load(&ConfigSource { file: "", text: &text }, &ConfigOverrides::default()).expect("valid").config
    }

    #[test]
    fn the_defaults_follow_the_other_keys() {
        let config = config("");
        let items = config.systems.iter().flat_map(|system| &system.items);
        let kept = items.filter(|item| item.policy.when_all_fail == WhenAllFail::Keep);
        assert_eq!(Vec::from_iter(kept.map(|item| &item.name)), ["10.0.0.10", "10.0.0.14"]);

        let check = |item: usize| &config.systems[0].items[item].checks[0];
        assert_eq!([0, 1].map(|item| check(item).timeout.as_millis()), [2000, 4000]);
        assert_eq!([3, 4].map(|item| check(item).expected_passes()), [PassesOn::One, PassesOn::All]);

        let failback = [0, 1].map(|item| config.systems[2].items[item].policy.failback);
        assert_eq!(failback, [Failback::Never, Failback::Auto]);
        assert_eq!([0, 1].map(|system| config.systems[system].config.contains_key(IP_TICKLE)), [true, false]);
        assert!(config.rules.drained_as_last_resort && config.rules.spread_systems);
    }

    #[test]
    fn the_key_edition_does_nothing() {
        for top in [r#""edition": 2027,"#, r#""edition": 2028,"#] {
            assert_eq!(format!("{:?}", config(top)), format!("{:?}", config("")));
        }
    }

    #[test]
    fn the_quorum_of_a_pair_ends_with_the_third_voter() {
        let quorum = |count: u8| {
            let servers: Vec<_> = (1..=count).map(|n| format!(r#""s{n}": {{"ip": "10.0.0.{n}"}}"#)).collect();
            let text = format!(r#"{{"id": "s1", "quorum": 1, "servers": {{{}}}}}"#, servers.join(","));
            load(&ConfigSource { file: "", text: &text }, &ConfigOverrides::default()).unwrap().config.quorum
        };
        assert_eq!([quorum(2), quorum(3)], [1, 2]);
    }
}
