//! Finds the least bad servers for an item whose health checks pass on no server. With
//! `"when_all_fail": "keep"`, checks that fail everywhere are ignored, and the others still decide:
//!
//! ```text
//!          shared backend   local nginx
//! web1     fails            passes        <- may hold the item
//! web2     fails            fails
//! ```
//!
//! `eligible.rs` collects the results that the servers publish, and calls `best_servers`.

use crate::base::id::ItemRef;
use crate::config::{Config, WhenAllFail};

/// Returns how many results servers compare for an item: those of its checks, in the order of
/// [`Config::item_checks`], and then that of its link. Zero if there is nothing to compare.
pub(crate) fn compared_count(config: &Config, at: ItemRef) -> usize {
    let checks = config.item_checks(at).count();
    if checks >= 2 && config.item_at(at).policy.when_all_fail == WhenAllFail::Keep { checks + 1 } else { 0 }
}

/// Returns the servers that pass every check which any of them passes. `results` has the position
/// of each server, and whether it passes each check. The item is unhealthy on all of these servers.
///
/// Returns none if there is no such server, or if a server has not reported which check fails.
pub(super) fn best_servers(results: &[(usize, Vec<bool>)]) -> Option<Vec<usize>> {
    let (_, first) = results.first()?;
    let lacks_results = results.iter().any(|(_, passes)| !passes.contains(&false));
    if lacks_results {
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
        assert_eq!(best(&["--", "+-", "++"]), None, "the last one reports no results");
    }
}
