//! The basic tests of the public API: bad input, routing, and real sockets on loopback.

mod bad_input;
mod routing;
mod sockets;
#[path = "../support/mod.rs"]
mod support;
