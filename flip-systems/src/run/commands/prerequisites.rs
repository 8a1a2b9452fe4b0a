//! The daemon's record of each item's *prerequisites*: the pairs of `start` and `stop` commands
//! under the config key `first`. They start before the item's address is added, and stop after the
//! address is removed.
//!
//! The daemon does not execute the commands. Their *runner* does: a `flip run ITEM` without a
//! command, which waits on each server and outlives the daemon. This file keeps track of the runner
//! and its reports. `hook_steps` makes the item's hooks wait for the runner, and `fitness` declares
//! this server *unfit* for the item, so that the item moves, if the runner is missing.
//!
//! | the item | the runner |
//! | --- | --- |
//! | its `alive` hook waits | runs each `start`, then reports ready, and the address is added |
//! | is here | keeps running |
//! | its address was just removed | runs each `stop` in reverse, then exits |
//!
//! | failure | consequence |
//! | --- | --- |
//! | a `start` fails, or exceeds the hook's `timeout` | earlier ones stop, and the hook fails |
//! | no `flip run ITEM` waits here | this server is unfit for the item |
//! | the runner exits or is told to, while the address is here | this server is unfit at once |
//! | a `stop` fails, or is killed | the `down` hook fails, until a later runner has stopped it |

mod fitness;
mod hook_steps;
mod unit;

use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Config, StartStopCommands};
use flip_core::hint::shell_quote;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::lease::LeaseStatus;

use self::fitness::ReportedRunner;
pub(crate) use self::hook_steps::PrerequisiteStop;
use self::unit::{RunnerUnit, unit_name};
use super::{CommandHandle, CommandKind, CommandRegistry, CommandTable, RegisteredCommand};
use crate::process::launcher::Launcher;

/// How long an item waits for its runner, which the service manager may be restarting.
const RUNNER_RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// The prerequisites of one item, and the state of their runner.
#[derive(Debug, Default)]
pub(super) struct Prerequisites {
    item: ItemRef,
    system_name: String,
    item_name: String,
    commands: Arc<[StartStopCommands]>,
    /// True if this server never takes the item: the config gives the item to other servers, or
    /// another failover tool still manages the item (`trial`).
    is_ineligible: bool,
    /// True from the start of an `alive` hook until the address has left.
    pub(super) should_run: bool,
    /// The error of a `start` since the `alive` hook began.
    start_error: Option<String>,
    /// The error of a `stop`: something may still run here although the address has left.
    stop_error: Option<String>,
    /// Since when no runner is connected.
    runner_absent_since: Option<Time>,
    /// True if the runner exited, or was told to exit, after all its commands had started and
    /// before the daemon asked it to stop them.
    is_runner_lost: bool,
    /// The problem with the item's network links, as its system reported it.
    link_problem: Option<String>,
    /// The missing runner, as it was last reported to the node.
    reported: ReportedRunner,
    unit: RunnerUnit,
}

/// The progress of a `flip run` with the prerequisites of its item.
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

impl CommandRegistry {
    /// Updates the state for a new config. An item that is in both configs keeps its fencing token
    /// and the state of its prerequisites.
    pub(crate) fn configure(&self, config: &Config) {
        let mut table = self.lock();
        let items = config.systems.iter().flat_map(|system| &system.items);
        table.tokens = items.filter_map(|item| Some((item.id, *table.tokens.get(&item.id)?))).collect();

        let mut previous = std::mem::take(&mut table.prerequisites);
        for (system, spec) in config.systems.iter().enumerate() {
            let is_for_others = spec.trial || !config.takes_part(config.me, system);
            for (item, entry) in spec.items.iter().enumerate() {
                if entry.first.is_empty() {
                    continue;
                }

                let mut state = previous.remove(&entry.id).unwrap_or_else(|| Prerequisites {
                    system_name: spec.name.clone(),
                    item_name: entry.name.clone(),
                    ..Prerequisites::default()
                });
                state.item = ItemRef { system, item };
                state.commands = Arc::clone(&entry.first);
                state.is_ineligible = is_for_others || !entry.may_be_on(config.me);
                state.reported = ReportedRunner::Unreported;
                state.unit.launcher = Launcher::of(spec);
                table.prerequisites.insert(entry.id, state);
            }
        }

        for removed in previous.into_values() {
            removed.unit.stop(&removed.item_name);
        }
    }

    /// Returns whether an item has prerequisites, and this server may hold it.
    pub(crate) fn has_prerequisites(&self, item: ItemId) -> bool {
        self.lock().prerequisites.get(&item).is_some_and(|state| !state.is_ineligible)
    }

    /// Returns whether a runner is connected for an item. A second one would start the commands
    /// twice.
    pub(crate) fn has_runner(&self, item: ItemId) -> bool {
        self.lock().runners(item).next().is_some()
    }
}

impl CommandHandle {
    /// Returns the prerequisites to run, if this is the handle of a runner.
    #[must_use]
    pub fn first(&self) -> Option<Arc<[StartStopCommands]>> {
        let table = self.commands.lock();
        table.runners(self.item).find(|command| command.id == self.id)?;
        Some(Arc::clone(&table.prerequisites.get(&self.item)?.commands))
    }

    /// Records the progress that a runner reports. An ordinary command uses this only to
    /// report `Failed`, if it has failed right after its start.
    pub fn report(&self, progress: PrerequisiteProgress) {
        let mut table = self.commands.lock();
        let runner = table.runners(self.item).find(|command| command.id == self.id);
        let Some(was_ready) = runner.map(RegisteredCommand::is_ready_runner) else {
            if let PrerequisiteProgress::Failed(why) = progress {
                table.failures.push((self.item, why));
            }
            return;
        };

        if let Some(state) = table.prerequisites.get_mut(&self.item) {
            match &progress {
                // After `Ready`, `Failed` cannot be about a `start`. It means that the runner was
                // told to exit, and is waiting for the address to leave.
                PrerequisiteProgress::Failed(_) if was_ready => state.is_runner_lost = true,
                PrerequisiteProgress::Failed(why) => state.start_error = Some(state.with_journal_hint(why)),
                PrerequisiteProgress::Stuck(why) => state.stop_error = Some(state.with_journal_hint(why)),
                PrerequisiteProgress::Clean => state.stop_error = None,
                _ => {}
            }
        }

        let mut commands = table.items.get_mut(&self.item).into_iter().flatten();
        // `Stuck` and `Clean` only describe the `stop` commands. They are kept in `stop_error`
        // above, and do not replace the progress of the `start` commands.
        if let Some(command) = commands.find(|command| command.id == self.id)
            && !matches!(progress, PrerequisiteProgress::Stuck(_) | PrerequisiteProgress::Clean)
        {
            command.runner_progress = Some(progress);
        }

        drop(table);
        self.commands.changed.send_replace(());
    }
}

impl CommandTable {
    fn runners(&self, item: ItemId) -> impl Iterator<Item = &RegisteredCommand> {
        let commands = self.items.get(&item).into_iter().flatten();
        commands.filter(|command| command.kind() == CommandKind::Runner)
    }

    /// Records that a `flip run` has exited.
    pub(super) fn record_runner_exit(&mut self, item: ItemId, command: &RegisteredCommand) {
        if let Some(state) = self.prerequisites.get_mut(&item) {
            state.is_runner_lost |= command.is_ready_runner();
        }
    }
}

impl RegisteredCommand {
    /// Returns whether this runner has started all its commands, and was not asked to stop them.
    fn is_ready_runner(&self) -> bool {
        self.runner_progress == Some(PrerequisiteProgress::Ready) && self.leaving_since.is_none()
    }

    /// Maps the lease status of the item to that of this command. `Here` lets a command run, and
    /// `Leaving` makes it stop. A runner starts while the item is still `Coming`, and stops only
    /// after the item has left.
    ///
    /// `prerequisites_wanted` is the item's `should_run`. `self.may_run` is true once this command
    /// has been given permission to run.
    pub(super) fn effective_status(&self, status: LeaseStatus, prerequisites_wanted: bool) -> LeaseStatus {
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
            Coming(lease) if prerequisites_wanted || self.may_run => Here(lease),
            // The address is still here. The runner is asked to stop only after the `down` hook.
            Leaving(lease) if self.may_run => Here(lease),
            Coming(_) | Leaving(_) => Away,
            Unknown | Away | Here(_) => status,
        }
    }
}

impl Prerequisites {
    /// Returns whether the runner has been absent for too long.
    fn is_runner_overdue(&self, now: Time) -> bool {
        self.runner_absent_since.is_some_and(|since| now.since(since) >= RUNNER_RESTART_TIMEOUT)
    }

    fn record_runner_presence(&mut self, has_runner: bool, now: Time) {
        if has_runner {
            self.runner_absent_since = None;
            self.is_runner_lost = false;
        } else {
            self.runner_absent_since.get_or_insert(now);
        }
    }

    /// Appends where to find the command's output.
    fn with_journal_hint(&self, why: &str) -> String {
        format!("{why}; see `journalctl -u {}`", runner_unit(&self.item_name))
    }

    fn missing_runner_message(&self) -> String {
        if let Some(problem) = self.unit.launcher.problem() {
            return problem;
        }

        let name = shell_quote(&self.item_name);
        let unit = runner_unit(&self.item_name);
        format!(
            "`flip run {name}` is not running on this server; run systemctl enable --now {unit} to fix this"
        )
    }
}

/// Returns the systemd unit of an item's runner, for a command line.
fn runner_unit(item: &str) -> String {
    shell_quote(&unit_name(item))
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
