//! Runs each hook that the node asks for in a task of its own, and passes its result to the node.
//!
//! An item may have commands of `flip run`, whose steps are part of the same task. Ordinary
//! commands use the item, so they stop before it goes. The commands under the item's key `first`
//! provide the service behind an address, so they start before it comes and stop after it has gone:
//!
//! ```text
//! alive:  start the `first` commands -> the system's `alive`
//! down:   stop the ordinary commands -> the system's `down` -> stop the `first` commands
//! ```

use std::time::Duration;

use flip_core::config::ReleaseMechanism;
use flip_core::event::Reason;
use flip_core::internal::NodeInput;
use flip_core::{HookAction, HookCall, Node, PostCall};
use flip_runtime::driver::Driver;
use tokio::sync::oneshot;

use super::EventLoop;
use crate::linux::clock;
use crate::system::delay;
use crate::system::token::with_token;

/// How many hook results are handled in one turn. A turn costs system calls, and hooks often finish
/// together.
const MAX_HOOK_RESULTS_PER_TURN: usize = 64;

/// The result of a hook, sent from its task to the loop.
pub(in crate::flip) struct HookCompletion {
    hook: u64,
    result: Result<(), String>,
    /// The time after which a script wants its next call: of `alive` again after an error
    /// (`flip.later`), or of `observe` after a success.
    delay: Option<Duration>,
}

impl EventLoop {
    /// Starts a hook, together with the steps that the item's commands need before and after it.
    pub(super) fn start_hook(&mut self, node: &Node, call: HookCall) {
        let hook = call.id;
        let system = &self.config.systems[call.item.system];
        let item = system.items[call.item.item].id;
        let is_lease_lost = call.reason == Reason::LeaseLost;
        self.metrics.hook_started(hook, &system.name, Some(call.action), clock::now());

        let (cancel, cancelled) = oneshot::channel::<()>();
        self.running_hooks.insert(hook, cancel);

        let commands_stopped = match call.action {
            HookAction::Down => Some(self.commands.stop_commands(item)),
            HookAction::Alive | HookAction::Announce => None,
        };
        let start_first = self.commands.before_hook(item, &call);
        let stop_first = self.commands.stop_after_hook(item, &call);

        // Only hooks that can use a fencing token get one; those of addresses and of `flip run`
        // cannot. Issuing the token fixes it for this lease. While none is issued, a command that
        // has survived a restart of the daemon may keep its old token.
        let token = match node.fencing_token(item) {
            Some(token) if system.release == ReleaseMechanism::Hook => {
                Some(self.commands.issue_token(item, token, None))
            }
            _ => None,
        };

        let system_hook = with_token(token, self.systems.run_after(call, start_first));
        let hook_and_stop = async move {
            match stop_first {
                Some(stop) => stop.after(system_hook).await,
                None => system_hook.await,
            }
        };
        let all_steps = async move {
            let Some(commands_stopped) = commands_stopped else { return hook_and_stop.await };
            if is_lease_lost {
                // The lease is running out, so `down` does not wait for the commands to stop. They
                // are killed when the lease expires.
                let (_, result) = tokio::join!(commands_stopped, hook_and_stop);
                return result;
            }

            commands_stopped.await;
            hook_and_stop.await
        };

        self.spawn_hook(hook, async move {
            tokio::select! {
                biased;
                result = all_steps => result,
                // Dropping the hook's future cancels it.
                _ = cancelled => Err("hook cancelled: the item's lease is expiring".to_owned()),
            }
        });
    }

    pub(super) fn start_post_hook(&mut self, call: PostCall) {
        let system = &self.config.systems[call.system].name;
        self.metrics.hook_started(call.id, system, None, clock::now());
        self.spawn_hook(call.id, self.systems.post(call));
    }

    pub(super) fn cancel_hook(&mut self, hook: u64) {
        if let Some(cancel) = self.running_hooks.remove(&hook) {
            // The hook may have finished just now.
            let _ = cancel.send(());
        }
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = Result<(), String>> + Send + 'static) {
        let results = self.hook_sender.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = results.closed() => {}
                (result, delay) = delay::collect(run) => {
                    // The loop may have ended just now.
                    let _ = results.send(HookCompletion { hook, result, delay });
                }
            }
        });
    }

    /// Passes the result of a hook to the node, and those of others that have ended too.
    pub(super) fn handle_hook_results(&mut self, driver: &mut Driver, first: HookCompletion) {
        self.handle_hook_result(driver, first);
        for _ in 1..MAX_HOOK_RESULTS_PER_TURN {
            let Ok(completion) = self.hook_results.try_recv() else { break };
            self.handle_hook_result(driver, completion);
        }
    }

    fn handle_hook_result(&mut self, driver: &mut Driver, completion: HookCompletion) {
        let HookCompletion { hook, result, delay } = completion;
        self.running_hooks.remove(&hook);

        // The hook's bus messages are sent before its result is handled, because the node may stop
        // after that.
        self.flush_bus(driver);

        // A hook that asks for another call has not failed.
        let is_ok = result.is_ok() || delay.is_some();
        self.metrics.hook_ended(hook, is_ok, clock::now());
        driver.deliver(self, NodeInput::HookDone { hook, result, delay });
    }
}
