//! The moves of items between servers: when this one may take an item, and when it lets one go.
//!
//! `acquisition` has the preconditions for taking an item, and `handover` those for releasing it.
//! The other files have what they wait for: a request, a better server, a probe, a lease, or
//! the stop of an item that an edit has changed.

pub(crate) mod acquisition;
mod better_server;
pub(super) mod duplicate_holders;
pub(crate) mod former_definitions;
pub(crate) mod handover;
pub(super) mod handover_requests;
mod holder_probe;
mod leased;
mod leave;
