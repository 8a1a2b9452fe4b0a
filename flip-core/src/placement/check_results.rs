//! Finds the least bad servers for an item whose health checks pass on no server. With
//! `"when_all_fail": "keep"`, checks that fail everywhere are ignored, and the others still decide:
//!
//! ```text
//!          shared backend   local nginx
//! web1     fails            passes        <- may hold the item
//! web2     fails            fails
//! ```
//!
//! Servers gossip for which items they are unfit, but have no message for single checks. So each
//! check gets an id in the form of an item's id (`check_ids`), and a server that fails the check
//! reports that it is unfit for that id. Older releases pass such reports on, but make none.
//! `eligible.rs` collects the results, and calls `best_servers`.

use crate::base::id::{ItemId, ItemRef};
use crate::config::{Model, WhenAllFail};

/// Returns the ids under which servers publish an item's checks, in the order of
/// [`Config::item_checks`], and then its link. Empty if there is nothing to compare.
pub(crate) fn check_ids(config: &Model, at: ItemRef) -> Vec<ItemId> {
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

/// Returns the servers that pass every check which any of them passes. `results` has the position
/// of each server, and whether it passes each check. The item is unhealthy on all of these servers.
///
/// Returns none if there is no such server, or if a server has reported no failed check: that
/// server runs an older release, and would place the item differently.
pub(super) fn best_servers(results: &[(usize, Vec<bool>)]) -> Option<Vec<usize>> {
    let (_, first) = results.first()?;
    let has_older_release = results.iter().any(|(_, passes)| !passes.contains(&false));
    if has_older_release {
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
