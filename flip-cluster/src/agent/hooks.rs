//! Translates between the node's hooks and the program's handlers.
//!
//! The node brings an item up by the hook `alive`, takes it down by the hook `down`, and waits for
//! the result of each. The program has one *handler* instead: a task that runs for as long as it
//! holds the item's lease. A *warm-up* is the optional time until the handler calls `Lease::ready`.
//!
//! | the node | the handler |
//! | --- | --- |
//! | `alive` begins | it starts |
//! | `alive` succeeds | at once, or when it is ready after its warm-up |
//! | `down` begins | its lease is revoked |
//! | `down` succeeds | it has ended, in whatever way |

use std::sync::Arc;
use std::time::Duration;

use flip_core::Input;
use flip_core::config::{Config, IsolationPolicy};
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::is_shard_of;
use flip_core::{HookAction, HookCall, Node, Time};
use flip_runtime::clock;
use flip_runtime::driver::Driver;

use super::Agent;
use super::loads::Turn;
use super::task::HandlerTask;
use crate::error::{Error, ErrorKind, ErrorSource, HandlerError};
use crate::lease::{Grant, HandlerEvent, HandlerReport};

/// How many releases, and how many reports of handlers, are taken in one turn.
const MAX_RESULTS_PER_TURN: usize = 256;

/// The state of a hook right after the node has called it.
pub(super) enum HookProgress {
    Done(Result<(), String>),
    /// The result comes later, when the handler is ready or has ended.
    Pending,
}

/// The news that the revoked handler of an item has ended, which completes the `down` hook `hook`.
pub(crate) struct Release {
    item: ItemId,
    hook: u64,
    result: Result<(), HandlerError>,
    system: String,
}

impl Agent {
    /// Starts or revokes a handler.
    pub(super) fn run_hook(&mut self, node: &Node, config: &Config, call: &HookCall) -> HookProgress {
        let item = item_id(config, call.item);
        match call.action {
            // Another tool has the items of a trial.
            HookAction::Alive if config.systems[call.item.system].trial => HookProgress::Done(Ok(())),
            HookAction::Alive => {
                // The handler may exist already: after a failure during its warm-up, it restarts by
                // itself, and the node calls `alive` again.
                if self.handlers.get_mut(item).is_none()
                    && let Err(why) = self.start_handler(node, config, call.item)
                {
                    return HookProgress::Done(Err(why));
                }
                self.warm_ups.attach_hook(item, call.id)
            }
            HookAction::Down => self.revoke_handler(config, call, item),
            HookAction::Announce => HookProgress::Done(Ok(())),
        }
    }

    fn start_handler(&mut self, node: &Node, config: &Config, at: ItemRef) -> Result<(), String> {
        let system = &config.systems[at.system];
        let entry = &system.items[at.item];
        let (item, name) = (entry.id, &entry.name);

        let declared =
            self.systems.get_mut(&system.name).ok_or("this process has not declared the system")?;
        let handler = declared.handler.clone().ok_or("this process only observes the system")?;
        if let Some(conflict) = declared.conflict(system) {
            return Err(conflict);
        }
        if declared.shard_count.is_some_and(|count| !is_shard_of(name, count)) {
            return Err("it is left from a declaration with more shards".into());
        }

        let token = match entry.policy.isolated {
            IsolationPolicy::Drop => {
                node.fencing_token(item).ok_or("this process has no fencing token for it")?
            }
            IsolationPolicy::Keep | IsolationPolicy::Take => Grant::NO_TOKEN,
        };
        let settings = declared.settings_of(system, entry);
        let mut grant = self.handlers.new_grant(node, item, token, settings, Arc::clone(&self.env));

        let of_config = system.hooks.timeout.filter(|_| declared.limits.has_default_warm_up);
        if let Some(limit) = of_config.or(declared.limits.warm_up) {
            grant.require_warm_up();
            self.warm_ups.insert(item, limit);
            if !declared.limits.queues_loads {
                self.warm_ups.start_clock(item, self.env.now());
            }
        }

        let task =
            HandlerTask::spawn(&self.runtime, &self.pause, handler, &declared.view, name.clone(), grant);
        self.handlers.insert(item, task);
        Ok(())
    }

    /// Revokes the lease of a handler. The `down` hook ends when the handler has.
    fn revoke_handler(&mut self, config: &Config, call: &HookCall, item: ItemId) -> HookProgress {
        self.warm_ups.finish(item);
        // The handler gets its grace period unless the lease is over, or the runtime is blocked and
        // could not run the handler anyway.
        let may_finish = call.reason != Reason::LeaseLost && !self.is_runtime_blocked();
        let Some(task) = self.handlers.get_mut(item) else { return HookProgress::Done(Ok(())) };

        let system = config.systems[call.item.system].name.clone();
        let grace = self.systems.get(&system).and_then(|declared| declared.limits.grace);
        let ended = task.revoke(may_finish.then_some(grace.unwrap_or(call.timeout)));

        let hook = call.id;
        self.releases.spawn(async move { Release { item, hook, result: ended.await, system } });
        HookProgress::Pending
    }

    /// Completes the `down` hook of a handler that has ended, and those of others that have ended
    /// too. A turn of the event loop for each would keep a node with many items busy.
    pub(super) fn finish_releases(&mut self, driver: &mut Driver, first: Release) {
        let others = std::iter::from_fn(|| self.releases.try_join_next()).flatten();
        let releases: Vec<_> = std::iter::once(first).chain(others).take(MAX_RESULTS_PER_TURN).collect();

        let mut unfinished = UnfinishedHandlers::default();
        let mut hook_results = Vec::new();
        for Release { item, hook, result, system } in releases {
            if let Err(error) = result {
                let name = full_name(&driver.node, item);
                unfinished.add(&name, &error);
                // The local summary is only logged. The others are returned by `leave` and `stop`.
                if let Some(declared) = self.systems.get_mut(&system).filter(|it| it.limits.must_finish) {
                    if driver.node.is_leaving() {
                        self.unfinished.add(&name, &error);
                    }
                    if !declared.stop_replies.is_empty() {
                        declared.unfinished.add(&name, &error);
                    }
                }
            }

            self.handlers.remove(item);
            // The hook succeeds even if the handler has failed, because the handler is gone either
            // way. A failed `down` hook would keep the item from all other members.
            hook_results.push(hook_done(hook, Ok(())));
        }
        driver.deliver_batch(self, hook_results);

        if let Some(error) = unfinished.into_error() {
            tracing::error!("{error}");
        }
    }

    /// Passes what a handler has reported to the node, and other reports that wait.
    pub(super) fn handle_reports(&mut self, driver: &mut Driver, first: HandlerReport) {
        let others = std::iter::from_fn(|| self.handlers.try_next_report());
        let reports: Vec<_> = std::iter::once(first).chain(others).take(MAX_RESULTS_PER_TURN).collect();

        for HandlerReport { item, serial, event } in reports {
            // The program may have kept a lease that is over.
            let is_current = self.handlers.get_mut(item).is_some_and(|task| task.grant().is_current(serial));
            if !is_current {
                continue;
            }

            match event {
                HandlerEvent::WantsToLoad(reply) => self.loads.push(item, reply),
                HandlerEvent::Ready => self.end_warm_up(driver, item),
                HandlerEvent::Failed(error) => self.report_failure(driver, item, &error),
                HandlerEvent::Resigned => {
                    // The node takes no step for an item while its `alive` hook runs.
                    self.end_warm_up(driver, item);
                    self.resigned.insert(item);
                    driver.deliver(self, Input::Resigned { item });
                }
            }
        }
    }

    fn end_warm_up(&mut self, driver: &mut Driver, item: ItemId) {
        if let Some(hook) = self.warm_ups.finish(item) {
            driver.deliver(self, hook_done(hook, Ok(())));
        }
    }

    /// Completes the `alive` hooks of the handlers that are still warming up, in one system or in
    /// all. The node takes no step for an item while its hook runs, so it could not revoke them.
    pub(super) fn end_warm_ups(&mut self, driver: &mut Driver, system: Option<&str>) {
        let node = &driver.node;
        let system_of = |item: ItemId| Some(node.config().systems[node.item_ref(item)?.system].name.as_str());
        let mut items = self.warm_ups.items();
        items.retain(|item| system.is_none() || system_of(*item) == system);

        let hooks = items.into_iter().filter_map(|item| self.warm_ups.finish(item));
        let results = hooks.map(|hook| hook_done(hook, Ok(()))).collect();
        driver.deliver_batch(self, results);
    }

    /// Lets waiting loads begin. Returns when to call it again.
    pub(super) fn start_loads(&mut self, now: Time) -> Option<Time> {
        if self.loads.is_empty() {
            return None;
        }

        let cpu_time = if self.env.has_virtual_clock() { Duration::ZERO } else { clock::thread_cpu_time() };
        for item in self.loads.start_loads(Turn { at: now, cpu_time }) {
            self.warm_ups.start_clock(item, now);
        }
        self.loads.next_turn()
    }

    /// Fails the warm-ups whose time is over. Returns when to call it again.
    pub(super) fn expire_warm_ups(&mut self, driver: &mut Driver, now: Time) -> Option<Time> {
        for (item, limit) in self.warm_ups.take_expired(now) {
            self.report_failure(driver, item, &HandlerError::WarmUpExceeded(limit));
        }
        self.warm_ups.next_deadline()
    }

    fn report_failure(&mut self, driver: &mut Driver, item: ItemId, error: &HandlerError) {
        let text = format!("the handler of {} {error}", full_name(&driver.node, item));
        if let Some(at) = driver.node.item_ref(item) {
            let system = &driver.node.config().systems[at.system];
            let (name, now) = (&system.items[at.item].name, self.env.now());
            self.log.handler_failed(&system.name, name, &error.to_string(), now);
            self.metrics.count_failure(&system.name);

            if let Some(declared) = self.systems.get(&system.name) {
                let error = Error::new(ErrorKind::HandlerFailed, text).caused_by(error.source());
                self.failures.insert(item, &declared.view, name, error, now);
            }
        } else {
            // A removed item does not run again, so this line needs no limit.
            tracing::warn!("{text}");
        }

        let why = format!("the handler {error}");
        // During a warm-up, the `alive` hook still waits and takes the failure. Later there is no
        // hook, and the node counts the failures by themselves.
        let input = match self.warm_ups.detach_hook(item) {
            Some(hook) => hook_done(hook, Err(why)),
            None => Input::TaskFailed { item, why },
        };
        driver.deliver(self, input);
    }

    /// Keeps track of the items that the node has given up because their handlers failed.
    pub(super) fn note_failing(&mut self, config: &Config, event: &Event) {
        let Event::Item { item: at, from, to, reason } = event else { return };
        if !config.systems[at.system].is_embedded() {
            return;
        }

        let item = item_id(config, *at);
        if *from == ItemState::Failing {
            self.failing.remove(&item);
        } else if *from == ItemState::Releasing {
            // The node also puts an item into `Failing` when its handler has resigned, but that is
            // no failure for the member's health.
            let has_resigned = self.resigned.remove(&item);
            if *to == ItemState::Failing && *reason == Reason::HookFailed && !has_resigned {
                self.failing.insert(item);
            }
        }
    }
}

/// A summary of the revoked handlers that have failed, or were dropped before they returned.
#[derive(Default)]
pub(super) struct UnfinishedHandlers {
    count: usize,
    /// Names the first one, and says why.
    example: Option<String>,
    source: Option<ErrorSource>,
}

impl UnfinishedHandlers {
    fn add(&mut self, item: &str, error: &HandlerError) {
        self.count += 1;
        if self.example.is_none() {
            self.example = Some(format!("the handler of {item} {error}"));
            self.source = error.source();
        }
    }

    pub(super) fn into_error(self) -> Option<Error> {
        let text = match (self.example?, self.count) {
            (example, 1) => example,
            (example, count) => format!("{count} handlers have not finished; {example}"),
        };
        Some(Error::new(ErrorKind::Unfinished, text).caused_by(self.source))
    }
}

pub(super) const fn hook_done(hook: u64, result: Result<(), String>) -> Input<'static> {
    Input::HookDone { hook, result }
}

pub(super) fn item_id(config: &Config, at: ItemRef) -> ItemId {
    config.systems[at.system].items[at.item].id
}

/// Returns the name of an item with that of its system.
fn full_name(node: &Node, item: ItemId) -> String {
    let Some(at) = node.item_ref(item) else { return "a removed item".to_owned() };
    let system = &node.config().systems[at.system];
    format!("{}/{}", system.name, system.items[at.item].name)
}
