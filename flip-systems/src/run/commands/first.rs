//! Commands that run before an address comes (`first`), and stop after it has left. A `flip run
//! ITEM` without a command does it: it waits on each server, and outlives the daemon.
//!
//! | the item | that `flip run` |
//! | --- | --- |
//! | its `alive` hook waits | runs each `start`, then says that it is ready, and the address comes |
//! | is here | goes on |
//! | its address has just left | runs each `stop` in reverse, then ends |
//!
//! | failure | consequence |
//! | --- | --- |
//! | a `start` fails, or takes longer than the `timeout` of hooks | those before it are undone, and the hook has failed |
//! | no `flip run ITEM` waits here | this server is unfit for the item |
//! | it ends while the address is here | the same, at once: the address moves |
//! | a `stop` fails, or is killed | the `down` hook has failed, until a later `flip run` has stopped it |

use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, StartStopCommands};
use flip_core::event::Reason;
use flip_core::id::{ItemId, ItemRef};
use flip_core::lease::{Deadline, LeaseStatus, fenced_lifetime, lifetime};
use flip_core::{HookAction, HookCall, Lifetime, Time};

use super::{CommandHandle, CommandRegistry, CommandTable, RegisteredCommand};
use crate::linux::clock;

/// How long an item waits for its `flip run`, which its service manager may just start again.
const RUNNER_RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// An item with `first`.
#[derive(Debug)]
pub(super) struct PrerequisiteState {
    item: ItemRef,
    system: String,
    name: String,
    commands: Arc<[StartStopCommands]>,
    /// True if this server never takes the item: the config gives it to others, or another tool has
    /// it (`trial`).
    is_ineligible: bool,
    /// True from the start of an `alive` hook until the address has left.
    is_started: bool,
    /// Why a command has failed since then.
    start_error: Option<String>,
    /// Why something of it may go on here, though the address has left.
    stop_error: Option<String>,
    /// Since when no `flip run` is there for it.
    runner_absent_since: Option<Time>,
    /// True if it ended while the address was here.
    runner_lost: bool,
    /// The trouble with the item's links.
    link_problem: Option<String>,
    /// What the node knows of both; none if that has to be said anew.
    reported_problem: Option<Option<String>>,
}

/// How far a `flip run` is with the commands of `first`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrerequisiteProgress {
    /// It waits for the item.
    Waits,
    /// It runs this one.
    Starts(String),
    /// One has failed, for this reason.
    Failed(String),
    /// The address may come.
    Ready,
    /// A `stop` fails, for this reason: what it should have stopped may go on.
    Stuck(String),
    /// Nothing goes on any more that was started.
    Clean,
}

impl PrerequisiteState {
    fn problem(&self, tenure: LeaseStatus, now: Time) -> Option<String> {
        // It may have got its `first` only now, and stays.
        let is_here = matches!(tenure, LeaseStatus::Here(_) | LeaseStatus::Leaving(_));
        (!self.is_ineligible && (self.runner_lost || self.is_runner_overdue(now) && !is_here))
            .then(|| self.missing_runner_message())
    }

    /// Returns whether no `flip run` has been there for too long.
    fn is_runner_overdue(&self, now: Time) -> bool {
        self.runner_absent_since.is_some_and(|since| now.since(since) >= RUNNER_RESTART_TIMEOUT)
    }

    pub(super) const fn is_started(&self) -> bool {
        self.is_started
    }

    /// Adds where the command has written more.
    fn with_journal_hint(&self, why: &str) -> String {
        format!("{why}; see `journalctl -u flip-run@{}`", self.name)
    }

    fn missing_runner_message(&self) -> String {
        let name = &self.name;
        format!("`flip run {name}` does not run on this server: systemctl enable --now flip-run@{name}")
    }
}

impl CommandTable {
    fn first_runners(&self, item: ItemId) -> impl Iterator<Item = &RegisteredCommand> {
        self.items.get(&item).into_iter().flatten().filter(|command| command.first_progress.is_some())
    }

    /// Returns the result of the commands, once there is one: the end of the lease.
    fn start_result(&self, item: ItemId) -> Option<Result<Option<Time>, String>> {
        let ready = |command: &&RegisteredCommand| {
            command.first_progress == Some(PrerequisiteProgress::Ready) && command.leaving_since.is_none()
        };
        if let Some(command) = self.first_runners(item).find(ready) {
            return Some(Ok(command.lease_end));
        }
        self.first.get(&item).and_then(|first| first.start_error.clone()).map(Err)
    }

    /// Notes that a `flip run` has ended.
    pub(super) fn record_runner_exit(&mut self, item: ItemId, command: &RegisteredCommand) {
        if let Some(first) = self.first.get_mut(&item) {
            first.runner_lost |= command.first_progress == Some(PrerequisiteProgress::Ready)
                && command.leaving_since.is_none();
        }
    }
}

impl RegisteredCommand {
    /// Returns what the item's own tenure means for this command.
    pub(super) fn effective_status(&self, tenure: LeaseStatus, begun: bool) -> LeaseStatus {
        match tenure {
            LeaseStatus::Coming(_) if self.first_progress.is_none() => LeaseStatus::Away,
            _ if self.first_progress.is_none() => tenure,
            LeaseStatus::Coming(term) | LeaseStatus::Here(term) | LeaseStatus::Leaving(term)
                if self.leaving_since.is_some() =>
            {
                LeaseStatus::Leaving(term)
            }
            LeaseStatus::Coming(term) if begun || self.may_run => LeaseStatus::Here(term),
            // The address is still here.
            LeaseStatus::Leaving(term) if self.may_run => LeaseStatus::Here(term),
            LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) => LeaseStatus::Away,
            LeaseStatus::Unknown | LeaseStatus::Away | LeaseStatus::Here(_) => tenure,
        }
    }
}

impl CommandRegistry {
    /// Takes in the items of another config.
    pub(crate) fn configure(&self, config: &Config) {
        let mut known = self.lock();
        let mut before = std::mem::take(&mut known.first);
        for (system, spec) in config.systems.iter().enumerate() {
            let never = spec.trial || !config.takes_part(config.me, system);
            for (item, of) in spec.items.iter().enumerate().filter(|(_, item)| !item.first.is_empty()) {
                let idle = never || !of.may_be_on(config.me);
                let (at, commands) = (ItemRef { system, item }, Arc::clone(&of.first));
                let first = match before.remove(&of.id) {
                    Some(known) => PrerequisiteState {
                        item: at,
                        commands,
                        is_ineligible: idle,
                        reported_problem: None,
                        ..known
                    },
                    None => PrerequisiteState {
                        item: at,
                        system: spec.name.clone(),
                        name: of.name.clone(),
                        commands,
                        is_ineligible: idle,
                        is_started: false,
                        start_error: None,
                        stop_error: None,
                        runner_absent_since: None,
                        runner_lost: false,
                        link_problem: None,
                        reported_problem: None,
                    },
                };
                known.first.insert(of.id, first);
            }
        }
    }

    /// Returns whether something has to run before the address of an item.
    pub(crate) fn has_first(&self, item: ItemId) -> bool {
        self.lock().first.get(&item).is_some_and(|first| !first.is_ineligible)
    }

    /// Returns whether a `flip run` is there for the commands of an item. Two would start them
    /// twice.
    pub(crate) fn has_first_runner(&self, item: ItemId) -> bool {
        self.lock().first_runners(item).next().is_some()
    }

    /// Does what comes before a hook, and returns the lifetime that the address may have by then.
    pub(crate) fn before_hook(
        &self,
        item: ItemId,
        call: &HookCall,
    ) -> impl Future<Output = Result<Lifetime, String>> + Send + use<> {
        let (given, needs) = (call.lifetime, call.action == HookAction::Alive && self.has_first(item));
        let ready = needs.then(|| self.start_first(item, call.timeout));
        async move {
            let Some(ready) = ready else { return Ok(given) };
            let until = ready.await?;
            let (Some(until), Some(_)) = (until, given.latest) else { return Ok(given) };
            let lifetime = if given.seconds == 0 { fenced_lifetime } else { lifetime };
            lifetime(until, clock::now()).ok_or_else(|| "the lease ends too soon".to_owned())
        }
    }

    /// Does what comes after a hook: whether commands have to stop then, and how.
    pub(crate) fn stop_after_hook(&self, item: ItemId, call: &HookCall) -> Option<PrerequisiteStop> {
        // Also those of a `first` that the config does not have any more.
        let runs = || self.lock().first_runners(item).any(|command| command.may_run);
        let needs = call.action == HookAction::Down && (self.has_first(item) || runs());
        needs.then(|| PrerequisiteStop {
            commands: self.clone(),
            item,
            is_immediate: call.reason == Reason::LeaseLost,
        })
    }

    /// Lets the commands of an item start. The future completes when its address may come, and says
    /// when its lease ends. Dropping it earlier stops them.
    fn start_first(
        &self,
        item: ItemId,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<Time>, String>> + Send + use<> {
        if let Some(first) = self.lock().first.get_mut(&item) {
            (first.is_started, first.start_error, first.stop_error) = (true, None, None);
        }
        let begun = PrerequisiteGuard { commands: self.clone(), item, is_ready: false };
        let mut changes = self.changed.subscribe();
        let ends = clock::now() + limit;
        async move {
            // As a whole: its end counts.
            let mut begun = begun;
            loop {
                if let Some(result) = begun.commands.lock().start_result(item) {
                    begun.is_ready = result.is_ok();
                    return result;
                }
                let now = clock::now();
                if let Some(why) = begun.commands.start_timeout_error(item, ends, limit, now) {
                    return Err(why);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(ends.since(now).min(RUNNER_RESTART_TIMEOUT / 5)) => {}
                }
            }
        }
    }

    /// Returns why the commands of an item are not ready in time.
    fn start_timeout_error(&self, item: ItemId, ends: Time, limit: Duration, now: Time) -> Option<String> {
        let mut known = self.lock();
        let starts = known.first_runners(item).find_map(|command| match &command.first_progress {
            Some(PrerequisiteProgress::Starts(what)) => Some(what.clone()),
            _ => None,
        });
        let is_there = known.first_runners(item).next().is_some();
        let first = known.first.get_mut(&item)?;
        let starts = starts.map(|what| {
            let (system, more) = (&first.system, 5 * limit.as_millis());
            format!(
                "`{what}` has not ended after {limit:?}; to give it more time, run `flip system set {system} \
                 timeout={more}`"
            )
        });
        first.record_runner_presence(is_there, now);
        (ends <= now || first.is_runner_overdue(now))
            .then(|| starts.unwrap_or_else(|| first.missing_runner_message()))
    }

    /// Stops the commands of an item, because its address has left. The future completes when
    /// nothing of them runs any more.
    fn stop_first(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        self.request_first_stop(item);
        self.wait_until_stopped(item, true)
    }

    /// Waits until nothing goes on that a `stop` should have stopped.
    ///
    /// # Errors
    /// If that takes longer than a service manager needs to start the next `flip run`.
    fn wait_until_clean(&self, item: ItemId) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let (commands, mut changes) = (self.clone(), self.changed.subscribe());
        let ends = clock::now() + RUNNER_RESTART_TIMEOUT;
        async move {
            loop {
                let stuck = commands.lock().first.get(&item).and_then(|first| first.stop_error.clone());
                let Some(why) = stuck else { return Ok(()) };
                let left = ends.since(clock::now());
                if left.is_zero() {
                    return Err(why);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(left) => {}
                }
            }
        }
    }

    fn request_first_stop(&self, item: ItemId) {
        let (mut known, now) = (self.lock(), clock::now());
        if let Some(first) = known.first.get_mut(&item) {
            first.is_started = false;
        }
        let seats = known.items.get_mut(&item).into_iter().flatten();
        for command in seats.filter(|command| command.first_progress.is_some() && command.may_run) {
            command.leaving_since.get_or_insert(now);
            let RegisteredCommand { lease_end: until, lease, .. } = *command;
            // The loop says it only in its next turn.
            command.update_status(LeaseStatus::Leaving(Deadline { until, lease }), false, now);
        }
    }

    /// Joins what is wrong with the links of an item with what is wrong here.
    pub(crate) fn merge_link_problem(&self, at: ItemRef, link: Option<String>) -> Option<String> {
        let mut known = self.lock();
        let Some(first) = known.first.values_mut().find(|first| first.item == at) else { return link };
        first.link_problem = link;
        let own = first.reported_problem.clone().flatten();
        first.link_problem.clone().or(own)
    }

    /// Returns the items for which this server has become fit or unfit, and why.
    pub(crate) fn take_problem_changes(
        &self,
        tenure: impl Fn(ItemId) -> LeaseStatus,
    ) -> Vec<(ItemRef, Option<String>)> {
        let mut known = self.lock();
        if known.first.is_empty() {
            return Vec::new();
        }
        let (now, mut changed) = (clock::now(), Vec::new());
        let ids: Vec<_> = known.first.keys().copied().collect();
        for id in ids {
            let is_there = known.first_runners(id).next().is_some();
            let Some(first) = known.first.get_mut(&id) else { continue };
            first.record_runner_presence(is_there, now);
            let trouble = first.problem(tenure(id), now);
            if first.reported_problem.as_ref() != Some(&trouble) {
                if let Some(why) = &trouble {
                    tracing::warn!(item = first.name, "cannot be held here: {why}");
                }
                first.reported_problem = Some(trouble.clone());
                changed.push((first.item, first.link_problem.clone().or(trouble)));
            }
        }
        changed
    }
}

impl PrerequisiteState {
    fn record_runner_presence(&mut self, is_there: bool, now: Time) {
        if is_there {
            (self.runner_absent_since, self.runner_lost) = (None, false);
        } else {
            self.runner_absent_since.get_or_insert(now);
        }
    }
}

/// The commands of an item have to stop when its address has left.
pub(crate) struct PrerequisiteStop {
    commands: CommandRegistry,
    item: ItemId,
    /// True if nothing may wait: the lease ends.
    is_immediate: bool,
}

impl PrerequisiteStop {
    /// Runs the hook that takes the address down, then stops the commands.
    pub(crate) async fn after(self, down: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let Self { commands, item, is_immediate: at_once } = self;
        if at_once {
            return tokio::join!(commands.stop_first(item), down).1;
        }
        down.await?;
        commands.stop_first(item).await;
        commands.wait_until_clean(item).await
    }
}

/// Stops the commands of an item unless they have become ready.
struct PrerequisiteGuard {
    commands: CommandRegistry,
    item: ItemId,
    is_ready: bool,
}

impl Drop for PrerequisiteGuard {
    fn drop(&mut self) {
        if !self.is_ready {
            self.commands.request_first_stop(self.item);
        }
    }
}

impl CommandHandle {
    /// Returns the commands of `first`, if this is for them.
    #[must_use]
    pub fn first(&self) -> Option<Arc<[StartStopCommands]>> {
        let known = self.commands.lock();
        known.first_runners(self.item).find(|command| command.id == self.id)?;
        Some(Arc::clone(&known.first.get(&self.item)?.commands))
    }

    /// Notes how far the commands of `first` are.
    pub fn report(&self, progress: PrerequisiteProgress) {
        let mut known = self.commands.lock();
        if let Some(first) = known.first.get_mut(&self.item) {
            match &progress {
                PrerequisiteProgress::Failed(why) => first.start_error = Some(first.with_journal_hint(why)),
                PrerequisiteProgress::Stuck(why) => first.stop_error = Some(first.with_journal_hint(why)),
                PrerequisiteProgress::Clean => first.stop_error = None,
                PrerequisiteProgress::Waits
                | PrerequisiteProgress::Starts(_)
                | PrerequisiteProgress::Ready => {}
            }
        }
        let mut seats = known.items.get_mut(&self.item).into_iter().flatten();
        if let Some(command) = seats.find(|command| command.id == self.id && command.first_progress.is_some())
            && !matches!(progress, PrerequisiteProgress::Stuck(_) | PrerequisiteProgress::Clean)
        {
            command.first_progress = Some(progress);
        }
        drop(known);
        self.commands.changed.send_replace(());
    }
}
