//! The voter set: the servers that grant leases and choose the next set. V1, V3 and so on are the
//! rules in [`crate::rules::voters`].
//!
//! A voter is a server's name together with its disk. A server that has lost its disk has forgotten
//! the leases that it granted, so it does not count until a later set names its new disk (V3).
//!
//! Sets are numbered, and descend from a *founding*: a bootstrap of the cluster, whose initial
//! voters are the *founders*. A change of the voters has two phases:
//!
//! ```text
//! set 4: a b c  ->  set 5: a b d, former: a b c  ->  set 5: a b d
//! settled           needs majorities of both         settled: the grants of set 4 are over
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bincode::{Decode, Encode};

use super::quorum::majority;

/// The random number that a server draws when it starts without stored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct DiskId(pub(crate) u64);

/// One member of a voter set.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Voter {
    pub(crate) name: String,
    /// The voter's address, for servers whose config does not name this voter.
    pub(crate) addr: SocketAddr,
    /// None for a founder that was absent at the founding, so that its disk is not known yet.
    pub(crate) disk: Option<DiskId>,
}

/// The origin of a sequence of voter sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ClusterFounding {
    pub(crate) id: u64,
    /// A forced or recovered quorum makes a new founding that replaces the old one. This is the id
    /// of the first founding in such a chain, which may be this founding itself.
    pub(crate) root: u64,
    /// The position of this founding in that chain; zero for the root.
    pub(crate) epoch: u32,
    /// The wall clock at the founding, in seconds since 1970.
    pub(crate) at: u64,
}

/// Identifies a voter set. Numbers compare only within one founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct SetId {
    pub(crate) founding: u64,
    pub(crate) number: u64,
}

/// A voter set. All servers that know a set of one [`SetId`] know the same voters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct VoterSet {
    pub(crate) founding: ClusterFounding,
    pub(crate) number: u64,
    pub(crate) voters: Vec<Voter>,
    /// The voters of the previous set, until this one is settled (V6). Meanwhile, a quorum is a
    /// majority of both (V4).
    pub(crate) former: Option<Vec<Voter>>,
}

impl ClusterFounding {
    /// Returns a founding that replaces `replaced`, if there is one.
    pub(crate) fn new(id: u64, at: u64, replaced: Option<Self>) -> Self {
        match replaced {
            Some(old) => Self { id, root: old.root, epoch: old.epoch.saturating_add(1), at },
            None => Self { id, root: id, epoch: 0, at },
        }
    }

    /// Returns whether this founding was made to replace the other one.
    pub(crate) const fn replaces(&self, other: &Self) -> bool {
        self.root == other.root && self.epoch > other.epoch
    }

    /// Returns whether this founding prevails when it meets another one (V18): the one with a
    /// quorum, else the one that replaces the other, else the older one.
    pub(crate) fn prevails_over(&self, has_quorum: bool, other: &Self, other_has_quorum: bool) -> bool {
        if has_quorum != other_has_quorum {
            return has_quorum;
        }
        if self.replaces(other) || other.replaces(self) {
            return self.replaces(other);
        }
        (self.at, self.id) < (other.at, other.id)
    }
}

impl VoterSet {
    pub(crate) const fn id(&self) -> SetId {
        SetId { founding: self.founding.id, number: self.number }
    }

    pub(crate) const fn is_settled(&self) -> bool {
        self.former.is_none()
    }

    /// Returns the set that follows this one, with these voters.
    pub(crate) fn successor(&self, voters: Vec<Voter>) -> Self {
        debug_assert!(self.is_settled(), "V6: a change begins only after the last one is settled");
        Self { founding: self.founding, number: self.number + 1, voters, former: Some(self.voters.clone()) }
    }

    /// Returns whether `next` only adds the disks of founders that were absent, to a set that has a
    /// majority without them. Each majority of this set then shares a voter with each majority of
    /// `next` (V4).
    pub(crate) fn only_gains_disks_in(&self, next: &[Voter]) -> bool {
        if next == self.voters || next.len() != self.voters.len() {
            return false;
        }

        let only_fills_in_disks = self
            .voters
            .iter()
            .zip(next)
            .all(|(old, new)| old == new || (old.name == new.name && old.disk.is_none()));
        let voters_with_disk = self.voters.iter().filter(|voter| voter.disk.is_some()).count();
        only_fills_in_disks && voters_with_disk >= majority(next.len())
    }

    /// Returns the voters, then the former ones. A name may occur twice.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = &Voter> + Clone {
        self.voters.iter().chain(self.former.iter().flatten())
    }

    /// Returns whether a server is a voter or a former one.
    pub(crate) fn involves(&self, name: &str) -> bool {
        self.all_voters().any(|voter| voter.name == name)
    }

    /// Returns whether a set from the network or the disk can be used.
    pub(crate) fn is_valid(&self) -> bool {
        let mut lists = std::iter::once(&self.voters).chain(&self.former);
        self.number < u64::MAX && lists.all(|list| !list.is_empty() && names(list).len() == list.len())
    }
}

pub(crate) fn names(voters: &[Voter]) -> BTreeSet<&str> {
    voters.iter().map(|voter| voter.name.as_str()).collect()
}

/// Returns whether a majority of the voters has answered, each from its own disk. `answer` returns
/// the disk from which a server has answered.
pub(crate) fn is_majority(voters: &[Voter], answer: impl Fn(&str) -> Option<DiskId>) -> bool {
    let answered = voters.iter().filter(|voter| voter.disk.is_some() && answer(&voter.name) == voter.disk);
    answered.count() >= majority(voters.len())
}

/// Returns whether the answers are enough to choose or settle a set: those of a majority, or those
/// of all names, whatever their disks (V8). The latter lets a pair replace a lost disk.
pub(crate) fn is_quorum(voters: &[Voter], answer: impl Fn(&str) -> Option<DiskId>) -> bool {
    is_majority(voters, &answer) || voters.iter().all(|voter| answer(&voter.name).is_some())
}

#[cfg(test)]
pub(crate) mod tests;
