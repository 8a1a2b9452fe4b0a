//! Compares the health checks of a config with the rest of the file, once all of it is parsed. It
//! warns of `when_all_fail` without any check, and of a check that connects to the floating IP that
//! it guards. It rejects a `start_period` without a service, and too many checks in total.

use super::{Check, PassesOn};
use crate::config::bounds;
use crate::config::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use crate::config::problem::Problems;

pub(in crate::config) fn cross_check(parsed: &ParsedConfig, problems: &mut Problems) {
    let mut total = 0;
    for system in &parsed.cluster.systems {
        total += system.checks.len() + system.items.iter().map(|item| item.checks.len()).sum::<usize>();
        warn_unused_when_all_fail(system, problems);
        reject_unused_start_period(system, problems);

        for item in &system.items {
            for check in &item.checks {
                warn_if_target_is_floating_ip(check, item, problems);
            }
        }
        for check in &system.checks {
            for item in &system.items {
                warn_if_target_is_floating_ip(check, item, problems);
            }
        }
    }

    if total > bounds::TOTAL_CHECKS {
        let message = format!("found {total} checks in total, expected at most {}", bounds::TOTAL_CHECKS);
        problems.error(&parsed.at, message, "define the checks on the system instead of on each item");
    }
}

/// Reports a `start_period` in a check that belongs to no service.
fn reject_unused_start_period(system: &ParsedSystem, problems: &mut Problems) {
    let of_items = system.items.iter().filter(|_| !system.is_services).flat_map(|item| &item.checks);
    if let Some(check) = system.checks.iter().chain(of_items).find(|check| check.start_period.is_some()) {
        let message = format!("the check `{}` has a `start_period`, but no service that starts", check.kind);
        let help = "only an item of the system `services` can have such a check, under its own `checks`";
        problems.error(&system.name.at, message, help);
    }
}

/// Warns of `when_all_fail` on a system or an item to which no check applies.
fn warn_unused_when_all_fail(system: &ParsedSystem, problems: &mut Problems) {
    const MESSAGE: &str = "`when_all_fail` has no effect: no `checks` are configured";
    const HELP: &str = "remove `when_all_fail`, or add `checks`";
    if !system.checks.is_empty() {
        return;
    }

    if let Some(at) = system.given_keys.location_of("when_all_fail")
        && system.items.iter().all(|item| item.checks.is_empty())
    {
        problems.warning(at, MESSAGE, HELP);
    }
    for item in &system.items {
        if let Some(at) = item.given_keys.location_of("when_all_fail")
            && item.checks.is_empty()
        {
            problems.warning(at, MESSAGE, HELP);
        }
    }
}

/// Warns of a check that connects to an address of the item that it checks.
fn warn_if_target_is_floating_ip(check: &Check, item: &ParsedItem, problems: &mut Problems) {
    // Such a check is meant to pass only on the server that holds the item, so the floating IP is a
    // valid target.
    if check.passes_on == Some(PassesOn::Holder) {
        return;
    }
    let target = check.kind.target_ip();
    let Some(address) = item.addresses.iter().find(|address| Some(address.net.addr()) == target) else {
        return;
    };

    let message = format!(
        "the check `{}` targets the item's own floating IP, so it always tests the current holder instead \
         of the local server",
        check.kind
    );
    let help = "use 127.0.0.1 as the target; if the service listens only on the floating IP, test its port \
        with an `exec` check (docs/addresses.md)";
    problems.warning(&address.text.at, message, help);
}
