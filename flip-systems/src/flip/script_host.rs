//! Connects a node's scripts to its event loop: [`Handle`] implements their [`Host`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flip_core::Command;
use flip_core::status::Status;
use tokio::sync::oneshot;

use super::handle::{Handle, LoopRequest, RequestOrigin};
use crate::lua::Host;
use crate::lua::host::HostFuture;

impl Handle {
    fn script_request<T: Send + 'static>(
        &self,
        make_request: impl FnOnce(oneshot::Sender<T>) -> LoopRequest + Send + 'static,
    ) -> HostFuture<T> {
        if !self.is_running.load(Ordering::Acquire) {
            return Box::pin(std::future::ready(Err("the daemon is still starting".to_owned())));
        }
        let handle = self.clone();
        Box::pin(async move {
            handle.request(make_request).await.ok_or_else(|| "the daemon is shutting down".to_owned())
        })
    }

    fn script_command(&self, command: Command) -> HostFuture<()> {
        let response =
            self.script_request(|reply| LoopRequest::Command(RequestOrigin::Script, command, reply));
        Box::pin(async move { response.await?.map(drop).map_err(|error| error.to_string()) })
    }
}

impl Host for Handle {
    fn status(&self) -> HostFuture<Arc<Status>> {
        self.script_request(|reply| LoopRequest::Status(RequestOrigin::Script, reply))
    }

    fn set_fact(&self, key: String, value: Option<String>) -> HostFuture<()> {
        self.script_command(Command::SetFact { key, value })
    }

    fn set_active(&self, active: bool, reason: String) -> HostFuture<()> {
        self.script_command(Command::SetActive { active, reason })
    }
}
