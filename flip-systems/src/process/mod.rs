//! Child processes of checks, hooks and scripts: how they are started, limited and reaped.
//!
//! There are three layers. `external` turns the run of a program into a result for the operator. It
//! calls `runner`, which serves the pipes and kills the process group if the run is cancelled.
//! `runner` starts the process through `children`, or asks the `executor` that `launcher` names.

mod background_output;
pub mod children;
pub mod executor;
pub(crate) mod external;
mod group;
pub(crate) mod hook_run;
pub(crate) mod launcher;
pub(crate) mod runner;
pub mod spawn_error;
mod stuck_processes;
pub mod trust;
