//! Tests of the public API: on the virtual network, and with real sockets on loopback.

mod bad_input;
mod handlers;
mod members;
mod one_cluster;
mod scale;
mod shards;
mod sockets;
mod support;
