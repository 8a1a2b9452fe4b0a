//! Adds the cause of a move to the record that reports its completion.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::Record;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemId;
use crate::config::Config;

/// Remembers for each item whose hook runs why it was started.
#[derive(Debug, Default)]
pub struct MoveCauses(BTreeMap<ItemId, Reason>);

impl MoveCauses {
    /// Replaces the cause of an item whose hook runs, because more is known than its event says.
    pub fn correct(&mut self, item: ItemId, cause: Reason) {
        if let Some(started) = self.0.get_mut(&item) {
            *started = cause;
        }
    }

    /// Adds the cause to the record of `event`, if the item is now active or released, and returns
    /// it. Takes all events of a node in their order, each with its config.
    pub fn add(&mut self, record: &mut Record, event: &Event, config: &Config) -> Option<Reason> {
        let Event::Item { item, to, reason, .. } = event else { return None };
        let id = config.systems[item.system].items[item.item].id;
        match to {
            ItemState::Acquiring | ItemState::Releasing => {
                self.0.insert(id, *reason);
                None
            }
            ItemState::Active | ItemState::Standby => {
                let started = self.0.remove(&id);
                let cause = if *reason == Reason::HookDone { started } else { Some(*reason) };
                record.cause = cause.map(|cause| Cow::Borrowed(cause.name()));
                cause
            }
            ItemState::Failing | ItemState::Unclean => None,
        }
    }
}
