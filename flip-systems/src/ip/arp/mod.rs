//! ARP and NDP: announcements of addresses, and probes for other hosts that answer for them.

pub mod announce;
pub(crate) mod announcer;
pub(crate) mod conflicts;
pub(crate) mod lan;
pub(crate) mod listen;
pub(crate) mod look;
pub(crate) mod neighbour;
pub(crate) mod neighbours;
pub(crate) mod pace;
pub(crate) mod same_mac;
pub(crate) mod takeover_check;
