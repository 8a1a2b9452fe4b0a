//! *Declares* a system for this process. `System::declare` calls it.
//!
//! The agent, on flip's own thread, gets the program's handler. Then *edits* add what the catalog
//! lacks: the system, its items, and the system's name in this member's own entry. An edit takes
//! effect here at once, but counts only when a majority of the voters has stored it.
//!
//! All members usually declare the same system at the same time. For a large system they take
//! turns, so that one member writes the items, and the others find them there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::internal::{Declaration, EditScope, ItemTurn, MEMBER_FACT, format_warm_up};
use flip_runtime::driver::CommandError;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::AgentHandle;
use crate::agent::{DeclaredSystem, Request, SystemView};
use crate::error::{Error, ErrorKind};

/// The state of the edits that this process has made for its declarations.
#[derive(Default)]
pub(super) struct Declarations {
    /// The systems whose edits may not have reached a majority. This member's own config may show
    /// such edits, so nothing would seem to be missing. The scope says what to write again.
    unconfirmed: BTreeMap<String, EditScope>,
    /// The longest *warm-up*, the time that a handler may take to get ready, that this member has
    /// announced to the others.
    longest_warm_up: Option<Duration>,
}

/// Stops a system whose declaration fails, or is dropped by the program.
struct StopUnlessDone<'a> {
    agent: &'a AgentHandle,
    name: &'a str,
    /// None once the declaration is complete.
    view: Option<Arc<SystemView>>,
}

impl Drop for StopUnlessDone<'_> {
    fn drop(&mut self) {
        if let Some(view) = self.view.take() {
            let (reply, _) = oneshot::channel();
            self.agent.send(Request::Stop { system: self.name.to_owned(), view, reply });
        }
    }
}

/// The part of a declaration that is written in one step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    WithoutItems,
    All,
}

impl AgentHandle {
    /// Gives the agent a system, and makes the edits that the cluster lacks for it. Other members
    /// may make the same ones meanwhile.
    pub(crate) async fn declare(
        &self,
        declaration: &Declaration<'_>,
        system: DeclaredSystem,
    ) -> Result<(), Error> {
        let name = declaration.name;
        let mut declarations = self.declarations.lock().await;

        // A declaration that contradicts the cluster must not get items.
        let config = self.config().await?;
        let (is_observer, warm_up) = (system.handler.is_none(), system.limits.warm_up);
        let checked =
            if is_observer { declaration.check(&config) } else { declaration.check_with_handler(&config) };
        checked.map_err(Error::of_conflict)?;
        let other_versions = declaration.other_versions(&config).into_iter().map(str::to_owned).collect();
        drop(config);

        let mut guard = StopUnlessDone { agent: self, name, view: Some(Arc::clone(&system.view)) };
        let (reply, response) = oneshot::channel();
        self.send(Request::Declare {
            name: name.to_owned(),
            system: Box::new(system),
            other_versions,
            reply,
        });
        response.await.map_err(|_| self.stopped_error())??;

        // An observer gets none of the items, so it makes no edits.
        if !is_observer {
            self.write_system(&mut declarations, declaration, warm_up).await?;
        }
        self.wait_for_snapshot().await?;
        guard.view = None;
        Ok(())
    }

    /// Makes this member a candidate for the items of a system, and creates that if necessary.
    async fn write_system(
        &self,
        declarations: &mut Declarations,
        declaration: &Declaration<'_>,
        warm_up: Option<Duration>,
    ) -> Result<(), Error> {
        // The voters have to know of a longer warm-up before they give this member items.
        if warm_up > declarations.longest_warm_up {
            let fact = Command::SetFact { key: MEMBER_FACT.into(), value: Some(format_warm_up(warm_up)) };
            self.command(fact).await.map_err(|error| self.command_error(error, ErrorKind::InvalidInput))?;
            declarations.longest_warm_up = warm_up;
        }

        // A large system is created in steps, and the members take turns, so that not all of them
        // write all items at once. First come the system and this member's entry, then the items.
        if declaration.needs_turns(&*self.config().await?) {
            self.wait_for_turn_to_write_system(declaration).await?;
            self.write_declaration(declarations, declaration, Part::WithoutItems).await?;
            self.wait_for_turn_to_write_items(declaration).await?;
        }
        self.write_declaration(declarations, declaration, Part::All).await
    }

    /// Waits until the system exists, or it is this member's turn to write it.
    async fn wait_for_turn_to_write_system(&self, declaration: &Declaration<'_>) -> Result<(), Error> {
        let start = Instant::now();
        while start.elapsed() < declaration.system_delay(&*self.config().await?) {
            sleep(Declaration::RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Waits until the items of the system exist, or it is this member's turn to write them.
    async fn wait_for_turn_to_write_items(&self, declaration: &Declaration<'_>) -> Result<(), Error> {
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
            let edits = self.plan_edits(declaration, part, scope).await?;
            if edits.is_empty() {
                break;
            }

            // Nothing is written without a quorum. After the partition has healed, such edits could
            // overwrite a declaration that a majority has acknowledged.
            let result = if self.membership.load().has_quorum {
                declarations.unconfirmed.insert(name.to_owned(), EditScope::for_retry_of(&edits));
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
                    return Err(self.command_error(error, ErrorKind::TimedOut));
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

    /// Returns the edits for a part of a declaration, given the present config.
    async fn plan_edits(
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
}
