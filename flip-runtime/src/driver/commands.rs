//! Passes commands, such as those of the command line, to the node, and their results back.
//!
//! A result may come much later, for example when a majority of the servers has stored an edit. So
//! the `Driver` keeps each caller under a request id, until the node's response names that id.

use std::fmt;

use flip_core::Command;
use flip_core::Input;
use flip_core::internal::{ChangeOptions, CommandFailure, FailureKind};
use tokio::sync::oneshot;

use super::Driver;

impl Driver {
    /// Queues a command for the node. Its result goes to `reply`.
    pub fn submit<E: From<CommandFailure> + Send + 'static>(
        &mut self,
        command: Command,
        reply: oneshot::Sender<Result<String, E>>,
    ) {
        let request = self.register_requester(reply);
        self.enqueue([Input::Command { request, command }]);
    }

    /// Like [`Driver::submit`], for a command with edits or a config file.
    pub fn submit_change<E: From<CommandFailure> + Send + 'static>(
        &mut self,
        command: Command,
        options: ChangeOptions,
        reply: oneshot::Sender<Result<String, E>>,
    ) {
        let request = self.register_requester(reply);
        self.enqueue([Input::Change { request, command, options }]);
    }

    /// Like [`Driver::submit`], for an operator's command for one item.
    pub fn submit_item_command(
        &mut self,
        item: String,
        action: flip_core::internal::ItemAction,
        reply: oneshot::Sender<Result<String, CommandFailure>>,
    ) {
        let request = self.register_requester(reply);
        self.enqueue([Input::ItemCommand { request, item, action }]);
    }

    /// Makes the node go on without the voters that are silent, and later passes the result to
    /// `reply`.
    pub fn force_quorum(&mut self, reply: oneshot::Sender<Result<String, CommandFailure>>) {
        let request = self.register_requester(reply);
        self.enqueue([Input::ForceQuorum { request }]);
    }

    /// Returns the id under which the node answers a caller.
    fn register_requester(&mut self, requester: impl Requester + 'static) -> u64 {
        // Callers that are gone get no answer.
        self.pending_commands.retain(|_, requester| !requester.is_gone());

        self.last_id += 1;
        self.pending_commands.insert(self.last_id, Box::new(requester));
        self.last_id
    }
}

/// The channel for the result of a command.
pub type CommandReply = oneshot::Sender<Result<String, CommandError>>;

/// The reason why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The node has ended: it left, was aborted, or could not continue.
    Ended,
    /// The node rejected it. One line for the operator gives the reason and the remedy.
    Refused(String),
    /// It is in effect and on this server's disk, but did not reach the disks of a majority in
    /// time. The text says how many servers have it; replication continues.
    Late(String),
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended => f.write_str("the daemon is shutting down"),
            Self::Refused(why) | Self::Late(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for CommandError {}

impl From<CommandFailure> for CommandError {
    fn from(failure: CommandFailure) -> Self {
        match failure.kind {
            FailureKind::Late | FailureKind::Unserved => Self::Late(failure.message),
            FailureKind::Refused
            | FailureKind::CatalogIncomplete
            | FailureKind::VotersBusy
            | FailureKind::SeedsMayRun
            | FailureKind::Overwritten => Self::Refused(failure.message),
        }
    }
}

/// A caller that waits for the result of a command, whatever type it wants for a failure.
pub(super) trait Requester: Send + Sync {
    fn is_gone(&self) -> bool;
    fn respond(self: Box<Self>, result: Result<String, CommandFailure>);
}

impl<E: From<CommandFailure> + Send> Requester for oneshot::Sender<Result<String, E>> {
    fn is_gone(&self) -> bool {
        self.is_closed()
    }

    fn respond(self: Box<Self>, result: Result<String, CommandFailure>) {
        // The caller may be gone.
        let _ = self.send(result.map_err(E::from));
    }
}
