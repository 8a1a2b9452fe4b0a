//! The program's end of the channels to an [`Agent`], which runs on a thread of its own.
//!
//! `Cluster` and `System` share one `AgentHandle`. They read the agent's *snapshots* of the members
//! and owners directly, and send everything else as a `Request`.
//!
//! Most of this file *declares* a system: it gives the agent the program's handler, and adds what
//! the cluster's config lacks by *edits*. These add the system, its items, and the system's name to
//! this member's own entry. An edit counts once a majority of the voters has stored it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::Config;
use flip_core::internal::{Declaration, EditScope, ItemTurn, MEMBER_FACT, format_warm_up};
use flip_runtime::driver::CommandError;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::{Agent, DeclaredSystem, Request, Settings, lifecycle};
use crate::error::{Error, ErrorKind};
use crate::health::Health;
use crate::member::Membership;

/// The link to a running agent. Dropping it aborts the agent, as a crash would.
pub(crate) struct AgentHandle {
    pub(crate) membership: Arc<ArcSwap<Membership>>,
    pub(crate) health: Arc<ArcSwap<Health>>,
    /// Locked during a whole declaration, because each one edits this member's entry in the config.
    declarations: Mutex<Declarations>,
    requests: mpsc::UnboundedSender<Request>,
    leave: watch::Sender<()>,
    exit: watch::Receiver<Option<Result<(), Error>>>,
}

/// The systems that this process has declared, by name.
#[derive(Default)]
struct Declarations {
    /// The systems whose declaration is complete.
    done: BTreeSet<String>,
    /// The systems for which this process has a handler, and which it does not only observe.
    served: BTreeSet<String>,
    /// The systems whose edits may not have reached a majority. This member's own config may show
    /// such edits, so nothing would seem to be missing. The scope says what to write again.
    unconfirmed: BTreeMap<String, EditScope>,
    /// The longest warm-up that this member has announced to the others.
    longest_warm_up: Option<Duration>,
}

impl Declarations {
    /// Records that this process runs a system, unless it runs another version of it.
    fn serve(&mut self, declaration: &Declaration<'_>, config: &Config) -> Result<(), Error> {
        let name = declaration.name;
        let versions = declaration.other_versions(config);
        if let Some(other) = versions.iter().find(|other| self.served.contains(**other)) {
            return Err(Error::invalid(format!(
                "this process cannot run both {name} and {other}, because one replaces the other; \
                 `observe` the old one"
            )));
        }

        self.served.insert(name.to_owned());
        Ok(())
    }
}

/// Runs a member on a thread of its own, so that a program that blocks its runtime keeps its
/// leases.
fn spawn_thread(
    run: impl Future<Output = Result<(), Error>> + Send + 'static,
    exit: watch::Sender<Option<Result<(), Error>>>,
) -> Result<(), Error> {
    let thread = std::thread::Builder::new().name("flip".into()).spawn(move || {
        // The runtime, whose tasks have the ports, is dropped before the exit is reported.
        let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(run),
            Err(error) => Err(Error::io(error)),
        };
        exit.send_replace(Some(result));
    });

    thread.map_err(Error::io)?;
    Ok(())
}

/// The part of a declaration that is written in one step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    WithoutItems,
    All,
}

impl AgentHandle {
    /// Starts an agent, and waits until it is a member.
    pub(crate) async fn spawn(settings: Settings) -> Result<Self, Error> {
        let (requests, inbox) = mpsc::unbounded_channel();
        let (exit_sender, exit) = watch::channel(None);
        let leave = watch::Sender::new(());
        let agent = Agent::new(inbox, leave.subscribe(), &settings);
        let handle = Self {
            membership: Arc::clone(&agent.membership),
            health: Arc::clone(&agent.health),
            declarations: Mutex::default(),
            requests,
            leave,
            exit,
        };

        let network = settings.network.clone();
        let run = lifecycle::run(agent, settings);
        // On a test's virtual network the member is a task, so that it follows tokio's paused
        // clock.
        if let Some(network) = network {
            let run = network.wrap_task(Box::pin(run));
            tokio::spawn(async move { exit_sender.send_replace(Some(run.await)) });
        } else {
            spawn_thread(run, exit_sender)?;
        }

        // The agent answers once it is a member.
        match handle.config().await {
            Ok(_) => Ok(handle),
            // The error with which the agent has stopped says more than `stopped`.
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

    /// Waits until the snapshots show all that was requested before.
    pub(crate) async fn wait_for_snapshot(&self) -> Result<(), Error> {
        self.config().await?;
        Ok(())
    }

    pub(crate) async fn command(&self, command: Command) -> Result<String, CommandError> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Command(command, reply));
        response.await.unwrap_or(Err(CommandError::Ended))
    }

    pub(crate) async fn force_quorum(&self) -> Result<String, CommandError> {
        let (reply, response) = oneshot::channel();
        self.send(Request::ForceQuorum(reply));
        response.await.unwrap_or(Err(CommandError::Ended))
    }

    pub(crate) async fn metrics(&self) -> Result<String, Error> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Metrics(reply));
        response.await.map_err(|_| Error::stopped())
    }

    /// Makes the edits that `plan` returns for the current config. If the cluster refuses or
    /// overwrites them, it asks `plan` again, for up to `Declaration::RETRY_TIMEOUT`.
    pub(crate) async fn edit(&self, plan: impl Fn(&Config) -> Result<Vec<Edit>, Error>) -> Result<(), Error> {
        let deadline = Instant::now() + Declaration::RETRY_TIMEOUT;
        loop {
            let edits = plan(&*self.config().await?)?;
            if edits.is_empty() {
                return Ok(());
            }

            match self.command(Command::from_edits(edits, false)).await {
                Ok(_) => return Ok(()),
                Err(CommandError::Refused(_) | CommandError::Ended) if Instant::now() < deadline => {
                    sleep(Declaration::RETRY_DELAY).await;
                }
                Err(error) => return Err(Error::of_command(error, ErrorKind::TimedOut)),
            }
        }
    }

    /// Gives the agent a system, and makes the edits that the cluster lacks for it. Other members
    /// may make the same ones meanwhile.
    pub(crate) async fn declare(
        &self,
        declaration: &Declaration<'_>,
        system: DeclaredSystem,
    ) -> Result<(), Error> {
        let name = declaration.name;
        let mut declarations = self.declarations.lock().await;
        if declarations.done.contains(name) {
            return Err(Error::invalid(format!("this process has declared the system {name} already")));
        }

        // A declaration that contradicts the cluster must not get items.
        let config = self.config().await?;
        declaration.check(&config).map_err(Error::of_conflict)?;

        let is_observer = system.handler.is_none();
        if !is_observer {
            declarations.serve(declaration, &config)?;
        }
        drop(config);

        let warm_up = system.limits.warm_up;
        self.send(Request::Declare(name.to_owned(), system));

        if is_observer {
            declarations.done.insert(name.to_owned());
            return self.wait_for_snapshot().await;
        }

        // The voters have to know of a longer warm-up before they give this member items.
        if warm_up > declarations.longest_warm_up {
            let fact = Command::SetFact { key: MEMBER_FACT.into(), value: Some(format_warm_up(warm_up)) };
            self.command(fact).await.map_err(|error| Error::of_command(error, ErrorKind::InvalidInput))?;
            declarations.longest_warm_up = warm_up;
        }

        // A large system is created in steps, and the members take turns, so that not all of them
        // write all items at once. First come the system and this member's entry, then the items.
        if declaration.needs_turns(&*self.config().await?) {
            self.await_system(declaration).await?;
            self.write_declaration(&mut declarations, declaration, Part::WithoutItems).await?;
            self.await_items(declaration).await?;
        }
        self.write_declaration(&mut declarations, declaration, Part::All).await?;

        declarations.done.insert(name.to_owned());
        Ok(())
    }

    /// Waits until the system exists, or it is this member's turn to write it.
    async fn await_system(&self, declaration: &Declaration<'_>) -> Result<(), Error> {
        let start = Instant::now();
        while start.elapsed() < declaration.system_delay(&*self.config().await?) {
            sleep(Declaration::RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Waits until the items of the system exist, or it is this member's turn to write them.
    async fn await_items(&self, declaration: &Declaration<'_>) -> Result<(), Error> {
        let start = Instant::now();
        let mut turn = ItemTurn::default();
        while !turn.is_due(declaration, &*self.config().await?, |id| self.is_up(id), start.elapsed()) {
            sleep(Declaration::RETRY_DELAY).await;
        }
        Ok(())
    }

    fn is_up(&self, id: &str) -> bool {
        self.membership.load().members.contains_key(id)
    }

    /// Makes the edits of a declaration, until a majority of the voters has them.
    async fn write_declaration(
        &self,
        declarations: &mut Declarations,
        declaration: &Declaration<'_>,
        part: Part,
    ) -> Result<(), Error> {
        let name = declaration.name;
        let deadline = Instant::now() + Declaration::RETRY_TIMEOUT;

        loop {
            let scope = declarations.unconfirmed.get(name).copied().unwrap_or(EditScope::Missing);
            let edits = self.plan(declaration, part, scope).await?;
            if edits.is_empty() {
                break;
            }

            // Nothing is written without a quorum. After the partition has healed, such edits could
            // overwrite a declaration that a majority has acknowledged.
            let result = if self.membership.load().has_quorum {
                declarations.unconfirmed.insert(name.to_owned(), EditScope::to_repeat(&edits));
                self.command(Command::from_edits(edits, false)).await
            } else {
                Err(CommandError::Refused(format!(
                    "cannot declare {name}: this member has no quorum; try again when most voters are \
                     reachable"
                )))
            };

            match result {
                Ok(_) => break,
                Err(error) if Instant::now() >= deadline => {
                    return Err(Error::of_command(error, ErrorKind::TimedOut));
                }
                // The attempt was refused, and no earlier one is unconfirmed, so there is nothing
                // to repeat. After any other error, the edits may be in effect here.
                Err(CommandError::Refused(_)) if scope == EditScope::Missing => {
                    declarations.unconfirmed.remove(name);
                }
                Err(_) => {}
            }
            sleep(Declaration::RETRY_DELAY).await;
        }

        declarations.unconfirmed.remove(name);
        Ok(())
    }

    async fn plan(
        &self,
        declaration: &Declaration<'_>,
        part: Part,
        scope: EditScope,
    ) -> Result<Vec<Edit>, Error> {
        let config = self.config().await?;
        let edits = match part {
            Part::WithoutItems => declaration.edits_without_items(&config, scope),
            Part::All => declaration.edits(&config, scope),
        };
        edits.map_err(Error::of_conflict)
    }

    pub(crate) async fn leave(&self) -> Result<(), Error> {
        self.leave.send_replace(());
        self.stopped().await
    }

    /// Waits until the agent has stopped, and returns why.
    pub(crate) async fn stopped(&self) -> Result<(), Error> {
        let mut exit = self.exit.clone();
        let result = match exit.wait_for(Option::is_some).await {
            Ok(result) => result.clone(),
            // The agent was dropped, or has panicked, without reporting a result.
            Err(_) => None,
        };
        result.unwrap_or_else(|| Err(Error::stopped()))
    }
}
