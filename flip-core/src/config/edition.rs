//! The key `edition`. As with Rust's editions, a config file names a year to opt in to better
//! defaults, and a file without the key keeps the meaning that it had in earlier releases. There
//! are the editions 2027 and 2028.
//!
//! The parser first fills in the old defaults. Then it calls `apply_to_check` for each health
//! check, and `apply` for the whole file. For each key that the file leaves out, these call
//! [`Edition::set_default`], which does one of two things:
//!
//! - If the file's edition is new enough, it replaces the old default.
//! - Otherwise it only records a line that describes the change. `flip check` prints these lines
//!   (`edition_changes`).
//!
//! A loaded `Config` has no edition, only the resulting values.

use std::collections::BTreeSet;
use std::time::Duration;

use super::checks::{DEFAULT_CHECK_TIMEOUT, PassesOn};
use super::parsed::{self, ParsedConfig, ParsedItem, ParsedSetting, ParsedSystem};
use super::problem::Problems;
use super::raw::{self, Fields, JsonNode};
use super::source::LocatedValue;
use super::{
    Check, CheckKind, ConfigSource, Failback, IP_TICKLE, IsolationPolicy, NamedScript, ReloadMode,
    SystemKind, WhenAllFail, handlers, hooks, ip, programs,
};
use crate::base::secret::Secret;

/// The newest edition.
pub const EDITION: u64 = 2028;
pub(super) const FIRST_EDITION: u64 = 2027;
/// The first edition in which `"reload": "merge"` is the default: a reload then applies only what
/// was edited in the file, instead of replacing the running config.
pub(super) const MERGING_EDITION: u64 = 2028;

/// The shortest default of a check's `timeout`.
const MIN_DEFAULT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The edition of the file that is being read.
#[derive(Default)]
pub(super) struct Edition {
    /// Zero if the file has none.
    year: u64,
    /// One line for each default of a newer edition that would change this file.
    changes: BTreeSet<&'static str>,
}

impl Edition {
    /// Reads the edition of a file. An invalid value counts as the newest edition here. The parser
    /// reports the error when it reads the key `edition` along with all other keys.
    pub(super) fn of(root: &JsonNode) -> Self {
        let year = root.child("edition").map(|node| node.as_u64().unwrap_or(EDITION));
        Self { year: year.unwrap_or_default(), changes: BTreeSet::new() }
    }

    /// Sets `field` to its default since the first edition (2027), and returns whether that changed
    /// the field. For a file without an edition, it only records the text `change`. Call it only
    /// for a key that the file lacks.
    fn set_default<T: PartialEq>(&mut self, field: &mut T, new_default: T, change: &'static str) -> bool {
        self.set_default_since(FIRST_EDITION, field, new_default, change)
    }

    /// Like [`Self::set_default`], for a default that came with the edition `year`.
    fn set_default_since<T: PartialEq>(
        &mut self,
        year: u64,
        field: &mut T,
        new_default: T,
        change: &'static str,
    ) -> bool {
        if *field == new_default || !self.accept_or_record(year, change) {
            return false;
        }

        *field = new_default;
        true
    }

    /// Returns true if the file has opted in to a `change` that came with the edition `year`.
    /// Otherwise it records the change for `flip check`.
    fn accept_or_record(&mut self, year: u64, change: &'static str) -> bool {
        let has_opted_in = self.year >= year;
        if !has_opted_in {
            self.changes.insert(change);
        }
        has_opted_in
    }

    /// Returns whether a `quorum` below the majority counts only while there are two voters. Such a
    /// quorum is meant for a pair of servers, and is easily forgotten when a third server joins.
    pub(super) const fn limits_quorum_to_pairs(&self) -> bool {
        self.year >= 2028
    }
}

/// Returns what the newest edition would change in a file, in one line each.
#[must_use]
pub fn edition_changes(source: &ConfigSource) -> Vec<&'static str> {
    let Some(root) = raw::try_parse(source.text) else { return Vec::new() };
    let root = JsonNode::root(&root);
    let mut problems = Problems::new(source);

    // Parsing records the changes as a side effect. Its result and its problems are not needed.
    parsed::read(&root, &[], &mut problems);
    problems.edition.changes.into_iter().collect()
}

/// Sets the defaults of a check whose object has these fields.
pub(super) fn apply_to_check(check: &mut Check, node: &JsonNode, fields: &Fields, problems: &mut Problems) {
    if fields.get("timeout").is_none() {
        let timeout = check.interval.clamp(MIN_DEFAULT_CHECK_TIMEOUT, DEFAULT_CHECK_TIMEOUT);
        let change = "`timeout` of a check follows its `interval`";
        problems.edition.set_default(&mut check.timeout, timeout, change);
    }

    if let CheckKind::Http(http) = &mut check.kind
        && fields.get("status").is_none()
    {
        problems.edition.set_default(&mut http.status, vec![(200, 399)], "a redirect passes an http check");
    }

    // A role check is one that only one server passes at a time. Without an edition, a word such as
    // "primary" in the URL or command makes a check a role check. Editions do not guess.
    let is_guessed_role = check.passes_on.is_none() && check.tests_a_role() && !check.requires_primary();
    if is_guessed_role {
        let change = "a word such as \"primary\" makes no role check; set `passes_on`";
        let is_changed = problems.edition.set_default(&mut check.passes_on, Some(PassesOn::All), change);
        if is_changed {
            let message = "this check seems to test for a role, but counts as one that all servers pass";
            problems.warning(&node.at, message, r#"set "passes_on" to "one" for a role, or to "all""#);
        }
    }

    // If neither `passes_on` nor the kind of the check says which servers should pass it, a server
    // that fails it might be a healthy standby. From 2028 on, all servers must pass.
    if check.expected_passes().is_none() {
        let change = "a standby that fails a check is a fault (`passes_on`)";
        problems.edition.set_default_since(2028, &mut check.passes_on, Some(PassesOn::All), change);
    }
}

/// Sets all defaults of the edition except those of checks. Call it after the defaults of
/// `isolated` are set, because the default of `when_all_fail` depends on `isolated`.
pub(super) fn apply(
    root: &JsonNode,
    parsed: &mut ParsedConfig,
    scripts: &[NamedScript],
    edition: &mut Edition,
) {
    if root.child("reload").is_none() {
        let change = "the file changes only what was edited in it, and needs no `version` (`reload`)";
        edition.set_default_since(MERGING_EDITION, &mut parsed.local.reload, ReloadMode::Merge, change);
    }

    let rules = &mut parsed.timings.rules;
    // The option spreads the items of several systems, so it is not recorded as a change for a file
    // that has no edition and only one system.
    if root.child("spread_systems").is_none()
        && (edition.year >= FIRST_EDITION || parsed.cluster.systems.len() > 1)
    {
        edition.set_default(&mut rules.spread_systems, true, "`spread_systems` is on");
    }
    if root.child("drained_as_last_resort").is_none() {
        let change = "a drained server holds an item that no other server can (`drained_as_last_resort`)";
        edition.set_default(&mut rules.drained_as_last_resort, true, change);
    }

    for system in &mut parsed.cluster.systems {
        let is_routed = ip::is_routed(&parsed.cluster.config, system);
        // A routed system has its addresses on `lo`, and a routing daemon announces them. If all
        // checks fail, withdrawing a route is safer than keeping it on an unhealthy server.
        if !is_routed {
            apply_when_all_fail(system, edition);
        }
        apply_failback_of_jobs(system, scripts, edition);
        apply_to_hooks(system, scripts, edition);
        if ip::has_addresses(system) && !is_routed {
            apply_tickle(&parsed.cluster.config, system, edition);
        }
    }
}

/// Lets items stay where they are if their checks or their links fail everywhere.
fn apply_when_all_fail(system: &mut ParsedSystem, edition: &mut Edition) {
    if system.given_keys.has("when_all_fail") {
        return;
    }

    // The setting is in the config's hash if any item of the system has a check. So beside such
    // items, an address without checks keeps the default that older releases give it.
    let has_only_links = ip::is_ip(system)
        && system.checks.is_empty()
        && system.items.iter().all(|item| item.checks.is_empty());

    for item in &mut system.items {
        let can_fail = has_only_links || !system.checks.is_empty() || !item.checks.is_empty();
        if can_fail && !item.given_keys.has("when_all_fail") && may_stay_unhealthy(item, &system.checks) {
            let change =
                "an item stays where it is if its checks or links fail on all servers (`when_all_fail`)";
            edition.set_default(&mut item.policy.when_all_fail, WhenAllFail::Keep, change);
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
fn apply_failback_of_jobs(system: &mut ParsedSystem, scripts: &[NamedScript], edition: &mut Edition) {
    let is_job =
        system.kind == SystemKind::Shard && handlers::is_run_handler(&handlers::alive_name(system), scripts);
    if !is_job || system.given_keys.has("failback") {
        return;
    }

    for item in &mut system.items {
        if item.given_keys.has("failback") {
            continue;
        }
        let change = "a job is not stopped for a move back to its home (`failback`)";
        let is_changed = edition.set_default(&mut item.policy.failback, Failback::Never, change);
        if is_changed {
            // `failback::for_item` uses the value only if the key counts as given.
            item.given_keys.add_implied("failback", system.name.at.clone());
        }
    }
}

/// Sets the defaults for calls of a system's scripts.
fn apply_to_hooks(system: &mut ParsedSystem, scripts: &[NamedScript], edition: &mut Edition) {
    let alive = handlers::alive_name(system);
    let is_script = handlers::is_user_defined(&alive) && !programs::is_program(&alive);
    if is_script && system.hooks.observe_interval.is_none() {
        let change = "the holder of an item keeps calling `observe` (`observe_interval`)";
        let interval = Some(hooks::DEFAULT_OBSERVE_INTERVAL);
        edition.set_default(&mut system.hooks.default_observe_interval, interval, change);
    }

    if has_observe_or_check(system, scripts) {
        let change = "a script's `observe` or `check` that returns nothing says no";
        edition.set_default_since(2028, &mut system.hooks.nil_means_no, true, change);
    } else {
        // There is no change to report, but the script may be missing on this server, or may get
        // such a function at a reload.
        system.hooks.nil_means_no = edition.year >= 2028;
    }
}

/// Turns `tickle` on, unless the system or the `shared` settings of all systems have the key.
fn apply_tickle(shared: &[ParsedSetting], system: &mut ParsedSystem, edition: &mut Edition) {
    let has_tickle = shared.iter().chain(&system.config).any(|setting| setting.key.value == IP_TICKLE);
    let change = "clients' connections are reset after a move (`tickle`)";

    if !has_tickle && edition.accept_or_record(FIRST_EDITION, change) {
        let at = &system.name.at;
        system.config.push(ParsedSetting {
            key: LocatedValue { value: IP_TICKLE.to_owned(), at: at.clone() },
            value: Secret::new(true.into()),
        });
    }
}

/// Returns whether a script of the system has the function `observe`, or is a health check.
fn has_observe_or_check(system: &ParsedSystem, scripts: &[NamedScript]) -> bool {
    let name = system.main_script();
    let mut checks = system.checks.iter().chain(system.items.iter().flat_map(|item| &item.checks));

    super::scripts::has_function(&name, "observe", scripts)
        || checks.any(|check| matches!(check.kind, CheckKind::Lua { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, ConfigOverrides, load};

    const SYSTEMS: &str = r#"
        "ip": {"config": {"interface": "eth0"}, "data": [
            {"ip": "10.0.0.10", "checks": [{"type": "http", "url": "http://127.0.0.1/", "interval": 2000}]},
            {"ip": "10.0.0.11", "checks": [{"type": "tcp", "port": 1, "timeout": 4000}], "when_all_fail": "release"},
            {"ip": "10.0.0.12", "checks": [{"type": "tcp", "port": 1}], "isolated": "drop"},
            {"ip": "10.0.0.13", "checks": [{"type": "postgres", "role": "primary"}]},
            {"ip": "10.0.0.14", "checks": [{"type": "http", "url": "http://127.0.0.1/primary", "status": 200}]}]},
        "routed": {"alive": "ip_up", "down": "ip_down", "config": {"interface": "lo"}, "data": ["10.1.0.1"],
            "checks": [{"type": "tcp", "port": 1}]},
        "run": {"data": ["backup", {"name": "mails", "failback": "auto"}]}"#;

    fn text(top: &str) -> String {
        format!(
            r#"{{{top} "id": "a", "cluster": {{"system": {{{SYSTEMS}}}}},
            "servers": {{"a": {{"ip": "10.0.0.1", "systems": ["ip", "routed", "run"]}}}}}}"#
        )
    }

    fn config(top: &str) -> Config {
        let source = ConfigSource { file: "", text: &text(top) };
        load(&source, &ConfigOverrides::default()).expect("a valid config").config
    }

    fn kept(config: &Config) -> Vec<&str> {
        let items = config.systems.iter().flat_map(|system| &system.items);
        items.filter(|item| item.policy.when_all_fail == WhenAllFail::Keep).map(|item| &*item.name).collect()
    }

    #[test]
    fn addresses_without_checks_stay_on_a_dead_link_unless_that_changes_the_hash() {
        let with_second = |item: &str| {
            let text = format!(
                r#"{{"edition": 2027, "id": "a", "servers": {{"a": {{"ip": "10.0.0.1", "systems": ["ip"]}}}},
                "cluster": {{"system": {{"ip": {{"config": {{"interface": "eth0"}}, "data": ["10.0.0.10", {item}]}}}}}}}}"#
            );
            load(&ConfigSource { file: "", text: &text }, &ConfigOverrides::default()).expect("valid").config
        };

        assert_eq!(kept(&with_second(r#"{"ip": "10.0.0.11", "isolated": "drop"}"#)), ["10.0.0.10"]);
        let checked = r#"{"ip": "10.0.0.11", "checks": [{"type": "tcp", "port": 1}]}"#;
        assert_eq!(kept(&with_second(checked)), ["10.0.0.11"]);
    }

    #[test]
    fn the_edition_changes_defaults_and_nothing_that_a_file_says() {
        let (old, new) = (config(""), config(r#""edition": 2027, "spread_systems": false,"#));
        assert_eq!((kept(&old), kept(&new)), (vec![], vec!["10.0.0.10", "10.0.0.14"]));
        let check = |config: &Config, item: usize| config.systems[0].items[item].checks[0].clone();
        let timeouts = |config| [0, 1, 2].map(|item| check(config, item).timeout.as_secs());
        assert_eq!((timeouts(&old), timeouts(&new)), ([5, 4, 5], [2, 4, 5]));
        let status = |config, item| match check(config, item).kind {
            CheckKind::Http(http) => http.status,
            _ => Vec::new(),
        };
        assert_eq!(
            [status(&old, 0), status(&new, 0), status(&new, 4)],
            [[(200, 299)], [(200, 399)], [(200, 200)]]
        );
        let roles = |config| [3, 4].map(|item| check(config, item).tests_a_role());
        assert_eq!((roles(&old), roles(&new)), ([true, true], [true, false]));
        let failback = |config: &Config| [0, 1].map(|item| config.systems[2].items[item].policy.failback);
        assert_eq!(
            (failback(&old), failback(&new)),
            ([Failback::Auto; 2], [Failback::Never, Failback::Auto])
        );
        let tickle =
            |config: &Config| [0, 1].map(|system| config.systems[system].config.contains_key(IP_TICKLE));
        assert_eq!((tickle(&old), tickle(&new)), ([false, false], [true, false]));
        assert!(
            new.rules.drained_as_last_resort
                && !old.rules.drained_as_last_resort
                && !new.rules.spread_systems
        );
    }

    #[test]
    fn an_older_file_is_told_what_would_differ() {
        let changes = |top| edition_changes(&ConfigSource { file: "", text: &text(top) });
        assert_eq!(changes("").len(), 10, "{:?}", changes(""));
        assert_eq!(changes(r#""spread_systems": false,"#).len(), 9);
        assert_eq!(changes(r#""edition": 2027,"#).len(), 2);
        assert_eq!(changes(r#""edition": 2028,"#), [""; 0]);
    }

    #[test]
    fn from_2028_on_all_servers_pass_a_check_unless_it_asks_for_a_role() {
        let expected = |top, item: usize| config(top).systems[0].items[item].checks[0].expected_passes();
        assert_eq!(expected(r#""edition": 2027,"#, 1), None);
        assert_eq!(expected(r#""edition": 2028,"#, 1), Some(PassesOn::All));
        assert_eq!(expected(r#""edition": 2028,"#, 3), Some(PassesOn::One));
    }

    #[test]
    fn from_2028_on_the_quorum_of_a_pair_ends_with_the_third_voter() {
        let quorum = |edition: u64, count: u8| {
            let servers: Vec<_> = (1..=count).map(|n| format!(r#""s{n}": {{"ip": "10.0.0.{n}"}}"#)).collect();
            let servers = servers.join(",");
            let text =
                format!(r#"{{"edition": {edition}, "id": "s1", "quorum": 1, "servers": {{{servers}}}}}"#);
            load(&ConfigSource { file: "", text: &text }, &ConfigOverrides::default()).unwrap().config.quorum
        };
        assert_eq!([quorum(2027, 3), quorum(2028, 2), quorum(2028, 3)], [1, 1, 2]);
    }

    #[test]
    fn an_unknown_edition_is_refused() {
        let source = ConfigSource { file: "", text: &text(r#""edition": 2030,"#) };
        let problems = load(&source, &ConfigOverrides::default()).expect_err("an unknown edition");
        assert!(problems.iter().any(|problem| problem.message.contains("2027")), "{problems:?}");
    }
}
