//! The keys for the stop of an item whose lease is lost: its own time to stop (`stop_timeout`, rule
//! R15), and the reset of its host after that (`fence`, rule R17).
//!
//! Any system of a script may have them. Only a group of resources may also have its own, because
//! another script may have settings of these names.

use std::time::Duration;

use super::duration::DurationForm;
use super::forms::{OneOf, ValueForm as _};
use super::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use super::problem::Problems;
use super::raw::JsonNode;
use super::scripts::{NamedScript, RUNS_GROUPS, has_function};
use super::{IsolationPolicy, bounds, handlers, ip, services};

pub(super) const KEYS: [&str; 2] = ["stop_timeout", "fence"];
pub(super) const STOP_TIMEOUT_FORM: DurationForm = DurationForm::millis(bounds::STOP_TIMEOUT);
pub(super) const FENCE_FORM: OneOf<bool> = OneOf(&[("none", false), ("watchdog", true)]);
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives each item its time to stop and its fence. The defaults of `isolated` must have been
/// applied.
pub(super) fn apply(
    root: &JsonNode,
    parsed: &mut ParsedConfig,
    scripts: &[NamedScript],
    problems: &mut Problems,
) {
    for system in &mut parsed.cluster.systems {
        let alive = handlers::alive_name(system);
        let has_hooks = !ip::is_ip(system) && !handlers::has_run_handler(system, scripts);
        check_system_keys(system, has_hooks, problems);
        if !has_hooks {
            continue;
        }

        for item in &mut system.items {
            item.stop_timeout = system.hooks.stop_timeout;
            item.needs_watchdog = system.hooks.fence.unwrap_or_default();
        }
        if has_function(&alive, RUNS_GROUPS, scripts) {
            services::for_each_entry(root, system, |entry, item| read_own(entry, item, problems));
        } else {
            for entry in services::entries(root, &system.name.value) {
                warn_of_own_keys(&entry, problems);
            }
        }

        for item in &mut system.items {
            item.needs_watchdog &= needs_lease(item);
            let default = (system.is_services || item.needs_watchdog).then_some(DEFAULT_STOP_TIMEOUT);
            item.stop_timeout = item.stop_timeout.or(default).filter(|_| needs_lease(item));
        }
    }
}

fn needs_lease(item: &ParsedItem) -> bool {
    item.policy.isolated == IsolationPolicy::Drop
}

fn check_system_keys(system: &ParsedSystem, has_hooks: bool, problems: &mut Problems) {
    let has_leases = system.policy.isolated == IsolationPolicy::Drop || system.items.iter().any(needs_lease);
    for key in KEYS {
        let Some(at) = system.given_keys.location_of(key) else { continue };
        if !has_hooks {
            let message = format!("`{key}` is supported only for services and the items of scripts");
            problems.error(at, message, "remove this key");
        } else if !has_leases {
            problems.warning(at, needs_drop(key), "remove this key");
        }
    }
}

fn read_own(entry: &JsonNode, item: &mut ParsedItem, problems: &mut Problems) {
    let [stop_timeout, fence] = KEYS.map(|key| {
        let node = entry.child(key)?;
        if !needs_lease(item) {
            problems.warning(&node.at, needs_drop(key), "remove this key");
        }
        Some(node)
    });

    item.stop_timeout =
        stop_timeout.and_then(|node| STOP_TIMEOUT_FORM.read(&node, problems)).or(item.stop_timeout);
    item.needs_watchdog =
        fence.and_then(|node| FENCE_FORM.read(&node, problems)).unwrap_or(item.needs_watchdog);
}

/// On an item of any other script, the keys are settings of that script.
fn warn_of_own_keys(entry: &JsonNode, problems: &mut Problems) {
    let [stop_timeout, fence] = KEYS.map(|key| entry.child(key));
    // A value such as "ipmi" is evidently meant for the script.
    let is_of_flip = |word: &str| FENCE_FORM.0.iter().any(|(name, _)| *name == word);
    let fence = fence.filter(|node| node.value.as_string_lit().is_some_and(|word| is_of_flip(&word.value)));

    for (key, node) in KEYS.into_iter().zip([stop_timeout, fence]) {
        let Some(node) = node else { continue };
        let message =
            format!("flip ignores `{key}` on an item of a script, and only passes it to the script");
        problems.warning(
            &node.at,
            message,
            format!("set `{key}` on the system, where it applies to all items"),
        );
    }
}

fn needs_drop(key: &str) -> String {
    format!("`{key}` has no effect without \"isolated\": \"drop\"")
}
