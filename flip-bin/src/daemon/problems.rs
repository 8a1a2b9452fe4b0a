//! A background task that tells the other servers why items fail on this one, and reports lasting
//! trouble to the operator.
//!
//! After events, and at most once a second, the task gets the node's status and does three things:
//!
//! 1. It publishes this server's problems, if they have changed. A problem is a short text that
//!    says why an item or a pool (a script's list of items) fails here. All problems travel as one
//!    fact, a key and value that gossip spreads, so that `flip status` can show them on any server.
//! 2. It logs each hint that suggests a command, once the hint has lasted for `REPORT_DELAY`.
//! 3. It emits the event `standby` when the exposed items have changed and then stayed the same for
//!    `REPORT_DELAY`. An item is exposed if no other server could take it over.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::config::{Check, Config};
use flip_core::event::ItemState;
use flip_core::record::Record;
use flip_core::status::{
    ExposureCause, ItemStatus, POOL_PROBLEM_PREFIX, PREFLIGHT_CHECK, PROBLEMS_FACT, Status,
};
use flip_systems::Handle;
use flip_systems::internal::clock;
use flip_systems::lua::Host;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pool::PoolProblems;
use crate::shared::programs::missing_programs;

/// The shortest interval between status checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of the time that getting the status took.
const BACKOFF_FACTOR: u32 = 30;
/// How long a condition must last to be reported. A normal handover is shorter.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Size limits for one problem and for all. A server's facts have a limited size, and scripts need
/// room for their facts too.
const MAX_PROBLEM_BYTES: usize = 120;
const MAX_TOTAL_PROBLEM_BYTES: usize = 400;

/// Checks the status after events, until the node stops.
pub async fn watch(node: Handle, pools: PoolProblems) {
    let mut events = node.events();
    let mut published = BTreeMap::new();
    let mut standby = StandbyMonitor::default();
    let mut hints = PersistentHints::default();
    loop {
        let began = clock::now();
        let config = node.config();
        let Some(status) = node.status().await else { return };
        let took = clock::now().since(began);

        let shared = config.clone();
        let programs = tokio::task::spawn_blocking(move || missing_programs(&shared));
        let mut problems = item_problems(&status, &config);
        problems.extend(programs.await.unwrap_or_default());
        // Pools come first, so that they are not cut off: other servers learn of a failing pool
        // only from its key here, and that key makes the cluster `degraded`.
        let problems = truncate_problems(pool_problems(&pools, &config).into_iter().chain(problems));

        if problems != published {
            let text = if problems.is_empty() { None } else { serde_json::to_string(&problems).ok() };
            // This fails if the facts of scripts take all the space. Other servers then show no
            // reasons.
            if let Err(error) = node.set_fact(PROBLEMS_FACT.to_owned(), text).await {
                tracing::debug!(%error, "cannot publish this server's problems");
            }
            published = problems;
        }

        for hint in hints.update(&status, Instant::now()) {
            tracing::warn!("{hint}");
        }
        if let Some(record) = standby.update(&status, Instant::now()) {
            node.report(record).await;
        }

        sleep_until(Instant::now() + MIN_CHECK_INTERVAL.max(took * BACKOFF_FACTOR)).await;
        // Coalesce the events that arrived meanwhile into one check.
        let mut has_events = false;
        while let Ok(_) | Err(TryRecvError::Lagged(_)) = events.try_recv() {
            has_events = true;
        }
        if has_events {
            continue;
        }

        // The reason of a problem may change without an event, so keep polling while there is a
        // problem.
        let refresh = (!published.is_empty()).then(Instant::now);
        let deadline = [standby.next_deadline(), hints.next_deadline(), refresh].into_iter().flatten().min();
        let wait = async {
            tokio::select! {
                event = events.recv() => !matches!(event, Err(RecvError::Closed)),
                () = pools.failed() => true,
            }
        };
        let is_running = match deadline {
            Some(deadline) => timeout_at(deadline, wait).await.unwrap_or(true),
            None => wait.await,
        };
        if !is_running {
            return;
        }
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
struct PersistentHints(BTreeMap<String, HintState>);

#[derive(Clone, Copy)]
struct HintState {
    since: Instant,
    is_logged: bool,
}

impl PersistentHints {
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

/// Returns why items fail on this server, and their address conflicts, keyed by system or
/// `system/item`.
fn item_problems(status: &Status, config: &Config) -> BTreeMap<String, String> {
    // The items that fail, by system and reason.
    let mut systems: BTreeMap<&str, BTreeMap<String, Vec<&str>>> = BTreeMap::new();
    let mut problems = BTreeMap::new();
    for item in &status.items {
        if let Some(conflict) = item.conflict() {
            problems.insert(format!("{}/{}", item.system, item.item), conflict);
        }

        if let Some(why) = failure_reason(item, &status.node, config) {
            systems.entry(&item.system).or_default().entry(why).or_default().push(&item.item);
        }
    }

    for (system, reasons) in systems {
        // If all failing items of a system share one reason, one entry for the system saves space.
        let has_one_reason = reasons.len() == 1;
        for (why, items) in reasons {
            for item in items {
                let key = if has_one_reason { system.to_owned() } else { format!("{system}/{item}") };
                problems.insert(key, why.clone());
            }
        }
    }
    problems
}

/// Returns why an item fails on this server, whose id is `me`; `None` if it does not.
fn failure_reason(item: &ItemStatus, me: &str, config: &Config) -> Option<String> {
    let is_failing =
        item.holders.iter().any(|holder| holder.server == me && holder.state == ItemState::Failing);
    let has_preflight = item.checks.iter().any(|check| check.check == PREFLIGHT_CHECK);
    if !is_failing && !has_preflight {
        return None;
    }

    // The configured checks are matched with those of the status by their position.
    let system = config.systems.iter().find(|system| system.name == item.system);
    let spec = system.and_then(|system| system.items.iter().find(|spec| spec.name == item.item));
    let system_checks = system.iter().flat_map(|system| &system.checks);
    let mut configured = system_checks.chain(spec.iter().flat_map(|spec| &spec.checks));

    // A role check tests for a role that only one server has, such as that of a database primary.
    // It normally fails on all other servers, so it is no problem.
    let mut without_roles = item.clone();
    without_roles.checks.retain(|_| !configured.next().is_some_and(Check::looks_for_role));
    without_roles.local_problem()
}

/// Returns the errors of the scripts of pools that have been failing for a while.
fn pool_problems(pools: &PoolProblems, config: &Config) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    for system in config.systems.iter().filter(|system| system.hooks.pool.is_some()) {
        if let Some((why, duration)) = pools.of(&system.name)
            && duration >= REPORT_DELAY
        {
            problems.push((format!("{POOL_PROBLEM_PREFIX}{}", system.name), why));
        }
    }
    problems
}

/// Shortens the texts, and leaves out the last ones if there are too many.
fn truncate_problems(problems: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let mut bytes = 0;
    let mut kept = BTreeMap::new();
    for (key, why) in problems {
        let why = truncate_text(why);
        // JSON adds four quotes, a colon and a comma.
        bytes += key.len() + why.len() + 6;
        if bytes > MAX_TOTAL_PROBLEM_BYTES {
            break;
        }
        kept.insert(key, why);
    }
    kept
}

fn truncate_text(mut text: String) -> String {
    if text.len() > MAX_PROBLEM_BYTES {
        let ends = text.char_indices().map(|(at, letter)| at + letter.len_utf8());
        text.truncate(ends.take_while(|end| *end <= MAX_PROBLEM_BYTES - '…'.len_utf8()).last().unwrap_or(0));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_stay_within_the_space_of_facts() {
        let many = (0..50).map(|n| (format!("ip/{n:02}"), "x".repeat(300)));
        let kept = truncate_problems(many);
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["ip/00", "ip/01", "ip/02"]);
        assert!(kept.values().all(|why| why.len() <= MAX_PROBLEM_BYTES && why.ends_with('…')));
        assert_eq!(truncate_text("ä".repeat(100)).chars().last(), Some('…'));
    }
}
