//! The protocol that simulated daemons run. The one that ships is the default; the others are asked
//! for by name.

use std::fmt;

use super::fault::Fault;
use crate::node::setup::Protocol;

/// Selects the [`Protocol`] of the daemons of a case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SimProtocol {
    /// The protocol that ships: a catalog, agreement on the voters, and fencing tokens.
    #[default]
    Agreement,
    /// No catalog, as in a program that gives its nodes their configs itself.
    FixedConfig,
}

impl SimProtocol {
    /// All protocols, beginning with the default.
    pub const ALL: [Self; 2] = [Self::Agreement, Self::FixedConfig];

    /// Returns the protocol under which these faults can happen.
    pub(super) fn for_faults<'a>(self, mut faults: impl Iterator<Item = &'a Fault>) -> Self {
        if faults.any(Self::needs_fixed_config) { Self::FixedConfig } else { self }
    }

    /// Returns whether a fault hands whole configs to the nodes. With a catalog, a config changes
    /// by [`Fault::Edits`] and [`Fault::File`] instead.
    pub(super) const fn needs_fixed_config(fault: &Fault) -> bool {
        matches!(fault, Fault::Edit { .. } | Fault::Adopt { .. })
    }

    /// Returns what this selects instead of the protocol that the life cycle has prepared.
    pub(super) fn replace(self, shipped: Protocol) -> Protocol {
        match self {
            Self::Agreement => shipped,
            Self::FixedConfig => Protocol::FixedConfig,
        }
    }
}

impl fmt::Display for SimProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Agreement => "agreement",
            Self::FixedConfig => "fixed-config",
        })
    }
}
