//! The deadlines for stopping a command that runs under a lease (`flip run`). The command must be
//! dead when the lease ends, because another server may then start it. Each renewal moves all
//! deadlines.
//!
//! With L as the length of the lease, and m = max(L/16, 100 ms):
//!
//! ```text
//!  time left   field   what happens
//!  L/2         begin   last moment at which a command may start
//!  L/3         ask     SIGTERM
//!  m + 50 ms   kill    SIGKILL
//!  m           burn    a kernel timer kills the command, even if flip hangs
//! ```

use std::time::Duration;

use crate::base::time::Time;

/// How late a kill may take effect, for example while a hypervisor withholds the CPU.
const MIN_KILL_MARGIN: Duration = Duration::from_millis(100);
/// The time for a last message before the kernel's kill timer fires.
const FINAL_MESSAGE_MARGIN: Duration = Duration::from_millis(50);

/// Whether this server may run commands that belong to an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStatus {
    /// There is no such item.
    Unknown,
    /// The item is not here.
    Away,
    /// The item is being brought up.
    Coming(Deadline),
    /// The item is here.
    Here(Deadline),
    /// The item is being released. Running commands may still exit gracefully.
    Leaving(Deadline),
}

/// How long commands may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The end of the item's lease; none if it needs none.
    pub until: Option<Time>,
    /// The length of leases.
    pub lease: Duration,
}

/// The times at which a command is stopped if its lease is not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KillSchedule {
    /// The last moment at which a command may start.
    pub begin: Time,
    /// It gets SIGTERM.
    pub ask: Time,
    /// It gets SIGKILL.
    pub kill: Time,
    /// The kernel kills it, whether or not any part of flip runs.
    pub burn: Time,
}

impl KillSchedule {
    /// Returns the schedule for a lease of this length that ends at `until`.
    #[must_use]
    pub fn new(until: Time, lease: Duration) -> Self {
        let margin = (lease / 16).max(MIN_KILL_MARGIN);
        Self {
            begin: until - lease / 2,
            ask: until - lease / 3,
            kill: until - margin - FINAL_MESSAGE_MARGIN,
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
        let bounds = [bounds::MIN_HOOK_LEASE_MS, 4_000, *bounds::LEASE.end()];
        for lease in bounds.map(Duration::from_millis) {
            let until = Time::from_millis(1_000_000);
            let KillSchedule { begin, ask, kill, burn } = KillSchedule::new(until, lease);
            assert!(begin < ask && ask + lease / 8 < kill && kill < burn, "{lease:?}");
            assert!(burn + MIN_KILL_MARGIN <= until, "{lease:?}");
        }
        let KillSchedule { burn, .. } = KillSchedule::new(Time::from_millis(4_000), Duration::from_secs(4));
        assert_eq!(burn, Time::from_millis(3_750));
    }
}
