//! Child processes: how they are started, limited and reaped.

mod background_output;
pub mod children;
pub(crate) mod external;
mod group;
pub(crate) mod runner;
pub mod spawn_error;
mod stuck_processes;
pub mod trust;
