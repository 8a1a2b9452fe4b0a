//! The steps that an item's hooks take for its prerequisites, which must run while the item's
//! address is on this server. The event loop adds these steps to each hook:
//!
//! ```text
//! alive:  start the prerequisites, wait until they are ready -> add the address
//! down:   remove the address -> stop the prerequisites, wait until they have stopped
//! ```
//!
//! The commands are executed by the runner, which is connected to the daemon. So a step only
//! changes the `CommandTable`, which it shares with the runner's connection, and then waits for the
//! runner's reports.
//!
//! If an item is held under a lease, its address gets a `Lifetime` that ends no later than the
//! lease.

use std::time::Duration;

use flip_core::event::Reason;
use flip_core::id::ItemId;
use flip_core::internal::lease::{self, Deadline, LeaseStatus};
use flip_core::{HookAction, HookCall, Lifetime, Time};
use tokio::time::timeout;

use super::{PrerequisiteProgress, Prerequisites, RUNNER_RESTART_TIMEOUT};
use crate::linux::clock;
use crate::run::commands::{CommandKind, CommandRegistry, CommandTable};

impl CommandRegistry {
    /// Starts the prerequisites if the hook is `alive`. The future completes when they are ready,
    /// and yields the lifetime that the item's address may have.
    pub(crate) fn start_prerequisites_for(
        &self,
        item: ItemId,
        call: &HookCall,
    ) -> impl Future<Output = Result<Lifetime, String>> + Send + use<> {
        let call_lifetime = call.lifetime;
        let is_needed = call.action == HookAction::Alive && self.has_prerequisites(item);
        let ready = if is_needed { Some(self.start_prerequisites(item, call.timeout)) } else { None };

        async move {
            // The hook's own lifetime applies unless commands had to start first and the address
            // needs a lease (`latest` is set).
            let Some(ready) = ready else { return Ok(call_lifetime) };
            let Some(lease_end) = ready.await? else { return Ok(call_lifetime) };
            if call_lifetime.latest.is_none() {
                return Ok(call_lifetime);
            }

            // The commands took time to start, so the lifetime is computed anew from the runner's
            // lease. There are two kinds of lifetime, and the new one must be of the same kind as
            // the hook's. Normally the kernel removes the address after `seconds`. If `seconds` is
            // zero, the fence blocks the address instead when the lease expires.
            let is_fenced = call_lifetime.seconds == 0;
            let lifetime = if is_fenced {
                lease::fenced_lifetime(lease_end, clock::now())
            } else {
                lease::lifetime(lease_end, clock::now())
            };
            lifetime.ok_or_else(|| "cannot add the address because the lease is about to expire".to_owned())
        }
    }

    /// Lets the prerequisites of an item start. The future completes when the item's address may be
    /// added, and yields the expiry of the lease. Dropping the future before that stops them.
    fn start_prerequisites(
        &self,
        item: ItemId,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<Time>, String>> + Send + use<> {
        if let Some(state) = self.lock().prerequisites.get_mut(&item) {
            state.should_run = true;
            state.start_error = None;
            state.stop_error = None;
        }

        let guard = StartGuard { commands: self.clone(), item, is_ready: false };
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
        let starting = table.runners(item).find_map(|runner| match &runner.runner_progress {
            Some(PrerequisiteProgress::Starts(command)) => Some(command.clone()),
            _ => None,
        });
        let has_runner = table.runners(item).next().is_some();

        let state = table.prerequisites.get_mut(&item)?;
        state.record_runner_presence(has_runner, now);
        if now < deadline && !state.is_runner_overdue(now) {
            return None;
        }

        Some(match starting {
            Some(command) => state.start_timeout_message(&command, limit),
            None => state.missing_runner_message(),
        })
    }

    /// Returns the step that stops the prerequisites, if the hook is `down` and needs one.
    pub(crate) fn prerequisite_stop_for(&self, item: ItemId, call: &HookCall) -> Option<PrerequisiteStop> {
        if call.action != HookAction::Down {
            return None;
        }
        // Commands may still run although the config no longer lists them.
        if !self.has_prerequisites(item) && !self.has_active_runner(item) {
            return None;
        }

        let is_lease_lost = call.reason == Reason::LeaseLost;
        Some(PrerequisiteStop { commands: self.clone(), item, is_lease_lost })
    }

    /// Returns whether a runner of the item was given permission to run.
    fn has_active_runner(&self, item: ItemId) -> bool {
        self.lock().runners(item).any(|runner| runner.may_run)
    }

    /// Stops the prerequisites of an item, because its address has left. The future completes when
    /// the runner has exited, or its lease has expired.
    fn stop_prerequisites(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        self.request_prerequisites_stop(item);
        self.wait_until_stopped(item, CommandKind::Runner)
    }

    fn request_prerequisites_stop(&self, item: ItemId) {
        let mut table = self.lock();
        let now = clock::now();
        if let Some(state) = table.prerequisites.get_mut(&item) {
            state.should_run = false;
        }

        let commands = table.items.get_mut(&item).into_iter().flatten();
        for runner in commands.filter(|command| command.kind() == CommandKind::Runner && command.may_run) {
            runner.leaving_since.get_or_insert(now);
            let deadline = Deadline { until: runner.lease_end, lease: runner.lease_duration };
            let prerequisites_wanted = false;
            // The status is sent now, because the loop would send it only in its next turn.
            runner.update_status(LeaseStatus::Leaving(deadline), prerequisites_wanted, now);
        }
    }

    /// If a `stop` command has failed, waits until it has succeeded after all. The runner repeats a
    /// failed `stop`, and so does the next `flip run` if this one is killed.
    ///
    /// # Errors
    /// If that takes longer than a service manager needs to start the next `flip run`.
    async fn wait_for_failed_stop_to_clear(&self, item: ItemId) -> Result<(), String> {
        let mut changes = self.changed.subscribe();
        let deadline = clock::now() + RUNNER_RESTART_TIMEOUT;
        loop {
            let stuck = self.lock().prerequisites.get(&item).and_then(|state| state.stop_error.clone());
            let Some(why) = stuck else { return Ok(()) };

            let remaining = deadline.since(clock::now());
            if remaining.is_zero() {
                return Err(why);
            }
            let _ = timeout(remaining, changes.changed()).await;
        }
    }
}

/// Stops the prerequisites of an item after its address is removed.
pub(crate) struct PrerequisiteStop {
    commands: CommandRegistry,
    item: ItemId,
    /// True if the lease is expiring: the commands then stop at the same time as the hook runs.
    is_lease_lost: bool,
}

impl PrerequisiteStop {
    /// Runs the hook that takes the address down, then stops the commands.
    pub(crate) async fn after(self, down: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let Self { commands, item, is_lease_lost } = self;
        if is_lease_lost {
            let ((), result) = tokio::join!(commands.stop_prerequisites(item), down);
            return result;
        }

        down.await?;
        commands.stop_prerequisites(item).await;
        commands.wait_for_failed_stop_to_clear(item).await
    }
}

/// Stops the prerequisites of an item when it is dropped, unless they have become ready.
struct StartGuard {
    commands: CommandRegistry,
    item: ItemId,
    is_ready: bool,
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        if !self.is_ready {
            self.commands.request_prerequisites_stop(self.item);
        }
    }
}

impl CommandTable {
    /// Returns the result of the `start` commands; `None` while there is no result yet. `Ok`
    /// contains the expiry of the runner's lease, which is `None` if the item needs no lease.
    fn start_result(&self, item: ItemId) -> Option<Result<Option<Time>, String>> {
        if let Some(command) = self.runners(item).find(|command| command.is_ready_runner()) {
            return Some(Ok(command.lease_end));
        }

        let error = self.prerequisites.get(&item)?.start_error.clone()?;
        Some(Err(error))
    }
}

impl Prerequisites {
    fn start_timeout_message(&self, command: &str, limit: Duration) -> String {
        let fix = format!("flip system set {} timeout={}", self.system_name, 5 * limit.as_millis());
        format!("`{command}` timed out after {limit:?}; to allow more time, run `{fix}`")
    }
}
