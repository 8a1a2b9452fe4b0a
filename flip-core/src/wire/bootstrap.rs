//! The messages by which the seeds choose the founders of a new cluster by Paxos.
//! `rules::join::bootstrap` has the rules.
//!
//! They travel in the frames of [`super::join`], behind a prefix that decodes as neither a join
//! request nor a response. So a running node closes the connection, whatever its release.

use bincode::{Decode, Encode};

use super::join::{self, JoinDirection};
use super::voters::ProposalNumber;
use crate::config::Config;

/// Marks a frame as a [`SeedMessage`]. A join request has its kind after 32 bytes of ids, so the
/// 33rd byte makes this an invalid kind.
const FRAME_PREFIX: [u8; 33] = [0xB1; 33];

/// A seed, as it goes into the new cluster's first config.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Founder {
    pub(crate) id: String,
    /// Its entry for `servers`, as JSON.
    pub(crate) entry: String,
}

/// A seed's state as an acceptor, which is also its file in the state dir.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SeedVote {
    pub(crate) promised: ProposalNumber,
    pub(crate) accepted: Option<(ProposalNumber, Vec<Founder>)>,
}

/// A request or a response.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct SeedMessage {
    /// A random number of the request, which the response repeats.
    pub(crate) nonce: u64,
    /// The random id of the acceptor's process, which the proposer learns from the response to a
    /// query. A request for a vote is granted only if it names this id, because it may be a replay
    /// otherwise. A query has 0.
    pub(crate) session: u64,
    /// A hash of what must be equal in the configs of all seeds.
    pub(crate) digest: [u8; 32],
    pub(crate) sender: Founder,
    /// The acceptor's vote. A request has the one that it asks for: none in a query, a promise in
    /// phase 1 of Paxos, and both parts in phase 2.
    pub(crate) vote: SeedVote,
}

impl SeedMessage {
    pub(crate) fn seal(&self, config: &Config, direction: JoinDirection, random: [u8; 24]) -> Vec<u8> {
        join::seal(&config.key, &config.cluster_id, direction, &(FRAME_PREFIX, self), random)
    }

    pub(crate) fn open(config: &Config, direction: JoinDirection, frame: &[u8]) -> Option<Self> {
        let keys = std::iter::once(&config.key).chain(&config.accepted_key);
        let (_, content) = join::open(keys, &config.cluster_id, direction, frame)?;
        let (FRAME_PREFIX, message) = content else { return None };
        Some(message)
    }
}
