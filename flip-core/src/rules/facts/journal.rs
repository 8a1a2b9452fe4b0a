//! Remembers which items the last changes of the facts were about, so that a reader can follow them
//! without looking at all items.

use std::collections::VecDeque;

use crate::base::id::ItemId;

/// A reader that is further behind looks at all items, which then costs little more.
const MAX_LEN: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct ChangeJournal {
    /// The oldest first.
    recent: VecDeque<ItemId>,
    /// The number of all changes so far.
    count: u64,
}

impl ChangeJournal {
    pub(super) fn record(&mut self, item: ItemId) {
        if self.recent.len() == MAX_LEN {
            self.recent.pop_front();
        }
        self.recent.push_back(item);
        self.count += 1;
    }

    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the items of all changes after the first `known` ones; none if some are forgotten.
    pub(crate) fn since(&self, known: u64) -> Option<impl Iterator<Item = ItemId>> {
        let missed = usize::try_from(self.count.checked_sub(known)?).ok()?;
        Some(self.recent.range(self.recent.len().checked_sub(missed)?..).copied())
    }
}
