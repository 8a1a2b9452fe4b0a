//! Bootstraps a new cluster from seeds (rule V9 in `rules::voters`). The *seeds* are the addresses
//! in the key `join` of a config file. If none of them is in a cluster yet, they choose
//! the *founders*, the first members, by single-decree Paxos. Each founder then starts with a
//! catalog (the cluster's replicated config) that names all founders, as if it had a file with
//! `servers`. Everybody else joins, and so does a founder that learns of the choice late.
//!
//! `lifecycle::bootstrap` runs rounds of these steps:
//!
//! 1. Look up the addresses of the seeds (`begin_round`).
//! 2. Query all seeds. If one may be a member already, join through it instead.
//! 3. Prepare: ask the seeds to promise a proposal number (phase 1 of Paxos).
//! 4. Accept: ask them to accept a list of founders (phase 2).
//! 5. If this server is among the chosen founders, start.
//!
//! A round ends with a wait if there is no quorum, if a rival proposer gets ahead, if the files of
//! the seeds differ, or if this server is no founder.
//!
//! If `join` lists addresses, a quorum is a majority of the seeds. A DNS name may show only some of
//! them, so a quorum then is all addresses of one lookup, except for a minority that has been
//! silent for long. Either way, two quorums share a seed (assumption A7 in
//! `docs/internals/guarantees.md`).
//!
//! Each waiting seed is proposer and acceptor, and asks itself like the others. It stores its vote
//! before it answers. It does not vote while it sees something that may be a member, nor once it
//! has a catalog. If the lookups have long shown too few of the founders for which it voted, it
//! withdraws that vote, because all seeds would otherwise wait forever.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::base::{codec, hash::shuffle_key, quorum::majority};
use crate::catalog::{BootstrapSettings, Catalog};
use crate::config::{Config, JoinConfig, VOTES};
use crate::wire::bootstrap::{Founder, SeedMessage, SeedVote};
use crate::wire::greeting::{Greeting, GreetingReply};
use crate::wire::join::JoinDirection::{Answer, Question};
use crate::wire::join::{JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal};
use crate::wire::voters::ProposalNumber;

/// A server without a catalog whose file has `bootstrap_expect`. It does no I/O.
pub struct Bootstrap<'a> {
    file: Cow<'a, JoinConfig>,
    settings: Cow<'a, BootstrapSettings>,
    rng: StdRng,
    /// This server's identity and vote, as it sends them in a response. `nonce` is that of this
    /// server's own latest request.
    own: SeedMessage,
    /// True if none of the last responses came from something that may be a member.
    may_vote: bool,
    /// True while a cluster outside of the seeds may still make itself known.
    is_listening: bool,
    /// The addresses of this round's lookup.
    seeds: BTreeSet<SocketAddr>,
    /// The addresses that have been silent for so long that nobody waits for them.
    dead: BTreeSet<SocketAddr>,
    /// True if the last query has shown that the seeds lack most of the founders for which this
    /// server voted.
    lacks_founders: bool,
    /// The founders for which this server has withdrawn its vote. It refuses them while they are
    /// missing. Otherwise seeds that withdraw at different times would keep passing that vote to
    /// each other.
    rejected_founders: Option<Vec<Founder>>,
    /// The vote that this server's latest request asks for. Its round is zero in a query.
    proposal: SeedVote,
    /// The highest round that it has used or seen.
    round: u64,
}

/// The responses of the seeds that wait, by address.
type Responses = BTreeMap<SocketAddr, SeedMessage>;

fn sessions(responses: &Responses) -> Vec<(SocketAddr, u64)> {
    responses.iter().map(|(seed, response)| (*seed, response.session)).collect()
}

/// The next step of a [`Bootstrap`].
#[non_exhaustive]
pub enum BootstrapStep {
    /// Send each frame to its address, and pass the responses to [`Bootstrap::on_responses`].
    Ask(Vec<(SocketAddr, Vec<u8>)>),
    /// Ask this seed to admit this server. If it does not, begin another round after a delay.
    Join(SocketAddr),
    /// Begin another round after a random delay. It has the reason in one line for the operator.
    Wait(String),
    /// This server is a founder. It stores this catalog and starts.
    Found(Box<Catalog>),
}

impl<'a> Bootstrap<'a> {
    /// `stored` is the last vote that [`Self::serve`] has returned, or empty. `seed` must be
    /// random.
    #[must_use]
    pub fn new(file: &'a JoinConfig, settings: &'a BootstrapSettings, stored: &[u8], seed: [u8; 32]) -> Self {
        Self::with(Cow::Borrowed(file), Cow::Borrowed(settings), stored, seed)
    }

    pub(crate) fn owned(
        file: JoinConfig,
        settings: BootstrapSettings,
        stored: &[u8],
        seed: [u8; 32],
    ) -> Self {
        Self::with(Cow::Owned(file), Cow::Owned(settings), stored, seed)
    }

    pub(crate) fn file(&self) -> &JoinConfig {
        &self.file
    }

    /// Sets whether this server neither proposes nor votes, because it listens for an existing
    /// cluster.
    pub(crate) const fn set_listening(&mut self, is_listening: bool) {
        self.is_listening = is_listening;
    }

    pub(crate) fn set_dead(&mut self, dead: BTreeSet<SocketAddr>) {
        self.dead = dead;
    }

    pub(crate) const fn lacks_founders(&self) -> bool {
        self.lacks_founders
    }

    /// Withdraws the vote for founders that are gone, so that others can be chosen.
    pub(crate) fn forget_founders(&mut self) {
        self.rejected_founders = self.own.vote.accepted.take().map(|(_, founders)| founders);
        self.lacks_founders = false;
    }

    fn with(
        file: Cow<'a, JoinConfig>,
        settings: Cow<'a, BootstrapSettings>,
        stored: &[u8],
        seed: [u8; 32],
    ) -> Self {
        let entry: serde_json::Value =
            file.entry.clone().into_iter().filter(|(key, _)| key != VOTES).collect();
        let mut rng = StdRng::from_seed(seed);
        let own = SeedMessage {
            nonce: 0,
            session: rng.random(),
            digest: settings.digest(&file.members),
            sender: Founder { id: file.config.my().id.clone(), entry: entry.to_string() },
            vote: codec::decode(stored).unwrap_or_default(),
        };

        Self {
            file,
            settings,
            rng,
            own,
            may_vote: false,
            is_listening: false,
            seeds: BTreeSet::new(),
            dead: BTreeSet::new(),
            lacks_founders: false,
            rejected_founders: None,
            proposal: SeedVote::default(),
            round: 0,
        }
    }

    /// Handles a request of another server. Returns `(response, vote to store)`, or none if the
    /// frame is invalid. The vote is empty unless this server has just voted. It must be on the
    /// disk before this or any later response leaves.
    pub fn serve(&mut self, frame: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let config = &self.file.config;
        let Config { key, cluster_id, .. } = config;

        // Requests to join and greetings are for members, and this server is none yet.
        if let Some((_, JoinRequestFrame { attempt, .. })) = open([key], cluster_id, Question, frame) {
            let said = JoinResponse::Refused { why: "it has not joined a cluster yet".into(), again: true };
            let response = JoinResponseFrame { attempt, said };
            return Some((seal(key, cluster_id, Answer, &response, self.rng.random()), Vec::new()));
        }
        if let Some((_, Greeting { nonce, .. })) = Greeting::open([key], cluster_id, frame) {
            let reply = GreetingReply { nonce, member: None };
            return Some((reply.seal(key, cluster_id, self.rng.random()), Vec::new()));
        }

        let SeedMessage { nonce, session, vote, .. } = SeedMessage::open(config, Question, frame)?;
        let proposed = vote.accepted.as_ref().map(|(_, founders)| founders);
        let is_rejected = proposed.is_some() && proposed == self.rejected_founders.as_ref();
        let may_vote = self.may_vote && !self.is_listening && !is_rejected;

        let mut stored = Vec::new();
        // A request for a vote names the session (the random id of this process) that the proposer
        // has learned from its query. A query has session 0, and so changes nothing.
        if may_vote && session == self.own.session && vote.promised >= self.own.vote.promised {
            self.own.vote.promised = vote.promised;
            if vote.accepted.is_some() {
                self.own.vote.accepted = vote.accepted;
            }
            codec::encode(&self.own.vote, &mut stored);
        }

        let response = SeedMessage { nonce, ..self.own.clone() };
        Some((response.seal(config, Answer, self.rng.random()), stored))
    }

    /// Begins a round with the present addresses of the seeds. Those of another address family do
    /// not count, because they cannot be in one cluster with this server.
    pub fn begin_round(&mut self, lookup: &[SocketAddr]) -> BootstrapStep {
        let is_ipv4 = self.file.config.my().addr.is_ipv4();
        self.seeds = lookup.iter().copied().filter(|seed| seed.is_ipv4() == is_ipv4).collect();
        self.ask(SeedVote::default(), self.seeds.iter().map(|seed| (*seed, 0)).collect())
    }

    /// Takes a frame for each seed that has accepted the connection: an empty one if it has sent
    /// none.
    pub fn on_responses(&mut self, frames: &[(SocketAddr, Vec<u8>)]) -> BootstrapStep {
        let mut waiting = Responses::new();
        let mut members = Vec::new();
        for (from, frame) in frames {
            match SeedMessage::open(&self.file.config, Answer, frame) {
                Some(response) if response.nonce == self.own.nonce => {
                    waiting.insert(*from, response);
                }
                // Anything but the response of a waiting seed may come from a member.
                _ => members.push(*from),
            }
        }

        self.may_vote = members.is_empty();
        let was_query = self.proposal.promised.round == 0;
        if was_query {
            self.check_founders(&waiting);
        }

        match members.choose(&mut self.rng) {
            Some(member) => BootstrapStep::Join(*member),
            None if self.is_listening => BootstrapStep::Wait("listening for an existing cluster".into()),
            None if was_query => self.on_queried(&waiting),
            None => self.on_votes(&waiting),
        }
    }

    /// Compares the accepted and the rejected founders with the seeds that have answered a query.
    fn check_founders(&mut self, waiting: &Responses) {
        let accepted = self.own.vote.accepted.as_ref();
        self.lacks_founders = accepted.is_some_and(|(_, founders)| self.are_unlisted(founders, waiting));

        let rejected = self.rejected_founders.as_ref();
        if rejected.is_some_and(|founders| !self.are_unlisted(founders, waiting)) {
            self.rejected_founders = None;
        }
    }

    /// Returns whether the seeds cannot include a majority of these founders, even if all silent
    /// seeds are founders. A lookup that does not list this server itself proves nothing.
    fn are_unlisted(&self, founders: &[Founder], waiting: &Responses) -> bool {
        let waiting_founders = waiting.values().filter(|seed| founders.contains(&seed.sender)).count();
        let unknown_seeds = self.seeds.len().saturating_sub(waiting.len());
        self.is_among(waiting) && waiting_founders + unknown_seeds < majority(founders.len())
    }

    /// Returns whether this server is one of the seeds that have answered.
    fn is_among(&self, waiting: &Responses) -> bool {
        waiting.values().any(|seed| seed.session == self.own.session)
    }

    /// Begins phase 1 of Paxos, with a round above all that the seeds have promised.
    fn on_queried(&mut self, waiting: &Responses) -> BootstrapStep {
        if let Some(why) = self.check_seeds(waiting) {
            return BootstrapStep::Wait(why);
        }

        let rounds = waiting.values().map(|response| response.vote.promised.round);
        self.round = rounds.fold(self.round, u64::max).saturating_add(1);
        let promised = ProposalNumber { round: self.round, session: self.own.session };
        self.ask(SeedVote { promised, accepted: None }, sessions(waiting))
    }

    /// Ends a phase of Paxos. After phase 1, it proposes the founders of the highest proposal that
    /// any seed has accepted, or else its own choice. After phase 2, the founders are chosen.
    fn on_votes(&mut self, waiting: &Responses) -> BootstrapStep {
        let SeedVote { promised, accepted } = self.proposal.clone();
        let votes = waiting.values().map(|response| &response.vote);
        let agreeing = votes
            .filter(|vote| vote.promised == promised && (accepted.is_none() || vote.accepted == accepted));
        if agreeing.clone().count() < self.quorum() {
            return BootstrapStep::Wait("choosing the initial voters".into());
        }

        if let Some((_, founders)) = &accepted {
            return self.on_chosen(founders);
        }

        let highest = agreeing.filter_map(|vote| vote.accepted.as_ref()).max_by_key(|(number, _)| *number);
        let founders = match highest {
            Some((_, founders)) => founders.clone(),
            None => self.choose_founders(waiting),
        };
        self.ask(SeedVote { promised, accepted: Some((promised, founders)) }, sessions(waiting))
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

    /// Returns how many seeds must agree: a majority, and with a DNS name in `join` also as many as
    /// are not known to be dead.
    fn quorum(&self) -> usize {
        let is_listed = self.file.members.iter().all(|seed| seed.host.parse::<IpAddr>().is_ok());
        let awaited = if is_listed { 0 } else { self.seeds.difference(&self.dead).count() };
        awaited.max(majority(self.seeds.len()))
    }

    /// Returns why this server does not propose, given the seeds that have answered its query.
    fn check_seeds(&self, waiting: &Responses) -> Option<String> {
        let mut addr_by_id = BTreeMap::new();
        for (addr, SeedMessage { digest, sender: Founder { id, .. }, .. }) in waiting {
            if *digest != self.own.digest {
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

        let (seeds, expect) = (self.seeds.len(), self.settings.expect);
        if seeds < expect && self.settings.is_library {
            Some(format!(
                "`seeds` has {seeds} of {expect} addresses; for fewer processes set `expect`, and in Kubernetes \
                 set publishNotReadyAddresses"
            ))
        } else if seeds < expect {
            Some(format!("found {seeds} of {expect} expected seeds in `join`"))
        } else if waiting.len() < self.quorum() {
            let absent: Vec<_> = self.seeds.iter().filter(|seed| !waiting.contains_key(seed)).collect();
            Some(format!("waiting for seeds: no answer from {absent:?}"))
        } else if !self.is_among(waiting) {
            Some("waiting for the seeds to found the cluster".to_owned())
        } else {
            None
        }
    }

    fn on_chosen(&self, founders: &[Founder]) -> BootstrapStep {
        let entries = founders.iter().map(|founder| (&*founder.id, &*founder.entry));
        if founders.contains(&self.own.sender)
            && let Some(file) = self.settings.first_file(entries)
        {
            return BootstrapStep::Found(Catalog::new(file).into());
        }

        let ids: Vec<_> = founders.iter().map(|founder| &founder.id).collect();
        BootstrapStep::Wait(format!("waiting for one of the initial voters {ids:?}"))
    }

    /// Asks these seeds, each with its session, for a vote.
    fn ask(&mut self, vote: SeedVote, to: Vec<(SocketAddr, u64)>) -> BootstrapStep {
        self.proposal = vote;
        self.own.nonce = self.rng.random();

        let mut frames = Vec::new();
        for (seed, session) in to {
            let request = SeedMessage { session, vote: self.proposal.clone(), ..self.own.clone() };
            frames.push((seed, request.seal(&self.file.config, Question, self.rng.random())));
        }
        BootstrapStep::Ask(frames)
    }
}

#[cfg(test)]
mod tests;
