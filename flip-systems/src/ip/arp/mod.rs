//! ARP and its IPv6 counterpart, neighbour discovery (NDP): announces the addresses of this server,
//! and probes for other hosts that answer for them.
//!
//! - `announcer` sends the announcements, at the times that `pace` decides, also to the hosts in
//!   `neighbour_cache`.
//! - `conflicts` detects a host outside of the cluster that uses one of our IP addresses, and
//!   `duplicate_mac` a host that uses one of our virtual MAC addresses.
//! - `new_addresses` looks for such a host before an address is admitted to the config.
//! - `takeover_check` has another server verify that only the new holder answers for an address.
//! - `lan` checks that this server can reach the network of its clients at all.
//! - `frames`, `frame_parser`, `listener`, `probe` and `probe_io` build, parse, receive and send
//!   the frames for all of these.

pub(crate) mod announcer;
pub(crate) mod conflicts;
pub(crate) mod duplicate_mac;
pub(crate) mod frame_parser;
pub mod frames;
pub(crate) mod lan;
pub(crate) mod listener;
pub(crate) mod neighbour_cache;
pub(crate) mod new_addresses;
pub(crate) mod pace;
pub(crate) mod probe;
mod probe_io;
pub(crate) mod takeover_check;
