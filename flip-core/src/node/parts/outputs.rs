//! Collects the outputs of a node for its driver. The driver calls `poll_output` after each input,
//! until there are no more.
//!
//! Most outputs are in one common queue. DNS lookups, writes of the voter's state, queries for the
//! embedding program and observations of items wait in their parts, and come last.

use crate::base::id::{ItemId, ItemRef};
use crate::interface::{Effect, Output, StateWrite, StopReason};
use crate::node::parts::NodeParts;
use crate::node::voters::VoterAgreement;

impl NodeParts {
    /// Returns the next output: first those of the common queue, then the requests that single
    /// parts have queued for the driver.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        match self.base.cx.outputs.pop_front() {
            // The membership reports every departure as `Left`, because it does not know the cause.
            Some(Output::Stopped(StopReason::Left)) => Some(Output::Stopped(self.leave_reason())),
            Some(output) => Some(output),
            None => self.next_queued_output(),
        }
    }

    fn next_queued_output(&mut self) -> Option<Output> {
        if let Some(name) = self.replica.lookups.queued.pop_front() {
            return Some(Output::Lookup { name });
        }
        if let Some(bytes) = self.voters.as_mut().and_then(VoterAgreement::take_write) {
            return Some(StateWrite::VoterState(bytes).into());
        }
        if let Some((id, text)) = self.replica.joins.new_queries.pop_front() {
            return Some(Effect::Query { id, text }.into());
        }
        let (id, item) = self.next_monitored_item()?;
        Some(Effect::Monitor { id, item }.into())
    }

    /// Returns an item whose `observe` is due, and that is still in the config.
    fn next_monitored_item(&mut self) -> Option<(ItemId, ItemRef)> {
        while let Some(id) = self.items.table.due_observations.pop_front() {
            if let Some(item) = self.base.cx.find_item(id) {
                return Some((id, item));
            }
        }
        None
    }

    /// Returns why this node has sent its leave message.
    fn leave_reason(&self) -> StopReason {
        if self.was_asked_to_leave { StopReason::Left } else { StopReason::Removed }
    }
}
