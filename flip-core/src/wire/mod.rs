//! The wire format: messages, their encoding, and the authenticated encryption ("seal") around
//! them.
//!
//! Members exchange `message`s in the packets of `seal`. Servers that are not members, or not known
//! to be, use the TCP frames of `join`, which also carry `bootstrap` and `greeting`. `stored` has
//! the formats of state files.

pub(crate) mod bootstrap;
pub(crate) mod definitions;
pub mod filter;
pub mod fragments;
#[cfg(test)]
mod golden_tests;
pub(crate) mod greeting;
pub(crate) mod inquiry;
pub(crate) mod items;
pub mod join;
pub(crate) mod long;
pub mod message;
pub mod replay;
pub mod ring;
pub mod seal;
pub(crate) mod stored;
pub(crate) mod voters;
