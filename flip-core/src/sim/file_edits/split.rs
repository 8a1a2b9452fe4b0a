//! Finds the changes that P9 gives up: with `"quorum": 1`, both halves of a split pair acknowledge
//! edits. Of two that change the same key, one is lost.

use std::collections::{BTreeMap, BTreeSet};

use super::Admin;
use super::document::{Document, Key};

/// The changes that the servers of a pair have made without each other, since the last rest.
#[derive(Default)]
pub(super) struct SplitEdits {
    /// By machine, the config that it ran last.
    running: BTreeMap<usize, Document>,
    /// By key and machine, the last value that the machine has given the key alone.
    values: BTreeMap<Key, BTreeMap<usize, Option<u64>>>,
}

impl SplitEdits {
    /// Begins anew with a cluster at rest.
    pub(super) fn reset(&mut self, config: &Document) {
        self.running = (0..2).map(|at| (at, config.clone())).collect();
        self.values.clear();
    }

    fn note_config(&mut self, at: usize, config: Document, is_alone: bool) {
        let before = self.running.insert(at, config.clone()).unwrap_or_default();
        let keys: BTreeSet<Key> = before.0.keys().chain(config.0.keys()).copied().collect();

        for key in keys.into_iter().filter(|key| before.get(*key) != config.get(*key)) {
            if is_alone {
                self.values.entry(key).or_default().insert(at, config.get(key));
            } else if !self.may_have_won(key, config.get(key)) {
                // A later change has reached both, and has to stay.
                self.values.remove(&key);
            }
        }
    }

    /// Returns whether both have changed a key, and this is the last value of one of them.
    pub(super) fn may_have_won(&self, key: Key, value: Option<u64>) -> bool {
        let Some(halves) = self.values.get(&key) else { return false };
        halves.len() == 2 && halves.values().any(|last| *last == value)
    }
}

impl Admin {
    /// Records the config that a server of a pair runs now.
    pub(super) fn note_config_of_pair(&mut self, at: usize) {
        let peer = 1 - at;
        let Some(node) = &self.fleet.machines[at].node else { return };
        let Some(catalog) = node.catalog() else { return };

        let sees_peer = (0..2).all(|server| server == node.config().me || node.view().is_up(server));
        let reaches_peer = self.fleet.machines[peer].node.is_some() && self.fleet.network.cuts.is_empty();
        self.split_edits.note_config(at, Document::of_catalog(catalog), !(sees_peer && reaches_peer));
    }
}
