//! The key `stop_timeout`: an item's own time to stop when its lease is lost (rule R15).
//!
//! Any system of a script may have it. Only a group of resources may also have its own, because
//! another script may have a setting of that name.

use std::time::Duration;

use super::duration::DurationForm;
use super::forms::ValueForm as _;
use super::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use super::problem::Problems;
use super::raw::JsonNode;
use super::scripts::{NamedScript, RUNS_GROUPS, has_function};
use super::{EMBEDDED, IsolationPolicy, ItemProperty, Model, bounds, handlers, ip, services};

pub(super) const KEY: &str = "stop_timeout";
pub(super) const STOP_TIMEOUT_FORM: DurationForm = DurationForm::millis(bounds::STOP_TIMEOUT);
const SERVICES_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives each item its time to stop. The defaults of `isolated` must have been applied.
pub(super) fn apply(
    root: &JsonNode,
    parsed: &mut ParsedConfig,
    scripts: &[NamedScript],
    problems: &mut Problems,
) {
    for system in &mut parsed.cluster.systems {
        let alive = handlers::alive_name(system);
        if ip::is_ip(system) || handlers::is_run_handler(&alive, scripts) || system.has_setting(EMBEDDED) {
            if let Some(at) = system.given_keys.location_of(KEY) {
                let message = format!("`{KEY}` is supported only for services and the items of scripts");
                problems.error(at, message, "remove this key");
            }
            continue;
        }

        warn_if_unused(system, problems);
        let default = system.hooks.stop_timeout.or(system.is_services.then_some(SERVICES_STOP_TIMEOUT));
        for item in system.items.iter_mut().filter(|item| needs_lease(item)) {
            item.stop_timeout = default;
        }

        if has_function(&alive, RUNS_GROUPS, scripts) {
            services::for_each_entry(root, system, |entry, item| read_own(entry, item, problems));
        }
    }
}

fn needs_lease(item: &ParsedItem) -> bool {
    item.policy.isolated == IsolationPolicy::Drop
}

fn warn_if_unused(system: &ParsedSystem, problems: &mut Problems) {
    let has_leases = system.policy.isolated == IsolationPolicy::Drop || system.items.iter().any(needs_lease);
    if let Some(at) = system.given_keys.location_of(KEY).filter(|_| !has_leases) {
        problems.warning(
            at,
            format!("`{KEY}` has no effect without \"isolated\": \"drop\""),
            "remove this key",
        );
    }
}

fn read_own(entry: &JsonNode, item: &mut ParsedItem, problems: &mut Problems) {
    let Some(node) = entry.child(KEY) else { return };
    let own = STOP_TIMEOUT_FORM.read(&node, problems);
    if needs_lease(item) {
        item.stop_timeout = own.or(item.stop_timeout);
    } else {
        problems.warning(
            &node.at,
            format!("`{KEY}` has no effect without \"isolated\": \"drop\""),
            "remove this key",
        );
    }
}

impl Model {
    /// Returns the longest time to stop of any item; zero if none has one.
    pub(crate) fn longest_stop_timeout(&self) -> Duration {
        let items = self.items_with(ItemProperty::TimedStop);
        items.filter_map(|at| self.item_at(at).stop_timeout).max().unwrap_or_default()
    }
}
