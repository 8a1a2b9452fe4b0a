//! Calls a script's optional function `observe`, which says whether an item is on this server.
//!
//! The node asks on two occasions. At its start it asks about all items, to find the *leftovers* of
//! an earlier run. Later it asks periodically about each item that it holds, to repair one that has
//! vanished. An item with several addresses gets one call for each.

use std::sync::Arc;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::event::Reason;
use flip_runtime::os::lock;
use tokio::task::JoinSet;

use super::LuaSystem;
use crate::lua::call::EntryPoint;
use crate::lua::call::NO_ANSWER;
use crate::lua::engine::{Engine, ScriptCall, ScriptHook, ScriptOutcome};
use crate::system::{Context, ObserveFuture, PresenceFuture, Reporter};

/// How long a starting node waits for `observe`.
const STARTUP_OBSERVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// An item counts as here if any of its addresses is, so that all leftovers are found.
    Startup,
    /// An item counts as gone if any of its addresses is missing, so that it is repaired.
    Periodic,
}

/// The running calls of `observe`. Each yields its item, and whether that is here.
type PresenceAnswers = JoinSet<(usize, Option<bool>)>;

impl LuaSystem {
    /// Asks about all items at once, and yields those that are here.
    pub(super) fn observe_at_startup(&self) -> ObserveFuture {
        let items = 0..self.caller.item_count();
        let queries = items.map(|item| self.query_presence(item, Occasion::Startup)).collect();
        Box::pin(collect_present_items(queries, self.reporter.clone(), self.remove_on_start))
    }

    /// Yields whether an item is here; `None` if the script cannot tell.
    pub(super) fn query_presence(&self, item: usize, occasion: Occasion) -> PresenceFuture {
        // The reason tells the script on which occasion it is called.
        let reason = match occasion {
            Occasion::Startup => Reason::Adopted,
            Occasion::Periodic => Reason::Drift,
        };
        let settings = lock(&self.caller.settings);
        let context = Context { reason, timeout: settings.timeout, lifetime: Lifetime::ENDLESS };
        let entry = settings.query_entry.clone();
        drop(settings);

        let calls = self.calls(ScriptHook::Observe, item, &context);
        Box::pin(observe_addresses(Arc::clone(&self.caller.engine), calls, entry, occasion))
    }
}

/// Runs the queries, one for each item, and returns the items that are here.
///
/// A `reporter` exists only if the caller is a starting node, which waits no longer than
/// `STARTUP_OBSERVE_TIMEOUT`. If that node is to take leftovers down (`removes_leftovers`), the
/// remaining queries go on in the background, and the reporter tells it of each item that they
/// find. Otherwise they are cancelled.
async fn collect_present_items(
    queries: Vec<PresenceFuture>,
    reporter: Option<Reporter>,
    removes_leftovers: bool,
) -> Result<Vec<usize>, String> {
    let mut answers = JoinSet::new();
    for (item, query) in queries.into_iter().enumerate() {
        answers.spawn(async move { (item, query.await) });
    }

    let mut present = Vec::new();
    let collect = async {
        while let Some(item) = next_present(&mut answers).await {
            present.push(item);
        }
    };
    if let Some(reporter) = reporter {
        let has_timed_out = tokio::time::timeout(STARTUP_OBSERVE_TIMEOUT, collect).await.is_err();
        if has_timed_out && removes_leftovers {
            tokio::spawn(report_late_answers(answers, reporter));
        }
    } else {
        collect.await;
    }

    present.sort_unstable();
    Ok(present)
}

/// Waits for the next item that `observe` finds here; `None` when all have answered.
async fn next_present(answers: &mut PresenceAnswers) -> Option<usize> {
    loop {
        if let Ok((item, Some(true))) = answers.join_next().await? {
            return Some(item);
        }
    }
}

async fn report_late_answers(mut answers: PresenceAnswers, reporter: Reporter) {
    while let Some(item) = next_present(&mut answers).await {
        reporter.report_present(item);
    }
}

/// Makes the calls for the addresses of one item, until one answer decides for the whole item.
async fn observe_addresses(
    engine: Arc<Engine>,
    calls: Vec<ScriptCall>,
    entry: EntryPoint,
    occasion: Occasion,
) -> Option<bool> {
    for call in calls {
        let is_here = observe_address(&engine, call, entry.clone(), occasion).await?;
        match occasion {
            Occasion::Startup if is_here => return Some(true),
            Occasion::Periodic if !is_here => return Some(false),
            _ => {}
        }
    }
    // At the start no address was here, and in a periodic check all were.
    Some(occasion == Occasion::Periodic)
}

/// Returns whether one address is here. Returns `None`, with a warning, if the script fails or asks
/// for a later call (`flip.later`).
async fn observe_address(
    engine: &Engine,
    call: ScriptCall,
    entry: EntryPoint,
    occasion: Occasion,
) -> Option<bool> {
    if !call.script.has(ScriptHook::Observe) {
        // Nothing shows that a held item is gone, nor that a leftover is here.
        return Some(occasion == Occasion::Periodic);
    }

    let item = call.item.clone();
    let may_be_silent = matches!(entry, EntryPoint::SilentHook);
    let mut attempt = engine.call_once(call, entry).await;
    if may_be_silent && attempt.report.result == Ok(ScriptOutcome::Absent) {
        attempt.report.result = Err(NO_ANSWER.to_owned());
    }
    match attempt.report.result {
        // `Absent` does not refer to the item. It is the success of a call to an optional function
        // that the script does not have.
        Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Some(true),
        Ok(ScriptOutcome::No(_)) if attempt.retry_after.is_none() => Some(false),
        Ok(ScriptOutcome::No(error)) | Err(error) => {
            let consequence = match occasion {
                Occasion::Startup => "assuming that the item is not on this server",
                Occasion::Periodic => "the item stays as it is",
            };
            tracing::warn!(item, error, "`observe` failed: {consequence}");
            None
        }
    }
}
