//! The *goal*: the voters that the catalog asks for, and the next step from the present voters
//! towards them (rule V12 in the parent module). `node::voters` proposes that step.
//!
//! The safety of leases does not depend on anything here: a step takes effect only if the voters
//! agree on it.

use std::collections::BTreeSet;

use super::spread::FailureDomain;
use crate::base::hash::finalize_u64;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::sorted_map::SortedMap;
use crate::base::voter_set::{Voter, is_majority};

/// The servers that are to vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VoterGoal {
    /// The servers that must get a vote.
    pub(crate) voters: BTreeSet<String>,
    /// The spares, each with its zone or subnet. A spare keeps a vote that it has, and gets one
    /// while there are fewer than three voters.
    pub(crate) spares: SortedMap<String, FailureDomain>,
    /// True if the number of voters follows that of the members, between three and five. The
    /// modules `spread` and `handover` act on it.
    pub(crate) is_autoscaled: bool,
    /// The spares that serve no system while another server does. They vote only to make up three
    /// voters, because their failure must not cost the others their items.
    pub(crate) observers: BTreeSet<String>,
    /// The spares that refuse to vote.
    pub(crate) abstainers: BTreeSet<String>,
}

impl VoterGoal {
    /// Returns whether a server may keep its vote.
    pub(crate) fn allows(&self, name: &str) -> bool {
        self.voters.contains(name) || (self.spares.contains_key(name) && !self.abstainers.contains(name))
    }

    /// Returns a hash of the names. Voters exchange it to find out whether a majority has the same
    /// goal. It leaves out the observers and abstainers, which each voter finds by itself.
    pub(crate) fn hash(&self) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip voter goal v1");
        hasher.update(&(self.voters.len() as u64).to_be_bytes());
        for name in self.voters.iter().chain(self.spares.keys()) {
            hasher.update(name.as_bytes()).update(&[0]);
        }
        finalize_u64(&hasher)
    }

    /// Returns the servers that should get a vote next, the best first.
    pub(crate) fn candidates(&self, current: &[Voter]) -> impl Iterator<Item = &str> {
        let has_room = current.iter().filter(|voter| self.allows(&voter.name)).count() < AUTO_VOTER_TARGET;
        let spares = if has_room { self.ranked_spares(current) } else { Vec::new() };
        self.unseated_voters(current).chain(spares)
    }

    /// Returns the servers that must get a vote, and have none yet.
    pub(super) fn unseated_voters(&self, current: &[Voter]) -> impl Iterator<Item = &str> {
        self.voters.iter().map(String::as_str).filter(|name| current.iter().all(|voter| voter.name != *name))
    }

    /// Returns the voters after the next step, which as a rule adds, removes or swaps one. `ready`
    /// returns a server as a voter if it is up, has the catalog and can grant leases. Returns none
    /// if there is nothing to do, or if the new set would lack a majority of ready servers.
    pub(crate) fn step(
        &self,
        current: &[Voter],
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        let mut next = current.to_vec();
        let has_extra_seats = current.len() > AUTO_VOTER_TARGET;
        let unwanted = current.iter().filter(|voter| {
            !self.allows(&voter.name) || (has_extra_seats && self.observers.contains(&voter.name))
        });
        // A voter that is down goes first, because the others are needed meanwhile.
        if let Some(leaver) = unwanted.min_by_key(|voter| ready(&voter.name).is_some()) {
            next.retain(|voter| voter != leaver);
        }
        if let Some(newcomer) = self.candidates(current).find_map(&ready) {
            next.push(newcomer);
        }
        // Two voters survive no failure, and either can cause one. So spares join a sole voter in
        // pairs.
        if self.is_autoscaled && current.len() == 1 && next.len() == 2 && !self.voters.contains(&next[1].name)
        {
            let third = self.candidates(&next).find_map(&ready)?;
            next.push(third);
        }

        // A voter counts towards a majority only if the set names its present disk id, the random
        // id of its state dir. A server that has lost its state has a new one.
        let is_viable = next != current && is_majority(&next, |name| ready(name)?.disk);
        is_viable.then_some(next)
    }
}

/// Returns the voters with their present disks, if any of them has a new one. A voter is identified
/// by its name and the id of its disk, so one that has lost its state counts again only after this
/// change.
pub(crate) fn with_new_disks(current: &[Voter], ready: impl Fn(&str) -> Option<Voter>) -> Option<Vec<Voter>> {
    let mut next = current.to_vec();
    for voter in &mut next {
        if let Some(present) = ready(&voter.name)
            && present.disk != voter.disk
        {
            *voter = present;
        }
    }
    (next != current).then_some(next)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::base::voter_set::tests::{answers, voters};

    /// Returns a goal whose servers are named by letters.
    pub(in crate::rules::voters) fn goal(wanted: &str, spares: &str) -> VoterGoal {
        let spares =
            voters(spares).into_iter().map(|spare| (spare.name, FailureDomain::of_address(spare.addr.ip())));
        let voters = wanted.chars().map(String::from).collect();
        VoterGoal { voters, spares: spares.collect(), ..VoterGoal::default() }
    }

    fn ready(letters: &str) -> impl Fn(&str) -> Option<Voter> {
        move |name| Some(Voter { disk: Some(answers(letters)(name)?), ..voters(name).remove(0) })
    }

    #[test]
    fn a_step_changes_one_voter_and_keeps_a_majority_up() {
        // The voters, the goal, its spares, who is ready, the voters after the step.
        let table = [
            ("abc", "abc", "", "abc", None),
            ("abc", "abcde", "", "abcde", Some("abcd")),
            ("abc", "abcde", "", "abce", Some("abce")),
            ("abc", "abcd", "", "abc", None),
            ("abc", "ab", "", "abc", Some("ab")),
            ("abc", "ab", "", "ac", None),
            ("abc", "ab", "d", "acd", Some("abd")),
            ("abcde", "abc", "", "abcd", Some("abcd")),
            ("a", "a", "bcd", "abcd", Some("ab")),
            ("abc", "a", "bcd", "abcd", None),
            ("abc", "a", "bcd", "abd", None),
            ("a", "b", "", "ab", Some("b")),
            ("a", "b", "", "a", None),
        ];
        for (current, wanted, spares, up, next) in table {
            let step = goal(wanted, spares).step(&voters(current), ready(up));
            assert_eq!(step, next.map(voters), "{current} to {wanted}+{spares} with {up}");
        }
    }

    #[test]
    fn an_autoscaled_set_grows_from_one_voter_to_three() {
        let goal = VoterGoal { is_autoscaled: true, ..goal("", "abc") };
        assert_eq!(goal.step(&voters("a"), ready("ab")), None);
        assert_eq!(goal.step(&voters("a"), ready("abc")).map(|next| next.len()), Some(3));
    }

    #[test]
    fn observers_vote_only_to_make_up_three_and_abstainers_never() {
        // The voters, the observers, the abstainers, the voters after the step. All of a to e are
        // ready.
        let table = [
            ("ab", "cd", "", Some("abe")),
            ("ab", "cde", "cd", Some("abe")),
            ("ab", "", "cde", None),
            ("abc", "c", "", None),
            ("abcd", "c", "", Some("abd")),
            ("abc", "", "cd", Some("abe")),
            ("a", "", "abcde", None),
        ];
        for (current, observers, abstainers, next) in table {
            let names = |letters: &str| letters.chars().map(String::from).collect();
            let goal =
                VoterGoal { observers: names(observers), abstainers: names(abstainers), ..goal("", "abcde") };
            assert_eq!(goal.step(&voters(current), ready("abcde")), next.map(voters), "{current}: {goal:?}");
        }
    }

    #[test]
    fn all_new_disks_are_seated_at_once() {
        assert_eq!(with_new_disks(&voters("abc"), ready("ab")), None);
        assert_eq!(with_new_disks(&voters("aBC"), ready("abc")), Some(voters("abc")));
    }
}
