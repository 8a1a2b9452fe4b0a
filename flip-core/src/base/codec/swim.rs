//! The codec for `foca`, the crate that implements the membership protocol SWIM. foca calls it to
//! encode and decode each header and each update about a member.
//!
//! foca would mark a member as down on the word of one server, but flip requires a verdict. So this
//! codec also filters what foca gets to see:
//!
//! ```text
//! received update     verdict on that member?     foca sees
//! alive                                           alive
//! suspect                                         suspect
//! down                no                          suspect
//! down                yes                         down
//! ```
//!
//! The node tells the codec of verdicts through the `VerdictGate`. A member is a server in one
//! generation.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bincode::{Decode, Encode};
use bytes::{Buf, BufMut};
use foca::{Header, Member, Message as Swim, State};

use super::{BINCODE_CONFIG, DecodeError};
use crate::base::id::{Peer, ShortId};
use crate::base::limits;

/// The kind of the answer to a direct probe.
const ACK_KIND: u8 = 1;

/// foca's codec. An identity is a short id and a generation, and integers have variable length.
#[derive(Clone, Debug)]
pub struct SwimCodec(pub VerdictGate);

impl foca::Codec<Peer> for SwimCodec {
    type Error = DecodeError;

    fn encode_header(&mut self, header: &Header<Peer>, buf: impl BufMut) -> Result<(), DecodeError> {
        let (kind, number, other) = match &header.message {
            Swim::Ping(number) => (0, *number, None),
            Swim::Ack(number) => (ACK_KIND, *number, None),
            Swim::PingReq { target, probe_number } => (2, *probe_number, Some(peer_to_wire(target))),
            Swim::IndirectPing { origin, probe_number } => (3, *probe_number, Some(peer_to_wire(origin))),
            Swim::IndirectAck { target, probe_number } => (4, *probe_number, Some(peer_to_wire(target))),
            Swim::ForwardedAck { origin, probe_number } => (5, *probe_number, Some(peer_to_wire(origin))),
            Swim::Announce => (6, 0, None),
            Swim::Feed => (7, 0, None),
            Swim::Gossip => (8, 0, None),
            Swim::Broadcast => (9, 0, None),
            // This is never sent, because the gate keeps foca from telling a member that it is
            // dead.
            Swim::TurnUndead => return Err(DecodeError),
        };

        let src = peer_to_wire(&header.src);
        let dst = peer_to_wire(&header.dst);
        Self::write(&WireHeader { src, incarnation: header.src_incarnation, dst, kind, number, other }, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Peer>, DecodeError> {
        let wire: WireHeader = Self::read(buf)?;
        let number = wire.number;
        let message = match (wire.kind, wire.other) {
            (0, None) => Swim::Ping(number),
            (1, None) => Swim::Ack(number),
            (2, Some(other)) => Swim::PingReq { target: peer_from_wire(other), probe_number: number },
            (3, Some(other)) => Swim::IndirectPing { origin: peer_from_wire(other), probe_number: number },
            (4, Some(other)) => Swim::IndirectAck { target: peer_from_wire(other), probe_number: number },
            (5, Some(other)) => Swim::ForwardedAck { origin: peer_from_wire(other), probe_number: number },
            (6, None) => Swim::Announce,
            (7, None) => Swim::Feed,
            (8, None) => Swim::Gossip,
            (9, None) => Swim::Broadcast,
            _ => return Err(DecodeError),
        };

        let src = peer_from_wire(wire.src);
        let dst = peer_from_wire(wire.dst);
        Ok(Header { src, src_incarnation: wire.incarnation, dst, message })
    }

    fn encode_member(&mut self, member: &Member<Peer>, buf: impl BufMut) -> Result<(), DecodeError> {
        let state = match member.state() {
            State::Alive => WIRE_ALIVE,
            State::Suspect => WIRE_SUSPECT,
            State::Down => WIRE_DOWN,
        };
        let (id, generation) = peer_to_wire(member.id());
        Self::write(&WireMember { id, generation, incarnation: member.incarnation(), state }, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<Peer>, DecodeError> {
        Ok(self.0.filter_member(Self::read(buf)?))
    }
}

impl SwimCodec {
    /// Writes a whole value or nothing, as foca requires.
    fn write(value: &impl Encode, mut buf: impl BufMut) -> Result<(), DecodeError> {
        let mut bytes = [0; 64];
        let len = bincode::encode_into_slice(value, &mut bytes, BINCODE_CONFIG).map_err(|_| DecodeError)?;
        if buf.remaining_mut() < len {
            return Err(DecodeError);
        }
        buf.put_slice(&bytes[..len]);
        Ok(())
    }

    fn read<T: Decode<()>>(mut buf: impl Buf) -> Result<T, DecodeError> {
        let (value, used) =
            bincode::decode_from_slice(buf.chunk(), BINCODE_CONFIG).map_err(|_| DecodeError)?;
        buf.advance(used);
        Ok(value)
    }
}

/// Returns the sender that a SWIM datagram names. The node compares it with the sender of the
/// sealed packet.
#[must_use]
pub fn swim_source(data: &[u8]) -> Option<Peer> {
    let (wire, _): (WireHeader, _) = bincode::decode_from_slice(data, BINCODE_CONFIG).ok()?;
    Some(peer_from_wire(wire.src))
}

/// Returns whether a SWIM datagram answers a direct probe.
pub(crate) fn is_swim_ack(data: &[u8]) -> bool {
    bincode::decode_from_slice(data, BINCODE_CONFIG)
        .is_ok_and(|(wire, _): (WireHeader, _)| wire.kind == ACK_KIND)
}

/// Keeps foca from marking a member down before a quorum has agreed. The node and foca's codec
/// share it.
///
/// foca owns its codec and gives no access to it, so this needs a lock. It is never contended.
#[derive(Clone, Debug, Default)]
pub struct VerdictGate(Arc<Mutex<GateState>>);

#[derive(Debug, Default)]
struct GateState {
    /// For each server, the newest generation that a quorum declared down or that left.
    down_generations: std::collections::BTreeMap<ShortId, u64>,
    /// Suspicions from received SWIM updates, until the node collects them.
    suspicions: Vec<Peer>,
}

impl VerdictGate {
    /// Records that a quorum has agreed that `peer` is down, or that it has left. From then on,
    /// foca may consider it down.
    pub fn agree(&self, peer: Peer) {
        let mut state = self.lock();
        let newest_down = state.down_generations.entry(peer.id).or_default();
        *newest_down = peer.generation.max(*newest_down);
    }

    /// Returns and clears the members that received updates have called suspect, or down without a
    /// verdict.
    #[must_use]
    pub fn take_suspicions(&self) -> Vec<Peer> {
        std::mem::take(&mut self.lock().suspicions)
    }

    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Converts a received member update for foca. A `Down` without a quorum becomes a suspicion.
    fn filter_member(&self, member: WireMember) -> Member<Peer> {
        let peer = Peer { id: ShortId(member.id), generation: member.generation };
        if member.state == WIRE_ALIVE {
            return Member::new(peer, member.incarnation, State::Alive);
        }

        let mut gate = self.lock();
        let has_verdict =
            gate.down_generations.get(&peer.id).is_some_and(|newest_down| peer.generation <= *newest_down);
        if member.state >= WIRE_DOWN && has_verdict {
            return Member::new(peer, member.incarnation, State::Down);
        }

        // One accuser is not enough: a Down without a quorum counts as a suspicion.
        if gate.suspicions.len() < limits::MAX_ALL_VOTING_SERVERS {
            gate.suspicions.push(peer);
        }
        Member::new(peer, member.incarnation, State::Suspect)
    }
}

// The values of `WireMember::state`. Any larger value also means down.
const WIRE_ALIVE: u8 = 0;
const WIRE_SUSPECT: u8 = 1;
const WIRE_DOWN: u8 = 2;

#[derive(Encode, Decode)]
struct WireMember {
    id: u16,
    generation: u64,
    incarnation: u16,
    state: u8,
}

#[derive(Encode, Decode)]
struct WireHeader {
    src: (u16, u64),
    incarnation: u16,
    dst: (u16, u64),
    kind: u8,
    /// The probe number; zero for the kinds that have none.
    number: u8,
    /// The third member of an indirect probe. Like `src` and `dst`, it is a short id and a
    /// generation.
    other: Option<(u16, u64)>,
}

const fn peer_to_wire(peer: &Peer) -> (u16, u64) {
    (peer.id.0, peer.generation)
}

const fn peer_from_wire(pair: (u16, u64)) -> Peer {
    Peer { id: ShortId(pair.0), generation: pair.1 }
}
