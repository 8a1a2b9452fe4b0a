//! The event loop, sockets, clock and state dir around the rules of `flip-core`.
//! The daemon and the crate `flip-cluster` share it. The [glossary](flip_core::glossary) explains
//! the terms.
//!
//! **This crate has no stable API.** To embed flip in your program, use `flip-cluster`.
//!
//! It builds on any Unix. On Linux it also uses `CLOCK_BOOTTIME`, timerfd and the error queue of
//! UDP sockets.
#![deny(unsafe_code)]
#![warn(missing_docs)]

#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod environment;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod join;
mod lifecycle;
#[doc(hidden)]
pub mod log;
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod os;
mod program;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod text_file;
