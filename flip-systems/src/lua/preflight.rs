//! Calls a script's `preflight`, which tests whether this server could take an item over, for
//! example whether its credentials work.
//!
//! Each item that this server may hold has a task for that. The task calls `preflight` at the
//! start, after a change of the item's settings, after a reload of the scripts, and then at long
//! intervals. It reports each result to the node, which decides what follows from a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::handler::ScriptCaller;
use crate::system::Reporter;

pub(super) const DEFAULT_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a failure doubles from the first of these to the second.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The preflights of one system's items. Dropping it cancels them.
pub(super) struct Preflights {
    changed_items: mpsc::UnboundedSender<usize>,
    _supervisor: JoinSet<()>,
}

impl Preflights {
    /// Must be called within a tokio runtime.
    pub(super) fn start(caller: Arc<ScriptCaller>, reporter: Reporter) -> Self {
        // The channel needs no limit: an item is sent at most once for each change of the config.
        let (changed_items, changes) = mpsc::unbounded_channel();
        let mut supervisor = JoinSet::new();
        supervisor.spawn(supervise(caller, reporter, changes));
        Self { changed_items, _supervisor: supervisor }
    }

    /// Tests an item again at once, or ends its tests if this server may not hold it any more.
    pub(super) fn restart(&self, item: usize) {
        // The supervisor ends only with the runtime.
        let _ = self.changed_items.send(item);
    }
}

/// Keeps one task running for each item that needs one.
async fn supervise(
    caller: Arc<ScriptCaller>,
    reporter: Reporter,
    mut changes: mpsc::UnboundedReceiver<usize>,
) {
    let mut reloads = caller.engine.reloads();
    let mut tasks: BTreeMap<usize, JoinSet<()>> = BTreeMap::new();
    let mut to_restart = 0..caller.item_count();

    loop {
        for item in to_restart {
            // Each task has a set of its own, because dropping that aborts it.
            let was_running = tasks.remove(&item).is_some();
            if caller.needs_preflight(item) {
                tasks.entry(item).or_default().spawn(run_periodically(
                    Arc::clone(&caller),
                    reporter.clone(),
                    item,
                ));
            } else if was_running {
                // The item is no longer tested, so an earlier failure must not stay in effect.
                reporter.report_preflight(item, Ok(()));
            }
        }

        to_restart = tokio::select! {
            Some(item) = changes.recv() => item..item + 1,
            Ok(()) = reloads.changed() => 0..caller.item_count(),
            else => return,
        };
    }
}

/// Runs the preflight of an item again and again, and reports each result.
async fn run_periodically(caller: Arc<ScriptCaller>, reporter: Reporter, item: usize) {
    let interval = caller.preflight_interval().unwrap_or(DEFAULT_INTERVAL);
    let mut retry_delay = FIRST_RETRY_DELAY;
    let mut last_result = Ok(());

    loop {
        let result = caller.preflight(item, "preflight").await;
        if result != last_result {
            log_result(&caller, item, &result);
        }
        reporter.report_preflight(item, result.clone());

        if result.is_ok() {
            retry_delay = FIRST_RETRY_DELAY;
            tokio::time::sleep(interval).await;
        } else {
            tokio::time::sleep(retry_delay.min(interval)).await;
            retry_delay = (2 * retry_delay).min(MAX_RETRY_DELAY);
        }
        last_result = result;
    }
}

fn log_result(caller: &ScriptCaller, item: usize, result: &Result<(), String>) {
    let item = caller.item_name(item);
    match result {
        Ok(()) => tracing::info!(item, "`preflight` succeeds again"),
        Err(error) => {
            tracing::warn!(item, error, "`preflight` failed: this server could not take the item over")
        }
    }
}
