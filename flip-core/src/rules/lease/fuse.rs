//! When a command has to end that runs under a lease (`flip run`).
//!
//! ```text
//!  begins only here   no renewal: told to end     killed     the fuse, even if nothing else runs
//!  ├──────────────────┼───────────────────────────┼──────────┼─────────┤ end of the lease
//!  L                 L/2       L/3                max(L/16, 100 ms) + 50 ms
//! ```

use std::time::Duration;

use crate::base::time::Time;

/// The delay of the end of a command while a hypervisor takes the CPU away.
const LATENESS: Duration = Duration::from_millis(100);
/// The time for a last message before the fuse acts.
const LAST_WORDS: Duration = Duration::from_millis(50);

/// Whether this server may run commands that belong to an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenure {
    /// There is no such item.
    Unknown,
    /// The item is not here.
    Away,
    /// The item is being brought up. Commands that it needs before may run.
    Coming(Term),
    /// The item is here.
    Here(Term),
    /// The item is being released. Commands that run may still end in peace.
    Leaving(Term),
}

/// How long commands may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// The end of the item's lease; none if it needs none.
    pub until: Option<Time>,
    /// The length of leases.
    pub lease: Duration,
}

/// The moments at which a command ends if its lease is not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fuse {
    /// The last moment at which a command may begin.
    pub begin: Time,
    /// It is told to end.
    pub ask: Time,
    /// It is killed.
    pub kill: Time,
    /// The kernel kills it, whether or not any part of flip runs.
    pub burn: Time,
}

impl Fuse {
    /// Returns the moments for a lease of this length that ends at `until`.
    #[must_use]
    pub fn new(until: Time, lease: Duration) -> Self {
        let margin = (lease / 16).max(LATENESS);
        Self {
            begin: until - lease / 2,
            ask: until - lease / 3,
            kill: until - margin - LAST_WORDS,
            burn: until - margin,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::bounds;

    #[test]
    fn a_command_is_asked_before_it_is_killed_and_gone_before_its_lease_ends() {
        let bounds = [bounds::LEASE_OF_HOOKS, 4_000, *bounds::LEASE.end()];
        for lease in bounds.map(Duration::from_millis) {
            let until = Time::from_millis(1_000_000);
            let Fuse { begin, ask, kill, burn } = Fuse::new(until, lease);
            assert!(begin < ask && ask + lease / 8 < kill && kill < burn, "{lease:?}");
            assert!(burn + LATENESS <= until, "{lease:?}");
        }
        let Fuse { burn, .. } = Fuse::new(Time::from_millis(4_000), Duration::from_secs(4));
        assert_eq!(burn, Time::from_millis(3_750));
    }
}
