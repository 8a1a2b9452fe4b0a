//! Logs why a shutdown is slow. A daemon that stops first hands its items over to other servers. If
//! that takes longer than `REPORT_DELAY`, this logs once what the remaining items wait for.

use std::time::Duration;

use flip_core::{Node, Time};

use crate::shared::explain;
use crate::shared::status_queries::RemainingItems;

/// Most handovers take less than this.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// The number of items that are explained. The others usually wait for the same.
const MAX_EXPLAINED_ITEMS: usize = 3;

/// Logs once which items delay the shutdown.
#[derive(Default)]
pub struct ShutdownProgress {
    has_started: bool,
    /// When to log; `None` before the shutdown and after logging.
    pub report_at: Option<Time>,
}

impl ShutdownProgress {
    /// Call this in each turn of the event loop while the node is leaving.
    pub fn tick(&mut self, node: &Node, now: Time) {
        if !self.has_started {
            self.has_started = true;
            self.report_at = Some(now + REPORT_DELAY);
        }
        if self.report_at.take_if(|due| *due <= now).is_none() {
            return;
        }

        let remaining = RemainingItems::of(&node.status(now), &node.config().my().id);
        for item in remaining.moving.iter().take(MAX_EXPLAINED_ITEMS) {
            let Ok(why) = node.explain(item, now) else { continue };
            if why.waits.is_empty() {
                continue;
            }

            let reasons = explain::describe_waits(&why).join("; ");
            // A slow `down` hook is normal. A shutdown that runs out of time ends with an error.
            tracing::info!("shutdown is waiting for {}: {reasons}", why.item);
        }
    }
}
