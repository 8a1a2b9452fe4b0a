//! The methods of a `Handle` that change the cluster, as an operator does.
//!
//! Most of them build a `Command` and pass it to `Handle::command`. The node answers with a line
//! for the operator once it has carried the command out, or has refused it.

use flip_core::Command;
use flip_core::Input;
use flip_core::catalog::{Edit, MergeScope};
use flip_core::internal::{ChangeOptions, CommandFailure, ItemAction};
use flip_runtime::driver::CommandError;
use serde_json::Value;
use tokio::sync::oneshot;

use super::{Handle, RequestOrigin};

impl Handle {
    /// Carries out a command, and returns a description of the result.
    ///
    /// # Errors
    /// When the node rejects it, or the node has ended.
    #[doc(hidden)]
    pub async fn command(&self, command: Command) -> Result<String, CommandError> {
        self.command_from(RequestOrigin::Operator, command).await
    }

    pub(in crate::flip) async fn command_from(
        &self,
        origin: RequestOrigin,
        command: Command,
    ) -> Result<String, CommandError> {
        let result = self.submit_from(origin, command).await.ok_or(CommandError::Ended)?;
        result.map_err(CommandError::from)
    }

    /// Like [`Handle::command`], with the kind of a failure; `None` if the node has ended.
    #[doc(hidden)]
    pub async fn submit(&self, command: Command) -> Option<Result<String, CommandFailure>> {
        self.submit_from(RequestOrigin::Operator, command).await
    }

    async fn submit_from(
        &self,
        origin: RequestOrigin,
        command: Command,
    ) -> Option<Result<String, CommandFailure>> {
        let (reply, response) = oneshot::channel();
        self.send(move |event_loop, driver| event_loop.submit_command(driver, origin, command, reply)).await;
        response.await.ok()
    }

    /// Like [`Handle::submit`], for a command with edits or a config file.
    #[doc(hidden)]
    pub async fn change(
        &self,
        command: Command,
        options: ChangeOptions,
    ) -> Option<Result<String, CommandFailure>> {
        let (reply, response) = oneshot::channel();
        self.send(move |event_loop, driver| event_loop.submit_change(driver, command, options, reply)).await;
        response.await.ok()
    }

    /// Like [`Handle::submit`], for a command for one item.
    #[doc(hidden)]
    pub async fn item_command(
        &self,
        item: &str,
        action: ItemAction,
    ) -> Option<Result<String, CommandFailure>> {
        let (reply, response) = oneshot::channel();
        let item = item.to_owned();
        self.send(move |event_loop, driver| event_loop.submit_item_command(driver, item, action, reply))
            .await;
        response.await.ok()
    }

    /// Like [`Handle::command`], for a command that carries a config file. The running config is
    /// made equal to that file.
    #[doc(hidden)]
    pub async fn replace_config(&self, command: Command) -> Result<String, CommandError> {
        let options = ChangeOptions { scope: MergeScope::Everything, ..ChangeOptions::default() };
        Ok(self.change(command, options).await.ok_or(CommandError::Ended)??)
    }

    /// Lets the forced command that follows go without the seeds that do not answer.
    #[doc(hidden)]
    pub async fn vouch_for_seeds(&self) {
        tracing::info!("asked to force the quorum without the seeds");
        self.send(|_, driver| driver.enqueue([Input::VouchForSeeds])).await;
    }

    /// Says that another config file waits for the answer to a reload.
    #[doc(hidden)]
    pub async fn file_queued(&self) {
        self.send(|_, driver| driver.enqueue([Input::FileQueued])).await;
    }

    /// Moves all items away from a server, in planned moves, until [`Handle::undrain`].
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn drain(&self, server: &str) -> Result<String, CommandError> {
        self.command(Command::Drain { server: server.to_owned() }).await
    }

    /// Allows a server to have items again.
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn undrain(&self, server: &str) -> Result<String, CommandError> {
        self.command(Command::Undrain { server: server.to_owned() }).await
    }

    /// Retries an item's failed hooks on this node at once, because the cause is fixed.
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn retry(&self, item: &str) -> Result<String, CommandError> {
        self.command(Command::Retry { item: item.to_owned() }).await
    }

    /// Announces an item that is here to the neighbours again, or all of them.
    ///
    /// # Errors
    /// As [`Handle::command`].
    #[doc(hidden)]
    pub async fn announce(&self, item: Option<&str>) -> Result<String, CommandError> {
        self.command(Command::Announce { item: item.map(str::to_owned) }).await
    }

    /// Adds an item to a system of the running cluster. `item` is what `data` in the config would
    /// have: a name, an address, or an object. All nodes must have been built with
    /// [`Builder::editable`] or [`Builder::catalog`].
    ///
    /// [`Builder::editable`]: crate::flip::Builder::editable
    /// [`Builder::catalog`]: crate::flip::Builder::catalog
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance if the item exists already.
    pub async fn add_item(&self, system: &str, item: impl Into<Value>) -> Result<String, CommandError> {
        let edit = Edit::SetItem { system: system.to_owned(), value: item.into(), new: true };
        self.edit_catalog(edit).await
    }

    /// Removes an item from the running cluster, as [`Handle::add_item`] adds one.
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance if there is no such item.
    pub async fn remove_item(&self, system: &str, item: &str) -> Result<String, CommandError> {
        let edit = Edit::RemoveItem { system: system.to_owned(), item: item.to_owned() };
        self.edit_catalog(edit).await
    }

    /// Removes this server from the cluster. It then hands over its items and its vote, and stops
    /// as after [`Handle::leave`].
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance without a quorum.
    #[doc(hidden)]
    pub async fn leave_for_good(&self) -> Result<String, CommandError> {
        let edit = Edit::RemoveServer { id: self.config().my().id.clone() };
        self.edit_catalog(edit).await
    }

    /// Resets the connections that a server is still draining for items that have moved. Returns
    /// `None` if the node has ended.
    #[doc(hidden)]
    pub async fn end_older_connections(&self, server: &str) -> Option<()> {
        let server = server.to_owned();
        self.request(move |event_loop, _| event_loop.reset_draining(&server)).await
    }

    /// Submits one edit of the catalog.
    async fn edit_catalog(&self, edit: Edit) -> Result<String, CommandError> {
        let force = false;
        self.command(Command::from_edits(vec![edit], force)).await
    }
}
