//! Gets a catalog, by joining a cluster or by bootstrapping one. `Rounds` gives `Lifecycle` one
//! interface for both ways, and `CatalogFetch` serves callers that start no node.

use super::bootstrap::BootstrapRounds;
use super::interface::{Context, LifecycleInput, LifecycleOutput};
use super::join::{JoinResult, JoinRounds, JoinTarget};
use crate::base::time::Time;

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

/// Asks members until one has given its catalog, for a caller that starts no node. It is driven as
/// a [`Lifecycle`](super::Lifecycle) is.
pub struct CatalogFetch {
    cx: Context,
    rounds: JoinRounds,
}

impl CatalogFetch {
    /// `seed` must be random.
    #[must_use]
    pub fn new(target: JoinTarget, seed: [u8; 32], now: Time) -> Self {
        Self { cx: Context::new(seed, now), rounds: JoinRounds::new(target, now) }
    }

    /// Handles one input. Returns the result when there is one.
    pub fn handle(&mut self, input: LifecycleInput, now: Time) -> Option<JoinResult> {
        self.cx.now = now;
        self.rounds.handle(&mut self.cx, input)
    }

    /// Returns the next task for the driver.
    pub fn poll_output(&mut self) -> Option<LifecycleOutput> {
        self.cx.outputs.pop_front()
    }

    /// Returns when to pass [`LifecycleInput::Timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.rounds.timeout()
    }
}
