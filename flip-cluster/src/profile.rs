//! The timing of a cluster, by one name.

use std::time::Duration;

use flip_core::internal::MemberTiming;

/// How long a member may be silent before it counts as dead. One that has items gets more time: its
/// death is known within one lease, and the items move when their leases have run out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Profile {
    /// Tolerates 0.2 s of silence. A lease lasts 1 s.
    Fast,
    /// Tolerates 0.5 s of silence. A lease lasts 2 s.
    #[default]
    Balanced,
    /// Tolerates 1 s of silence. A lease lasts 4 s.
    Lan,
    /// Tolerates 6 s of silence. A lease lasts 12 s.
    Wan,
}

impl Profile {
    /// Returns its name in a config, and the length of a lease.
    pub(crate) const fn name_and_lease(self) -> (&'static str, Duration) {
        match self {
            Self::Fast => ("fast", Duration::from_secs(1)),
            Self::Balanced => (MemberTiming::DEFAULT.profile, MemberTiming::DEFAULT.lease),
            Self::Lan => ("lan", Duration::from_secs(4)),
            Self::Wan => ("wan", Duration::from_secs(12)),
        }
    }
}
