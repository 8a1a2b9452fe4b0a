#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![warn(missing_docs, missing_debug_implementations)]

mod agent;
mod builder;
mod cluster;
mod error;
mod lease;
mod member;
mod message;
mod system;
pub mod test;

pub use builder::{Builder, Profile};
pub use cluster::Cluster;
pub use error::{Error, ErrorKind};
pub use lease::{Lease, Token};
pub use member::{Change, Changes, Member};
pub use message::{Message, Messages};
pub use system::{Item, Shard, System};
