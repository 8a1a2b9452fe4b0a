//! The methods of a `Handle` by which the embedding program, such as flip's daemon, adds its own
//! features to a node.
//!
//! `RequestOrigin::Script` also stands for the program's own reports. Unlike the commands of an
//! operator, these are logged only at debug level.

use flip_core::Command;
use flip_core::Input;
use flip_core::record::Record;
use flip_runtime::driver::CommandError;

use super::{Handle, RequestOrigin};
use crate::flip::ProgramRequest;
use crate::run::{CommandHandle, CommandRegistration};

#[doc(hidden)]
impl Handle {
    /// Adds an event of the embedding program to the node's history, with the next sequence number.
    pub async fn report(&self, record: Record) {
        // A node that has ended reports nothing.
        self.send(move |event_loop, _| event_loop.add_program_event(record)).await;
    }

    /// Emits the event that scripts were reloaded, with the result, and returns that result.
    ///
    /// # Errors
    /// The result's own error, or that the node has ended.
    pub async fn reloaded(&self, result: Result<String, String>) -> Result<String, CommandError> {
        self.command_from(RequestOrigin::Script, Command::Reloaded { result }).await
    }

    /// Emits an audit event: who asked the embedding program for which change, from where, and with
    /// what result.
    pub async fn emit_audit_event(
        &self,
        by: String,
        from: String,
        what: String,
        result: Result<String, String>,
    ) {
        // A node that has ended reports nothing.
        let _ = self.command_from(RequestOrigin::Script, Command::Asked { by, from, what, result }).await;
    }

    /// Answers a request that [`Program::asked`](crate::flip::Program::asked) received.
    pub async fn answer(&self, request: &ProgramRequest, text: String) {
        let id = request.id;
        // Without a node, nobody waits for the answer.
        self.send(move |_, driver| driver.enqueue([Input::QueryAnswered { id, text }])).await;
    }

    /// Registers a command that is to run only while this server holds an item, named as in
    /// [`Handle::why`]. The returned handle reports when it may run.
    ///
    /// # Errors
    /// As [`Handle::why`].
    pub async fn register_command(
        &self,
        item: &str,
        registration: CommandRegistration,
    ) -> Result<CommandHandle, CommandError> {
        let item = item.to_owned();
        let response = self
            .request(move |event_loop, driver| event_loop.register_command(&driver.node, &item, registration))
            .await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }
}
