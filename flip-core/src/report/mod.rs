//! Everything that operators and tools are shown. The node fills in these types, and the daemon and
//! the command line present them.
//!
//! - `status`: one node's view of the cluster. `health`, `level` and `item_problems` judge it,
//!   `summary` puts that in a few words, and `link_compat` translates item states for users of the
//!   tool LINK.
//! - `why`: the reasons why an item is where it is.
//! - `hint`: problems with their remedies. `shell` renders the commands in them.
//! - `record`: events, as the log and event streams have them.
//! - `counters`: numbers for metrics.
//! - `outages`: for how long addresses were unreachable, computed from the logs of all servers.
//! - `trial`: the switchover from another failover tool.

pub mod counters;
pub(crate) mod health;
pub mod hint;
mod item_problems;
mod level;
pub mod link_compat;
pub mod outages;
pub mod record;
pub(crate) mod shell;
pub mod status;
pub(crate) mod stop;
pub(crate) mod summary;
pub mod trial;
mod waits;
pub mod why;
