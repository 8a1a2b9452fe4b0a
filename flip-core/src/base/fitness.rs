//! Whether a server is fit to hold an item, by the item's health checks and its network link there.
//! Placement avoids unfit servers.

/// The state of an item's health checks and its link on one server, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// All checks succeed, or there are none.
    #[default]
    Fit,
    /// Warming up: the daemon has just started, and too few checks have completed. Other servers
    /// wait for them.
    Young,
    /// Too few checks have completed since the start, and the warm-up period is over.
    Unproven,
    /// Checks fail.
    Unhealthy,
}
