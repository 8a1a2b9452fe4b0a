//! Compares servers on all of which some check of an item fails. With `"when_all_fail": "keep"`,
//! the checks that fail everywhere are ignored, and the others still decide.
//!
//! A server publishes each check that it does not pass as if that were an item for which it is
//! unfit. Older releases carry such facts along, and publish none.
//!
//! For example, if a shared backend is down, its check fails on all servers. A server on which a
//! second check fails too is still the worse holder. `eligible.rs` uses this file to leave that
//! server out.

use crate::base::id::{ItemId, ItemRef};
use crate::config::{Config, WhenAllFail};

/// Returns the ids under which servers publish an item's checks, in the order of
/// [`Config::item_checks`], and then its link. Empty if there is nothing to compare.
pub(crate) fn check_ids(config: &Config, at: ItemRef) -> Vec<ItemId> {
    let system = &config.systems[at.system];
    let item = config.item_at(at);
    if item.policy.when_all_fail != WhenAllFail::Keep || system.checks.len() + item.checks.len() < 2 {
        return Vec::new();
    }

    // No name of an item has a line feed, so these ids cannot be those of items.
    let of_system = (0..system.checks.len()).map(|check| format!("\n{check}"));
    let of_item = (0..item.checks.len()).map(|check| format!("{}\n{check}", item.name));
    let names = of_system.chain(of_item).chain([format!("{}\nlink", item.name)]);
    names.map(|name| ItemId::of(&system.name, &name)).collect()
}

/// Returns the servers that pass every check which any of them passes. `results` has, for each
/// server, whether it passes each check.
///
/// Returns none if there is no such server, or if one has not published which checks fail there:
/// it runs an older release, and would place the item differently.
pub(super) fn best_servers(results: &[(usize, Vec<bool>)]) -> Option<Vec<usize>> {
    let (_, first) = results.first()?;
    if results.iter().any(|(_, passes)| !passes.contains(&false)) {
        return None;
    }

    let passes_anywhere: Vec<_> =
        (0..first.len()).map(|check| results.iter().any(|(_, passes)| passes[check])).collect();
    let best = results.iter().filter(|(_, passes)| *passes == passes_anywhere);
    let best: Vec<_> = best.map(|(server, _)| *server).collect();
    (!best.is_empty()).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each text has a `+` for a check that passes.
    fn best(servers: &[&str]) -> Option<Vec<usize>> {
        let passes = |text: &&str| text.chars().map(|result| result == '+').collect();
        best_servers(&servers.iter().map(passes).enumerate().collect::<Vec<_>>())
    }

    #[test]
    fn only_checks_that_fail_everywhere_are_ignored() {
        assert_eq!(best(&["--", "+-", "+-"]), Some(vec![1, 2]));
        assert_eq!(best(&["+-", "+-"]), Some(vec![0, 1]));
        assert_eq!(best(&["-+", "+-"]), None, "neither is better");
        assert_eq!(best(&["--", "+-", "++"]), None, "the last one runs an older release");
    }
}
