//! The daemon's side of the config key `first`, which lists pairs of `start` and `stop` commands
//! for an item. The commands start before the item's address is added, and stop after the address
//! is removed.
//!
//! The daemon does not execute the commands. Their *runner* does: a `flip run ITEM` without a
//! command, which waits on each server and outlives the daemon. This file tells the runner when to
//! start and to stop, and makes the item's hooks wait for the runner (`before_hook` and
//! `stop_after_hook`, which the event loop calls). It also reports a missing runner to the node:
//! this server is then *unfit* for the item, so the item goes to another server.
//!
//! | the item | the runner |
//! | --- | --- |
//! | its `alive` hook waits | runs each `start`, then reports ready, and the address is added |
//! | is here | keeps running |
//! | its address was just removed | runs each `stop` in reverse, then exits |
//!
//! | failure | consequence |
//! | --- | --- |
//! | a `start` fails, or takes longer than the `timeout` of hooks | those before it are undone, and the hook has failed |
//! | no `flip run ITEM` waits here | this server is unfit for the item |
//! | the runner exits or is told to, while the address is here | the same, at once: the address moves |
//! | a `stop` fails, or is killed | the `down` hook has failed, until a later `flip run` has stopped it |

use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, StartStopCommands};
use flip_core::event::Reason;
use flip_core::hint::shell_quote;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::lease::{self, Deadline, LeaseStatus};
use flip_core::{HookAction, HookCall, Lifetime, Time};
use tokio::time::timeout;

use super::{CommandHandle, CommandKind, CommandRegistry, CommandTable, RegisteredCommand};
use crate::linux::clock;

/// How long an item waits for its runner, which the service manager may be restarting.
const RUNNER_RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of an item that has `first`.
#[derive(Debug, Default)]
pub(super) struct FirstState {
    item: ItemRef,
    system: String,
    name: String,
    commands: Arc<[StartStopCommands]>,
    /// True if this server never takes the item: the config gives the item to other servers, or
    /// another failover tool still manages the item (`trial`).
    is_ineligible: bool,
    /// True from the start of an `alive` hook until the address has left.
    pub(super) is_started: bool,
    /// The error of a `start` since the `alive` hook began.
    start_error: Option<String>,
    /// The error of a `stop`: something may still run here although the address has left.
    stop_error: Option<String>,
    /// Since when no runner is connected.
    runner_absent_since: Option<Time>,
    /// True if the runner exited, or was told to exit, after all its commands had started and
    /// before the daemon asked it to stop them.
    runner_lost: bool,
    /// The problem with the item's network links, as its system reported it.
    link_problem: Option<String>,
    /// The missing runner, as it was last reported to the node.
    reported: ReportedRunner,
}

/// The last report to the node about the runner of an item.
#[derive(Debug, Default, PartialEq, Eq)]
enum ReportedRunner {
    /// Nothing was reported since the config changed, so the next state is news in any case.
    #[default]
    Unreported,
    NoProblem,
    /// This server is unfit for the item, with this message.
    Missing(String),
}

impl ReportedRunner {
    fn problem(&self) -> Option<&String> {
        match self {
            Self::Missing(why) => Some(why),
            Self::Unreported | Self::NoProblem => None,
        }
    }
}

/// The progress of a `flip run` with the commands of `first`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrerequisiteProgress {
    /// It waits for the item.
    Waits,
    /// It is running this `start` command.
    Starts(String),
    /// A `start` has failed, for this reason.
    Failed(String),
    /// All commands have started, so the address may be added.
    Ready,
    /// A `stop` fails, for this reason: what it should have stopped may still be running.
    Stuck(String),
    /// Everything that was started has stopped.
    Clean,
}

impl FirstState {
    /// Returns what the node has to be told about the runner now.
    fn runner_report(&self, status: LeaseStatus, now: Time) -> ReportedRunner {
        // An item that is already here may have got its `first` by a config change. It stays even
        // without a runner.
        let is_here = matches!(status, LeaseStatus::Here(_) | LeaseStatus::Leaving(_));
        let lacks_runner = self.runner_lost || (self.is_runner_overdue(now) && !is_here);

        if lacks_runner && !self.is_ineligible {
            ReportedRunner::Missing(self.missing_runner_message())
        } else {
            ReportedRunner::NoProblem
        }
    }

    /// Returns why this server is unfit for the item: its links, or else a missing runner.
    fn problem(&self) -> Option<String> {
        self.link_problem.as_ref().or(self.reported.problem()).cloned()
    }

    /// Returns whether the runner has been absent for too long.
    fn is_runner_overdue(&self, now: Time) -> bool {
        self.runner_absent_since.is_some_and(|since| now.since(since) >= RUNNER_RESTART_TIMEOUT)
    }

    fn record_runner_presence(&mut self, has_runner: bool, now: Time) {
        if has_runner {
            self.runner_absent_since = None;
            self.runner_lost = false;
        } else {
            self.runner_absent_since.get_or_insert(now);
        }
    }

    /// Appends where to find the command's output.
    fn with_journal_hint(&self, why: &str) -> String {
        format!("{why}; see `journalctl -u {}`", runner_unit(&self.name))
    }

    fn start_timeout_message(&self, command: &str, limit: Duration) -> String {
        let fix = format!("flip system set {} timeout={}", self.system, 5 * limit.as_millis());
        format!("`{command}` timed out after {limit:?}; to allow more time, run `{fix}`")
    }

    fn missing_runner_message(&self) -> String {
        let name = shell_quote(&self.name);
        let unit = runner_unit(&self.name);
        format!(
            "`flip run {name}` is not running on this server; run systemctl enable --now {unit} to fix this"
        )
    }
}

/// Returns the systemd unit of an item's runner, for a command line. The instance is escaped as
/// by `systemd-escape`.
fn runner_unit(item: &str) -> String {
    let mut unit = "flip-run@".to_owned();
    for (at, byte) in item.bytes().enumerate() {
        match byte {
            b'/' => unit.push('-'),
            b'.' if at > 0 => unit.push('.'),
            b':' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => unit.push(char::from(byte)),
            _ => unit.push_str(&format!("\\x{byte:02x}")),
        }
    }
    shell_quote(&unit)
}

impl CommandTable {
    fn first_runners(&self, item: ItemId) -> impl Iterator<Item = &RegisteredCommand> {
        let commands = self.items.get(&item).into_iter().flatten();
        commands.filter(|command| command.kind() == CommandKind::FirstRunner)
    }

    /// Returns the result of the `start` commands; `None` while there is no result yet. `Ok`
    /// contains the expiry of the runner's lease, which is `None` if the item needs no lease.
    fn start_result(&self, item: ItemId) -> Option<Result<Option<Time>, String>> {
        if let Some(command) = self.first_runners(item).find(|command| command.is_ready_runner()) {
            return Some(Ok(command.lease_end));
        }

        let error = self.first.get(&item)?.start_error.clone()?;
        Some(Err(error))
    }

    /// Records that a `flip run` has exited.
    pub(super) fn record_runner_exit(&mut self, item: ItemId, command: &RegisteredCommand) {
        if let Some(first) = self.first.get_mut(&item) {
            first.runner_lost |= command.is_ready_runner();
        }
    }
}

impl RegisteredCommand {
    /// Returns whether this runner has started all its commands, and was not asked to stop them.
    fn is_ready_runner(&self) -> bool {
        self.first_progress == Some(PrerequisiteProgress::Ready) && self.leaving_since.is_none()
    }

    /// Maps the lease status of the item to that of this command. A runner starts before the item
    /// is here, and stops only after it has left.
    pub(super) fn effective_status(&self, status: LeaseStatus, first_started: bool) -> LeaseStatus {
        use LeaseStatus::{Away, Coming, Here, Leaving, Unknown};

        if self.kind() == CommandKind::Ordinary {
            return status;
        }

        match status {
            // The order of the arms matters. A runner that was asked to stop keeps stopping, even
            // if the item is already coming back.
            Coming(lease) | Here(lease) | Leaving(lease) if self.leaving_since.is_some() => Leaving(lease),
            // The `alive` hook waits for the runner, so the runner must run before the item is
            // here.
            Coming(lease) if first_started || self.may_run => Here(lease),
            // The address is still here. The runner is asked to stop only after the `down` hook.
            Leaving(lease) if self.may_run => Here(lease),
            Coming(_) | Leaving(_) => Away,
            Unknown | Away | Here(_) => status,
        }
    }
}

impl CommandRegistry {
    /// Updates the state for a new config. An item that is in both configs keeps its fencing token
    /// and the state of its `first` commands.
    pub(crate) fn configure(&self, config: &Config) {
        let mut table = self.lock();
        let items = config.systems.iter().flat_map(|system| &system.items);
        table.tokens = items.filter_map(|item| Some((item.id, *table.tokens.get(&item.id)?))).collect();

        let mut before = std::mem::take(&mut table.first);
        for (system, spec) in config.systems.iter().enumerate() {
            let is_for_others = spec.trial || !config.takes_part(config.me, system);
            for (item, entry) in spec.items.iter().enumerate() {
                if entry.first.is_empty() {
                    continue;
                }

                let mut first = before.remove(&entry.id).unwrap_or_else(|| FirstState {
                    system: spec.name.clone(),
                    name: entry.name.clone(),
                    ..FirstState::default()
                });
                first.item = ItemRef { system, item };
                first.commands = Arc::clone(&entry.first);
                first.is_ineligible = is_for_others || !entry.may_be_on(config.me);
                first.reported = ReportedRunner::Unreported;
                table.first.insert(entry.id, first);
            }
        }
    }

    /// Returns whether something has to run before the address of an item.
    pub(crate) fn has_first(&self, item: ItemId) -> bool {
        self.lock().first.get(&item).is_some_and(|first| !first.is_ineligible)
    }

    /// Returns whether a runner is connected for an item. A second one would start the commands
    /// twice.
    pub(crate) fn has_first_runner(&self, item: ItemId) -> bool {
        self.lock().first_runners(item).next().is_some()
    }

    /// Starts the `first` commands if the hook is `alive`. The future yields the lifetime that the
    /// address may have once they are ready.
    pub(crate) fn before_hook(
        &self,
        item: ItemId,
        call: &HookCall,
    ) -> impl Future<Output = Result<Lifetime, String>> + Send + use<> {
        let call_lifetime = call.lifetime;
        let is_needed = call.action == HookAction::Alive && self.has_first(item);
        let ready = if is_needed { Some(self.start_first(item, call.timeout)) } else { None };

        async move {
            // The hook's own lifetime applies unless commands had to start first and the address
            // needs a lease (`latest` is set).
            let Some(ready) = ready else { return Ok(call_lifetime) };
            let Some(lease_end) = ready.await? else { return Ok(call_lifetime) };
            if call_lifetime.latest.is_none() {
                return Ok(call_lifetime);
            }

            // The commands took time to start, so the lifetime is computed anew from their lease.
            // Zero seconds means that the nftables fence ends the address on time, rather than the
            // kernel's lifetime. The new lifetime has to be of the same kind.
            let lifetime = if call_lifetime.seconds == 0 {
                lease::fenced_lifetime(lease_end, clock::now())
            } else {
                lease::lifetime(lease_end, clock::now())
            };
            lifetime.ok_or_else(|| "cannot add the address because the lease is about to expire".to_owned())
        }
    }

    /// Returns the step that stops the `first` commands, if the hook is `down` and needs one.
    pub(crate) fn stop_after_hook(&self, item: ItemId, call: &HookCall) -> Option<FirstStop> {
        if call.action != HookAction::Down {
            return None;
        }
        // Commands may still run although the config no longer has their `first`.
        if !self.has_first(item) && !self.is_first_running(item) {
            return None;
        }

        let is_immediate = call.reason == Reason::LeaseLost;
        Some(FirstStop { commands: self.clone(), item, is_immediate })
    }

    fn is_first_running(&self, item: ItemId) -> bool {
        self.lock().first_runners(item).any(|runner| runner.may_run)
    }

    /// Lets the `first` commands of an item start. The future completes when the item's address may
    /// be added, and yields the expiry of the lease. Dropping the future before that stops the
    /// commands.
    fn start_first(
        &self,
        item: ItemId,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<Time>, String>> + Send + use<> {
        if let Some(first) = self.lock().first.get_mut(&item) {
            first.is_started = true;
            first.start_error = None;
            first.stop_error = None;
        }

        let guard = FirstStartGuard { commands: self.clone(), item, is_ready: false };
        let mut changes = self.changed.subscribe();
        let deadline = clock::now() + limit;
        async move {
            // Moves the whole guard into the future, so that it is dropped with it.
            let mut guard = guard;
            loop {
                if let Some(result) = guard.commands.lock().start_result(item) {
                    guard.is_ready = result.is_ok();
                    return result;
                }

                let now = clock::now();
                if let Some(why) = guard.commands.check_start_timeout(item, deadline, limit, now) {
                    return Err(why);
                }
                // Wakes at least once a second, because no notification marks the moment at which
                // an absent runner becomes overdue.
                let pause = deadline.since(now).min(RUNNER_RESTART_TIMEOUT / 5);
                let _ = timeout(pause, changes.changed()).await;
            }
        }
    }

    /// Records whether a runner is connected. Returns the error if the deadline has passed or the
    /// runner is overdue; `None` to keep waiting.
    fn check_start_timeout(
        &self,
        item: ItemId,
        deadline: Time,
        limit: Duration,
        now: Time,
    ) -> Option<String> {
        let mut table = self.lock();
        let starting = table.first_runners(item).find_map(|runner| match &runner.first_progress {
            Some(PrerequisiteProgress::Starts(command)) => Some(command.clone()),
            _ => None,
        });
        let has_runner = table.first_runners(item).next().is_some();

        let first = table.first.get_mut(&item)?;
        first.record_runner_presence(has_runner, now);
        if now < deadline && !first.is_runner_overdue(now) {
            return None;
        }

        Some(match starting {
            Some(command) => first.start_timeout_message(&command, limit),
            None => first.missing_runner_message(),
        })
    }

    /// Stops the commands of an item, because its address has left. The future completes when
    /// nothing of them runs any more.
    fn stop_first(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        self.request_first_stop(item);
        self.wait_until_stopped(item, CommandKind::FirstRunner)
    }

    /// Waits until no failed `stop` is outstanding.
    ///
    /// # Errors
    /// If that takes longer than a service manager needs to start the next `flip run`.
    async fn wait_until_clean(&self, item: ItemId) -> Result<(), String> {
        let mut changes = self.changed.subscribe();
        let deadline = clock::now() + RUNNER_RESTART_TIMEOUT;
        loop {
            let stuck = self.lock().first.get(&item).and_then(|first| first.stop_error.clone());
            let Some(why) = stuck else { return Ok(()) };

            let remaining = deadline.since(clock::now());
            if remaining.is_zero() {
                return Err(why);
            }
            let _ = timeout(remaining, changes.changed()).await;
        }
    }

    fn request_first_stop(&self, item: ItemId) {
        let mut table = self.lock();
        let now = clock::now();
        if let Some(first) = table.first.get_mut(&item) {
            first.is_started = false;
        }

        let commands = table.items.get_mut(&item).into_iter().flatten();
        for runner in commands.filter(|command| command.kind() == CommandKind::FirstRunner && command.may_run)
        {
            runner.leaving_since.get_or_insert(now);
            let deadline = Deadline { until: runner.lease_end, lease: runner.lease };
            // Sent now, because the loop would send it only in its next turn.
            runner.update_status(LeaseStatus::Leaving(deadline), false, now);
        }
    }

    /// Records the problem that the item's system reports about its network links, and returns the
    /// problem to pass to the node: the link problem, or else a missing runner. Both reach the node
    /// as the same input, so without merging, one report would overwrite the other.
    pub(crate) fn merge_link_problem(&self, at: ItemRef, link: Option<String>) -> Option<String> {
        let mut table = self.lock();
        let Some(first) = table.first.values_mut().find(|first| first.item == at) else { return link };
        first.link_problem = link;
        first.problem()
    }

    /// Returns the items whose runner has gone missing or come back since the last call. Each has
    /// the reason why this server is unfit for the item, or `None` if the server is fit.
    pub(crate) fn take_problem_changes(
        &self,
        status_of: impl Fn(ItemId) -> LeaseStatus,
    ) -> Vec<(ItemRef, Option<String>)> {
        let mut table = self.lock();
        if table.first.is_empty() {
            return Vec::new();
        }

        let now = clock::now();
        let mut changed = Vec::new();
        let ids: Vec<_> = table.first.keys().copied().collect();
        for id in ids {
            let has_runner = table
                .first_runners(id)
                .any(|runner| !matches!(runner.first_progress, Some(PrerequisiteProgress::Failed(_))));
            let Some(first) = table.first.get_mut(&id) else { continue };
            first.record_runner_presence(has_runner, now);

            let report = first.runner_report(status_of(id), now);
            if report == first.reported {
                continue;
            }
            if let Some(why) = report.problem() {
                tracing::warn!(item = first.name, "this server cannot hold the item: {why}");
            }
            first.reported = report;
            changed.push((first.item, first.problem()));
        }
        changed
    }
}

/// Stops the `first` commands of an item after its address is removed.
pub(crate) struct FirstStop {
    commands: CommandRegistry,
    item: ItemId,
    /// True if the lease is expiring: the commands then stop at the same time as the hook runs.
    is_immediate: bool,
}

impl FirstStop {
    /// Runs the hook that takes the address down, then stops the commands.
    pub(crate) async fn after(self, down: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let Self { commands, item, is_immediate } = self;
        if is_immediate {
            let ((), result) = tokio::join!(commands.stop_first(item), down);
            return result;
        }

        down.await?;
        commands.stop_first(item).await;
        commands.wait_until_clean(item).await
    }
}

/// Stops the commands of an item unless they have become ready.
struct FirstStartGuard {
    commands: CommandRegistry,
    item: ItemId,
    is_ready: bool,
}

impl Drop for FirstStartGuard {
    fn drop(&mut self) {
        if !self.is_ready {
            self.commands.request_first_stop(self.item);
        }
    }
}

impl CommandHandle {
    /// Returns the commands of `first`, if this is the handle of a runner.
    #[must_use]
    pub fn first(&self) -> Option<Arc<[StartStopCommands]>> {
        let table = self.commands.lock();
        table.first_runners(self.item).find(|command| command.id == self.id)?;
        Some(Arc::clone(&table.first.get(&self.item)?.commands))
    }

    /// Records the progress that a runner of `first` reports. An ordinary command uses this only to
    /// report `Failed`, if it has failed right after its start.
    pub fn report(&self, progress: PrerequisiteProgress) {
        let mut table = self.commands.lock();
        let runner = table.first_runners(self.item).find(|command| command.id == self.id);
        let Some(was_ready) = runner.map(RegisteredCommand::is_ready_runner) else {
            if let PrerequisiteProgress::Failed(why) = progress {
                table.failures.push((self.item, why));
            }
            return;
        };

        if let Some(first) = table.first.get_mut(&self.item) {
            match &progress {
                // After `Ready`, `Failed` cannot be about a `start`. It means that the runner was
                // told to exit, and is waiting for the address to leave.
                PrerequisiteProgress::Failed(_) if was_ready => first.runner_lost = true,
                PrerequisiteProgress::Failed(why) => first.start_error = Some(first.with_journal_hint(why)),
                PrerequisiteProgress::Stuck(why) => first.stop_error = Some(first.with_journal_hint(why)),
                PrerequisiteProgress::Clean => first.stop_error = None,
                _ => {}
            }
        }

        let mut commands = table.items.get_mut(&self.item).into_iter().flatten();
        // `Stuck` and `Clean` only describe the `stop` commands. They are kept in `stop_error`
        // above, and do not replace the progress of the `start` commands.
        if let Some(command) = commands.find(|command| command.id == self.id)
            && !matches!(progress, PrerequisiteProgress::Stuck(_) | PrerequisiteProgress::Clean)
        {
            command.first_progress = Some(progress);
        }

        drop(table);
        self.commands.changed.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::runner_unit;

    #[test]
    fn an_instance_is_escaped_as_by_systemd_escape() {
        for (item, unit) in [
            ("db", "flip-run@db"),
            ("shop-db", r"'flip-run@shop\x2ddb'"),
            ("10.9.0.101/24", "flip-run@10.9.0.101-24"),
            (".a b", r"'flip-run@\x2ea\x20b'"),
            ("ü'", r"'flip-run@\xc3\xbc\x27'"),
        ] {
            assert_eq!(runner_unit(item), unit);
        }
    }
}
