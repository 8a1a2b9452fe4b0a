//! ARP and NDP: announcements of addresses, and probes for other hosts that answer for them.

pub(crate) mod announcer;
pub(crate) mod conflicts;
pub(crate) mod duplicate_mac;
pub(crate) mod frame_parser;
pub mod frames;
pub(crate) mod lan;
pub(crate) mod listener;
pub(crate) mod neighbour_cache;
pub(crate) mod pace;
pub(crate) mod probe;
mod probe_io;
pub(crate) mod takeover_check;
