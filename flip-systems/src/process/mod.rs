//! Child processes: how they are started, limited and reaped.

pub(crate) mod background_output;
pub mod children;
pub(crate) mod external;
pub(crate) mod group;
pub mod spawn_error;
pub(crate) mod stuck_processes;
pub mod trust;
