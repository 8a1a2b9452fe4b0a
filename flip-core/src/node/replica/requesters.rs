//! The numbers of *requesters*. Each request to change the catalog (the cluster's replicated
//! config) has such a number, by which `answer_edit` routes its answer:
//!
//! | number | requester |
//! | --- | --- |
//! | below `FIRST_JOIN_REQUESTER` | a command of the driver, the program that runs the node |
//! | from there on | a server that joins |
//! | the three highest | this node itself |

pub(super) const FIRST_JOIN_REQUESTER: u64 = 1 << 63;

/// The merge of this server's config file at its start.
pub(super) const STARTUP_REQUESTER: u64 = u64::MAX - 2;

/// A removal of absent members by `forget_after`. Its answer is logged.
pub(super) const FORGET_REQUESTER: u64 = u64::MAX - 1;

/// Any other edit that this node makes for itself. Nobody waits for its answer.
pub(super) const NO_REQUESTER: u64 = u64::MAX;

pub(super) fn is_joining_server(requester: u64) -> bool {
    (FIRST_JOIN_REQUESTER..STARTUP_REQUESTER).contains(&requester)
}
