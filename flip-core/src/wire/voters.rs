//! The messages with which servers agree on the voter set, and a server's stored state in that
//! agreement. Releases before feature version 4 skip both kinds of messages.
//!
//! `node::voters` sends and handles these messages, and `rules::voters` has the rules (V1 to V19).
//!
//! The first set is chosen in a bootstrap, and the voters of set n choose set n+1 by Paxos. A voter
//! is identified by its name and its disk, so a server that has lost its state does not count as
//! the same voter.

use bincode::{Decode, Encode};

use super::definitions::{DefinitionTerms, DefinitionVote, StoppedItems};
use super::message::{Claim, EntriesAck, RenewRequest};
use crate::base::codec;
use crate::base::voter_set::{ClusterFounding, DiskId, SetId, VoterSet};

/// The kind of a [`VoterMessage`] on the wire.
pub(crate) const VOTER_MESSAGE_KIND: u8 = 38;
/// The kind of a [`MessagePart`] on the wire.
pub(crate) const VOTER_MESSAGE_PART_KIND: u8 = 39;
/// A longer message travels in parts of this many bytes.
const MAX_PART_LEN: usize = 1000;
/// The first line of the stored state.
const STATE_MAGIC: &[u8] = b"flip voters 1\n";

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum VoterMessage {
    /// With `want`, the receiver answers with its own status.
    Status {
        status: VoterStatus,
        want: bool,
    },
    /// The newest set that the sender knows, and whether it sees a majority of it.
    Set {
        set: VoterSet,
        has_quorum: bool,
    },
    /// Paxos, phase 1a.
    Prepare(Instance, ProposalNumber),
    /// Paxos, phase 2a.
    Accept(Instance, Proposal),
    /// Paxos, phases 1b and 2b, and refusals: the state that the acceptor has on this disk.
    Vote(Instance, DiskId, Acceptor),
    /// A claim under this set, for the voter with this disk, and the token that it proposes.
    Claim(SetId, DiskId, Option<u64>, Claim),
    /// A renewal under this set, for the voter with this disk.
    Renew(SetId, DiskId, RenewRequest),
    /// Acknowledges entries of the catalog. It counts only for a receiver that knows this set.
    Ack(SetId, EntriesAck),
    /// Follows the grant of a claim that proposes a token.
    TokenVote(TokenVote),
    /// Another cluster may have used the fencing tokens below this value, so holders with a lower
    /// token draw a new one (V18).
    MinToken(u64),
    /// Follows each status of a member that refuses to vote (V12).
    Abstention,
    /// The sender has given up this set in a split brain within its founding (V18). The set that it
    /// follows now would look like an ordinary successor.
    Yielded(VoterSet),
    /// Like [`Self::Claim`], for items with a `stop_timeout` (R15).
    ClaimWithStop(SetId, DiskId, Option<u64>, Claim, StopTerms),
    /// Follows each status of a member that has no state dir (V13).
    Stateless,
    /// Like [`Self::ClaimWithStop`], for items of scripts. It has the definition of each (R16).
    ClaimWithDefinitions(SetId, DiskId, Option<u64>, Claim, Option<StopTerms>, Vec<(u64, DefinitionTerms)>),
    DefinitionVote(DefinitionVote),
    /// Asks the voter with this disk which of these items run nowhere (R18).
    StopQuestion(SetId, DiskId, StoppedItems),
    StopAnswer(StoppedItems),
}

/// The terms of a claim for items with a `stop_timeout`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct StopTerms {
    pub(crate) timeout_ms: u32,
    /// True if the claimant has their leases already, so that all earlier holders have stopped.
    pub(crate) is_held: bool,
}

/// A voter's answer to a proposed fencing token (rule V11).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TokenVote {
    /// The random id of the claimant's process, repeated from the claim.
    pub(crate) session: u64,
    pub(crate) token: u64,
    /// When the grants of the claim end, in nanoseconds of the claimant's clock.
    pub(crate) until: u64,
    /// The highest token that the voter knows of.
    pub(crate) highest: u64,
    /// The ids of the granted items, and whether the voter accepts the token for each.
    pub(crate) items: Vec<(u64, bool)>,
}

/// Everything that other servers need to know about the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct VoterStatus {
    pub(crate) disk: DiskId,
    /// The sender's [`VoterState::revision`] on its disk.
    pub(crate) revision: u64,
    /// The disk and the highest revision that the sender has seen of the receiver. They let the
    /// receiver notice that its state was restored from a snapshot.
    pub(crate) seen: Option<(DiskId, u64)>,
    pub(crate) source: VoterSource<SetSummary>,
    /// For how many more milliseconds the sender's promises under earlier sets may last. None until
    /// the sender has both received the catalog and stored its set.
    pub(crate) promises_ms: Option<u32>,
    /// True if it has fetched the catalogs of a quorum of the former voters.
    pub(crate) is_caught_up: bool,
    /// True if it has the catalog and can grant leases.
    pub(crate) can_vote: bool,
    /// The highest fencing token that it knows of.
    pub(crate) highest_token: u64,
    /// The hash of its catalog's records.
    pub(crate) catalog: u64,
    /// The hash of the voters that its catalog asks for; zero while that is incomplete.
    pub(crate) goal: u64,
}

impl VoterStatus {
    /// Returns whether the sender has the catalog, and its set is on its disk.
    pub(crate) const fn has_stored_state(&self) -> bool {
        self.promises_ms.is_some()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SetSummary {
    pub(crate) id: SetId,
    pub(crate) is_settled: bool,
}

/// Where a server takes its voters from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum VoterSource<S> {
    /// It started without state and knows no set yet. It neither grants nor claims leases.
    Unfounded,
    /// Like `Unfounded`, for a state that was stored while the config listed the voters (V17).
    /// `abandoned` is the founding that the server had given up at that time.
    Migrating { abandoned: Option<ClusterFounding> },
    /// It takes them from this set.
    Member(S),
}

/// One instance of Paxos.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Instance {
    /// The choice of the first set. The number is the `voters_hash` of a config, whose voters make
    /// that choice.
    Founding(u32),
    /// The choice of the set after this one, which is settled.
    After(SetId),
}

/// The number of a proposal. The proposer's `session` makes it unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct ProposalNumber {
    pub(crate) round: u64,
    pub(crate) session: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Proposal {
    pub(crate) number: ProposalNumber,
    pub(crate) set: VoterSet,
}

/// The state of an acceptor in one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Acceptor {
    /// It accepts no proposal with a lower number.
    pub(crate) promised: ProposalNumber,
    pub(crate) accepted: Option<Proposal>,
}

/// Everything that a server stores for the agreement.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct VoterState {
    pub(crate) disk: DiskId,
    /// Grows with each change. If another server has seen a higher one, this state was restored
    /// from an older snapshot.
    pub(crate) revision: u64,
    /// This server has voted for no higher fencing token.
    pub(crate) token_ceiling: u64,
    pub(crate) source: VoterSource<VoterSet>,
    /// For the choice of the next set, or of the first one.
    pub(crate) acceptor: Acceptor,
}

/// A part of a message that is too long for a datagram, such as a set of many voters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct MessagePart {
    /// The hash of the whole message, so that the parts of repeated messages complete each other.
    pub(crate) hash: [u8; 8],
    pub(crate) index: u8,
    pub(crate) count: u8,
    pub(crate) bytes: Vec<u8>,
}

impl<S> VoterSource<S> {
    pub(crate) const fn set(&self) -> Option<&S> {
        match self {
            Self::Member(set) => Some(set),
            Self::Unfounded | Self::Migrating { .. } => None,
        }
    }
}

impl VoterSource<VoterSet> {
    pub(crate) const fn summary(&self) -> VoterSource<SetSummary> {
        match self {
            Self::Unfounded => VoterSource::Unfounded,
            Self::Migrating { abandoned } => VoterSource::Migrating { abandoned: *abandoned },
            Self::Member(set) => {
                VoterSource::Member(SetSummary { id: set.id(), is_settled: set.is_settled() })
            }
        }
    }
}

impl VoterMessage {
    /// Returns the kind and the content of each message on the wire.
    pub(crate) fn encode(&self) -> Vec<(u8, Vec<u8>)> {
        let whole = to_bytes(self);
        if whole.len() <= MAX_PART_LEN {
            return vec![(VOTER_MESSAGE_KIND, whole)];
        }

        let hash = checksum(&whole);
        let count = u8::try_from(whole.len().div_ceil(MAX_PART_LEN)).unwrap_or(u8::MAX);
        let mut parts = Vec::new();
        for (index, bytes) in (0..count).zip(whole.chunks(MAX_PART_LEN)) {
            let part = MessagePart { hash, index, count, bytes: bytes.to_vec() };
            parts.push((VOTER_MESSAGE_PART_KIND, to_bytes(&part)));
        }
        parts
    }

    /// Returns none for anything that is malformed, or that a later release has added.
    pub(crate) fn decode(content: &[u8]) -> Option<Self> {
        let message: Self = codec::decode(content).ok()?;
        let set = match &message {
            Self::Set { set, .. } | Self::Accept(_, Proposal { set, .. }) => Some(set),
            Self::Vote(_, _, acceptor) => acceptor.accepted.as_ref().map(|proposal| &proposal.set),
            _ => None,
        };
        set.is_none_or(VoterSet::is_valid).then_some(message)
    }
}

/// The parts that have arrived of one sender's latest long message.
#[derive(Debug, Default)]
pub(crate) struct Reassembly {
    hash: [u8; 8],
    parts: Vec<Option<Vec<u8>>>,
}

impl Reassembly {
    /// Adds the content of a [`VOTER_MESSAGE_PART_KIND`]. Returns the message once it is complete.
    pub(crate) fn add(&mut self, content: &[u8]) -> Option<VoterMessage> {
        let part: MessagePart = codec::decode(content).ok()?;
        if self.hash != part.hash || self.parts.len() != usize::from(part.count) {
            // The part begins another message, which replaces the incomplete one.
            *self = Self { hash: part.hash, parts: vec![None; part.count.into()] };
        }

        *self.parts.get_mut(usize::from(part.index))? = Some(part.bytes);
        if self.parts.contains(&None) {
            return None;
        }

        let whole: Vec<u8> = std::mem::take(&mut self.parts).into_iter().flatten().flatten().collect();
        VoterMessage::decode(&whole)
    }
}

impl VoterState {
    /// Returns the content of its file: a first line, a checksum, and the state.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let content = to_bytes(self);
        [STATE_MAGIC, &checksum(&content), &content].concat()
    }

    /// Returns none if the file is damaged.
    pub(crate) fn decode(file: &[u8]) -> Option<Self> {
        let (sum, content) = file.strip_prefix(STATE_MAGIC)?.split_first_chunk()?;
        if checksum(content) != *sum {
            return None;
        }

        let state: Self = codec::decode(content).ok()?;
        state.source.set().is_none_or(VoterSet::is_valid).then_some(state)
    }
}

fn to_bytes(value: &impl Encode) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes);
    bytes
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::limits::MAX_ALL_VOTING_SERVERS;
    use crate::base::voter_set::Voter;
    use crate::base::voter_set::tests::{disk, set, voters};

    #[test]
    fn a_large_set_arrives_in_parts_of_several_transmissions() {
        let voter = |n| Voter { name: format!("server-{n}.example.com"), ..voters("a").remove(0) };
        let set = set("a").successor((0..MAX_ALL_VOTING_SERVERS).map(voter).collect());
        let message = VoterMessage::Set { set, has_quorum: true };
        let parts = message.encode();
        assert!(parts.len() > 2 && parts.iter().all(|(kind, _)| *kind == VOTER_MESSAGE_PART_KIND));

        let mut reassembly = Reassembly::default();
        for (_, content) in parts[1..].iter().rev().chain(&parts[1..]) {
            assert_eq!(reassembly.add(content), None);
        }
        assert_eq!(reassembly.add(&parts[0].1), Some(message));
    }

    #[test]
    fn a_set_without_voters_is_malformed() {
        for (letters, is_accepted) in [("a", true), ("", false)] {
            let [(_, content)] = &VoterMessage::Set { set: set(letters), has_quorum: false }.encode()[..]
            else {
                panic!("a small set fits into one message");
            };
            assert_eq!(VoterMessage::decode(content).is_some(), is_accepted);
        }
    }

    #[test]
    fn a_damaged_state_does_not_open() {
        let source = VoterSource::Member(set("abc").successor(voters("ab")));
        let state = VoterState {
            disk: disk('a'),
            revision: 3,
            token_ceiling: 9,
            source,
            acceptor: Acceptor::default(),
        };
        let file = state.encode();
        assert_eq!(VoterState::decode(&file), Some(state));
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert_eq!(VoterState::decode(&flipped), None, "a flipped bit in byte {at}");
            assert_eq!(VoterState::decode(&file[..at]), None, "the first {at} bytes");
        }
    }
}
