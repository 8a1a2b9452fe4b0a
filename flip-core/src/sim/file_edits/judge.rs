//! Knows what the admin has asked for, and nothing of how files are merged.
//!
//! Each key is a register. A write that was confirmed ends all writes that were confirmed before it
//! began. Any other one may still be the last, because nobody knows when it takes effect.

use std::collections::{BTreeMap, BTreeSet};

use super::document::{Document, Key};

/// The number of a write.
pub(super) type WriteId = usize;

struct Write {
    key: Key,
    value: Option<u64>,
    begun: u64,
    confirmed: Option<u64>,
    /// True if a later change of the same template has replaced it.
    is_withdrawn: bool,
}

/// A key that has none of the values which were asked for.
pub(super) struct Mismatch {
    pub(super) key: Key,
    pub(super) allowed: BTreeSet<Option<u64>>,
}

#[derive(Default)]
pub(super) struct Judge {
    /// The config when the cluster was last at rest.
    settled: Document,
    /// The writes since then.
    writes: BTreeMap<WriteId, Write>,
    clock: u64,
}

impl Judge {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) const fn settled(&self) -> &Document {
        &self.settled
    }

    /// Forgets all writes, because the config has to be this one.
    pub(super) fn reset(&mut self, config: Document) {
        self.settled = config;
        self.writes.clear();
    }

    pub(super) fn begin(&mut self, key: Key, value: Option<u64>) -> WriteId {
        let begun = self.tick();
        self.writes
            .insert(begun as WriteId, Write { key, value, begun, confirmed: None, is_withdrawn: false });
        begun as WriteId
    }

    pub(super) fn confirm(&mut self, id: WriteId) {
        let now = self.tick();
        if let Some(write) = self.writes.get_mut(&id) {
            write.confirmed.get_or_insert(now);
        }
    }

    pub(super) fn is_open(&self, id: WriteId) -> bool {
        self.writes.get(&id).is_some_and(|write| write.confirmed.is_none())
    }

    pub(super) fn withdraw(&mut self, id: WriteId) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.is_withdrawn = true;
        }
    }

    /// Compares the config of a cluster at rest with what was asked for.
    pub(super) fn mismatches(&self, running: &Document) -> Vec<Mismatch> {
        let mut keys: BTreeSet<_> = self.settled.0.keys().chain(running.0.keys()).copied().collect();
        keys.extend(self.writes.values().map(|write| write.key));

        let candidates = keys.into_iter().map(|key| Mismatch { key, allowed: self.allowed_values(key) });
        candidates.filter(|it| !it.allowed.contains(&running.get(it.key))).collect()
    }

    fn allowed_values(&self, key: Key) -> BTreeSet<Option<u64>> {
        let writes = || self.writes.values().filter(|write| write.key == key);
        let confirmed = writes().filter(|write| write.confirmed.is_some());
        let last_begun = confirmed.map(|write| write.begun).max();

        let mut allowed = BTreeSet::new();
        if last_begun.is_none() {
            allowed.insert(self.settled.get(key));
        }
        for write in writes().filter(|write| !write.is_withdrawn) {
            let is_ended = write.confirmed.is_some_and(|confirmed| Some(confirmed) < last_begun);
            if !is_ended {
                allowed.insert(write.value);
            }
        }
        allowed
    }
}
