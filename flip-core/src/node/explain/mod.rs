//! Builds the status, hints, explanations and metrics from a node's state.
//!
//! The queries of `Node` create an `Observer` and call one of its methods. Each module adds the
//! methods for one kind of answer, such as `flip status`, `flip why` or `flip plan`.

mod census;
mod copies;
mod exposure;
pub(crate) mod gauges;
pub(crate) mod hints;
mod moves;
mod obstacles;
pub(crate) mod partial_status;
mod plan;
pub(crate) mod ready;
pub(crate) mod snapshot;
pub(crate) mod spare_faults;
mod standby;
pub(crate) mod status;
mod stops;
#[cfg(test)]
mod tests;
mod waits;
pub(crate) mod why;

use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::voters::VoterAgreement;

/// A read-only view of a node. It serves only for answers: no decision of the node depends on it.
pub(crate) struct Observer<'n> {
    /// The parts below the items, such as membership, gossip and leases.
    pub(crate) base: &'n LowerLayers,
    pub(crate) items: &'n Items,
    /// This node's replica of the cluster's config.
    pub(crate) cluster: &'n ReplicaManager,
    /// The agreement on who votes; none in a node that takes the voters from its config.
    pub(crate) voters: Option<&'n VoterAgreement>,
}
