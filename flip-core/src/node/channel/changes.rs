//! The notifications by which the lower parts of a node (membership, gossip, leases) tell the item
//! layer what has changed. They cannot call that layer, so they set the fields of `cx.changes`, and
//! `Items::apply_pending_changes` takes them.

use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::rules::facts::ItemStateChanges;

/// Changes that concern the items. They are processed before any item takes a step.
#[derive(Debug, Default)]
pub(crate) struct PendingChanges {
    /// True if a server came into reach or went out of it.
    pub(crate) reachability_changed: bool,
    /// True if a server works with another config than before.
    pub(crate) peer_config_changed: bool,
    /// True if every item needs a step.
    pub(crate) step_all_items: bool,
    /// Single items that need a step.
    pub(crate) step_items: Vec<ItemId>,
    /// Servers whose items need a step: those that they have, and those that are assigned to them.
    pub(crate) step_servers: Vec<usize>,
    /// True if a server has come up. It may get items, and may have outdated ARP or NDP entries for
    /// those that are here, so the placement is computed and the items are announced again.
    pub(crate) server_came_up: bool,
    /// True if all items that are here must be announced to their neighbours again.
    pub(crate) reannounce_all: bool,
    /// True if the placement must be computed.
    pub(crate) needs_placement: bool,
    /// True if the set of items that another server is fit to hold has changed.
    pub(crate) fitness_changed: bool,
    /// The latest time to compute the placement, which waits for other cases that may become
    /// verdicts.
    pub(crate) placement_deadline: Option<Time>,
    /// Changes in the facts of other servers, by server.
    pub(crate) fact_changes: Vec<(usize, ItemStateChanges)>,
    /// Servers whose facts were replaced as a whole.
    pub(crate) replaced_facts: Vec<usize>,
    /// Items that must be announced to their neighbours again.
    pub(crate) reannounce: Vec<ItemId>,
    /// Items that another server released.
    pub(crate) released: Vec<ItemId>,
    /// Items that this node had failed to release, and that an operator has confirmed as released.
    pub(crate) confirmed: Vec<ItemRef>,
    /// True if no case is near a verdict, so that the placement need not wait for one.
    pub(crate) cases_settled: bool,
    /// True if this node sees a quorum, for the first time or again.
    pub(crate) quorum_gained: bool,
    /// Servers that were declared down.
    pub(crate) servers_down: Vec<usize>,
    /// The generation of this node that a quorum declared down. The node has to continue under a
    /// later one.
    pub(crate) declared_down: Option<u64>,
}
