//! The interface for flip's own crates. **Nothing here is stable:** it may change in any release.

pub use crate::flip::constructors::{ProgramFile, log_warnings};
pub use crate::flip::event_loop::{EventLoop, Wakeup};
pub use crate::flip::lifecycle::StateLocation;
pub use crate::flip::systems::Systems;
pub use crate::linux::mark::{HostMark, MAX_MARKS};
pub use crate::linux::sys::return_memory;
pub use crate::linux::{clock, privileges};
#[cfg(feature = "ip")]
pub use crate::linux::{host, interfaces};
#[cfg(feature = "lua")]
pub use crate::lua::group::{Groups, ResourceReport};
#[cfg(feature = "lua")]
pub use crate::lua::recording::secrets::Secrets;
#[cfg(feature = "lua")]
pub use crate::lua::saved::{SavedEngine, SavedItem};
#[cfg(feature = "http")]
pub use crate::net::etcd;
#[cfg(feature = "tls")]
pub use crate::net::tls;
pub use crate::net::{join, lookup, tcp, udp, witness};
pub use crate::process::hook_run::{HookMark, HookRun};
pub use crate::process::launcher::{UnitSandbox, run_in_context};
pub use crate::process::{children, executor, spawn_error, trust};

/// The way to the unit `flip-watchdog`.
pub mod watchdog {
    pub use crate::watchdog::{WatchdogOrder, check_host};
}

/// ARP and neighbour discovery.
#[cfg(feature = "ip")]
pub mod arp {
    pub use crate::ip::arp::frames;
}
