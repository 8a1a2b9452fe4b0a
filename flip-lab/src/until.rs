//! Waits for events that nobody announces, such as a line in a log.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;

/// The pause between two checks.
const PAUSE: Duration = Duration::from_millis(10);

/// Repeats `done` until it is true.
///
/// # Panics
/// After `limit`, with the text of `found`.
pub fn until(what: &str, limit: Duration, found: impl Fn() -> String, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + limit;
    while !done() {
        assert!(Instant::now() < end, "{what}: not within {limit:?}\n{}", found());
        std::thread::sleep(PAUSE);
    }
}

/// Repeats `attempt` until it succeeds.
///
/// # Panics
/// After `limit`, with the last error.
pub fn until_ok(what: &str, limit: Duration, mut attempt: impl FnMut() -> Result<(), String>) {
    let why = RefCell::new(String::new());
    let done = || attempt().map_err(|error| why.replace(error)).is_ok();
    until(what, limit, || why.borrow().clone(), done);
}

/// Waits until one of some daemons has logged a line with all of `words`.
///
/// # Panics
/// After `limit`; with their logs.
pub fn until_logged(cluster: &Cluster, daemons: &[usize], words: &[&str], limit: Duration) {
    let logs = || daemons.iter().map(|n| cluster.log(*n)).collect::<Vec<_>>().join("\n---\n");
    let says = |line: &str| words.iter().all(|word| line.contains(word));
    until(&format!("a line with {words:?}"), limit, logs, || logs().lines().any(says));
}
