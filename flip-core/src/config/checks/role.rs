//! Role checks: health checks that only one server passes at a time, such as "is the database
//! primary". For all other servers, the standbys, failing such a check is normal and no fault.
//!
//! The key `passes_on` marks a role check. That decides the default of `failback`, and whether a
//! failure is logged as an error.

use super::{Check, CheckKind, PostgresRole};

/// The servers of a healthy cluster that pass a check (the key `passes_on`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PassesOn {
    /// All servers. A server that fails the check has a problem.
    All,
    /// One at a time, such as a primary or a leader. The others are standbys.
    One,
    /// Only the server that holds the item, because the checked service runs only there.
    Holder,
}

impl PassesOn {
    /// The values in the config.
    pub(in crate::config) const NAMES: [(&'static str, Self); 3] =
        [("all", Self::All), ("one", Self::One), ("holder", Self::Holder)];
}

impl Check {
    /// Returns whether this is a `postgres` check with `"role": "primary"`, which by its nature at
    /// most one server passes.
    #[must_use]
    pub const fn requires_primary(&self) -> bool {
        matches!(self.kind, CheckKind::Postgres { role: Some(PostgresRole::Primary), .. })
    }

    /// Returns whether healthy servers may fail the check, because it tests for a role that one
    /// server has at a time.
    #[must_use]
    pub fn tests_a_role(&self) -> bool {
        self.expected_passes() == PassesOn::One
    }

    /// Returns which servers of a healthy cluster should pass the check.
    pub(crate) fn expected_passes(&self) -> PassesOn {
        self.passes_on.unwrap_or(if self.requires_primary() { PassesOn::One } else { PassesOn::All })
    }
}
