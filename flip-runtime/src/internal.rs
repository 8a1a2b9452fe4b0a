//! The interface for flip's own crates. **Nothing here is stable:** it may change in any release.

pub use crate::driver::handler::EffectHandler;
pub use crate::lifecycle::{EnterError, LifecycleHost, RestoredNode, StartingServer};
pub use crate::log::queue::LogQueue;
pub use crate::net::route::source_address;
pub use crate::program::{WaitLog, catch_async_panic, catch_panic, spawn_node_thread};
pub use crate::state::catalog::LOADED_FILE;
pub use crate::state::disk::replace_file;
pub use crate::state::store::{StateStore, StorageProblems};
