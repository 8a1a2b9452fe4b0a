//! The messages between members, and their encoding. A *body*, the plain text of a datagram or TCP
//! frame, is a sequence of `kind u8, len u16 (big-endian), bytes`. Unknown kinds are skipped by
//! their length, so that newer releases can add kinds. `message_kinds!` below lists kinds 1 to 37.
//! `wire::voters`, `wire::items` and `wire::inquiry` define the later ones.
//!
//! A claim's epoch is the session and a counter, and is never reused. Numbers such as R1 are the
//! rules in `docs/internals/guarantees.md`.

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use super::fragments::{Fragment, FragmentRequest};
use super::inquiry::LONG_INQUIRY_KIND;
use super::ring::RingStamp;
use crate::base::codec::{self, DecodeError};
use crate::base::event::ItemState;
use crate::base::limits;
use crate::catalog::{Catalog, CatalogDigest, CatalogEntry, CatalogKey};

/// One message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A datagram of the SWIM layer: foca's content in flip's encoding.
    Swim(Vec<u8>),
    /// Asks for a pong. Also serves as a greeting.
    Ping(Ping),
    /// The answer to a ping.
    Pong(Ping),
    /// A voter's ballot about one member.
    Ballot(Ballot),
    /// A suspicion: asks voters to probe a member. Sent to that member itself, it says that a later
    /// generation of it is known.
    Hint(MemberId),
    /// A verdict: a quorum of ballots.
    Verdict(Verdict),
    /// Acknowledges a verdict.
    VerdictAck(MemberId),
    /// A leave message: the sender leaves the cluster.
    Leave(Leave),
    /// Acknowledges a leave message.
    LeaveAck(Leave),
    /// The items that the sender holds.
    Facts(FactsMessage),
    /// Asks for the receiver's facts.
    FactsWanted,
    /// A digest of what the sender knows, to find differences.
    Digest(StateDigest),
    /// Everything that the sender knows; by TCP or in fragments. The receiver answers with its own
    /// state if `answer` is set.
    State(FullState),
    /// Asks a voter to grant items to the sender.
    Claim(Claim),
    /// A voter's answer to a claim.
    Grant(Grant),
    /// Asks a voter to renew all its grants to the sender.
    Renew(RenewRequest),
    /// A voter's answer to a renewal.
    Renewed(RenewResponse),
    /// The sender has released items, so its claims on them end.
    Release(LeaseRelease),
    /// Flags of servers and items: drained and unclean.
    Marks(Vec<Flag>),
    /// The recent verdicts on the receiver, for a member that has returned. As in
    /// [`MemberSnapshot::flaps`].
    Flaps(Vec<(u64, u32)>),
    /// The facts that a server's scripts published.
    Told(ScriptFacts),
    /// The versions of such facts that the sender knows.
    Heard(Vec<ScriptFactVersion>),
    /// A message from a system of the sender to the same system of the receiver.
    Aside(UserMessage),
    /// A summary of the sender's catalog.
    Catalog(CatalogDigest),
    /// Entries of the catalog for the receiver to store.
    Entries(EntriesPush),
    /// Acknowledges entries that are on the sender's disk.
    Kept(EntriesAck),
    /// A page of a catalog, or a request for one; by TCP or in fragments.
    Exchange(CatalogExchange),
    /// A fragment of a message that is too long for one datagram.
    Piece(Fragment),
    /// Asks for more fragments of such a message.
    MorePieces(FragmentRequest),
    /// The sender's feature version.
    Level(FeatureVersion),
    /// A path report: a bit for each path on which the sender has recently received from the
    /// receiver. Only servers with several paths get it.
    Ways(u8),
    /// Proves that the sender's session is alive, and asks the receiver to do the same.
    Hello(Hello),
    /// Notifies the receiver that another daemon uses its id, and which of the two came first.
    Duplicate(DuplicateNotice),
    /// The ids of the sender's keys.
    Keys(KeyIds),
    /// The sender's key ring, which is newer than the receiver's.
    Ring(NewRing),
}

/// Challenge and proof of a session. Until a session has proven itself, all its other messages are
/// ignored. A body with nothing else is the shortest one possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Hello {
    /// A number for the receiver to return in `proof`; zero if the sender knows the receiver's
    /// session.
    pub challenge: [u8; 8],
    /// The receiver's challenge; zero if the sender has not received any.
    pub proof: [u8; 8],
    /// The newest wire version that the sender supports.
    pub wire: u8,
}

impl Hello {
    /// The value of `challenge` or `proof` if there is none.
    pub(crate) const NONE: [u8; 8] = [0; 8];
}

/// The sender's feature version, which tells its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FeatureVersion {
    /// As in [`FEATURE_VERSION`](crate::catalog::FEATURE_VERSION).
    pub level: u16,
    /// True if the receiver should answer with its own.
    pub want: bool,
}

/// The ids of the keys in a ring.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct KeyIds {
    /// Version and hash of the ring.
    pub stamp: RingStamp,
    /// Ids of its keys.
    pub ids: Vec<u8>,
    /// Id of the key that seals messages.
    pub active: u8,
    /// True if the receiver should answer with its own keys.
    pub want: bool,
}

/// A whole ring.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewRing {
    /// As in [`RingStamp`].
    pub version: u32,
    /// Id of the key that seals messages.
    pub active: u8,
    /// The keys.
    pub keys: Vec<[u8; 32]>,
}

impl std::fmt::Debug for NewRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NewRing v{} of {} keys", self.version, self.keys.len())
    }
}

impl Drop for NewRing {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.keys);
    }
}

/// Reports that two daemons have the receiver's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DuplicateNotice {
    /// The receiver's session. It proves that the sender has received from this very process.
    pub session: u64,
    /// Time for which the sender has known the other daemon, in milliseconds; 0 if that daemon came
    /// after the receiver.
    pub known_ms: u32,
    /// Address of the other daemon.
    pub other: SocketAddr,
}

/// A ping or a pong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Ping {
    /// A number that the pinging node chooses and the other one returns.
    pub nonce: u32,
    /// Generation of the message's sender.
    pub generation: u64,
    /// Sequence number of the sender's newest facts, which shows whether some were lost.
    pub facts: u32,
    /// Digest of the sender's config. If it is equal to the receiver's, both place items alike.
    pub config: u32,
}

/// A voter's statement about a member, based on its own pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Ballot {
    /// `Config::voters_hash` of the voter. Ballots from another list of voters do not count.
    pub electorate: u32,
    /// Generation of the voter.
    pub voter_generation: u64,
    /// The member.
    pub about: MemberId,
    /// Sequence number. It grows with each ballot of this voter, so that a late ballot cannot undo
    /// a newer one.
    pub seq: u32,
    /// True if the member is down, false if it is up.
    pub down: bool,
}

/// A member: short id and generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct MemberId {
    /// Short id of the server.
    pub id: u16,
    /// Its generation; zero if the sender never saw it.
    pub generation: u64,
}

/// A verdict with the ballots that made it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Verdict {
    /// As in [`Ballot`].
    pub electorate: u32,
    /// The member that is down.
    pub about: MemberId,
    /// The voters of the ballots: short id and generation of each.
    pub ballots: Vec<MemberId>,
    /// True if the receiver should acknowledge it.
    pub ack: bool,
}

/// A leave message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Leave {
    /// The generation that leaves.
    pub generation: u64,
}

/// The items that a member holds, takes or releases.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FactsMessage {
    /// Generation of the member.
    pub generation: u64,
    /// Sequence number. It grows with each change within a generation.
    pub seq: u32,
    /// True if the sender wants to leave and waits for others to take its items.
    pub departing: bool,
    /// Every item that is not in standby. None if the list is too long for a datagram; then the
    /// receiver fetches it by TCP.
    pub held: Option<Vec<ItemFact>>,
}

/// One held item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ItemFact {
    /// The [`ItemId`](crate::base::id::ItemId).
    pub item: u64,
    /// Position in [`STATES`], combined with the result of health checks (see
    /// `rules::facts`).
    pub state: u8,
    /// Age of the state when the message was sent, in milliseconds.
    pub age_ms: u32,
}

/// The states that facts contain, in wire order.
pub const STATES: [ItemState; 5] =
    [ItemState::Acquiring, ItemState::Active, ItemState::Releasing, ItemState::Failing, ItemState::Unclean];

/// Hashes of everything that a node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StateDigest {
    /// Hash of the generations, verdicts and leave messages of all servers.
    pub members: u64,
    /// Hash of the facts of all members.
    pub facts: u64,
    /// `Config::voters_hash`.
    pub electorate: u32,
    /// `Config::content_hash`.
    pub content: u64,
    /// Hash of all flags.
    pub marks: u64,
}

/// Everything that a node knows.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FullState {
    /// True if the receiver should answer with its own state.
    pub answer: bool,
    /// Generation of the sender.
    pub generation: u64,
    /// One entry for each server of which the sender knows something.
    pub members: Vec<MemberSnapshot>,
    /// The newest facts of each member, with its short id.
    pub facts: Vec<(u16, FactsMessage)>,
    /// All flags.
    pub marks: Vec<Flag>,
}

/// Everything that a node knows of one server, except for its items.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberSnapshot {
    /// The server and its newest generation.
    pub about: MemberId,
    /// Time for which the sender has considered that generation alive, ms; none if it does not. In
    /// its own entry, the time for which the sender has seen a quorum.
    pub up_ms: Option<u32>,
    /// The newest verdict.
    pub verdict: Option<Verdict>,
    /// The newest generation that sent a leave message; zero if none did.
    pub left: u64,
    /// The verdicts on it in the last ten minutes: generations, and ages in seconds.
    pub flaps: Vec<(u64, u32)>,
}

/// A claim on items (rule R1). Times come from the sender's clock, and the receiver only returns
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    /// As in [`Ballot`]. Voters with another list of voters do not answer.
    pub electorate: u32,
    /// The sender's session, which is part of each item's epoch.
    pub session: u64,
    /// Time at which it was sent, in nanoseconds of the sender's clock.
    pub sent: u64,
    /// Length of the lease, ms.
    pub lease_ms: u32,
    /// For each item, its id and the counter of its epoch.
    pub items: Vec<(u64, u32)>,
}

/// A voter's answer to a claim (rule R2).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Grant {
    /// From the claim.
    pub session: u64,
    /// From the claim.
    pub sent: u64,
    /// The granted items, as in the claim.
    pub granted: Vec<(u64, u32)>,
    /// For each refused item, its id, the counter of its epoch, and the time until another claim
    /// makes sense, in milliseconds.
    pub refused: Vec<(u64, u32, u32)>,
}

/// Asks a voter to renew everything that it granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RenewRequest {
    /// As in [`Claim`].
    pub electorate: u32,
    /// As in [`Claim`].
    pub session: u64,
    /// As in [`Claim`].
    pub sent: u64,
    /// As in [`Claim`].
    pub lease_ms: u32,
    /// Hash of the claims that the receiver has granted.
    pub digest: u64,
}

/// The answer to a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RenewResponse {
    /// From the renewal.
    pub session: u64,
    /// From the renewal.
    pub sent: u64,
    /// False if the digest does not match the voter's grants. The holder must then send its claims
    /// again.
    pub done: bool,
}

/// Items that the sender has released (rule R8).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LeaseRelease {
    /// The sender's session, which is part of each item's epoch.
    pub session: u64,
    /// For each item, its id and the counter of its epoch.
    pub items: Vec<(u64, u32)>,
}

/// A flag of a server, or of an item on it. The highest version wins. If the versions are equal, a
/// flag that is set wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Flag {
    /// Short id of the server.
    pub server: u16,
    /// The item that is unclean on the server; none if the flag means that the server is drained.
    pub item: Option<u64>,
    /// Version of the flag. It grows with each change.
    pub version: u32,
    /// True if the flag is set.
    pub set: bool,
}

/// All facts that the scripts of a server published. They replace all earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScriptFacts {
    /// The server and its generation.
    pub about: MemberId,
    /// Sequence number. It grows with each change within a generation.
    pub seq: u32,
    /// Names and values, which are short texts.
    pub facts: Vec<(String, String)>,
    /// The reasons why the server is unfit for items.
    pub inactive: Vec<String>,
}

/// The version of a server's script facts that the sender knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScriptFactVersion {
    /// The server and its generation.
    pub about: MemberId,
    /// From [`ScriptFacts::seq`].
    pub seq: u32,
}

/// A message from a system of one node to the same system on another. The rules neither read it nor
/// depend on it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UserMessage {
    /// The subject, a number that only the systems interpret.
    pub topic: u8,
    /// The content, of at most [`limits::MAX_USER_MESSAGE_LEN`] bytes.
    pub data: Vec<u8>,
}

/// Entries that the receiver stores and acknowledges with [`EntriesAck`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EntriesPush {
    /// The sender's number for them.
    pub push: u64,
    /// The entries.
    pub entries: Vec<CatalogEntry>,
}

/// Acknowledges entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EntriesAck {
    /// From [`EntriesPush::push`].
    pub push: u64,
    /// The largest counter that the sender of this message has seen.
    pub count: u64,
    /// True if the sender of this message has a newer record for one of the keys, which wins.
    pub beaten: bool,
    /// False if the catalog makes no valid config on the sender of this message, for instance
    /// because a script is missing.
    pub runs: bool,
}

/// One step in the comparison of two catalogs, or entries that are too long for a datagram.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CatalogExchange {
    /// A summary of the sender's catalog.
    pub brief: CatalogDigest,
    /// In a request, the sender's bucket sums: the response contains entries from the buckets that
    /// differ. Empty in a response.
    pub sums: Vec<u64>,
    /// The bucket and key after which the response starts. A response contains the value for the
    /// next request.
    pub after: Option<(u16, Option<CatalogKey>)>,
    /// Version and text of the sender's file layer, if it has a higher version.
    pub file: Option<(u64, String)>,
    /// Entries that differ, or entries for the receiver to store.
    pub entries: Vec<CatalogEntry>,
    /// As in [`EntriesPush::push`]; zero if no acknowledgement is needed.
    pub push: u64,
    /// A request id, which the response repeats.
    pub asker: u64,
}

impl CatalogExchange {
    /// Returns a request for all differences from a catalog, after that bucket and key.
    #[must_use]
    pub fn question(catalog: &Catalog, after: Option<(u16, Option<CatalogKey>)>) -> Self {
        let sums = catalog.sums().to_vec();
        Self { brief: catalog.digest(), sums, after, file: None, entries: Vec::new(), push: 0, asker: 0 }
    }
}

/// Length of the kind and the length field before the content of each message, in bytes.
const MESSAGE_HEADER_LEN: usize = 3;

impl Message {
    /// Appends this message to a body.
    pub fn encode(&self, body: &mut Vec<u8>) {
        let start = body.len();
        body.extend_from_slice(&[self.kind(), 0, 0]);
        self.encode_content(body);

        // A state or an exchange is alone in its frame, which has its own length. If the length
        // field is too small for it, the field stays zero.
        let content_start = start + MESSAGE_HEADER_LEN;
        let len = u16::try_from(body.len() - content_start).unwrap_or(0);
        body[start + 1..content_start].copy_from_slice(&len.to_be_bytes());
    }
}

/// Defines the number, the name and the codec of each kind of message from one table. `Swim` and
/// `FactsWanted` have no row, because their content is not bincode.
macro_rules! message_kinds {
    ($($kind:literal => $variant:ident, $name:literal;)+) => {
        impl Message {
            /// Returns the number of its kind on the wire.
            pub(crate) const fn kind(&self) -> u8 {
                match self {
                    Self::Swim(_) => SWIM_KIND,
                    Self::FactsWanted => FACTS_WANTED_KIND,
                    $(Self::$variant(_) => $kind,)+
                }
            }

            fn encode_content(&self, body: &mut Vec<u8>) {
                match self {
                    Self::Swim(bytes) => body.extend_from_slice(bytes),
                    Self::FactsWanted => {}
                    $(Self::$variant(content) => codec::encode(content, body),)+
                }
            }

            /// Returns `None` for padding and for a kind that this release does not know.
            fn decode_content(kind: u8, content: &[u8]) -> Result<Option<Self>, DecodeError> {
                Ok(match kind {
                    SWIM_KIND => Some(Self::Swim(content.to_vec())),
                    FACTS_WANTED_KIND => Some(Self::FactsWanted),
                    $($kind => Some(Self::$variant(codec::decode(content)?)),)+
                    _ => None,
                })
            }
        }

        /// Returns the name of a kind, for logs and metrics.
        #[must_use]
        pub const fn name(kind: u8) -> Option<&'static str> {
            match kind {
                SWIM_KIND => Some("swim"),
                FACTS_WANTED_KIND => Some("facts_wanted"),
                $($kind => Some($name),)+
                _ => None,
            }
        }
    };
}

/// A kind that no release knows, so that every receiver skips it.
const PADDING: u8 = 0;

const SWIM_KIND: u8 = 1;
const FACTS_WANTED_KIND: u8 = 11;
// The kinds that are looked for in a body before it is decoded.
pub(super) const STATE_KIND: u8 = 13;
pub(super) const EXCHANGE_KIND: u8 = 27;
const HELLO_KIND: u8 = 32;
const DUPLICATE_KIND: u8 = 33;
const PATH_REPORT_KIND: u8 = 37;

message_kinds! {
    2 => Ping, "ping";
    3 => Pong, "pong";
    4 => Ballot, "ballot";
    5 => Hint, "hint";
    6 => Verdict, "verdict";
    7 => VerdictAck, "verdict_ack";
    8 => Leave, "leave";
    9 => LeaveAck, "leave_ack";
    10 => Facts, "facts";
    12 => Digest, "digest";
    13 => State, "state";
    14 => Claim, "claim";
    15 => Grant, "grant";
    16 => Renew, "renew";
    17 => Renewed, "renewed";
    18 => Release, "release";
    19 => Marks, "marks";
    20 => Flaps, "flaps";
    21 => Told, "told";
    22 => Heard, "heard";
    23 => Aside, "aside";
    24 => Catalog, "catalog";
    25 => Entries, "entries";
    26 => Kept, "kept";
    27 => Exchange, "exchange";
    // 28 and 29 were in use, and must not get another meaning.
    30 => Piece, "piece";
    31 => MorePieces, "more_pieces";
    32 => Hello, "hello";
    33 => Duplicate, "duplicate";
    34 => Keys, "keys";
    35 => Ring, "ring";
    36 => Level, "level";
    37 => Ways, "ways";
}

/// One more than the largest kind.
pub const KINDS: usize = 38;

/// Splits a body into its messages. If one of them is malformed, none is returned.
///
/// # Errors
/// If a length is wrong, or the content of a known kind is malformed.
pub fn decode_all(mut body: &[u8]) -> Result<Vec<Message>, DecodeError> {
    let mut messages = Vec::new();
    while let [kind, high, low, rest @ ..] = body {
        // A state or an exchange is the only message of its frame, and may be longer than the
        // length field can express.
        let is_long = matches!(*kind, STATE_KIND | EXCHANGE_KIND);
        let len = if is_long { rest.len() } else { usize::from(u16::from_be_bytes([*high, *low])) };
        let (content, after) = rest.split_at_checked(len).ok_or(DecodeError)?;
        body = after;

        if let Some(message) = Message::decode_content(*kind, content)? {
            messages.push(message);
        }
    }
    if body.is_empty() { Ok(messages) } else { Err(DecodeError) }
}

/// Returns the kind and the content of each message in a valid body, without padding.
pub(crate) fn contents(mut body: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let all = std::iter::from_fn(move || {
        let (kind, content) = first_message(body)?;
        body = body.get(MESSAGE_HEADER_LEN + content.len()..)?;
        Some((kind, content))
    });
    all.filter(|(kind, _)| *kind != PADDING)
}

/// Returns kinds and lengths of the messages in a valid body, without padding.
pub fn parts(body: &[u8]) -> impl Iterator<Item = (u8, usize)> {
    contents(body).map(|(kind, content)| (kind, MESSAGE_HEADER_LEN + content.len()))
}

/// Length of a body that has only a [`Hello`], in bytes.
pub const HELLO_LEN: usize = MESSAGE_HEADER_LEN + 8 + 8 + 1;

/// Pads a body to the shortest length that is accepted. So a sender always sends at least as many
/// bytes as the challenge that it gets in return.
pub fn pad(body: &mut Vec<u8>) {
    if body.len() < HELLO_LEN {
        let len = HELLO_LEN.saturating_sub(body.len() + MESSAGE_HEADER_LEN);
        body.extend_from_slice(&[PADDING, 0, u8::try_from(len).unwrap_or(0)]);
        body.resize(body.len() + len, 0);
    }
}

/// Returns the [`Hello`] at the start of a body.
#[must_use]
pub fn hello(body: &[u8]) -> Option<Hello> {
    decode_first(body, HELLO_KIND)
}

/// Returns whether a body starts with a message that may be too long for a datagram.
#[must_use]
pub fn is_long(body: &[u8]) -> bool {
    first_message(body)
        .is_some_and(|(kind, _)| matches!(kind, STATE_KIND | EXCHANGE_KIND | LONG_INQUIRY_KIND))
}

/// Returns whether a body is a [`Message::Ways`].
#[must_use]
pub fn is_path_report(body: &[u8]) -> bool {
    first_message(body).is_some_and(|(kind, _)| kind == PATH_REPORT_KIND)
}

/// Returns the [`DuplicateNotice`] at the start of a body.
#[must_use]
pub fn duplicate(body: &[u8]) -> Option<DuplicateNotice> {
    decode_first(body, DUPLICATE_KIND)
}

/// Decodes the first message of a body, if it is of this kind.
fn decode_first<T: Decode<()>>(body: &[u8], kind: u8) -> Option<T> {
    let (_, content) = first_message(body).filter(|(first, _)| *first == kind)?;
    codec::decode(content).ok()
}

/// Returns kind and content of the first message in a body.
fn first_message(body: &[u8]) -> Option<(u8, &[u8])> {
    let [kind, high, low, rest @ ..] = body else { return None };
    let len = u16::from_be_bytes([*high, *low]);
    let content = rest.get(..usize::from(len))?;
    Some((*kind, content))
}

/// Returns the rest of a body after the [`Hello`] at its start.
#[must_use]
pub fn without_hello(body: &[u8]) -> &[u8] {
    match body {
        [HELLO_KIND, 0, len, rest @ ..] => rest.get(usize::from(*len)..).unwrap_or_default(),
        _ => body,
    }
}

/// Returns whether a list of that many held items fits into one datagram.
#[must_use]
pub const fn facts_fit(held: usize) -> bool {
    held <= limits::FACTS_PER_DATAGRAM
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_unknown_kinds() {
        let about = MemberId { id: 7, generation: 1_763_000_000 };
        let all = vec![
            Message::Swim(vec![1, 2, 3]),
            Message::Ping(Ping { nonce: 5, generation: 9, facts: 0, config: 7 }),
            Message::Pong(Ping { nonce: u32::MAX, generation: u64::MAX, facts: 3, config: u32::MAX }),
            Message::Ballot(Ballot { electorate: 1, voter_generation: 2, about, seq: 3, down: true }),
            Message::Hint(about),
            Message::Verdict(Verdict { electorate: 1, about, ballots: vec![about, about], ack: true }),
            Message::VerdictAck(about),
            Message::Leave(Leave { generation: 4 }),
            Message::LeaveAck(Leave { generation: 4 }),
            Message::Facts(FactsMessage {
                generation: 1,
                seq: 2,
                departing: true,
                held: Some(vec![ItemFact { item: 3, state: 1, age_ms: 9 }]),
            }),
            Message::FactsWanted,
            Message::Digest(StateDigest { members: 1, facts: 2, electorate: 3, content: 4, marks: 5 }),
            Message::Claim(Claim {
                electorate: 1,
                session: u64::MAX,
                sent: 3,
                lease_ms: 4000,
                items: vec![(u64::MAX, 1); limits::CLAIMS_PER_DATAGRAM],
            }),
            Message::Grant(Grant { session: 1, sent: 2, granted: vec![(3, 4)], refused: vec![(5, 6, 7)] }),
            Message::Renew(RenewRequest { electorate: 1, session: 2, sent: 3, lease_ms: 4, digest: 5 }),
            Message::Renewed(RenewResponse { session: 1, sent: 2, done: true }),
            Message::Release(LeaseRelease { session: 1, items: vec![(2, 3)] }),
            Message::Marks(vec![Flag { server: 1, item: Some(2), version: 3, set: true }]),
            Message::Flaps(vec![(1, 2)]),
            Message::Told(ScriptFacts {
                about,
                seq: 1,
                facts: vec![("a".into(), "1".into())],
                inactive: vec!["b".into()],
            }),
            Message::Heard(vec![ScriptFactVersion { about, seq: 1 }; limits::MAX_SCRIPT_FACT_VERSIONS]),
            Message::Aside(UserMessage { topic: 255, data: vec![7; limits::MAX_USER_MESSAGE_LEN] }),
            Message::Piece(Fragment {
                id: 1,
                answers: 2,
                len: 3_000,
                at: 1_000,
                data: vec![7; limits::MAX_FRAGMENT_LEN],
            }),
            Message::MorePieces(FragmentRequest { id: 1, from: 2_000, to: 3_000 }),
            Message::Hello(Hello { challenge: [1; 8], proof: [0; 8], wire: 1 }),
            Message::Duplicate(DuplicateNotice {
                session: 5,
                known_ms: 6,
                other: ([192, 0, 2, 1], 2200).into(),
            }),
            Message::Keys(KeyIds {
                stamp: RingStamp { version: 1, hash: 2 },
                ids: vec![1, 2, 3],
                active: 2,
                want: true,
            }),
            Message::Ring(NewRing { version: 1, active: 2, keys: vec![[3; 32]; 3] }),
            Message::Level(FeatureVersion { level: 1, want: true }),
            Message::Ways(3),
        ];
        let mut body = Vec::new();
        for message in &all {
            message.encode(&mut body);
        }
        assert_eq!(decode_all(&body), Ok(all.clone()));
        body.extend_from_slice(&[200, 0, 2, 9, 9]);
        assert_eq!(decode_all(&body), Ok(all), "an unknown kind is skipped");
        body.extend_from_slice(&[2, 0, 9, 1]);
        assert_eq!(decode_all(&body), Err(DecodeError), "a length beyond the end");
    }

    #[test]
    fn no_body_is_shorter_than_a_hello() {
        let mut hello = Vec::new();
        Message::Hello(Hello { challenge: [255; 8], proof: [255; 8], wire: 1 }).encode(&mut hello);
        assert_eq!(hello.len(), HELLO_LEN);
        for len in 0..40 {
            let mut body = Vec::new();
            if len >= 3 {
                Message::Swim(vec![7; len - 3]).encode(&mut body);
            }
            let before = decode_all(&body);
            pad(&mut body);
            assert!(body.len() >= HELLO_LEN);
            assert_eq!(decode_all(&body), before);
        }
    }

    #[test]
    fn damaged_bodies_never_panic() {
        let mut body = Vec::new();
        let about = MemberId { id: 7, generation: 1_763_000_000 };
        Message::Verdict(Verdict { electorate: 1, about, ballots: vec![about; 31], ack: true })
            .encode(&mut body);
        Message::Facts(FactsMessage { generation: 1, seq: 2, departing: false, held: None })
            .encode(&mut body);
        for at in 0..body.len() {
            for value in [0, 1, 0x7f, 0x80, 0xfb, 0xfc, 0xfd, 0xff] {
                let mut damaged = body.clone();
                damaged[at] = value;
                let _ = decode_all(&damaged);
            }
            let _ = decode_all(&body[..at]);
        }
        // A list with a huge length field must not cause a huge allocation.
        let huge = [10, 0, 14, 1, 1, 0, 1, 253, 255, 255, 255, 255, 255, 255, 255, 127, 0];
        assert_eq!(decode_all(&huge), Err(DecodeError));
    }
}
