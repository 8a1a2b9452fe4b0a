//! Runs the hook `alive` of a script under a node's event loop.
//!
//! A script that has to wait, for example for a cloud provider, ends with `flip.later(ms)`. The
//! hook returns that delay to the node, which calls `alive` again unless the item has left by then.
//! A *group* is an item with several addresses. The script is called for all of them concurrently,
//! and a later attempt skips those for which it has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use flip_runtime::os::lock;

use super::hook_result;
use crate::lua::call::{Attempt, EntryPoint};
use crate::lua::engine::{Engine, ScriptCall, ScriptOutcome};
use crate::system::delay;

/// For each group whose `alive` is not complete, the indices of the addresses for which the script
/// has succeeded. The next attempt skips these.
pub(super) type FinishedAddresses = Mutex<BTreeMap<usize, BTreeSet<usize>>>;

/// Makes one attempt, and passes a delay to the node: after `flip.later` the time until the next
/// attempt, and after a success the script's interval for `observe`.
pub(super) async fn alive_in_node(
    engine: &Engine,
    calls: Vec<ScriptCall>,
    finished_addresses: &FinishedAddresses,
    item: usize,
    observe_interval: Option<Duration>,
) -> Result<(), String> {
    let mut finished = lock(finished_addresses).remove(&item).unwrap_or_default();
    let Some(attempt) = try_alive(engine, calls, &mut finished).await else {
        delay::request(observe_interval);
        return Ok(());
    };

    lock(finished_addresses).insert(item, finished);
    delay::request(attempt.retry_after);
    hook_result(attempt.report)
}

/// Calls `alive` concurrently for all addresses that are not `finished`, and adds those that
/// succeed. Returns `None` if all have succeeded. Otherwise it returns the attempt that decides
/// what comes next: a failure, or else the one that wants to be called again first.
async fn try_alive(
    engine: &Engine,
    calls: Vec<ScriptCall>,
    finished: &mut BTreeSet<usize>,
) -> Option<Attempt> {
    // A call begins when it is made, not when it is awaited.
    let mut running = Vec::new();
    for (address, call) in calls.into_iter().enumerate() {
        if !finished.contains(&address) {
            running.push((address, engine.call_once(call, EntryPoint::Hook)));
        }
    }

    let mut unfinished = Vec::new();
    for (address, attempt) in running {
        let attempt = attempt.await;
        if matches!(attempt.report.result, Ok(ScriptOutcome::Yes | ScriptOutcome::Absent)) {
            finished.insert(address);
        } else {
            unfinished.push(attempt);
        }
    }
    // A failure has no `retry_after`, and `None` sorts before any delay.
    unfinished.into_iter().min_by_key(|attempt| attempt.retry_after)
}
