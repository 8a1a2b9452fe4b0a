//! The one gate for a voter set that does not descend from the last one by agreement (rule V10 in
//! the parent module). A first start, a force and a recovery are all a vote of the seeds, in which
//! each must confirm that it is in no cluster with a quorum. They differ only in who may be left
//! out of that vote.

use std::time::Duration;

use crate::base::quorum::majority;

/// How long an address that DNS lists must be silent before it counts as dead.
pub(crate) const DEAD_SEED_TIMEOUT: Duration = Duration::from_secs(20);

/// The reason for a new voter set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Warrant {
    /// A first start with a list of addresses, which is the same for all servers.
    FixedSeeds,
    /// A first start with a DNS name. Each server may see only some of its addresses, so two
    /// majorities need not overlap.
    DnsSeeds,
    /// An operator or a program says that the missing voters are gone.
    Force,
    /// DNS has not listed the missing voters for `recover_after`.
    Unlisted,
    /// Nothing listens at the port of the only voter.
    PortClosed,
}

/// The count of a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// The addresses that are asked.
    pub(crate) asked: usize,
    pub(crate) agreed: usize,
    /// Those that have been silent for [`DEAD_SEED_TIMEOUT`].
    pub(crate) dead: usize,
}

impl Warrant {
    /// Returns whether the vote allows a new voter set.
    pub(crate) fn is_carried(self, Tally { asked, agreed, dead }: Tally) -> bool {
        debug_assert!(agreed <= asked && dead <= asked, "only those that are asked count");
        let needed = match self {
            Self::FixedSeeds => majority(asked),
            Self::DnsSeeds | Self::Unlisted => majority(asked).max(asked - dead),
            // The operator's word breaks a tie.
            Self::Force => asked.div_ceil(2),
            // One member alone must not overrule the only voter, one against one.
            Self::PortClosed => asked.max(2),
        };
        agreed >= needed
    }
}

#[cfg(test)]
mod tests {
    use super::Warrant::{DnsSeeds, FixedSeeds, Force, PortClosed, Unlisted};
    use super::*;

    #[test]
    fn warrants_differ_in_who_may_be_left_out() {
        // Asked, agreed, dead, and the warrants that are carried.
        let table: [(usize, usize, usize, &[Warrant]); 8] = [
            (0, 0, 0, &[Force]),
            (1, 1, 0, &[FixedSeeds, DnsSeeds, Force, Unlisted]),
            (2, 1, 1, &[Force]),
            (3, 3, 0, &[FixedSeeds, DnsSeeds, Force, Unlisted, PortClosed]),
            (3, 2, 0, &[FixedSeeds, Force]),
            (3, 2, 1, &[FixedSeeds, DnsSeeds, Force, Unlisted]),
            (5, 3, 1, &[FixedSeeds, Force]),
            (5, 2, 3, &[]),
        ];
        for (asked, agreed, dead, expected) in table {
            let tally = Tally { asked, agreed, dead };
            let mut carried = vec![FixedSeeds, DnsSeeds, Force, Unlisted, PortClosed];
            carried.retain(|warrant| warrant.is_carried(tally));
            assert_eq!(carried, expected, "{tally:?}");
        }
    }
}
