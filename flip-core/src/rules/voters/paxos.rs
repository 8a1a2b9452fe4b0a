//! Single-decree Paxos, by which the voters of one set choose the next (rule V2). After Lamport,
//! "Paxos Made Simple" (2001).
//!
//! ```text
//!  proposer                              acceptor
//!     │ Prepare {number}      ─────▶  │  promises to accept nothing below it, and stores that
//!     │ ◀────── Vote {promised, accepted}
//!     │ with a quorum of promises: the highest accepted set, or else its own
//!     │ Accept {number, set}  ─────▶  │  accepts unless it has promised more, and stores that
//!     │ ◀────── Vote {promised, accepted}
//!     │ with a quorum of those: the set is chosen
//! ```
//!
//! An acceptor has one answer to everything: its stored state. So repeated, late and reordered
//! requests need no rules of their own.
//!
//! This file has the state of the two roles. `node::voters::consensus` sends the messages, stores
//! the acceptor, and decides whether the answers are a quorum. A voter is identified by its name
//! and the id of its disk, because a server that has lost its disk has forgotten its promises.

use crate::base::sorted_map::SortedMap;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::wire::voters::{Acceptor, Proposal, ProposalNumber};

impl Acceptor {
    pub(crate) fn on_prepare(&mut self, number: ProposalNumber) {
        self.promised = self.promised.max(number);
    }

    pub(crate) fn on_accept(&mut self, proposal: Proposal) {
        if proposal.number >= self.promised {
            self.promised = proposal.number;
            self.accepted = Some(proposal);
        }
    }
}

/// One attempt to have a set chosen.
#[derive(Debug)]
pub(crate) struct Proposer {
    pub(crate) number: ProposalNumber,
    /// The set that it asks to accept; none in phase 1.
    pub(crate) proposed: Option<VoterSet>,
    /// The highest proposal that the acceptors have reported in phase 1.
    highest: Option<Proposal>,
    /// The acceptors that have agreed in this phase, and their disks.
    agreed: SortedMap<String, DiskId>,
}

impl Proposer {
    pub(crate) const fn new(number: ProposalNumber) -> Self {
        Self { number, proposed: None, highest: None, agreed: SortedMap::new() }
    }

    /// Counts an acceptor's vote. Returns false if it has promised a higher number, which ends this
    /// attempt.
    pub(crate) fn on_vote(&mut self, name: &str, disk: DiskId, vote: Acceptor) -> bool {
        let accepted = vote.accepted.as_ref().map(|proposal| proposal.number);
        let agrees = match self.proposed {
            None => vote.promised == self.number,
            Some(_) => accepted == Some(self.number),
        };

        if agrees {
            self.agreed.insert(name.to_owned(), disk);
            if accepted > self.highest.as_ref().map(|proposal| proposal.number) {
                self.highest = vote.accepted;
            }
        }
        vote.promised <= self.number
    }

    /// Returns the disk from which an acceptor has agreed in this phase.
    pub(crate) fn agreement_of(&self, name: &str) -> Option<DiskId> {
        self.agreed.get(name).copied()
    }

    /// Begins phase 2, after a quorum has promised. A set that may have been chosen already comes
    /// before `own`. Returns false if there is nothing to propose.
    pub(crate) fn propose(&mut self, own: Option<VoterSet>) -> bool {
        debug_assert!(self.proposed.is_none(), "V2: one proposal for each number");
        self.proposed = self.highest.take().map(|proposal| proposal.set).or(own);
        self.agreed.clear();
        self.proposed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::base::voter_set::is_quorum;
    use crate::base::voter_set::tests::{disk, set, voters};

    enum Packet {
        Prepare(ProposalNumber),
        Accept(Proposal),
        Vote(DiskId, Acceptor),
    }

    /// Lets three proposers compete for the acceptors `names`. Any packet may arrive at any time,
    /// and again. Up to `losses` acceptors lose their disks. Returns every set that was chosen.
    fn compete(names: &str, mut losses: usize, seed: u64) -> Vec<VoterSet> {
        let mut rng = StdRng::seed_from_u64(seed);
        let current = set(names);
        let mut acceptors: Vec<_> = names.chars().map(|name| (disk(name), Acceptor::default())).collect();
        let own = ["x", "y", "z"].map(|name| current.successor(voters(name)));
        let mut proposers = [0, 1, 2].map(|session| Proposer::new(ProposalNumber { round: 1, session }));
        let mut network: Vec<(usize, usize, Packet)> = Vec::new();
        let mut chosen = Vec::new();
        for step in 0..400 {
            let (from, to) = (rng.random_range(0..3), rng.random_range(0..acceptors.len()));
            if losses > 0 && rng.random_ratio(1, 15) {
                losses -= 1;
                acceptors[to] = (DiskId(1000 + step), Acceptor::default());
            }
            let number = proposers[from].number;
            let request = match proposers[from].proposed.clone() {
                None => Packet::Prepare(number),
                Some(set) => Packet::Accept(Proposal { number, set }),
            };
            network.push((from, to, request));
            for _ in 0..3 {
                let oldest = if rng.random_ratio(1, 5) { 0 } else { network.len().saturating_sub(4) };
                let (from, to, packet) = &network[rng.random_range(oldest..network.len())];
                let (from, to) = (*from, *to);
                match packet {
                    Packet::Prepare(number) => acceptors[to].1.on_prepare(*number),
                    Packet::Accept(proposal) => acceptors[to].1.on_accept(proposal.clone()),
                    Packet::Vote(disk, vote) => {
                        let proposer = &mut proposers[from];
                        if !proposer.on_vote(&current.voters[to].name, *disk, vote.clone()) {
                            let round = vote.promised.round + 1;
                            *proposer = Proposer::new(ProposalNumber { round, ..proposer.number });
                        } else if is_quorum(&current.voters, |name| proposer.agreement_of(name)) {
                            match &proposer.proposed {
                                None => assert!(proposer.propose(Some(own[from].clone()))),
                                Some(set) => chosen.push(set.clone()),
                            }
                        }
                        continue;
                    }
                }
                network.push((from, to, Packet::Vote(acceptors[to].0, acceptors[to].1.clone())));
            }
        }
        chosen.dedup();
        chosen
    }

    #[test]
    #[ignore = "sim"]
    fn competing_proposers_choose_one_set() {
        for (names, losses) in [("a", 0), ("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2)] {
            let counts: Vec<_> = (0..200).map(|seed| compete(names, losses, seed).len()).collect();
            assert_eq!(counts.iter().max(), Some(&1), "voters {names}");
        }
    }

    /// Shows that the test above can fail.
    #[test]
    fn two_sets_are_chosen_if_most_disks_are_lost() {
        assert!((0..200).any(|seed| compete("abc", 30, seed).len() > 1));
    }
}
