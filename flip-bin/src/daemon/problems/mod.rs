//! A background task that tells the other servers why items fail on this one, and reports lasting
//! trouble to the operator.
//!
//! After events, and at most once a second, the task gets the node's status and does three things:
//!
//! 1. It publishes why items fail on this server, if that has changed (`local`).
//! 2. It logs each hint (advice in `flip status`) that suggests a command, once the hint has lasted
//!    for `REPORT_DELAY`.
//! 3. It emits the event `standby` when the exposed items have changed and then stayed the same for
//!    `REPORT_DELAY`. An item is exposed if no other server could take it over.

mod local;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use flip_core::record::Record;
use flip_core::status::{ExposureCause, Status};
use flip_systems::Handle;
use flip_systems::internal::clock;
use flip_systems::lua::Plugins;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::guard::HookGuard;
use super::pool::PoolProblems;
use crate::shared::lock;
use local::{collect_problems, publish};

/// The shortest interval between status checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of the time that getting the status took.
const BACKOFF_FACTOR: u32 = 30;
/// How long a condition must last to be reported. A normal handover is shorter.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The error of each plugin that fails, by its name.
type PluginFailures = watch::Receiver<BTreeMap<String, String>>;

/// Returns the failures of the plugins. Without plugins, the channel is empty and closed.
pub fn plugin_failures(plugins: Option<&Mutex<Plugins>>) -> PluginFailures {
    match plugins {
        Some(plugins) => lock(plugins).failures(),
        None => watch::Sender::default().subscribe(),
    }
}

/// Checks the status after events, until the node stops. `pools` has the errors of the pools.
pub async fn watch(node: Handle, pools: PoolProblems, guard: HookGuard, mut plugins: PluginFailures) {
    let mut events = node.events();
    let mut published = BTreeMap::new();
    let mut standby = StandbyMonitor::default();
    let mut hints = LastingHints::default();
    loop {
        let began = clock::now();
        let config = node.config();
        let Some(status) = node.abridged_status().await else { return };
        let took = clock::now().since(began);

        let failing_plugins = plugins.borrow_and_update().clone();
        let problems = collect_problems(&status, &config, &pools, &guard, failing_plugins).await;
        if problems != published {
            publish(&node, &problems).await;
            published = problems;
        }

        for hint in hints.update(&status, Instant::now()) {
            tracing::warn!("{hint}");
        }
        if let Some(record) = standby.update(&status, Instant::now()) {
            node.report(record).await;
        }

        sleep_until(Instant::now() + MIN_CHECK_INTERVAL.max(took * BACKOFF_FACTOR)).await;
        if discard_queued_events(&mut events) > 0 {
            continue;
        }

        // The reason of a problem may change without an event, so keep polling while there is a
        // problem. The deadline is now, because the sleep above has set the pace already.
        let refresh = (!published.is_empty()).then(Instant::now);
        let deadline = [standby.next_deadline(), hints.next_deadline(), refresh].into_iter().flatten().min();
        let change = wait_for_change(&mut events, &pools, &mut plugins);
        let is_running = match deadline {
            Some(deadline) => timeout_at(deadline, change).await.unwrap_or(true),
            None => change.await,
        };
        if !is_running {
            return;
        }
    }
}

/// Takes the events that have arrived, so that one check covers them all. Returns their number.
fn discard_queued_events<T: Clone>(events: &mut Receiver<T>) -> usize {
    let mut count = 0;
    while let Ok(_) | Err(TryRecvError::Lagged(_)) = events.try_recv() {
        count += 1;
    }
    count
}

/// Waits for an event, or a failing pool or plugin. Returns whether the node is still running.
async fn wait_for_change<T: Clone>(
    events: &mut Receiver<T>,
    pools: &PoolProblems,
    plugins: &mut PluginFailures,
) -> bool {
    tokio::select! {
        event = events.recv() => !matches!(event, Err(RecvError::Closed)),
        () = pools.wait_for_failure() => true,
        Ok(()) = plugins.changed() => true,
    }
}

/// Emits the `standby` event about items that no server could take over.
#[derive(Default)]
struct StandbyMonitor {
    /// The text of the last event; empty if all was well.
    reported: String,
    /// The text for the current status, and since when it applies.
    current: Option<(String, Instant)>,
}

impl StandbyMonitor {
    fn next_deadline(&self) -> Option<Instant> {
        let (text, since) = self.current.as_ref()?;
        (*text != self.reported).then(|| *since + REPORT_DELAY)
    }

    /// Returns the event that is due.
    fn update(&mut self, status: &Status, now: Instant) -> Option<Record> {
        // `exposed` is unset without a quorum, and a lost quorum has its own event. Items that the
        // config itself leaves without a standby are skipped, because nothing has gone wrong there.
        let exposed = status.exposed.as_ref()?.iter().filter(|exposed| exposed.by != ExposureCause::Config);
        let is_failure = exposed.clone().any(|exposed| exposed.by == ExposureCause::Trouble);
        let text = exposed.map(|exposed| exposed.text.as_str()).collect::<Vec<_>>().join("; ");

        if self.current.as_ref().is_none_or(|(before, _)| *before != text) {
            self.current = Some((text.clone(), now));
        }
        if self.next_deadline()? > now {
            return None;
        }

        self.reported.clone_from(&text);
        Some(Record::standby(text, is_failure))
    }
}

/// The hints that suggest a command, each with when it appeared and whether it was logged. They are
/// logged so that the remedy can still be found afterwards.
#[derive(Default)]
struct LastingHints(BTreeMap<String, HintState>);

#[derive(Clone, Copy)]
struct HintState {
    since: Instant,
    is_logged: bool,
}

impl LastingHints {
    fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter(|hint| !hint.is_logged).map(|hint| hint.since + REPORT_DELAY).min()
    }

    /// Returns the hints that have lasted long enough, once each.
    fn update(&mut self, status: &Status, now: Instant) -> Vec<String> {
        let mut current = BTreeMap::new();
        for (text, hint) in status.hints.iter().zip(&status.hint_details) {
            if hint.steps.iter().any(|step| step.command.is_some()) {
                let state = self.0.get(text).copied().unwrap_or(HintState { since: now, is_logged: false });
                current.insert(text.clone(), state);
            }
        }
        self.0 = current;

        let mut due = Vec::new();
        for (text, hint) in &mut self.0 {
            if !hint.is_logged && hint.since + REPORT_DELAY <= now {
                hint.is_logged = true;
                due.push(text.clone());
            }
        }
        due
    }
}
