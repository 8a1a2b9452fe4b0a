//! Adds the cause of a move to the record (the log entry) that reports its completion.
//!
//! A move of an item makes two events on a server: one when the hook starts, with the real reason
//! (such as `Failover`), and one when the hook has finished, whose reason is only `HookDone`. Only
//! the second event is logged at level info. So the driver passes all events through
//! `MoveCauses::add`, which carries the reason over from the first event to the second.

use std::borrow::Cow;

use super::Record;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::config::Config;

/// For each item whose hook is running, the reason why the hook was started.
#[derive(Debug, Default)]
pub struct MoveCauses(SortedMap<ItemId, Reason>);

impl MoveCauses {
    /// Replaces the remembered cause of an item whose hook is running, if the caller knows a more
    /// precise cause than the event had.
    pub fn correct(&mut self, item: ItemId, cause: Reason) {
        if let Some(started) = self.0.get_mut(&item) {
            *started = cause;
        }
    }

    /// Sets the cause in the record of `event` if the item is now active or released, and returns
    /// that cause. Call it for all events of a node in their order, each with its config.
    pub fn add(&mut self, record: &mut Record, event: &Event, config: &Config) -> Option<Reason> {
        let Event::Item { item, to, reason, .. } = event else { return None };
        let id = config.systems[item.system].items.get(item.item)?.id;
        match to {
            ItemState::Acquiring | ItemState::Releasing => {
                self.0.insert(id, *reason);
                None
            }
            ItemState::Active | ItemState::Standby => {
                let started = self.0.remove(&id);
                // Any other reason means that the state changed for a cause of its own.
                let cause = if *reason == Reason::HookDone { started } else { Some(*reason) };
                record.cause = cause.map(|cause| Cow::Borrowed(cause.name()));
                cause
            }
            ItemState::Failing | ItemState::Unclean => None,
        }
    }
}
