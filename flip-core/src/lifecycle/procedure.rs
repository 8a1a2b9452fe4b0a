//! Gets a catalog, by joining a cluster or by bootstrapping one. `Rounds` gives `Lifecycle` one
//! interface for both ways, and `JoinProcedure` offers them to callers that start no node.

use super::bootstrap::BootstrapRounds;
use super::interface::{Context, LifecycleInput, LifecycleOutput};
use super::join::{JoinResult, JoinRounds, JoinTarget};
use crate::base::time::Time;
use crate::catalog::BootstrapSettings;
use crate::config::JoinConfig;

/// The two ways to get a catalog.
pub(super) enum Rounds {
    Join(Box<JoinRounds>),
    Bootstrap(Box<BootstrapRounds>),
}

impl Rounds {
    pub(super) fn timeout(&self) -> Option<Time> {
        match self {
            Self::Join(rounds) => rounds.timeout(),
            Self::Bootstrap(rounds) => rounds.timeout(),
        }
    }

    pub(super) fn handle(&mut self, cx: &mut Context, input: LifecycleInput) -> Option<JoinResult> {
        match self {
            Self::Join(rounds) => rounds.handle(cx, input),
            Self::Bootstrap(rounds) => rounds.handle(cx, input),
        }
    }
}

/// Joins or bootstraps as a [`Lifecycle`](super::Lifecycle) does, for a caller that wants a catalog
/// and starts no node. It is driven in the same way, and its result is the last
/// [`LifecycleOutput::StoreCatalog`].
pub struct JoinProcedure {
    cx: Context,
    rounds: Option<Rounds>,
}

impl JoinProcedure {
    /// Asks members until one has given its catalog. `seed` must be random.
    #[must_use]
    pub fn join(target: JoinTarget, seed: [u8; 32], now: Time) -> Self {
        let rounds = Rounds::Join(Box::new(JoinRounds::new(target, now)));
        Self { cx: Context::new(seed, now), rounds: Some(rounds) }
    }

    /// Joins the cluster of the seed servers that `file` lists, or founds one if none of them is in
    /// a cluster. `vote` is the last [`LifecycleOutput::StoreVote`], and `seed` must be random.
    #[must_use]
    pub fn bootstrap(
        file: JoinConfig,
        settings: BootstrapSettings,
        vote: &[u8],
        seed: [u8; 32],
        now: Time,
    ) -> Self {
        let mut cx = Context::new(seed, now);
        let rounds = BootstrapRounds::start(&mut cx, file, settings, vote, None);
        Self { cx, rounds: Some(Rounds::Bootstrap(Box::new(rounds))) }
    }

    /// Handles one input.
    pub fn handle(&mut self, input: LifecycleInput, now: Time) {
        self.cx.now = now;
        let Some(rounds) = &mut self.rounds else { return };
        let Some(result) = rounds.handle(&mut self.cx, input) else { return };

        self.rounds = None;
        match result {
            Ok(catalog) => {
                self.cx.emit(LifecycleOutput::StoreCatalog(catalog));
                self.cx.emit(LifecycleOutput::Done(Ok(())));
            }
            Err(error) => self.cx.emit(LifecycleOutput::Done(Err(error))),
        }
    }

    /// Returns the next task for the driver.
    pub fn next_output(&mut self) -> Option<LifecycleOutput> {
        self.cx.outputs.pop_front()
    }

    /// Returns when to pass [`LifecycleInput::Timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.rounds.as_ref()?.timeout()
    }
}
