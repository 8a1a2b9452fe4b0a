//! The proposer's side of bootstrapping a cluster: one round of single-decree Paxos, in which the
//! seeds choose the founders.
//!
//! The caller sends the requests of each `BootstrapStep::Ask`, and passes the responses back:
//!
//! ```text
//! begin_round ─► query ─► prepare ─► accept ─► Found, if this server is a founder
//!                  │         │          │
//!                  └─────────┴──────────┴────► Join, if a seed may be in a cluster already
//!                                              Wait, for any other obstacle
//! ```
//!
//! The *query* asks for no vote. It finds the *waiting* seeds, which are in no cluster either, and
//! learns the session of each, which a request for a vote must name.
//!
//! Each seed is also an acceptor, and this server sends its requests to itself like to the others.
//! `own_state` is its identity and its vote as an acceptor. `proposal` is the vote that its latest
//! request asks for, and so tells the phase: round 0 is the query, a round without founders is
//! *prepare*, and a round with founders (`accepted`) is *accept*.

use std::net::{IpAddr, SocketAddr};

use rand::{RngExt, seq::IndexedRandom};

use super::{Bootstrap, BootstrapStep};
use crate::base::hash::shuffle_key;
use crate::base::quorum::majority;
use crate::base::sorted_map::SortedMap;
use crate::catalog::{Catalog, FileLayer};
use crate::rules::voters::gate::{Tally, Warrant};
use crate::wire::bootstrap::{Founder, SeedMessage, SeedVote};
use crate::wire::join::JoinDirection::{Answer, Question};
use crate::wire::voters::ProposalNumber;

/// The responses of the seeds that wait, by address.
type Responses = SortedMap<SocketAddr, SeedMessage>;

impl<'a> Bootstrap<'a> {
    /// Begins a round with the present addresses of the seeds. Those of another address family do
    /// not count, because they cannot be in one cluster with this server.
    pub fn begin_round(&mut self, lookup: &[SocketAddr]) -> BootstrapStep {
        let is_ipv4 = self.file.config.my().addr.is_ipv4();
        self.seeds = lookup.iter().copied().filter(|seed| seed.is_ipv4() == is_ipv4).collect();
        // A query has an empty vote, and the session 0 for each seed.
        let receivers = self.seeds.iter().map(|seed| (*seed, 0)).collect();
        self.request_votes(SeedVote::default(), receivers)
    }

    /// Takes a frame for each seed that has accepted the connection: an empty one if it has sent
    /// none.
    pub fn on_responses(&mut self, frames: &[(SocketAddr, Vec<u8>)]) -> BootstrapStep {
        let mut waiting = Responses::new();
        let mut possible_members = Vec::new();
        for (from, frame) in frames {
            match SeedMessage::open(&self.file.config, Answer, frame) {
                Some(response) if response.nonce == self.own_state.nonce => {
                    waiting.insert(*from, response);
                }
                // Anything but the response of a waiting seed may come from a member.
                _ => possible_members.push(*from),
            }
        }

        // As an acceptor, this server votes only while no seed seems to be in a cluster already.
        self.may_vote = possible_members.is_empty();
        let was_query = self.proposal.promised.round == 0;
        if was_query {
            self.note_missing_founders(&waiting);
        }

        // While `is_listening` is set, a cluster outside of the seeds may still make itself known,
        // so this server proposes nothing yet.
        match possible_members.choose(&mut self.rng) {
            Some(member) => BootstrapStep::Join(*member),
            None if self.is_listening => BootstrapStep::Wait("listening for an existing cluster".into()),
            None if was_query => self.begin_prepare_phase(&waiting),
            None => self.end_paxos_phase(&waiting),
        }
    }

    /// Checks after a query whether the founders for which this server has voted are gone. All
    /// seeds would wait for such founders forever. So if `lacks_founders` stays set for long, the
    /// caller withdraws the vote, and this server refuses that list (`rejected_founders`) until the
    /// founders are back.
    fn note_missing_founders(&mut self, waiting: &Responses) {
        let accepted = self.own_state.vote.accepted.as_ref();
        self.lacks_founders =
            accepted.is_some_and(|(_, founders)| self.are_mostly_missing(founders, waiting));

        let rejected = self.rejected_founders.as_ref();
        if rejected.is_some_and(|founders| !self.are_mostly_missing(founders, waiting)) {
            self.rejected_founders = None;
        }
    }

    /// Returns whether the seeds cannot include a majority of these founders, even if all silent
    /// seeds are founders. A lookup that does not list this server itself proves nothing.
    fn are_mostly_missing(&self, founders: &[Founder], waiting: &Responses) -> bool {
        let waiting_founders = waiting.values().filter(|seed| founders.contains(&seed.sender)).count();
        let unknown_seeds = self.seeds.len().saturating_sub(waiting.len());
        self.has_answered_itself(waiting) && waiting_founders + unknown_seeds < majority(founders.len())
    }

    /// Returns whether this server is one of the seeds that have answered.
    fn has_answered_itself(&self, waiting: &Responses) -> bool {
        waiting.values().any(|seed| seed.session == self.own_state.session)
    }

    /// Begins phase 1 of Paxos, with a round above all that the seeds have promised.
    fn begin_prepare_phase(&mut self, waiting: &Responses) -> BootstrapStep {
        if let Some(why) = self.why_not_to_propose(waiting) {
            return BootstrapStep::Wait(why);
        }

        let rounds = waiting.values().map(|response| response.vote.promised.round);
        self.highest_round = rounds.fold(self.highest_round, u64::max).saturating_add(1);
        let promised = ProposalNumber { round: self.highest_round, session: self.own_state.session };
        self.request_votes(SeedVote { promised, accepted: None }, session_ids(waiting))
    }

    /// Returns why this server does not propose, given the seeds that have answered its query.
    fn why_not_to_propose(&self, waiting: &Responses) -> Option<String> {
        let mut addr_by_id = SortedMap::new();
        for (addr, SeedMessage { digest, sender: Founder { id, .. }, .. }) in waiting {
            // The digest is a hash of the settings for bootstrapping, which all seeds must share.
            if *digest != self.own_state.digest {
                return Some(if self.settings.is_library {
                    format!(
                        "the seed {id} at {addr} has other `seeds`, `expect`, `profile` or `forget_after`; \
                         give all the same"
                    )
                } else {
                    format!("the config of seed {id} at {addr} differs from this one")
                });
            }
            if let Some(first) = addr_by_id.insert(id, addr) {
                return Some(format!("the seeds at {first} and {addr} have the same id {id}"));
            }
        }

        // `expect` is the configured number of founders.
        let (seeds, expect) = (self.seeds.len(), self.settings.expect);
        if seeds < expect && self.settings.is_library {
            Some(format!(
                "`seeds` has {seeds} of {expect} addresses; for fewer processes set `expect`, and in Kubernetes \
                 set publishNotReadyAddresses"
            ))
        } else if seeds < expect {
            Some(format!("found {seeds} of {expect} expected seeds in `join`"))
        } else if !self.is_quorum(waiting.len()) {
            let absent: Vec<_> = self.seeds.iter().filter(|seed| !waiting.contains_key(seed)).collect();
            Some(format!("waiting for seeds: no answer from {absent:?}"))
        } else if !self.has_answered_itself(waiting) {
            Some("waiting for the seeds to found the cluster".to_owned())
        } else {
            None
        }
    }

    /// Ends a phase of Paxos. After phase 1, it proposes the founders of the highest proposal that
    /// any seed has accepted, or else its own choice. After phase 2, the founders are chosen.
    fn end_paxos_phase(&mut self, waiting: &Responses) -> BootstrapStep {
        let SeedVote { promised, accepted } = self.proposal.clone();
        let votes = waiting.values().map(|response| &response.vote);
        let agreeing = votes
            .filter(|vote| vote.promised == promised && (accepted.is_none() || vote.accepted == accepted));
        if !self.is_quorum(agreeing.clone().count()) {
            return BootstrapStep::Wait("choosing the initial voters".into());
        }

        if let Some((_, founders)) = &accepted {
            return self.start_if_founder(founders);
        }

        let highest = agreeing.filter_map(|vote| vote.accepted.as_ref()).max_by_key(|(number, _)| *number);
        let founders = match highest {
            Some((_, founders)) => founders.clone(),
            None => self.choose_founders(waiting),
        };
        self.request_votes(SeedVote { promised, accepted: Some((promised, founders)) }, session_ids(waiting))
    }

    /// Returns whether it is enough if so many seeds agree.
    fn is_quorum(&self, agreed: usize) -> bool {
        let has_only_ip_seeds = self.file.members.iter().all(|seed| seed.host.parse::<IpAddr>().is_ok());
        let warrant = if has_only_ip_seeds { Warrant::FixedSeeds } else { Warrant::DnsSeeds };
        let dead = self.seeds.intersection(&self.dead).count();
        warrant.is_carried(Tally { asked: self.seeds.len(), agreed, dead })
    }

    /// Returns as many of the waiting seeds as are expected. They are picked by a hash of their
    /// ids, because the seeds with the lowest addresses often share a machine.
    fn choose_founders(&self, waiting: &Responses) -> Vec<Founder> {
        let mut founders: Vec<_> = waiting.values().map(|seed| seed.sender.clone()).collect();
        if founders.len() > self.settings.expect {
            founders.sort_by_cached_key(|founder| shuffle_key(&founder.id));
            founders.truncate(self.settings.expect);
        }
        founders
    }

    /// Ends the round after these founders were chosen. A founder starts with a catalog that names
    /// them all, and any other server waits to join them.
    fn start_if_founder(&self, founders: &[Founder]) -> BootstrapStep {
        if let Some(file) = self.first_file_as_founder(founders) {
            return BootstrapStep::Found(Catalog::new(file).into());
        }

        let ids: Vec<_> = founders.iter().map(|founder| &founder.id).collect();
        BootstrapStep::Wait(format!("waiting for one of the initial voters {ids:?}"))
    }

    /// Returns whether a catalog begins with the founders for which this server has voted, and this
    /// server is one of them.
    pub(crate) fn is_founder_of(&self, catalog: &Catalog) -> bool {
        let Some((_, founders)) = &self.own_state.vote.accepted else { return false };
        self.first_file_as_founder(founders).is_some_and(|file| file.hash == catalog.file().hash)
    }

    fn first_file_as_founder(&self, founders: &[Founder]) -> Option<FileLayer> {
        if !founders.contains(&self.own_state.sender) {
            return None;
        }
        self.settings.first_file(founders.iter().map(|founder| (&*founder.id, &*founder.entry)))
    }

    /// Asks these seeds, each with its session, for a vote.
    fn request_votes(&mut self, vote: SeedVote, to: Vec<(SocketAddr, u64)>) -> BootstrapStep {
        self.proposal = vote;
        self.own_state.nonce = self.rng.random();

        let mut frames = Vec::new();
        for (seed, session) in to {
            let request = SeedMessage { session, vote: self.proposal.clone(), ..self.own_state.clone() };
            frames.push((seed, request.seal(&self.file.config, Question, self.rng.random())));
        }
        BootstrapStep::Ask(frames)
    }
}

fn session_ids(responses: &Responses) -> Vec<(SocketAddr, u64)> {
    responses.iter().map(|(seed, response)| (*seed, response.session)).collect()
}
