//! A snapshot of the status. The event loop takes it, and a reader turns it into the whole status
//! on another thread. It has an entry only for the items that the `Census` examines, and a few
//! numbers for each of the others.

use std::sync::Arc;

use super::census::Census;
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::Config;
use crate::node::explain::Observer;
use crate::report::link_compat::LinkCompatState;
use crate::report::status::{ItemStatus, Status};

/// The status of a node at one moment, from which [`Self::into_status`] makes a [`Status`].
pub struct StatusSnapshot {
    /// The status with the examined items, and without its summary.
    abridged: Status,
    census: Census,
    config: Arc<Config>,
    /// For each regular item, in listed order, what this node knows of it alone.
    details: Vec<LocalDetails>,
    /// The stopped items that a server may still run, each as `system/item`.
    pub stopping: Vec<String>,
    now: Time,
}

struct LocalDetails {
    lease_ms: Option<u64>,
    link: Option<LinkCompatState>,
}

impl Observer<'_> {
    pub(crate) fn snapshot(&self, now: Time) -> StatusSnapshot {
        let cx = &self.base.cx;
        let census = self.census();
        let abridged = self.abridged_status_with_hints(&census, now);

        let regular = cx.item_refs().filter(|at| census.class_of(*at).is_some());
        let details =
            regular.map(|at| LocalDetails { lease_ms: self.lease_ms(at, now), link: self.link_status(at) });
        let stopping =
            cx.config.item_modes().filter(|(at, _)| self.base.leases.is_stop_unconfirmed(cx.item_id(*at)));
        let stopping = stopping
            .map(|(at, _)| format!("{}/{}", cx.config.systems[at.system].name, cx.config.item_at(at).name));
        StatusSnapshot {
            details: details.collect(),
            stopping: stopping.collect(),
            abridged,
            census,
            config: Arc::clone(&cx.config),
            now,
        }
    }

    /// Returns what [`StatusSnapshot::abridged`] would.
    pub(crate) fn status_of_classes(&self, now: Time) -> Status {
        self.abridged_status_with_hints(&self.census(), now)
    }

    fn abridged_status_with_hints(&self, census: &Census, now: Time) -> Status {
        let mut status = self.abridged_status(census, now);
        for hint in self.hints(now) {
            status.add_hint(&hint);
        }
        status
    }

    /// Checks that a snapshot says the same of each item as an examination of the item does.
    #[cfg(any(test, feature = "sweeps"))]
    pub(crate) fn check_items_of(&self, status: &Status, now: Time) {
        for (at, item) in self.base.cx.item_refs().zip(&status.items) {
            assert_eq!(*item, self.item_status(at, now), "the item differs from the first of its class");
            assert!(item.both || item.needs_holder() == self.base.cx.config.needs_holder(at), "{item:?}");
        }
    }
}

impl StatusSnapshot {
    /// Returns the status without most of its items, and without its summary.
    #[must_use]
    pub const fn abridged(&self) -> &Status {
        &self.abridged
    }

    /// Returns the number of items that [`Self::into_status`] has to add.
    #[must_use]
    pub const fn omitted_items(&self) -> usize {
        self.details.len()
    }

    /// Returns the whole status.
    #[must_use]
    pub fn into_status(self) -> Status {
        let Self { abridged: mut status, census, config, details, stopping: _, now } = self;
        let examined = std::mem::take(&mut status.items);
        let entry_of = |at: ItemRef| {
            let position = census.examined().binary_search(&census.representative(at));
            &examined[position.expect("a representative is examined")]
        };

        let mut details = details.into_iter();
        for at in config.item_refs() {
            let mut item = entry_of(at).clone();
            if let Some((_, since)) = census.class_of(at)
                && let Some(LocalDetails { lease_ms, link }) = details.next()
            {
                item.holders.iter_mut().for_each(|holder| holder.since_ms = millis(now.since(since)));
                item = ItemStatus { item: config.item_at(at).name.clone(), lease_ms, link, ..item };
            }
            status.items.push(item);
        }

        status.summary = status.in_one_line();
        status
    }
}
