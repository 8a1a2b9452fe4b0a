//! The stable names of reasons and states, which records, the status and metrics use.

use crate::base::event::{AbstainReason, CaseCause, ItemState, Reason, Refusal};
use crate::io::HookAction;

impl CaseCause {
    /// All causes.
    pub const ALL: [Self; 5] =
        [Self::ProbeFailed, Self::Suspicion, Self::Ballot, Self::PortUnreachable, Self::NeverSeen];

    /// Returns its name in records, the status and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ProbeFailed => "probe_failed",
            Self::Suspicion => "suspicion",
            Self::Ballot => "ballot",
            Self::PortUnreachable => "port_unreachable",
            Self::NeverSeen => "never_seen",
        }
    }
}

impl AbstainReason {
    /// All reasons.
    pub const ALL: [Self; 3] = [Self::NoContact, Self::Stalled, Self::WitnessSilent];

    /// Returns its name in records and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoContact => "no_contact",
            Self::Stalled => "stalled",
            Self::WitnessSilent => "witness_silent",
        }
    }
}

impl Refusal {
    /// Returns its name in records and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Length => "length",
            Self::Version => "version",
            Self::Cluster => "cluster",
            Self::Sender => "sender",
            Self::Budget => "budget",
            Self::Replay => "replay",
            Self::Seal => "seal",
            Self::Session => "session",
            Self::Malformed => "malformed",
            Self::OwnId => "own_id",
        }
    }
}

impl ItemState {
    /// Returns its name, which is the same everywhere.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Acquiring => "acquiring",
            Self::Active => "active",
            Self::Releasing => "releasing",
            Self::Failing => "failing",
            Self::Unclean => "unclean",
        }
    }
}

impl HookAction {
    /// Returns its name in records and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Down => "down",
            Self::Announce => "announce",
        }
    }
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 20] = [
        Self::Home,
        Self::Failover,
        Self::Leave,
        Self::Failback,
        Self::Adopted,
        Self::Shutdown,
        Self::Drift,
        Self::Isolated,
        Self::LeaseLost,
        Self::Confirmed,
        Self::Drain,
        Self::HealthCheck,
        Self::Inactive,
        Self::Unusable,
        Self::Conflict,
        Self::OtherConfig,
        Self::Removed,
        Self::Redefined,
        Self::HookFailed,
        Self::HookDone,
    ];

    /// Returns its name in records and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Home => "home",
            Self::Failover => "failover",
            Self::Leave => "leave",
            Self::Failback => "failback",
            Self::Adopted => "adopted",
            Self::Shutdown => "shutdown",
            Self::Drift => "drift",
            Self::Isolated => "isolated",
            Self::LeaseLost => "lease_lost",
            Self::Confirmed => "confirmed",
            Self::Drain => "drain",
            Self::HealthCheck => "health_check",
            Self::Inactive => "inactive",
            Self::Unusable => "unusable",
            Self::Conflict => "conflict",
            Self::OtherConfig => "other_config",
            Self::Removed => "removed",
            Self::Redefined => "redefined",
            Self::HookFailed => "hook_failed",
            Self::HookDone => "hook_done",
        }
    }
}
