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

/// The kind of an item's fault on one server. If several kinds apply, the first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// The host lacks something that the item needs: a working link, or its script.
    Unusable,
    /// A health check fails.
    Check,
    /// The service works, but has another role than a check asks for.
    Role,
    /// The `preflight` hook fails.
    Preflight,
    /// The item is active, but `observe` keeps failing, so nobody knows whether it works.
    Observe,
    /// `observe` has not found the item since it was started again. It is active, or being given
    /// up.
    Missing,
    /// A check has never had a result there, because it cannot run.
    NoResult,
    /// A check cannot run there any more, so its earlier result counts.
    StaleResult,
    /// A check has failed earlier, and nothing fails now. The server takes the item only if no
    /// other one can.
    Old,
    /// The `notify` program is still running. That is no fault.
    Notify,
    /// The checks have no result yet.
    Pending,
    /// The link has only just come back.
    Returning,
    /// The server has given the item up, because it failed to start or did not keep running.
    Hooks,
    /// The server is unfit, and does not say why.
    Unknown,
    /// The server has no quorum, so it cannot take the item (`partial_cut`).
    NoQuorum,
}

impl FaultKind {
    /// Returns whether this is a fault of an active item, for which its holder still counts as fit.
    pub(crate) const fn is_of_active_item(self) -> bool {
        matches!(self, Self::Missing | Self::Observe)
    }

    /// Returns whether a server with this fault may count as fit.
    pub(crate) const fn may_leave_fit(self) -> bool {
        self.is_of_active_item() || matches!(self, Self::NoResult | Self::StaleResult)
    }
}
