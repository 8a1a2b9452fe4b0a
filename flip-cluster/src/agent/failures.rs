//! Keeps the list of `System::failing`: the items whose handlers fail here, with their last errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flip_core::id::ItemId;
use flip_core::{Node, Time};

use super::SystemView;
use crate::error::Error;

/// How long an item stays listed after a failure. A handler does not report that it works again.
const FAILURE_TTL: Duration = Duration::from_secs(60);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The items that are listed in the view of their system. Dropping it takes them off.
#[derive(Default)]
pub(super) struct RecentFailures {
    listed: BTreeMap<ItemId, Listing>,
    next_expiry: Time,
}

struct Listing {
    view: Arc<SystemView>,
    item: String,
    until: Time,
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.view.remove_failure(&self.item);
    }
}

impl RecentFailures {
    pub(super) fn insert(&mut self, id: ItemId, view: &Arc<SystemView>, item: &str, error: Error, now: Time) {
        let until = now + FAILURE_TTL;
        match self.listed.get_mut(&id) {
            Some(listing) if Arc::ptr_eq(&listing.view, view) => listing.until = until,
            // The system may have been stopped and declared again, with another view.
            _ => drop(self.listed.insert(id, Listing { view: Arc::clone(view), item: item.into(), until })),
        }
        view.insert_failure(item, error);
    }

    /// Takes the items off the list that were removed, or have not failed of late and are not
    /// `given_up`. Returns when to call it again.
    pub(super) fn expire(&mut self, node: &Node, given_up: &BTreeSet<ItemId>, now: Time) -> Option<Time> {
        if now >= self.next_expiry {
            self.next_expiry = now + EXPIRY_INTERVAL;
            self.listed.retain(|id, listing| {
                let is_failing = now < listing.until || given_up.contains(id);
                is_failing && node.item_ref(*id).is_some()
            });
        }
        (!self.listed.is_empty()).then_some(self.next_expiry)
    }
}
