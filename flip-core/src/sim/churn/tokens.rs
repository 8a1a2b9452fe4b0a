//! Checks P14: a machine takes an item only with a fencing token above those of all earlier
//! holders.

use super::world::ChurnWorld;
use crate::sim::fleet::ObservedHook;
use crate::sim::fleet::files::name_of;

impl ChurnWorld {
    /// Checks the token of an `alive` hook.
    pub(super) fn check_token(&mut self, at: usize, hook: &ObservedHook) {
        let ObservedHook { item, token, was_held, .. } = hook;
        let last = self.judge.tokens.get(item).copied();
        let is_right = match *token {
            // Its lease may be from under rule R9.
            None => self.fleet.machines[at].voter_set().is_none() || self.judge.has_mixed_releases,
            Some(token) if *was_held => Some(token) >= last,
            Some(token) => Some(token) > last && token < 1 << 63,
        };

        if is_right {
            return;
        }
        if token.is_some() && self.judge.may_overlap {
            self.excuse("A6 (a lower token after forced-out servers returned)");
        } else {
            self.broken("P14", format!("{} takes {item} with token {token:?}, after {last:?}", name_of(at)));
        }
    }

    /// Records the token that a hook gets.
    pub(super) fn record_token(&mut self, item: &str, token: Option<u64>) {
        if let Some(token) = token {
            let highest = self.judge.tokens.entry(item.to_owned()).or_default();
            *highest = token.max(*highest);
        }
    }

    /// Checks that each holder with a voter set has a token, and can be followed by a higher one.
    pub(super) fn check_tokens_at_rest(&mut self) {
        for at in self.members() {
            let machine = &self.fleet.machines[at];
            let Some(number) = machine.voter_set().map(|set| set.number) else { continue };
            for (item, token) in machine.tokens() {
                self.record_token(&item, token);
                if self.fleet.machines[at].held.contains(&item) && token.is_none() {
                    self.broken("P14", format!("{} holds {item} without a token", name_of(at)));
                } else if self.judge.tokens.get(&item).is_some_and(|token| token >> 30 > number) {
                    self.broken("P14", format!("{item} has had a token above those of set {number}"));
                }
            }
        }
    }
}
