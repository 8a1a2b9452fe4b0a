//! The definitions that a holder's claims name, and the voters' answers to them. Items are given by
//! their positions in the `ItemIndex`.

use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::wire::definitions::{DefinitionStage, DefinitionTerms};

#[derive(Debug, Default)]
pub(crate) struct NamedDefinitions(SortedMap<usize, NamedDefinition>);

#[derive(Debug)]
struct NamedDefinition {
    hash: u64,
    /// Counts the changes of `hash` within this claim.
    revision: u32,
    /// When this revision was named. Claims that were sent before have named another one.
    named_at: Time,
    /// True while only a part of the definition may run: what it shares with the one before.
    is_kept: bool,
    /// The voters that have cleared this revision, and until when that counts.
    cleared_by: SortedMap<usize, Time>,
}

impl NamedDefinitions {
    /// Names the definition of a new claim. Its grants clear it.
    pub(crate) fn begin(&mut self, position: usize, hash: u64) {
        let named = NamedDefinition {
            hash,
            revision: 0,
            named_at: Time::ZERO,
            is_kept: false,
            cleared_by: SortedMap::new(),
        };
        self.0.insert(position, named);
    }

    pub(crate) fn end(&mut self, position: usize) {
        self.0.remove(&position);
    }

    pub(crate) fn hash(&self, position: usize) -> Option<u64> {
        self.0.get(&position).map(|named| named.hash)
    }

    pub(crate) fn is_kept(&self, position: usize) -> bool {
        self.0.get(&position).is_some_and(|named| named.is_kept)
    }

    /// Names another definition, which has all that still runs. With `adds_resources`, the rest of
    /// it has to be cleared. Returns whether the voters have to be told.
    pub(crate) fn replace(&mut self, position: usize, hash: u64, adds_resources: bool, now: Time) -> bool {
        let Some(named) = self.0.get_mut(&position).filter(|named| named.hash != hash) else { return false };
        let (revision, is_kept) = (named.revision + 1, named.is_kept || adds_resources);
        *named = NamedDefinition { hash, revision, named_at: now, is_kept, cleared_by: SortedMap::new() };
        true
    }

    /// Returns whether a claim that was sent at this time has named a former definition.
    pub(crate) fn is_outdated(&self, position: usize, sent: Time) -> bool {
        self.0.get(&position).is_some_and(|named| sent < named.named_at)
    }

    /// Returns the claims that have changed their definition.
    pub(crate) fn revised(&self) -> impl Iterator<Item = usize> {
        self.0.iter().filter(|(_, named)| named.revision > 0).map(|(position, _)| *position)
    }

    /// Returns what a claim says of its definition; none if it names none.
    pub(crate) fn terms(&self, position: usize, has_lease: bool) -> Option<DefinitionTerms> {
        let named = self.0.get(&position)?;
        let stage = match (has_lease, named.is_kept) {
            (false, _) => DefinitionStage::Wanted,
            (true, true) => DefinitionStage::Kept,
            (true, false) => DefinitionStage::Held,
        };
        Some(DefinitionTerms { hash: named.hash, revision: named.revision, stage })
    }

    pub(crate) fn on_cleared(&mut self, position: usize, revision: u32, voter: usize, until: Time) {
        if let Some(named) = self.0.get_mut(&position).filter(|named| named.revision == revision) {
            let known = named.cleared_by.entry(voter).or_default();
            *known = until.max(*known);
        }
    }

    pub(crate) fn is_cleared_by(&self, position: usize, voter: usize, now: Time) -> bool {
        let until = self.0.get(&position).and_then(|named| named.cleared_by.get(&voter));
        until.is_some_and(|until| now < *until)
    }

    /// Records that a quorum has cleared a kept definition, so that all of it may run.
    pub(crate) fn complete(&mut self, position: usize) {
        if let Some(named) = self.0.get_mut(&position) {
            named.is_kept = false;
        }
    }

    /// Returns whether a voter that has granted a claim has to get it again: it may still have a
    /// former definition, or its clearance is needed.
    pub(crate) fn lacks_answer_of(&self, position: usize, voter: usize, now: Time) -> bool {
        self.0.get(&position).is_some_and(|named| {
            if named.is_kept {
                !self.is_cleared_by(position, voter, now)
            } else {
                named.revision > 0 && !named.cleared_by.contains_key(&voter)
            }
        })
    }

    /// Remaps the positions of the voters after a config change.
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        for named in self.0.values_mut().filter(|named| !named.cleared_by.is_empty()) {
            to.map_of_servers(&mut named.cleared_by);
        }
    }
}
