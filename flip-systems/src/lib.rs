//! The effects of flip: addresses, scripts, commands and health checks. `flip-core` decides which
//! server holds an item, and this crate brings the item up and takes it down.
//! The [glossary](flip_core::glossary) explains the terms.
//!
//! # flip in your own program
//!
//! **For members, a leader or shards, use the crate `flip-cluster`.** This crate is for programs
//! that also want the daemon's config file, addresses, scripts or checks.
//!
//! You have something whose pieces should each be on one server at a time: shards, jobs, a leader's
//! duties. Implement how a piece is started and stopped ([`System`]), give it a name that the
//! config can use, and run a node in each of your processes. The nodes find out which of them are
//! alive, and call your code.
//!
//! ```
//! use std::collections::BTreeSet;
//! use std::future::ready;
//! use std::sync::{Arc, Mutex};
//!
//! use flip_core::config::{ConfigOverrides, ConfigSource};
//! use flip_core::event::{Event, ItemState};
//! use flip_systems::system::{Context, HookFuture, ObserveFuture};
//! use flip_systems::{Flip, Registry, System};
//!
//! /// Items are positions in the config's list: `assigned.system.items[item].name`.
//! struct Shards(Arc<Mutex<BTreeSet<usize>>>);
//!
//! impl System for Shards {
//!     fn alive(&self, item: usize, _: &Context) -> HookFuture {
//!         let here = Arc::clone(&self.0);
//!         Box::pin(async move {
//!             here.lock().unwrap().insert(item);
//!             Ok(())
//!         })
//!     }
//!     fn down(&self, item: usize, _: &Context) -> HookFuture {
//!         let here = Arc::clone(&self.0);
//!         Box::pin(async move {
//!             here.lock().unwrap().remove(&item);
//!             Ok(())
//!         })
//!     }
//!     fn observe(&self) -> ObserveFuture {
//!         let here = self.0.lock().unwrap().iter().copied().collect();
//!         Box::pin(ready(Ok(here)))
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//! # runtime.block_on(async {
//! let here = Arc::new(Mutex::new(BTreeSet::new()));
//! let mut registry = Registry::default();
//! let shared = Arc::clone(&here);
//! registry.register_with("shard_up", "shard_down", move |_assigned| Shards(Arc::clone(&shared)));
//!
//! # let port = flip_lab::local::free_port().to_string();
//! // A cluster of one; with more servers, each runs this with its own id.
//! let text = r#"{
//!     "servers": {"a": {"ip": "127.0.0.1", "port": 2200, "systems": ["shard"]}},
//!     "cluster": {"system": {"shard": {"data": ["north", "south"]}}},
//! }"#;
//! # let text = &text.replace("2200", &port);
//! let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
//! let source = ConfigSource { file: "cluster.json", text };
//! let (builder, _warnings) = Flip::from_text(&source, &overrides, registry)?;
//! let flip = builder.editable()?.start().await?;
//!
//! let node = flip.handle();
//! let mut events = node.events();
//! let run = tokio::spawn(flip.run());
//! for _ in 0..2 {
//!     while !matches!(events.recv().await?.event, Event::Item { to: ItemState::Active, .. }) {}
//! }
//! assert_eq!(*here.lock().unwrap(), BTreeSet::from([0, 1]));
//! let status = node.status().await.expect("it runs");
//! assert_eq!(status.items[0].wanted, ["a"]);
//!
//! // Items can come and go while it runs, and events have their names.
//! node.add_item("shard", "west").await?;
//! loop {
//!     let event = events.recv().await?.record();
//!     if event.to == Some(ItemState::Active) && event.item.as_deref() == Some("west") { break }
//! }
//!
//! // The node hands over its items, releases them, and tells the others that it has left.
//! node.leave();
//! run.await??;
//! assert!(here.lock().unwrap().is_empty());
//! # Ok(()) })
//! # }
//! ```
//!
//! [`flip`] describes what a program can add. If a piece is simply a future that runs,
//! [`Registry::register_tasks`] is enough, without a [`System`]: `examples/embed.rs` shows it, and
//! loses one of its three nodes. The daemon is such a program too.
//!
//! # Contents
//!
//! - [`Flip`] drives a node; [`Handle`] queries, controls and stops it.
//! - [`Registry`] has the systems that a config may name; [`System`] is the trait of one.
//! - [`system::tasks`] runs futures as items; [`system::bus`] carries messages between servers.
//! - [`flip::files`] reads a config together with the files next to it.
//! - [`lua`] runs scripts as hooks, each call in an isolated state, on separate threads.
//!
//! Other public paths are hidden from this documentation. They serve the daemon.
//!
//! # Features
//!
//! All are on by default. A config that needs a missing one is refused.
//!
//! | feature | brings |
//! | --- | --- |
//! | `ip` | virtual addresses, by netlink |
//! | `lua` | scripts as hooks, and `ip`; needs a C++ compiler |
//! | `checks` | health checks by HTTP, PostgreSQL and pgbouncer |
//!
//! Everything runs on the caller's tokio runtime, and nothing blocks for longer than a system call
//! takes. Linux only.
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
