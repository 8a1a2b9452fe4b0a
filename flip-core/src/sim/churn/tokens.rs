//! Checks P14: a machine takes an item only with a fencing token above those of all earlier holders.

use super::machine::name_of;
use super::world::ChurnWorld;
use crate::base::id::ItemRef;

impl ChurnWorld {
    pub(super) fn token(&self, at: usize, item: ItemRef) -> Option<u64> {
        let id = self.judge.configs[&at].systems[item.system].items[item.item].id;
        self.machines[at].node.as_ref()?.fencing_token(id)
    }

    /// Checks the token of an `alive` hook.
    pub(super) fn check_token(&mut self, at: usize, item: ItemRef) {
        let (name, token) = (self.item_name(at, item), self.token(at, item));
        self.note(Some(at), || format!("token of {name}: {:?}", token.map(|it| (it >> 30, it % (1 << 30)))));
        let last = self.judge.tokens.get(&name).copied();
        let is_right = match token {
            // Its lease may be from under rule R9.
            None => self.machines[at].voter_set().is_none() || self.judge.has_mixed_releases,
            Some(_) if self.judge.may_overlap => true,
            Some(_) if self.machines[at].held.contains(&name) => token >= last,
            Some(token) => Some(token) > last && token < 1 << 63,
        };
        if !is_right {
            self.broken("P14", format!("{} takes {name} with token {token:?}, after {last:?}", name_of(at)));
        }
    }

    /// Records the token that a hook gets.
    pub(super) fn record_token(&mut self, at: usize, item: ItemRef) {
        if let Some(token) = self.token(at, item) {
            let highest = self.judge.tokens.entry(self.item_name(at, item)).or_default();
            *highest = token.max(*highest);
        }
    }

    /// Checks that each holder with a voter set has a token, and can be followed by a higher one.
    pub(super) fn check_tokens_at_rest(&mut self) {
        for at in self.members() {
            let Some(number) = self.machines[at].voter_set().map(|set| set.number) else { continue };
            for item in 0..self.judge.configs[&at].systems[0].items.len() {
                let item = ItemRef { system: 0, item };
                let name = self.item_name(at, item);
                self.record_token(at, item);
                if self.machines[at].held.contains(&name) && self.token(at, item).is_none() {
                    self.broken("P14", format!("{} holds {name} without a token", name_of(at)));
                } else if self.judge.tokens.get(&name).is_some_and(|token| token >> 30 > number) {
                    self.broken("P14", format!("{name} has had a token above those of set {number}"));
                }
            }
        }
    }
}
