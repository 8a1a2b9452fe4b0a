//! The rules of flip, as a state machine without effects. It has no clock, socket, file or random
//! numbers of its own. The daemon drives it with real ones and the simulator with virtual ones, so
//! both run the same code. The [`glossary`] explains the terms.
//!
//! # A cluster by hand
//!
//! To run a node with real sockets in your own program, use the crate `flip-cluster`. The example
//! below shows how the rules are driven. Two servers share one item and are connected without any
//! network. Each one has the same config, gets one input at a time, and returns what has to be
//! done. The first server in the list takes the item as soon as both have heard each other.
//!
//! ```
//! use std::collections::VecDeque;
//! use std::sync::Arc;
//!
//! use flip_core::config::{self, ConfigOverrides, ConfigSource};
//! use flip_core::{HookAction, Input, Node, Output, Start, Time};
//!
//! let text = r#"{
//!     "servers": {
//!         "a": {"ip": "192.0.2.1", "systems": ["demo"]},
//!         "b": {"ip": "192.0.2.2", "systems": ["demo"]},
//!     },
//!     "cluster": {"system": {"demo": {
//!         "alive": "memory_up", "down": "memory_down", "data": ["the-one-thing"],
//!     }}},
//! }"#;
//! let source = ConfigSource { file: "example", text };
//! let now = Time::from_millis(1);
//! let mut nodes = Vec::new();
//! for id in ["a", "b"] {
//!     let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
//!     let loaded = config::load(&source, &overrides).expect("a config without errors");
//!     let start = Start { generation: 1, seed: [7; 32], keys: None };
//!     nodes.push(Node::new(Arc::new(loaded.config), start, now));
//! }
//! let addrs = nodes.iter().map(|node| node.config().my().addr).collect::<Vec<_>>();
//!
//! let mut taken = Vec::new();
//! let mut network = VecDeque::new();
//! for n in [0, 1, 0] {
//!     nodes[n].handle(Input::Timeout, now);
//!     loop {
//!         for n in 0..nodes.len() {
//!             // One input, then all outputs, then the next input: that is the contract.
//!             while let Some(output) = nodes[n].poll_output() {
//!                 match output {
//!                     Output::Datagram { to, data } => network.push_back((addrs[n], to, data)),
//!                     Output::Hook(call) => {
//!                         if call.action == HookAction::Alive {
//!                             taken.push(nodes[n].config().my().id.clone());
//!                         }
//!                         nodes[n].handle(Input::HookDone { hook: call.id, result: Ok(()) }, now);
//!                     }
//!                     _ => {}
//!                 }
//!             }
//!         }
//!         let Some((from, to, data)) = network.pop_front() else { break };
//!         let n = addrs.iter().position(|addr| *addr == to).expect("one of the two");
//!         nodes[n].handle(Input::Datagram { from, data: &data }, now);
//!     }
//! }
//! assert_eq!(taken, ["a"], "listed first, and both see a quorum");
//! assert!(nodes[0].poll_timeout().is_some(), "when to hand in the next Input::Timeout");
//! assert_eq!(nodes[1].status(now).items[0].holders[0].server, "a");
//! ```
//!
//! # The contract
//!
//! Call [`Node::handle`] with one [`Input`], and take outputs from [`Node::poll_output`] until
//! there are none. Then wait for the next input or until [`Node::poll_timeout`], whichever comes
//! first. Time never goes back. The same config, seed, inputs and times give the same outputs, byte
//! for byte.
//!
//! # Modules
//!
//! - [`Node`] takes an [`Input`] and returns [`Output`]s; [`Time`] is the caller's clock.
//! - [`config`] reads the config.
//! - [`event`] and [`record`] say what happened; [`status`] and [`hint`] say how things are.
//!
//! Other public paths are hidden from this documentation. They serve flip's own crates.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod base;
#[doc(hidden)]
pub mod catalog;
pub mod config;
/// The terms of flip.
///
#[doc = include_str!("glossary.md")]
pub mod glossary {}
#[doc(hidden)]
mod embedded;
#[doc(hidden)]
mod interface;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod io;
#[doc(hidden)]
mod lifecycle;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod placement;
mod report;
mod rules;
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub mod sim;
#[doc(hidden)]
pub mod wire;

#[cfg(test)]
mod testing;

pub use base::event;
pub use base::time::Time;
#[doc(hidden)]
pub use base::{id, time};
#[doc(inline)]
pub use interface::{Input, Output};
#[doc(hidden)]
pub use io::{
    AddressResponder, Change, CheckFault, Command, DrainingConnections, Neighbour, PostCall, RefreshCall,
};
#[doc(inline)]
pub use io::{HookAction, HookCall, Lifetime};
#[doc(inline)]
pub use node::{Node, Start};
#[doc(hidden)]
pub use placement::plan;
#[doc(hidden)]
pub use report::why;
pub use report::{hint, record, status};
