//! Collects and publishes this server's problems: short texts that say why an item, a program, a
//! plugin or a pool fails here. They are keyed by their subject:
//!
//! ```text
//! {"ip/web": "tcp 127.0.0.1:80: Connection refused"}
//! ```
//!
//! All problems travel as one fact, so that `flip status` can show them on any server.

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::config::{Check, Config};
use flip_core::event::ItemState;
use flip_core::internal::GUARD_PROBLEM;
use flip_core::status::{
    ItemStatus, PLUGIN_PROBLEM_PREFIX, POOL_PROBLEM_PREFIX, PREFLIGHT_CHECK, PROBLEMS_FACT, Status,
};
use flip_systems::Handle;
use flip_systems::lua::Host;

use super::REPORT_DELAY;
use crate::daemon::guard::HookGuard;
use crate::daemon::pool::PoolProblems;
use crate::shared::programs::missing_programs;

/// Size limits for one problem and for all. A server's facts have a limited size, and scripts need
/// room for their facts too.
const MAX_PROBLEM_BYTES: usize = 120;
const MAX_TOTAL_PROBLEM_BYTES: usize = 400;

pub(super) async fn collect_problems(
    status: &Status,
    config: &Arc<Config>,
    pools: &PoolProblems,
    guard: &HookGuard,
    failing_plugins: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let config_for_task = config.clone();
    let programs = tokio::task::spawn_blocking(move || missing_programs(&config_for_task));
    let mut problems = item_problems(status, config);
    problems.extend(guard.problem(config).map(|why| (GUARD_PROBLEM.to_owned(), why)));
    problems.extend(programs.await.unwrap_or_default());

    // Pools and plugins come first, so that they are not cut off: other servers learn of their
    // failure only from its key here, and that key makes the cluster `degraded`.
    let plugins =
        failing_plugins.into_iter().map(|(name, why)| (format!("{PLUGIN_PROBLEM_PREFIX}{name}"), why));
    truncate_problems(pool_problems(pools, config).into_iter().chain(plugins).chain(problems))
}

/// Passes the problems to the node, whose gossip spreads them.
pub(super) async fn publish(node: &Handle, problems: &BTreeMap<String, String>) {
    let text = if problems.is_empty() { None } else { serde_json::to_string(problems).ok() };
    // This fails if the facts of scripts take all the space. Other servers then show no
    // reasons.
    if let Err(error) = node.set_fact(PROBLEMS_FACT.to_owned(), text).await {
        tracing::debug!(%error, "cannot publish this server's problems");
    }
}

/// Returns why items fail on this server, and their address conflicts, keyed by system or
/// `system/item`.
fn item_problems(status: &Status, config: &Config) -> BTreeMap<String, String> {
    // The items that fail, by system and reason.
    let mut systems: BTreeMap<&str, BTreeMap<String, Vec<&str>>> = BTreeMap::new();
    let mut problems = BTreeMap::new();
    for item in &status.items {
        if let Some(conflict) = item.conflict() {
            problems.insert(format!("{}/{}", item.system, item.item), conflict);
        }

        if let Some(why) = failure_reason(item, &status.node, config) {
            systems.entry(&item.system).or_default().entry(why).or_default().push(&item.item);
        }
    }

    for (system, reasons) in systems {
        // If all failing items of a system share one reason, one entry for the system saves space.
        let has_one_reason = reasons.len() == 1;
        for (why, items) in reasons {
            for item in items {
                let key = if has_one_reason { system.to_owned() } else { format!("{system}/{item}") };
                problems.insert(key, why.clone());
            }
        }
    }
    problems
}

/// Returns why an item fails on this server, whose id is `me`; `None` if it does not.
fn failure_reason(item: &ItemStatus, me: &str, config: &Config) -> Option<String> {
    let is_failing =
        item.holders.iter().filter(|holder| holder.server == me).any(|holder| match holder.state {
            ItemState::Failing | ItemState::Releasing | ItemState::Unclean => true,
            ItemState::Acquiring => item.failure.as_ref().is_some_and(|failure| failure.failures > 0),
            _ => false,
        });
    // A script's `preflight` hook tests whether this server could take the item over. It is listed
    // among the checks only while it fails.
    let has_preflight = item.checks.iter().any(|check| check.check == PREFLIGHT_CHECK);
    let is_unhealthy = item.unhealthy_on.iter().any(|server| server == me);
    let inconclusive = item
        .checks
        .iter()
        .find(|check| check.unanswered)
        .and_then(|check| check.error.as_ref().map(|error| format!("{}: {error}", check.check)));
    if !is_failing && !has_preflight && !is_unhealthy {
        return inconclusive;
    }

    // The configured checks are matched with those of the status by their position.
    let system = config.systems.iter().find(|system| system.name == item.system);
    let spec = system.and_then(|system| system.items.iter().find(|spec| spec.name == item.item));
    let system_checks = system.iter().flat_map(|system| &system.checks);
    let mut configured = system_checks.chain(spec.iter().flat_map(|spec| &spec.checks));

    // A role check tests for a role that only one server has, such as that of a database primary.
    // It is unhealthy on all other servers, which is a problem only if it counts failures there.
    let mut without_roles = item.clone();
    without_roles
        .checks
        .retain(|check| !configured.next().is_some_and(Check::tests_a_role) || check.failures > 0);
    without_roles.local_problem().or(inconclusive)
}

/// Returns the errors of the scripts of pools that have been failing for a while.
fn pool_problems(pools: &PoolProblems, config: &Config) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    for system in config.systems.iter().filter(|system| system.hooks.pool.is_some()) {
        if let Some((why, duration)) = pools.current_failure(&system.name)
            && duration >= REPORT_DELAY
        {
            problems.push((format!("{POOL_PROBLEM_PREFIX}{}", system.name), why));
        }
    }
    problems
}

/// Shortens the texts, and leaves out the last ones if there are too many.
fn truncate_problems(problems: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let mut bytes = 0;
    let mut kept = BTreeMap::new();
    for (key, why) in problems {
        let why = truncate_text(why);
        // JSON adds four quotes, a colon and a comma.
        bytes += key.len() + why.len() + 6;
        if bytes > MAX_TOTAL_PROBLEM_BYTES {
            break;
        }
        kept.insert(key, why);
    }
    kept
}

fn truncate_text(mut text: String) -> String {
    if text.len() > MAX_PROBLEM_BYTES {
        let ends = text.char_indices().map(|(at, letter)| at + letter.len_utf8());
        text.truncate(ends.take_while(|end| *end <= MAX_PROBLEM_BYTES - '…'.len_utf8()).last().unwrap_or(0));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_stay_within_the_space_of_facts() {
        let many = (0..50).map(|n| (format!("ip/{n:02}"), "x".repeat(300)));
        let kept = truncate_problems(many);
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["ip/00", "ip/01", "ip/02"]);
        assert!(kept.values().all(|why| why.len() <= MAX_PROBLEM_BYTES && why.ends_with('…')));
        assert_eq!(truncate_text("ä".repeat(100)).chars().last(), Some('…'));
    }
}
