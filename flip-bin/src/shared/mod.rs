//! Code that the daemon and its clients both need. It uses no other module of this crate.

pub mod api;
pub mod certificates;
pub mod durations;
pub mod explain;
pub(crate) mod journal;
pub mod keys;
pub(crate) mod lint;
pub mod outcome;
pub mod programs;
pub mod remaining;
pub mod service;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, and ignores poisoning: no update under these locks can panic halfway, so the value
/// is still consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns an async runtime that runs on the calling thread.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Returns whether `NO_COLOR` turns colours off. An empty value counts as unset.
pub(crate) fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}
