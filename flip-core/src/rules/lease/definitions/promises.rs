//! The definitions that a voter has promised. `LeaseVoter` knows until when, so an entry here may
//! have expired.

use std::collections::BTreeSet;

use super::DefinitionHistory;
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::rules::lease::ClaimEpoch;

#[derive(Debug, Default)]
pub(crate) struct PromisedDefinitions {
    by_item: SortedMap<ItemId, PromisedDefinition>,
    /// The items whose promise is not for their current definition. Only these can be in the way of
    /// a current one, and there is usually none.
    not_current: BTreeSet<ItemId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PromisedDefinition {
    pub(crate) epoch: ClaimEpoch,
    pub(crate) hash: u64,
    /// Orders the definitions that one claim has named.
    pub(crate) revision: u32,
    /// True if the holder may rely on this promise to start something. Otherwise it has only
    /// continued a lease.
    pub(crate) allows_start: bool,
    /// True if the holder has another config file of the same version. Its definitions may then
    /// differ from this voter's for good.
    pub(crate) is_of_other_file: bool,
}

impl PromisedDefinitions {
    pub(crate) fn get(&self, id: ItemId) -> Option<&PromisedDefinition> {
        self.by_item.get(&id)
    }

    pub(crate) fn insert(&mut self, history: &DefinitionHistory, id: ItemId, promised: PromisedDefinition) {
        self.by_item.insert(id, promised);
        self.reclassify(history, id);
    }

    pub(crate) fn remove(&mut self, id: ItemId) {
        self.by_item.remove(&id);
        self.not_current.remove(&id);
    }

    pub(crate) fn are_all_current(&self) -> bool {
        self.not_current.is_empty()
    }

    /// Follows a change of an item's current definition.
    pub(crate) fn reclassify(&mut self, history: &DefinitionHistory, id: ItemId) {
        if self.get(id).is_some_and(|promised| history.current_hash(id) != Some(promised.hash)) {
            self.not_current.insert(id);
        } else {
            self.not_current.remove(&id);
        }
    }

    /// Returns the other items whose promises exclude this one.
    pub(crate) fn conflicts(
        &self,
        history: &DefinitionHistory,
        id: ItemId,
        (hash, allows_start): (u64, bool),
    ) -> impl Iterator<Item = ItemId> {
        let is_current = history.current_hash(id) == Some(hash);
        let all = (!is_current).then(|| self.by_item.keys()).into_iter().flatten();
        let few = is_current.then_some(&self.not_current).into_iter().flatten();

        all.chain(few).copied().filter(move |other| {
            let promised = &self.by_item[other];
            let is_comparable = !promised.is_of_other_file || history.knows(*other, promised.hash);
            // Two leases that only continue have begun without a conflict. A voter that has
            // restarted need not know that.
            let may_start = allows_start || promised.allows_start;
            *other != id
                && is_comparable
                && may_start
                && !history.have_coexisted((id, hash), (*other, promised.hash))
        })
    }
}
