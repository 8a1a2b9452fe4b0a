//! The state of the services on a machine, as its health checks and `observe` find it.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::CheckRef;

/// The faults of the services on a machine. By default, there are none.
#[derive(Debug, Default)]
pub(in crate::sim) struct Services {
    pub(in crate::sim) failing_checks: BTreeMap<CheckRef, CheckFailure>,
    /// The items whose service has ended since their last `alive` hook.
    pub(in crate::sim) crashed: BTreeSet<String>,
    /// True if a service ends right after its `alive` hook has succeeded.
    pub(in crate::sim) crashes_after_start: bool,
    pub(in crate::sim) observe_fails: bool,
    /// True if the machine is cut off from the clients' network, where its ARP probes go.
    pub(in crate::sim) is_off_lan: bool,
}

/// How a health check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum CheckFailure {
    Refused,
    TimesOut,
    OtherRole,
}

impl Services {
    /// Returns the result of `observe` for an item that this machine holds; none for an error.
    pub(super) fn observe(&self, item: &str) -> Option<bool> {
        (!self.observe_fails).then(|| !self.crashes_after_start && !self.crashed.contains(item))
    }
}
