//! Runs each hook that the node asks for in a task of its own, and passes its result to the node.
//!
//! Two kinds of `flip run` processes add steps to a hook. *Commands* use the item, so they stop
//! before it goes. Prerequisites provide the service behind the item, so they start before it comes
//! and stop after it has gone:
//!
//! ```text
//! alive:  start the prerequisites -> the system's `alive`
//! down:   stop the commands -> the system's `down` -> stop the prerequisites
//! ```

use std::time::Duration;

use flip_core::Input;
use flip_core::config::ReleaseMechanism;
use flip_core::event::Reason;
use flip_core::id::{ItemId, ItemRef};
use flip_core::{HookAction, HookCall, Node, PostCall};
use flip_runtime::driver::Driver;
use flip_runtime::internal::catch_async_panic;
use tokio::sync::oneshot;

use super::EventLoop;
use crate::flip::daemon_only;
use crate::linux::clock;
use crate::system::HookFuture;
use crate::system::delay;
use crate::system::guest::panic_error;
use crate::system::token::with_token;

/// How many hook results are handled in one turn. A turn costs system calls, and hooks often finish
/// together.
const MAX_HOOK_RESULTS_PER_TURN: usize = 64;

/// `Err` carries one line for the operator.
type HookResult = Result<(), String>;

/// The result of a hook, sent from its task to the loop.
pub struct HookCompletion {
    hook: u64,
    result: HookResult,
    /// The time after which a script wants its next call: of `alive` again after an error
    /// (`flip.later`), or of `observe` after a success.
    delay: Option<Duration>,
}

pub(super) struct RunningHook {
    cancel: oneshot::Sender<()>,
    pub(super) timeout: Duration,
}

impl EventLoop {
    /// Starts a hook, which for `down` waits for the item's commands.
    pub(super) fn run_hook(&mut self, node: &Node, call: HookCall) {
        let hook = call.id;
        let is_lease_lost = call.reason == Reason::LeaseLost;
        let system = &self.config.systems[call.item.system];
        let item = system.items[call.item.item].id;
        self.metrics.hook_started(hook, &system.name, Some(call.action), clock::now());

        let (cancel, cancelled) = oneshot::channel();
        self.running_hooks.insert(hook, RunningHook { cancel, timeout: call.timeout });

        // This tells the `flip run` processes at once to stop. The future only waits for that.
        let commands_stopped = match call.action {
            HookAction::Down => Some(self.commands.stop_commands(item)),
            HookAction::Alive | HookAction::Announce => None,
        };

        let token = self.issue_hook_token(node, item, system.release);
        // As a last resort, an item is also given to a server that is unfit for it.
        let refusal = self.refusal(call.item).filter(|_| call.action == HookAction::Alive);
        let system_hook: HookFuture = match refusal {
            Some(why) => Box::pin(std::future::ready(Err(why))),
            // The system of a program is not open here, so there is nothing to take down.
            None if system.is_embedded() => Box::pin(std::future::ready(Ok(()))),
            None => Box::pin(with_token(token, self.systems.run(call.clone()))),
        };
        let steps = HookSteps {
            commands_stopped,
            system_hook: self.program.wrap_hook(node, &call, system_hook),
            is_lease_lost,
        };
        self.spawn_hook(hook, run_unless_cancelled(steps.run(), cancelled));
    }

    /// Returns why no hook of this process can bring an item up.
    fn refusal(&self, at: ItemRef) -> Option<String> {
        let system = &self.config.systems[at.system];
        if system.is_embedded() {
            return Some("no program on this server has a handler for it".to_owned());
        }

        let unsupported = system.items[at.item].unsupported_key().map(str::to_owned);
        unsupported.or_else(|| daemon_only::need_of(system).filter(|_| !self.program.is_daemon()))
    }

    /// Returns the fencing token for a hook.
    ///
    /// The hooks of addresses and of `flip run` cannot use a token, and get none. Issuing one would
    /// fix it for this lease, whereas until then a command that has survived a restart of the
    /// daemon may keep its old token.
    fn issue_hook_token(&self, node: &Node, item: ItemId, release: ReleaseMechanism) -> Option<u64> {
        let token = node.fencing_token(item)?;
        (release == ReleaseMechanism::Hook).then(|| self.commands.issue_token(item, token, None))
    }

    /// Starts a system's `post` hook, which runs once after a batch of moves.
    pub(super) fn start_post_hook(&mut self, call: PostCall) {
        let system = &self.config.systems[call.system].name;
        self.metrics.hook_started(call.id, system, None, clock::now());
        self.spawn_hook(call.id, self.systems.post(call));
    }

    pub(super) fn cancel_hook(&mut self, hook: u64) {
        if let Some(RunningHook { cancel, .. }) = self.running_hooks.remove(&hook) {
            // The hook may have finished just now.
            let _ = cancel.send(());
        }
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = HookResult> + Send + 'static) {
        let results = self.hook_sender.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = results.closed() => {}
                (result, delay) = delay::collect(catch_async_panic(run)) => {
                    // The node would wait for ever for the result of a task that has panicked.
                    let result = result.unwrap_or_else(|message| Err(panic_error(&message)));
                    // The loop may have ended just now.
                    let _ = results.send(HookCompletion { hook, result, delay });
                }
            }
        });
    }

    /// Passes the result of a hook to the node, and those of others that have ended too.
    pub(super) fn handle_hook_results(&mut self, driver: &mut Driver, first: HookCompletion) {
        let others = std::iter::from_fn(|| self.hook_results.try_recv().ok());
        let completions: Vec<_> =
            std::iter::once(first).chain(others).take(MAX_HOOK_RESULTS_PER_TURN).collect();

        let mut results = Vec::new();
        for HookCompletion { hook, result, delay } in completions {
            self.running_hooks.remove(&hook);
            // A hook that asks for another call has not failed.
            let is_ok = result.is_ok() || delay.is_some();
            self.metrics.hook_ended(hook, is_ok, clock::now());
            results.extend(delay.map(|delay| Input::HookDelay { hook, delay }));
            results.push(Input::HookDone { hook, result });
        }

        // The hooks may have queued messages on the bus. They are sent before the results are
        // handled, because the node may stop after that.
        self.flush_bus(driver);
        driver.enqueue(results);
    }
}

/// The steps of one hook, in the order in which they run.
struct HookSteps<C, H> {
    /// For `down`: completes when no command of the item can run any more.
    commands_stopped: Option<C>,
    /// The call of the system.
    system_hook: H,
    /// True if the item goes down because this server's lease on it is running out.
    is_lease_lost: bool,
}

impl<C: Future<Output = ()>, H: Future<Output = HookResult>> HookSteps<C, H> {
    async fn run(self) -> HookResult {
        match self.commands_stopped {
            None => self.system_hook.await,
            // There is no time to wait for the commands, so `down` runs while they stop. They are
            // killed when the lease expires.
            Some(commands_stopped) if self.is_lease_lost => {
                let ((), result) = tokio::join!(commands_stopped, self.system_hook);
                result
            }
            Some(commands_stopped) => {
                commands_stopped.await;
                self.system_hook.await
            }
        }
    }
}

/// Runs a hook until it completes or `cancel_hook` is called, which drops the hook's future.
async fn run_unless_cancelled(
    hook: impl Future<Output = HookResult>,
    cancelled: oneshot::Receiver<()>,
) -> HookResult {
    tokio::select! {
        biased;
        result = hook => result,
        _ = cancelled => Err("hook cancelled: the item's lease is expiring".to_owned()),
    }
}
