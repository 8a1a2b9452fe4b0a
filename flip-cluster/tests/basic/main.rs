//! The basic tests of the public API: bad input, routing, and real sockets on loopback.

mod bad_input;
#[cfg(feature = "file")]
mod config_file;
#[cfg(feature = "file")]
mod manual;
mod routing;
mod slow_log;
mod sockets;
#[path = "../support/mod.rs"]
mod support;
