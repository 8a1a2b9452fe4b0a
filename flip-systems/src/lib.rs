//! The effects of flip: addresses, scripts, commands and health checks. `flip-core` decides which
//! server holds an item, and this crate brings the item up and takes it down.
//! The [glossary](flip_core::glossary) explains the terms.
//!
//! # The level below flip-cluster
//!
//! **To embed flip in your program, use the crate `flip-cluster`.** Its `Cluster::from_file` has
//! the daemon's config file, addresses, scripts and checks, and its handlers are plain `async fn`s.
//! This crate is for a new kind of resource, which outlives the process as an address does: a
//! mount, a route, an entry in a load balancer.
//!
//! Implement how such an item is started, stopped and found ([`System`]), give that a name that the
//! config can use, and run a node in each of your processes:
//!
//! ```
//! use std::future::ready;
//! use std::path::PathBuf;
//!
//! use flip_systems::system::{Context, HookFuture, ObserveFuture};
//! use flip_systems::{Flip, ItemState, Registry, System};
//!
//! /// A file for each item, by the position of the item.
//! struct Markers(Vec<PathBuf>);
//!
//! impl System for Markers {
//!     fn alive(&self, item: usize, _: &Context) -> HookFuture {
//!         Box::pin(ready(std::fs::write(&self.0[item], "").map_err(|error| error.to_string())))
//!     }
//!     fn down(&self, item: usize, _: &Context) -> HookFuture {
//!         let path = &self.0[item];
//!         let removed = if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
//!         Box::pin(ready(removed.map_err(|error| error.to_string())))
//!     }
//!     fn observe(&self) -> ObserveFuture {
//!         Box::pin(ready(Ok((0..self.0.len()).filter(|item| self.0[*item].exists()).collect())))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let scratch = tempfile::tempdir()?;
//! # let (folder, state_dir) = (scratch.path().to_owned(), scratch.path().join("state"));
//! let mut registry = Registry::default();
//! registry.register_with("marker_up", "marker_down", move |assigned| {
//!     Markers(assigned.system.items.iter().map(|item| folder.join(&item.name)).collect())
//! });
//!
//! // A cluster of one; with more servers, each runs this with its own id.
//! let config = r#"{
//!     "servers": {"a": {"ip": "127.0.0.1", "port": 2200, "systems": ["marker"]}},
//!     "cluster": {"system": {"marker": {"data": ["north"], "isolated": "keep"}}},
//! }"#;
//! # let config = &config.replace("2200", &flip_lab::local::free_port().to_string());
//! let builder = Flip::node("a", config, registry)?.state_dir(state_dir);
//! let mut events = builder.handle().events();
//! let node = builder.spawn().await?;
//!
//! // Items can come and go while it runs, and events have their names.
//! node.add_item("marker", "west").await?;
//! loop {
//!     let event = events.recv().await?.record();
//!     if event.to == Some(ItemState::Active) && event.item.as_deref() == Some("west") { break }
//! }
//! # assert!(scratch.path().join("west").exists());
//!
//! // The node hands over its items, releases them, and tells the others that it has left.
//! node.leave();
//! node.ended().await;
//! # assert!(!scratch.path().join("west").exists());
//! # Ok(()) }
//! ```
//!
//! # Contents
//!
//! - [`Flip`] runs a node; [`flip::Builder`] has its settings; [`Handle`] queries, controls and
//!   stops it.
//! - [`Registry`] has the systems that a config may name; [`System`] is the trait of one.
//!   [`Registry::register_tasks`] runs a future for each item instead.
//! - [`config`] and [`status`] have the types of flip-core that these name, so that a program needs
//!   no second crate.
//!
//! Other public paths are hidden from this documentation. They serve flip's own crates.
//!
//! # Features
//!
//! All are on by default. A server that takes part in a system which needs a missing one does not
//! start.
//!
//! | feature | brings |
//! | --- | --- |
//! | `ip` | virtual addresses, by netlink |
//! | `lua` | scripts as hooks, and `ip`; needs a C++ compiler |
//! | `checks` | health checks by HTTP, PostgreSQL and pgbouncer |
//!
//! It needs tokio and Linux.
#![deny(unsafe_code)]
#![cfg_attr(
    not(all(feature = "lua", feature = "checks")),
    allow(dead_code, unused_imports, reason = "some code is used only by the features that are left out")
)]
#![warn(missing_docs)]

#[doc(hidden)]
pub mod check;
pub mod flip;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "ip")]
#[doc(hidden)]
pub mod ip;
mod linux;
#[cfg(feature = "lua")]
#[doc(hidden)]
pub mod lua;
#[cfg(not(feature = "lua"))]
#[path = "lua/absent.rs"]
mod lua;
mod net;
mod process;
#[doc(hidden)]
pub mod run;
pub mod system;
mod watchdog;

pub use flip::registry::Registry;
pub use flip::{Flip, Handle, NodeEvent};
pub use system::System;

#[doc(inline)]
pub use flip_core::event::{Event, ItemState, Reason};
#[doc(inline)]
pub use flip_core::record::Record;
#[doc(inline)]
pub use flip_core::status::{self, Status};

/// A config as a node has it, and its loader.
pub mod config {
    #[doc(inline)]
    pub use flip_core::catalog::{Catalog, LocalSettings};
    #[doc(inline)]
    pub use flip_core::config::{
        Config, ConfigOverrides, ConfigProblem, ConfigSource, Item, ItemList, LoadedConfig, Server, Severity,
        System, load,
    };
}
