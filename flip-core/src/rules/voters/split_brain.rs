//! Decides which of two clusters with one name and key goes on when they meet (rule V18 in the
//! parent module). `node::discovery` calls `Side::compare_with` when it learns the voter set of
//! a *stranger*, a server that may belong to another cluster. The cluster that *yields* adopts the
//! other cluster's voter set, and its members join that cluster.
//!
//! Both sides compare the same two sets by the same order, so at most one of them yields.

use crate::base::voter_set::{VoterSet, names};

/// One member's view of its cluster.
#[derive(Clone, Copy)]
pub(crate) struct Side<'a> {
    pub(crate) set: &'a VoterSet,
    /// True if the member sees a majority of this set, so that its cluster can grant leases.
    pub(crate) has_majority: bool,
}

/// The relation of this member's cluster to that of a stranger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Encounter {
    /// The stranger has the same set, or one that can do no harm.
    Harmless,
    /// This member's set is out of date: the stranger's set has followed or replaced it. The caller
    /// adopts that set at once. But if that would end a split brain within one founding, it waits
    /// until the result has lasted for a while, as it does for `Yields`.
    Outdated,
    /// Both clusters may have granted leases, and the stranger's cluster has to yield.
    Prevails,
    /// This member has to yield to the stranger's cluster.
    Yields,
}

impl Side<'_> {
    /// Returns how this member's cluster relates to the stranger's.
    pub(crate) fn compare_with(self, theirs: Self) -> Encounter {
        if self.set.founding == theirs.set.founding {
            return self.meet_in_same_founding(theirs);
        }

        let (own_founding, their_founding) = (&self.set.founding, &theirs.set.founding);
        if own_founding.prevails_over(self.has_majority, their_founding, theirs.has_majority) {
            // A cluster without a majority cannot grant leases, so it is no rival.
            if theirs.has_majority { Encounter::Prevails } else { Encounter::Harmless }
        } else if their_founding.replaces(own_founding) {
            // Their founding was made to succeed this one, as by a forced quorum.
            Encounter::Outdated
        } else if theirs.has_majority {
            Encounter::Yields
        } else {
            Encounter::Harmless
        }
    }

    fn meet_in_same_founding(self, theirs: Self) -> Encounter {
        let is_newer = theirs.set.number > self.set.number;
        // A side that cannot grant leases is no rival. It only catches up with a newer set.
        if !self.has_majority {
            return if is_newer { Encounter::Outdated } else { Encounter::Harmless };
        }
        // There is no conflict if the other side cannot grant leases, or if both sides ask the same
        // voters for them.
        if !theirs.has_majority || self.set.voters == theirs.set.voters {
            return Encounter::Harmless;
        }

        // Two different sets of one founding both have a majority only if a disk was restored from
        // a snapshot. The restored side may have chosen further sets since, so the higher number
        // alone does not show which set is right.
        if self.rank() > theirs.rank() {
            Encounter::Prevails
        } else if is_newer {
            Encounter::Outdated
        } else if self.set.is_settled() {
            Encounter::Yields
        } else {
            // This set is still new, so the other side may just not have heard of it yet.
            Encounter::Harmless
        }
    }

    /// Returns whether this set wins against another one with the same id, which a copy of a voter
    /// has helped to choose.
    pub(crate) fn outranks(&self, theirs: &Self) -> bool {
        (self.has_majority, self.rank()) > (theirs.has_majority, theirs.rank())
    }

    /// Returns the order of two sets of one founding: more voters win, then the higher number, then
    /// the names, disks and addresses.
    fn rank(&self) -> impl Ord {
        let disks: Vec<_> = self.set.voters.iter().map(|voter| (voter.disk, voter.addr)).collect();
        (self.set.voters.len(), self.set.number, names(&self.set.voters), disks)
    }
}

#[cfg(test)]
mod tests {
    use super::Encounter::{Harmless, Outdated, Prevails, Yields};
    use super::*;
    use crate::base::voter_set::ClusterFounding;
    use crate::base::voter_set::tests::voters;

    #[test]
    fn of_two_clusters_with_holders_exactly_one_goes_on() {
        let first = ClusterFounding::new(1, 100, None);
        let (later, forced) = (ClusterFounding::new(2, 200, None), ClusterFounding::new(3, 300, Some(first)));
        let set =
            |founding, number, names| VoterSet { founding, number, voters: voters(names), former: None };

        // Each side's set and whether it has a majority, then what each of them finds.
        let table = [
            (set(first, 5, "abc"), true, set(first, 5, "abc"), true, Harmless, Harmless),
            (set(first, 5, "abc"), false, set(first, 7, "def"), true, Outdated, Harmless),
            (set(first, 5, "abc"), true, set(later, 9, "def"), true, Prevails, Yields),
            (set(first, 5, "abc"), false, set(later, 9, "def"), true, Yields, Harmless),
            (set(first, 5, "abc"), false, set(later, 9, "def"), false, Harmless, Harmless),
            (set(first, 5, "abc"), true, set(forced, 9, "d"), true, Outdated, Prevails),
            (set(first, 5, "abc"), false, set(forced, 9, "d"), false, Outdated, Harmless),
            // The forced cluster has lost its own majority since.
            (set(first, 5, "abc"), true, set(forced, 9, "de"), false, Harmless, Yields),
            // A snapshot of the first server, before and after it has chosen a set of its own.
            (set(first, 5, "a"), true, set(first, 7, "abc"), true, Outdated, Prevails),
            (set(first, 99, "a"), true, set(first, 7, "abc"), true, Yields, Prevails),
        ];
        for (left, left_has_majority, right, right_has_majority, left_finds, right_finds) in table {
            let left = Side { set: &left, has_majority: left_has_majority };
            let right = Side { set: &right, has_majority: right_has_majority };
            let found = (left.compare_with(right), right.compare_with(left));
            assert_eq!(found, (left_finds, right_finds), "{:?} and {:?}", left.set, right.set);
        }
    }
}
