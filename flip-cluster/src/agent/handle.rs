//! The program's end of the channels to an [`Agent`], which runs on a thread of its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::Config;
use flip_core::internal::Declaration;
use flip_runtime::driver::CommandError;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::{Agent, Request, Settings, lifecycle};
use crate::error::Error;
use crate::member::Membership;

/// Dropping it aborts the agent.
pub(crate) struct AgentHandle {
    pub(crate) membership: Arc<ArcSwap<Membership>>,
    /// The names of this process's systems. The lock orders the edits of its own entry.
    pub(crate) declared: Mutex<BTreeSet<String>>,
    requests: mpsc::UnboundedSender<Request>,
    leave: watch::Sender<()>,
    exit: watch::Receiver<Option<Result<(), Error>>>,
}

impl AgentHandle {
    /// Starts an agent, and waits until it is a member.
    pub(crate) async fn spawn(settings: Settings) -> Result<Self, Error> {
        let (requests, inbox) = mpsc::unbounded_channel();
        let (leave, (exit_sender, exit)) = (watch::Sender::new(()), watch::channel(None));
        let agent = Agent::new(inbox, leave.subscribe(), settings.tags.clone());
        let handle = Self {
            membership: Arc::clone(&agent.membership),
            declared: Mutex::default(),
            requests,
            leave,
            exit,
        };
        let is_virtual = settings.network.is_some();
        let run = lifecycle::run(agent, settings);
        if is_virtual {
            tokio::spawn(async move { exit_sender.send_replace(Some(run.await)) });
        } else {
            let thread = std::thread::Builder::new().name("flip".into()).spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                // The runtime is dropped first, with the tasks that have the ports.
                let result = runtime.map_err(Error::io).and_then(|runtime| runtime.block_on(run));
                exit_sender.send_replace(Some(result))
            });
            thread.map_err(Error::io)?;
        }
        // The agent answers once it is a member.
        match handle.config().await {
            Ok(_) => Ok(handle),
            Err(stopped) => Err(handle.leave().await.err().unwrap_or(stopped)),
        }
    }

    /// Returns false if the agent has stopped.
    pub(crate) fn send(&self, request: Request) -> bool {
        self.requests.send(request).is_ok()
    }

    /// Returns the node's config, once the snapshots show all that was requested before.
    pub(crate) async fn config(&self) -> Result<Arc<Config>, Error> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Config(reply));
        response.await.map_err(|_| Error::stopped())
    }

    pub(crate) async fn command(&self, command: Command) -> Result<String, CommandError> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Command(command, reply));
        response.await.unwrap_or(Err(CommandError::Ended))
    }

    /// Makes the edits that `plan` finds missing in the config, until it finds none. Other members may
    /// make the same ones meanwhile. The outer error is that of `plan`.
    pub(crate) async fn edit(
        &self,
        plan: impl Fn(&Config) -> Result<Vec<Edit>, Error>,
    ) -> Result<Result<(), CommandError>, Error> {
        let deadline = Instant::now() + Declaration::RETRY_TIMEOUT;
        loop {
            let edits = plan(&*self.config().await?)?;
            if edits.is_empty() {
                return Ok(Ok(()));
            }
            match self.command(Command::from_edits(edits, false)).await {
                Err(CommandError::Refused(_) | CommandError::Ended) if Instant::now() < deadline => {
                    sleep(Declaration::RETRY_DELAY).await;
                }
                result => return Ok(result.map(drop)),
            }
        }
    }

    pub(crate) async fn leave(&self) -> Result<(), Error> {
        self.leave.send_replace(());
        let exit = self.exit.clone().wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        exit.unwrap_or_else(|| Err(Error::stopped()))
    }
}
