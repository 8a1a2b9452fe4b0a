//! Whether a server is fit to hold an item.

/// The state of an item's health checks and its link on one server, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// All checks succeed, or there are none.
    #[default]
    Fit,
    /// Not enough checks have ended yet, because the daemon was started a moment ago. It is worth
    /// waiting for them.
    Young,
    /// Not enough checks have ended since the start.
    Unproven,
    /// Checks fail.
    Unhealthy,
}
