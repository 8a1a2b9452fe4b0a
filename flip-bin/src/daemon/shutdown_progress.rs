//! Says what the items wait for that a daemon hands over before it ends.

use std::time::Duration;

use flip_core::{Node, Time};

use crate::shared::explain;
use crate::shared::remaining::RemainingItems;

/// Most items are handed over in less time than this. After some more, they are let go.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// The number of items that are explained. The others usually wait for the same.
const MAX_EXPLAINED_ITEMS: usize = 3;

/// The log's line about a stop that takes long.
#[derive(Default)]
pub struct ShutdownProgress {
    has_started: bool,
    /// When to write it; none before the stop, and afterwards.
    pub report_at: Option<Time>,
}

impl ShutdownProgress {
    /// Takes part in a turn of the loop of a node that leaves.
    pub fn tick(&mut self, node: &Node, now: Time) {
        if !self.has_started {
            self.has_started = true;
            self.report_at = Some(now + REPORT_DELAY);
        }
        if self.report_at.take_if(|due| *due <= now).is_none() {
            return;
        }
        let left = RemainingItems::of(&node.status(now), &node.config().my().id);
        let waits =
            left.moving.iter().take(MAX_EXPLAINED_ITEMS).filter_map(|item| node.explain(item, now).ok());
        for why in waits.filter(|why| !why.waits.is_empty()) {
            tracing::warn!("the stop waits for {}: {}", why.item, explain::describe_waits(&why).join("; "));
        }
    }
}
