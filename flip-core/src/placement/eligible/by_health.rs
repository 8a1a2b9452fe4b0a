//! Chooses the servers that may hold one item, by the item's health on each of them. `SystemRules`
//! calls `ItemEligibility::fit`. The first of these groups that has a server is chosen:
//!
//! 1. The servers on which the item works, and which are past their hold-down.
//! 2. The servers on which the item works, even in their hold-down.
//! 3. A `fallback`, such as the unhealthy holder with `"when_all_fail": "keep"`.
//!
//! `Fitness::Unproven` means that the checks have no result yet. `Young` means the same just after
//! the server's start, and counts as passing, so that the item waits for that server instead of
//! moving twice. A set of servers is a `bool` for each server of the config.

use crate::base::fitness::Fitness;

/// The state of one item on every server.
pub struct ItemEligibility<'a> {
    /// True if the item has health checks.
    pub checked: bool,
    /// True if a server may keep the item although its checks fail there, as long as they fail
    /// everywhere (`when_all_fail`).
    pub keep: bool,
    /// Returns the item's fitness on a server, by its checks and its link.
    pub fitness: &'a dyn Fn(usize) -> Fitness,
    /// Returns whether its hooks failed too often on a server.
    pub failing: &'a dyn Fn(usize) -> bool,
    /// Returns whether a server has the item or is about to.
    pub holds: &'a dyn Fn(usize) -> bool,
}

impl ItemEligibility<'_> {
    /// Returns which servers may hold the item. `ready` has the servers that may hold items at all,
    /// and `past_hold_down` those of them that are past their hold-down. None if the item has no
    /// checks and its link is fit on all ready servers: then health is no reason to prefer any of
    /// them.
    #[must_use]
    pub fn fit(&self, ready: &[bool], past_hold_down: &[bool]) -> Option<Vec<bool>> {
        let is_fit_everywhere = !self.checked
            && (0..ready.len()).all(|server| !ready[server] || (self.fitness)(server) == Fitness::Fit);
        if is_fit_everywhere {
            return None;
        }

        let chosen = nonempty_subset(past_hold_down, |server| self.qualifies(server))
            .or_else(|| nonempty_subset(ready, |server| self.qualifies(server)))
            .or_else(|| self.fallback(ready));
        Some(chosen.unwrap_or_else(|| vec![false; ready.len()]))
    }

    /// Returns whether the item's checks, its link and its hooks allow it on a server.
    fn qualifies(&self, server: usize) -> bool {
        match (self.fitness)(server) {
            Fitness::Fit | Fitness::Young => !(self.failing)(server),
            // The server held the item before it was restarted, and keeps it until its checks have
            // a result.
            Fitness::Unproven => (self.holds)(server),
            Fitness::Unhealthy => false,
        }
    }

    /// Returns the servers that may hold the item although none qualifies; none if it stays unheld.
    ///
    /// `"when_all_fail": "keep"` leaves the item to its holder. Without a holder, it allows all
    /// servers whose checks fail, unless another server may pass soon.
    fn fallback(&self, ready: &[bool]) -> Option<Vec<bool>> {
        let is_unproven = |server| (self.fitness)(server) == Fitness::Unproven;
        let is_unhealthy = |server| (self.fitness)(server) == Fitness::Unhealthy;

        if !self.checked {
            // A link that is back, but not for long, is better than none. So is a server whose
            // `preflight` fails, until its `alive` has failed too.
            return nonempty_subset(ready, |server| is_unproven(server) && !(self.failing)(server));
        }
        if !self.keep {
            return None;
        }

        let may_pass_soon = nonempty_subset(ready, is_unproven).is_some();
        if let Some(holders) = nonempty_subset(ready, |server| is_unhealthy(server) && (self.holds)(server)) {
            return Some(holders);
        }
        if may_pass_soon { None } else { nonempty_subset(ready, is_unhealthy) }
    }

    /// Returns whether the item's checks, its link or its hooks fail on a server.
    pub(super) fn is_unhealthy_or_failing(&self, server: usize) -> bool {
        (self.fitness)(server) == Fitness::Unhealthy || (self.failing)(server)
    }

    /// Returns whether there is one among these servers on which nothing fails for the item.
    pub(super) fn works_on_any(&self, servers: &[bool]) -> bool {
        (0..servers.len()).any(|server| servers[server] && !self.is_unhealthy_or_failing(server))
    }
}

/// Returns those of the servers that meet a condition; none if there is no such server.
fn nonempty_subset(servers: &[bool], condition: impl Fn(usize) -> bool) -> Option<Vec<bool>> {
    let selected: Vec<_> = (0..servers.len()).map(|server| servers[server] && condition(server)).collect();
    selected.contains(&true).then_some(selected)
}
