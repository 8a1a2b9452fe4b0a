//! The voter set: the servers that grant leases and choose the next set (rule V1 in
//! [`crate::rules::voters`]).
//!
//! A voter is a name together with a disk. A server that has lost its state has forgotten its
//! promises, so it is not the voter of its name until a later set names its new disk (V3).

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
    /// For servers whose config does not name this voter.
    pub(crate) addr: SocketAddr,
    /// None for a founder that was absent.
    pub(crate) disk: Option<DiskId>,
}

/// The origin of a sequence of voter sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ClusterFounding {
    pub(crate) id: u64,
    /// The id of the first founding that this one replaces, directly or not; else its own.
    pub(crate) root: u64,
    /// How many foundings lie between the root and this one.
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
        let (root, epoch) = replaced.map_or((id, 0), |old| (old.root, old.epoch.saturating_add(1)));
        Self { id, root, epoch, at }
    }

    /// Returns whether this founding was made to replace the other one.
    pub(crate) const fn replaces(&self, other: &Self) -> bool {
        self.root == other.root && self.epoch > other.epoch
    }

    /// Returns whether this founding prevails when it meets another one (V10): the one that
    /// replaces the other, else the one with a quorum, else the older one.
    pub(crate) fn beats(&self, has_quorum: bool, other: &Self, other_has_quorum: bool) -> bool {
        if self.replaces(other) || other.replaces(self) {
            return self.replaces(other);
        }
        (!has_quorum, self.at, self.id) < (!other_has_quorum, other.at, other.id)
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
pub(crate) mod tests {
    use super::*;

    /// Returns a voter for each letter. Its disk is [`disk`]; an upper-case letter has none.
    pub(crate) fn voters(letters: &str) -> Vec<Voter> {
        let voter = |letter: char| Voter {
            name: letter.to_ascii_lowercase().to_string(),
            addr: SocketAddr::from(([10, 0, 0, 1], 2200)),
            disk: letter.is_lowercase().then(|| disk(letter)),
        };
        letters.chars().map(voter).collect()
    }

    pub(crate) fn disk(letter: char) -> DiskId {
        DiskId(letter.into())
    }

    /// Returns the answers of these servers. An upper-case letter answers from a new disk.
    pub(crate) fn answers(letters: &str) -> impl Fn(&str) -> Option<DiskId> {
        move |name| letters.chars().find(|letter| name.starts_with(letter.to_ascii_lowercase())).map(disk)
    }

    pub(crate) fn set(letters: &str) -> VoterSet {
        VoterSet {
            founding: ClusterFounding::new(1, 100, None),
            number: 100,
            voters: voters(letters),
            former: None,
        }
    }

    #[test]
    fn a_new_disk_counts_only_if_all_names_answer() {
        // The set, who answers, is it a majority, is it a quorum.
        let table = [
            ("abc", "ab", true, true),
            ("abc", "a", false, false),
            ("abc", "aB", false, false),
            ("abc", "aBC", false, true),
            ("abc", "ax", false, false),
            ("abC", "ac", false, false),
            ("ab", "a", false, false),
            ("ab", "aB", false, true),
            ("abcd", "ab", false, false),
        ];
        for (set, answered, majority, quorum) in table {
            assert_eq!(is_majority(&voters(set), answers(answered)), majority, "{answered} of {set}");
            assert_eq!(is_quorum(&voters(set), answers(answered)), quorum, "{answered} of {set}");
        }
    }

    #[test]
    fn of_two_foundings_exactly_one_prevails() {
        let first = ClusterFounding::new(7, 100, None);
        let forced = ClusterFounding::new(8, 200, Some(first));
        let forced_again = ClusterFounding::new(9, 300, Some(forced));
        let unrelated = ClusterFounding::new(5, 150, None);
        // The winner and whether it has a quorum, the loser and whether it has one.
        let table = [
            (forced, false, first, true),
            (forced_again, false, first, true),
            (unrelated, true, first, false),
            (first, true, unrelated, true),
            (first, false, unrelated, false),
            (forced, true, ClusterFounding::new(3, 201, Some(first)), true),
        ];
        for (winner, winner_has_quorum, loser, loser_has_quorum) in table {
            assert!(winner.beats(winner_has_quorum, &loser, loser_has_quorum), "{winner:?} {loser:?}");
            assert!(!loser.beats(loser_has_quorum, &winner, winner_has_quorum), "{winner:?} {loser:?}");
        }
    }

    #[test]
    fn a_set_needs_voters_with_distinct_names() {
        assert!(set("abc").is_valid());
        assert!(!set("").is_valid());
        assert!(!set("aba").is_valid());
        assert!(!VoterSet { former: Some(Vec::new()), ..set("a") }.is_valid());
    }
}
