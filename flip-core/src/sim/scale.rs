//! The [`Scale`] of simulated nodes.

use std::cell::Cell;

use crate::base::scale::Scale;

thread_local! {
    static SCALE: Cell<Scale> = Cell::default();
}

/// Returns the scale of the nodes that this thread starts.
pub(super) fn current() -> Scale {
    SCALE.get()
}

/// Runs a simulation whose nodes have this scale.
#[cfg(feature = "sweeps")]
pub fn with_scale<T>(scale: Scale, run: impl FnOnce() -> T) -> T {
    SCALE.set(scale);
    let result = run();
    SCALE.take();
    result
}

/// Returns a tiny scale for half of the seeds, from a random source of its own.
#[cfg(feature = "sweeps")]
#[must_use]
pub fn draw_scale(seed: u64) -> Scale {
    use rand::{RngExt, SeedableRng};

    let mut rng = rand::rngs::StdRng::seed_from_u64(seed ^ 0x5CA1E);
    if rng.random() {
        return Scale::default();
    }
    let mut tiny = || rng.random_range(2..=4);
    Scale { small_cluster: tiny(), items_per_turn: tiny(), eager_refreshes: tiny() }
}
