//! Stores the longest lease duration that this server may have granted, in milliseconds.
//!
//! A voter forgets its grants when it restarts, so it grants nothing until they have all expired.
//! This file tells it how long that takes, even if the config has a shorter `lease` by then.

use std::io;
use std::time::Duration;

use flip_core::internal::lease::MAX_STOP_PERIOD;
use flip_core::internal::limits;

use super::{Context, StateDir};

const STOP_FILE: &str = "lease.stop";

impl StateDir {
    /// Replaces the stored duration durably.
    pub fn store_lease(&self, lease: Duration) -> io::Result<()> {
        let written = self.write("lease", format!("{}\n", lease.as_millis()).as_bytes());
        written.with_context(|| format!("cannot store the lease duration in {}", self.dir.display()))
    }

    /// Returns the duration that the previous run stored; `None` if it granted no leases. A damaged
    /// file counts as the longest possible lease.
    pub fn longest_lease(&self) -> io::Result<Option<Duration>> {
        let Some(bytes) = self.read("lease", 64)? else { return Ok(None) };
        let number = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim_end().parse().ok());
        if let Some(lease) = number.map(Duration::from_millis)
            && lease <= limits::MAX_LEASE_TTL
        {
            return Ok(Some(lease));
        }

        tracing::warn!(
            file = %self.dir.join("lease").display(), wait = ?limits::MAX_LEASE_TTL,
            "the stored lease duration is damaged: no leases will be granted until the maximum lease \
             duration has elapsed"
        );
        Ok(Some(limits::MAX_LEASE_TTL))
    }

    /// Like [`Self::store_lease`], for leases with their `stop_timeout`.
    pub(super) fn store_longest_stop(&self, length: Duration) -> io::Result<()> {
        let written = self.write(STOP_FILE, format!("{}\n", length.as_millis()).as_bytes());
        written.with_context(|| format!("cannot store the longest `stop_timeout` in {}", self.dir.display()))
    }

    /// A damaged file counts as none, which leaves the times of the config. The longest possible
    /// time would keep all services down for ten minutes.
    pub(super) fn longest_stop(&self) -> io::Result<Duration> {
        let longest = limits::MAX_LEASE_TTL + MAX_STOP_PERIOD;
        let bytes = self.read(STOP_FILE, 64)?.unwrap_or_default();
        let number = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim_end().parse().ok());
        Ok(number.map(Duration::from_millis).filter(|length| *length <= longest).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_length_counts_as_the_longest() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert_eq!(state.longest_lease().unwrap(), None);
        let lease = Duration::from_millis(4500);
        state.store_lease(lease).unwrap();
        assert_eq!(state.longest_lease().unwrap(), Some(lease));
        for damage in ["", "x", "60001", "-1", "\u{0}\u{0}"] {
            std::fs::write(dir.path().join("lease"), damage).unwrap();
            assert_eq!(state.longest_lease().unwrap(), Some(limits::MAX_LEASE_TTL), "{damage:?}");
        }
    }
}
