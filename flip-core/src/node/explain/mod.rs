//! Answers to the questions of operators and tools.

pub(crate) mod gauges;
pub(crate) mod hints;
pub(crate) mod ready;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod why;

use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

/// Reads everything that a node knows, and changes nothing. No rule depends on it.
pub(crate) struct Observer<'n> {
    pub(crate) base: &'n LowerLayers,
    pub(crate) items: &'n Items,
    pub(crate) cluster: &'n ReplicaManager,
}
