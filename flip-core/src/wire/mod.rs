//! The wire format: messages, their encoding, and the seal around them.

pub mod filter;
#[cfg(test)]
mod golden;
pub mod join;
pub mod message;
pub mod pieces;
pub mod replay;
pub mod ring;
pub mod seal;
pub mod stored;

pub use crate::base::codec;
