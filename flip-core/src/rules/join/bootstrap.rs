//! Bootstraps a new cluster from seeds (rule V9 in `rules::voters`). The seeds are the addresses in
//! the key `join` of a config file. If none of them is in a cluster yet, they choose the founders
//! by single-decree Paxos. Each founder then starts with a catalog that names all founders, as if
//! it had a file with `servers`. Everybody else joins, and so does a founder that learns of the
//! choice late.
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
//! This file has the state. Each waiting seed is both `proposer` and `acceptor`, and asks itself
//! like the others. It stores its vote before it answers. It does not vote while it sees something
//! that may be a member, nor once it has a catalog. If the lookups have long shown too few of the
//! founders for which it voted, it withdraws that vote, because all seeds would otherwise wait
//! forever.

mod acceptor;
mod proposer;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::base::codec;
use crate::catalog::{BootstrapSettings, Catalog};
use crate::config::{JoinConfig, VOTES};
use crate::wire::bootstrap::{Founder, SeedMessage, SeedVote};

/// The state of a seed that has no catalog yet, and may found a cluster because its file has the
/// key `bootstrap_expect`. It does no I/O.
pub struct Bootstrap<'a> {
    file: Cow<'a, JoinConfig>,
    settings: Cow<'a, BootstrapSettings>,
    rng: StdRng,
    /// This server's identity and vote, as it sends them in a response. `nonce` is that of this
    /// server's own latest request.
    own_state: SeedMessage,
    /// True if none of the last responses came from a server that may be in a cluster already. It
    /// is false until the first query.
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
    /// The vote that this server's latest request asks for. A query asks for no vote, and has the
    /// proposal number zero.
    proposal: SeedVote,
    /// The highest `round` of a proposal number that this server has used or seen. This is a round
    /// of Paxos, and not one of the rounds of steps in the module's header.
    highest_round: u64,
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
    /// Creates the state of a seed. `stored` is the last vote that [`Self::serve`] has returned, or
    /// empty. `seed` is for the random number generator, and must be random.
    #[must_use]
    pub fn new(file: &'a JoinConfig, settings: &'a BootstrapSettings, stored: &[u8], seed: [u8; 32]) -> Self {
        Self::from_parts(Cow::Borrowed(file), Cow::Borrowed(settings), stored, seed)
    }

    /// Like [`Self::new`], but keeps the file and the settings.
    pub(crate) fn owned(
        file: JoinConfig,
        settings: BootstrapSettings,
        stored: &[u8],
        seed: [u8; 32],
    ) -> Self {
        Self::from_parts(Cow::Owned(file), Cow::Owned(settings), stored, seed)
    }

    fn from_parts(
        file: Cow<'a, JoinConfig>,
        settings: Cow<'a, BootstrapSettings>,
        stored: &[u8],
        seed: [u8; 32],
    ) -> Self {
        // A founder is a voter, so its entry in the config does not keep its own `votes` setting.
        let entry: serde_json::Value =
            file.entry.clone().into_iter().filter(|(key, _)| key != VOTES).collect();
        let mut rng = StdRng::from_seed(seed);
        let own_state = SeedMessage {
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
            own_state,
            may_vote: false,
            is_listening: false,
            seeds: BTreeSet::new(),
            dead: BTreeSet::new(),
            lacks_founders: false,
            rejected_founders: None,
            proposal: SeedVote::default(),
            highest_round: 0,
        }
    }

    pub(crate) fn file(&self) -> &JoinConfig {
        &self.file
    }

    /// Sets whether this server neither proposes nor votes, because it listens for an existing
    /// cluster.
    pub(crate) const fn set_listening(&mut self, is_listening: bool) {
        self.is_listening = is_listening;
    }

    pub(crate) fn set_dead_seeds(&mut self, dead: BTreeSet<SocketAddr>) {
        self.dead = dead;
    }

    pub(crate) const fn lacks_founders(&self) -> bool {
        self.lacks_founders
    }

    /// Withdraws the vote for founders that are gone, so that others can be chosen.
    pub(crate) fn withdraw_vote(&mut self) {
        self.rejected_founders = self.own_state.vote.accepted.take().map(|(_, founders)| founders);
        self.lacks_founders = false;
    }
}

#[cfg(test)]
mod tests;
