//! Carries out the requests of handles, between two inputs of the node.
//!
//! Each function here is the loop's half of a method of `Handle`, which sends it as a closure.

use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::MergeScope;
use flip_core::internal::{ChangeMode, ChangeOptions, CommandFailure, ItemAction};
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::{Command, Node};
use flip_runtime::driver::Driver;
use tokio::sync::oneshot;

use super::EventLoop;
use crate::flip::handle::RequestOrigin;
use crate::linux::clock;
use crate::run::{CommandHandle, CommandRegistration};

/// How old a status for a script may be. Many hooks may ask at once, and each new status costs the
/// loop time. The `SETTLE_DELAY` of plugins must be longer.
const STATUS_CACHE_TTL: Duration = Duration::from_millis(50);

impl EventLoop {
    /// Passes a command of an operator or a script to the node, which answers to `reply`.
    pub(in crate::flip) fn submit_command<E: From<CommandFailure> + Send + 'static>(
        &mut self,
        driver: &mut Driver,
        origin: RequestOrigin,
        command: Command,
        reply: oneshot::Sender<Result<String, E>>,
    ) {
        match origin {
            RequestOrigin::Operator => tracing::info!("asked to {command}"),
            RequestOrigin::Script => tracing::debug!("a script asks to {command}"),
        }

        // The command changes the status, and the next caller must see that.
        self.cached_status = None;
        driver.submit(command, reply);
    }

    pub(in crate::flip) fn submit_change(
        &mut self,
        driver: &mut Driver,
        command: Command,
        options: ChangeOptions,
        reply: oneshot::Sender<Result<String, CommandFailure>>,
    ) {
        match (options.mode, options.scope) {
            (ChangeMode::DryRun, _) => {}
            (_, MergeScope::Changes) => tracing::info!("asked to {command}"),
            (_, MergeScope::Everything) => {
                tracing::info!("asked to make the running config equal to the config file")
            }
        }

        self.cached_status = None;
        driver.submit_change(command, options, reply);
    }

    pub(in crate::flip) fn submit_item_command(
        &mut self,
        driver: &mut Driver,
        item: String,
        action: ItemAction,
        reply: oneshot::Sender<Result<String, CommandFailure>>,
    ) {
        self.cached_status = None;
        driver.submit_item_command(item, action, reply);
    }

    /// Numbers an event of the embedding program, shows it to that program, and adds it to the
    /// history.
    pub(in crate::flip) fn add_program_event(&mut self, mut record: Record) {
        record.seq = self.inbox.history.next_seq();
        record.wall_ms = clock::wall_millis();
        self.program.told(&record, clock::now());
        self.inbox.history.push(record);
    }

    /// Registers a process of `flip run` for an item.
    pub(in crate::flip) fn register_command(
        &mut self,
        node: &Node,
        item: &str,
        registration: CommandRegistration,
    ) -> Result<CommandHandle, String> {
        Ok(self.commands.register(node.find(item)?, registration))
    }

    /// Resets the TCP connections that `server` still serves for addresses that have moved away.
    pub(in crate::flip) fn reset_draining(&self, server: &str) {
        if let Some(server) = self.config.servers.iter().position(|known| known.id == server) {
            self.systems.reset_draining(server);
        }
    }

    pub(in crate::flip) fn encode_metrics(&self, node: &Node) -> String {
        let completions = self.hook_results.len() + self.query_results.len();
        self.metrics.encode(node, self.inbox.requests.len(), completions, clock::now())
    }

    /// Returns the node's status for a script, which may be a cached one.
    pub(in crate::flip) fn status_for_script(&mut self, node: &Node) -> Arc<Status> {
        let now = clock::now();
        if let Some((made_at, cached)) = &self.cached_status
            && now.since(*made_at) < STATUS_CACHE_TTL
        {
            return Arc::clone(cached);
        }

        let status = self.complete_status(node.status(now));
        self.cached_status = Some((now, Arc::clone(&status)));
        status
    }

    /// Adds to a status of the node what only the systems and the embedding program know.
    pub(in crate::flip) fn complete_status(&self, mut status: Status) -> Arc<Status> {
        status.fence = self.systems.fence();
        self.program.picture(&mut status);
        Arc::new(status)
    }
}
