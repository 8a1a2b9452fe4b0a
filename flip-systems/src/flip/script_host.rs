//! Connects a node's scripts to its event loop: [`Handle`] implements their [`Host`].

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flip_core::status::Status;
use flip_core::{Command, Node};

use super::CommandError;
use super::handle::{Handle, RequestOrigin};
use crate::linux::clock;
use crate::lua::Host;
use crate::lua::host::HostFuture;

impl Handle {
    /// Wraps a request of a script. Before the loop runs, the request fails instead of waiting,
    /// because the start of the loop itself waits for the scripts' `observe`.
    fn script_request<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, CommandError>> + Send + 'static,
    ) -> HostFuture<T> {
        if !self.is_running.load(Ordering::Acquire) {
            let why = "the daemon is still starting; in `observe` and `preflight`, call this with pcall";
            return Box::pin(std::future::ready(Err(why.to_owned())));
        }
        Box::pin(async move { request.await.map_err(|error| error.to_string()) })
    }

    fn script_command(&self, command: Command) -> HostFuture<()> {
        let node = self.clone();
        self.script_request(async move { node.command_from(RequestOrigin::Script, command).await.map(drop) })
    }
}

impl Host for Handle {
    fn status(&self) -> HostFuture<Arc<Status>> {
        if !self.is_running.load(Ordering::Acquire) {
            // A node that starts knows its config, and has heard from nobody.
            let status = self.initial_status.get_or_init(|| {
                let now = clock::now();
                Arc::new(Node::detached(self.config(), now).status(now))
            });
            return Box::pin(std::future::ready(Ok(Arc::clone(status))));
        }

        let node = self.clone();
        self.script_request(async move { node.status_for_script().await.ok_or(CommandError::Ended) })
    }

    fn set_fact(&self, key: String, value: Option<String>) -> HostFuture<()> {
        self.script_command(Command::SetFact { key, value })
    }

    fn set_active(&self, active: bool, reason: String) -> HostFuture<()> {
        self.script_command(Command::SetActive { active, reason })
    }

    fn started(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // A node that has ended is not starting either.
            self.is_responsive().await;
        })
    }
}
