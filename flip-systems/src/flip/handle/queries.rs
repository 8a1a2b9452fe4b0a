//! The methods of a `Handle` that read the state of the node and its events, and change nothing.
//!
//! `Handle::request` runs a closure in the node's event loop, and returns `None` if the node has
//! ended.

use std::ops::ControlFlow;
use std::sync::Arc;

use flip_core::catalog::Catalog;
use flip_core::internal::{ItemSelection, PartialStatus};
use flip_core::plan::{Plan, WhatIf};
use flip_core::status::Status;
use flip_core::why::{ItemExplanation, ItemMoveSummary};
use flip_runtime::driver::CommandError;
use tokio::sync::broadcast;

#[cfg(doc)]
use super::EVENT_QUEUE_CAPACITY;
use super::{Handle, NodeEvent};
use crate::flip::event_loop::MAX_ITEMS_ON_LOOP;
use crate::flip::history::HistoryReader;
use crate::linux::clock;

impl Handle {
    /// Returns the current status; `None` if the node has ended. If the node does not run yet, this
    /// waits for it.
    pub async fn status(&self) -> Option<Arc<Status>> {
        let answer = self.request(|event_loop, driver| {
            let snapshot = driver.node.status_snapshot(clock::now());
            if snapshot.omitted_items() > MAX_ITEMS_ON_LOOP {
                return ControlFlow::Continue(snapshot);
            }
            ControlFlow::Break(event_loop.complete_status(snapshot.into_status()))
        });

        match answer.await? {
            ControlFlow::Break(status) => Some(status),
            ControlFlow::Continue(snapshot) => {
                let status = tokio::task::spawn_blocking(|| snapshot.into_status()).await.ok()?;
                self.request(|event_loop, _| event_loop.complete_status(status)).await
            }
        }
    }

    /// Like `status`, but of items that are alike and have no problem, it has only the first. It
    /// has no summary.
    #[doc(hidden)]
    pub async fn abridged_status(&self) -> Option<Arc<Status>> {
        self.request(|event_loop, driver| {
            event_loop.complete_status(driver.node.abridged_status(clock::now()))
        })
        .await
    }

    /// Like `status`, but it may be a cached one.
    pub(in crate::flip) async fn status_for_script(&self) -> Option<Arc<Status>> {
        self.request(|event_loop, driver| event_loop.status_for_script(&driver.node)).await
    }

    /// Like `status`, for the members and some items.
    #[doc(hidden)]
    pub async fn partial_status(&self, selection: ItemSelection) -> Option<PartialStatus> {
        self.request(move |_, driver| driver.node.partial_status(&selection, clock::now())).await
    }

    /// Explains why an item is where it is. `item` is its name, one of its addresses, or
    /// `system/name`.
    ///
    /// # Errors
    /// When there is no such item or more than one, or the node has ended.
    #[doc(hidden)]
    pub async fn why(&self, item: &str) -> Result<ItemExplanation, CommandError> {
        let item = item.to_owned();
        let response = self.request(move |_, driver| driver.node.explain(&item, clock::now())).await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }

    /// Returns the recorded moves of all items, oldest first, as far as the node remembers them;
    /// `None` if it has ended.
    #[doc(hidden)]
    pub async fn moves(&self) -> Option<Vec<ItemMoveSummary>> {
        self.request(|_, driver| driver.node.moves(clock::now())).await
    }

    /// Predicts the placement of the items if all these changes happened at once.
    ///
    /// # Errors
    /// When a server or a system is unknown, an item exists already, or the node has ended.
    #[doc(hidden)]
    pub async fn plan(&self, what_if: Vec<WhatIf>) -> Result<Plan, CommandError> {
        let response = self.request(move |_, driver| driver.node.plan(&what_if, clock::now())).await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }

    /// Returns the catalog that is currently on this node's disk.
    ///
    /// # Errors
    /// When the node has none, or has ended.
    #[doc(hidden)]
    pub async fn catalog(&self) -> Result<Catalog, CommandError> {
        let response = self.request(|_, driver| driver.node.catalog().cloned()).await;
        let catalog = response.ok_or(CommandError::Ended)?;

        catalog.ok_or_else(|| {
            CommandError::Refused(
                "this server has no replicated catalog; it uses only its config file".to_owned(),
            )
        })
    }

    /// Returns all metrics in the text format of Prometheus
    /// ([`CONTENT_TYPE`](crate::flip::CONTENT_TYPE)); `None` if the node has ended.
    pub async fn metrics(&self) -> Option<String> {
        self.request(|event_loop, driver| event_loop.encode_metrics(&driver.node)).await
    }

    /// Returns all events from here on. A receiver that falls behind by more than
    /// [`EVENT_QUEUE_CAPACITY`] misses the oldest, and learns how many (`RecvError::Lagged`). After
    /// the end of the node there are no more (`RecvError::Closed`).
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<NodeEvent> {
        match self.events.upgrade() {
            Some(events) => events.subscribe(),
            None => {
                // The node has ended, so the caller gets a channel that is closed.
                let (_, closed) = broadcast::channel(1);
                closed
            }
        }
    }

    /// Returns events as records, from sequence number `from` on as far as they are kept, followed
    /// by new ones. Zero is the first event since the node started.
    #[doc(hidden)]
    #[must_use]
    pub fn history(&self, from: u64) -> HistoryReader {
        self.history.reader_from(from)
    }

    /// Returns the number of the newest record; zero before the first.
    #[doc(hidden)]
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.history.newest()
    }
}
