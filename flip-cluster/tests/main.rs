//! Tests of the public API: on the virtual network, and with real sockets on loopback.

mod bad_input;
mod failures;
mod handlers;
mod health;
mod members;
mod one_cluster;
mod routing;
mod scale;
mod secrets;
mod shards;
mod sockets;
mod support;
mod versions;
mod warm_up;
