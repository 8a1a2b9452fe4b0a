//! The wire format: messages, their encoding, and the authenticated encryption ("seal") around
//! them.

pub(crate) mod bootstrap;
pub mod filter;
pub mod fragments;
#[cfg(test)]
mod golden_tests;
pub(crate) mod greeting;
pub(crate) mod items;
pub mod join;
pub mod message;
pub mod replay;
pub mod ring;
pub mod seal;
pub(crate) mod stored;
pub(crate) mod voters;

pub use crate::aliases::wire::*;
