//! The TCP connections of an address that moves: they are reset, or drained.

pub(crate) mod drain;
pub(crate) mod reset;
