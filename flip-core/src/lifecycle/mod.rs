//! Takes a server from its config file and its disk to the start of its node, as a state machine
//! without I/O. The daemon, the library and the simulator all start their nodes this way.
//!
//! A node needs a catalog. Either the file lists the servers itself, or it is a *file for joining*,
//! which has only this server's entry and the seeds.
//!
//! 1. `decide` checks whether the server has to get a catalog from others
//!    (`Server::needs_catalog`).
//! 2. If so, the server asks members for it (`join`). A new server whose file allows a bootstrap
//!    may instead found the cluster together with the other seeds (`bootstrap`).
//! 3. A server that was removed from the cluster, or whose host lacks its address, waits until that
//!    changes (`blocked`).
//! 4. `LifecycleOutput::Done` tells the driver to start the node.
//!
//! The node then runs until it reports a [`StopReason`](crate::interface::StopReason). A server
//! that was *forgotten* (removed by `forget_after` for being away too long) begins here again, with
//! the catalog that has removed it. Such a server knows of a cluster, so it joins and never
//! bootstraps.

mod attempt;
mod blocked;
mod bootstrap;
mod interface;
mod join;
mod listener;
mod procedure;
mod server;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::blocked::Blocked;
use self::bootstrap::BootstrapRounds;
use self::interface::Context;
pub use self::interface::{ExchangeError, JoinError, LifecycleInput, LifecycleOutput, WaitReason};
pub use self::join::JoinTarget;
use self::join::{JoinResult, JoinRounds};
pub use self::procedure::CatalogFetch;
use self::procedure::Rounds;
pub use self::server::{IsLocal, NodeRun, Server, ServerFile, StoredMembership, StoredNodeState};
use crate::base::time::Time;
use crate::config::JoinConfig;

/// The pause after an attempt that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A server on its way into its cluster. It is driven like a node: one input, then all outputs.
pub struct Lifecycle {
    server: Server,
    cx: Context,
    /// When it gives up joining.
    deadline: Option<Time>,
    phase: Phase,
}

enum Phase {
    /// Decides at this time what the file and the disk require.
    Deciding(Time),
    Joining(Rounds),
    Blocked(Blocked),
    Done,
}

impl Lifecycle {
    /// Creates the state machine, whose first timeout is due at once. `seed` is for its random
    /// number generator, and must be random.
    #[must_use]
    pub fn new(server: Server, join_timeout: Option<Duration>, seed: [u8; 32], now: Time) -> Self {
        let deadline = join_timeout.map(|timeout| now + timeout);
        let mut cx = Context::new(seed, now);
        cx.is_library = server.file.local.library.is_some();
        Self { server, cx, deadline, phase: Phase::Deciding(now) }
    }

    /// Handles one input. `now` must not go back.
    pub fn handle(&mut self, input: LifecycleInput, now: Time, is_local: IsLocal<'_>) {
        self.cx.now = now;
        let is_due = self.poll_timeout().is_some_and(|due| due <= now);

        match (&mut self.phase, input) {
            (Phase::Deciding(_), LifecycleInput::Timeout) if is_due => self.decide(is_local),
            (Phase::Joining(rounds), input) => {
                if let Some(result) = rounds.handle(&mut self.cx, input) {
                    if let (Rounds::Bootstrap(rounds), Ok(catalog)) = (rounds, &result) {
                        self.server.founder_since = rounds.founder_since(catalog);
                    }
                    self.on_join_end(result, is_local);
                }
            }
            (Phase::Blocked(blocked), input) => {
                let can_start = blocked.handle(&mut self.cx, &mut self.server, input, is_local);
                if can_start {
                    self.finish(Ok(()));
                }
            }
            _ => {}
        }
    }

    /// Returns the next task for the driver.
    pub fn poll_output(&mut self) -> Option<LifecycleOutput> {
        self.cx.outputs.pop_front()
    }

    /// Returns when to pass [`LifecycleInput::Timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        match &self.phase {
            Phase::Deciding(at) => Some(*at),
            Phase::Joining(rounds) => rounds.timeout(),
            Phase::Blocked(blocked) => blocked.timeout(),
            Phase::Done => None,
        }
    }

    /// Returns the server, with the catalog that it has got.
    #[must_use]
    pub fn into_server(self) -> Server {
        self.server
    }

    /// Starts the node if it needs no catalog, and otherwise begins to get one.
    fn decide(&mut self, is_local: IsLocal<'_>) {
        if !self.server.needs_catalog() {
            self.start_unless_blocked(is_local);
        } else if self.server.file.seeds.is_empty()
            && self.server.may_begin
            && self.server.rejoin_entry_if_forgotten().is_none()
        {
            self.finish(Err(JoinError::NoSeeds));
        } else {
            self.begin_join_or_bootstrap();
        }
    }

    /// Begins to get a catalog.
    fn begin_join_or_bootstrap(&mut self) {
        let Server { file, stored, .. } = &self.server;
        let ServerFile { config, entry, seeds, .. } = file.clone();
        let knows_cluster = stored.catalog.is_some() || !self.server.may_begin;

        let rounds = match (file.local.bootstrap(), entry) {
            (Some(settings), Some(entry)) if !knows_cluster => {
                let file = JoinConfig { config, entry, members: seeds, warnings: Vec::new() };
                let mut rounds =
                    BootstrapRounds::start(&mut self.cx, file, settings.clone(), &stored.vote, self.deadline);
                rounds.listen_first(&mut self.cx);
                Rounds::Bootstrap(Box::new(rounds))
            }
            (_, entry) => {
                // The seeds may be gone by the time that a forgotten member returns.
                let known = if knows_cluster { self.server.known_members() } else { Vec::new() };
                let entry = entry.or_else(|| self.server.rejoin_entry_if_forgotten());
                let target = JoinTarget { config, entry, seeds, known, deadline: self.deadline };
                Rounds::Join(Box::new(JoinRounds::new(target, self.cx.now)))
            }
        };
        self.phase = Phase::Joining(rounds);
    }

    /// Stores the catalog that the joining has brought, and decides how to go on.
    fn on_join_end(&mut self, result: JoinResult, is_local: IsLocal<'_>) {
        let catalog = match result {
            Ok(catalog) => catalog,
            Err(error) => return self.finish(Err(error)),
        };
        self.server.stored.catalog = Some((*catalog).clone());
        self.cx.emit(LifecycleOutput::StoreCatalog(catalog));

        if self.server.needs_catalog() {
            // This server was removed while it fetched the catalog, and does what its next start
            // would do.
            self.phase = Phase::Deciding(self.cx.now + RETRY_DELAY);
        } else {
            self.start_unless_blocked(is_local);
        }
    }

    fn start_unless_blocked(&mut self, is_local: IsLocal<'_>) {
        match self.server.blocker(is_local) {
            Some(blocker) => self.phase = Phase::Blocked(Blocked::start(&mut self.cx, blocker)),
            None => self.finish(Ok(())),
        }
    }

    fn finish(&mut self, result: Result<(), JoinError>) {
        self.phase = Phase::Done;
        self.cx.emit(LifecycleOutput::Done(result));
    }
}
