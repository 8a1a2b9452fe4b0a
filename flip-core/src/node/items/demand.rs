//! The input of an item's decision table, which the rules of several folders give or read.

use crate::base::event::Reason;

/// The demand on an item on this server. The first one that applies counts:
/// [`Items::demand`](crate::node::items::Items::demand) has them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ItemDemand {
    /// The config has no such server or item any more, or defines the item in a new way.
    Gone(Reason),
    /// This server shuts down. `stays` is true if the item is left on the host.
    Shutdown { stays: bool },
    /// Another tool has put the item on this host too. flip keeps or adds its own copy, and does
    /// not announce it.
    CoexistsWithExternalCopy,
    /// Another tool had the item on this host until a moment ago, and may have moved it to another
    /// host.
    ExternalCopyMayHaveMoved,
    /// A host has the item outside of flip.
    ExternallyOwned,
    /// This host has lost its own address, so other servers cannot hear it, and take the item.
    OwnAddressLost,
    /// Its check or link fails here, but it stays until its successor has it.
    AwaitsSuccessor,
    /// Clients cannot reach the item here. `stays` is true if no other server would be better.
    NoLink { stays: bool },
    /// Its checks have no result yet.
    Unproven,
    /// Its checks fail here, and the config does not let it stay.
    Unhealthy,
    /// It is a service that has failed here, and another server is left for it. It is not here.
    Banned,
    /// It needs a lease, and has none that is long enough.
    LeaseExpired,
    /// It belongs here.
    Here,
    /// It belongs only to servers with another config, and nobody has it.
    Stranded,
    /// It belongs to other servers, or to none.
    Elsewhere,
}
