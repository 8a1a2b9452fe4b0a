//! Child processes: how they are started, limited and reaped.

pub mod children;
pub(crate) mod external;
pub(crate) mod group;
pub(crate) mod outputs;
pub mod program;
pub mod trust;
pub(crate) mod unkilled;
