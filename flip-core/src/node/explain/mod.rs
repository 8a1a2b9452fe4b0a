//! Answers to the questions of operators and tools.

pub(crate) mod counts;
pub(crate) mod hints;
pub(crate) mod ready;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod why;

use crate::node::cluster::Cluster;
use crate::node::items::Items;
use crate::node::items::base::Base;

/// Reads everything that a node knows, and changes nothing. No rule depends on it.
pub(crate) struct Observer<'n> {
    pub(crate) base: &'n Base,
    pub(crate) items: &'n Items,
    pub(crate) cluster: &'n Cluster,
}
