//! Long messages: the state of a node, and pages of the catalog. They are sent by stream, and also
//! in pieces by datagram if the stream fails or brings no answer soon. One way that works is
//! enough.
//!
//! ```text
//!  sender ── first piece, again until it is answered ─▶ receiver
//!         ◀── asks for the next part, again when some of it was lost ──
//!         ── up to PIECES pieces ─▶
//!         ◀── has everything ──
//! ```
//!
//! The receiver sets the pace, so that a list of 100,000 items floods nobody. An older server
//! ignores pieces, but it still gets the message by stream if one works.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::RngExt;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::io::Output;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::wire::fragments::{Fragment, FragmentRequest};
use crate::wire::message::{Message, decode_all};

/// Connection numbers from here on stand for questions that came in pieces.
pub(crate) const FRAGMENTED_CONN_BASE: u64 = 1 << 63;

/// Number of complete messages that are remembered, so that none is taken in twice.
pub(crate) const MAX_COMPLETED_IDS: usize = 64;

/// Time after which a question is given up.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The long messages in transit.
#[derive(Debug, Default)]
pub(crate) struct LongMessages {
    /// The newest question of each kind to each server.
    pub(crate) requests: BTreeMap<(usize, u8), LongRequest>,
    pub(crate) outgoing: Vec<OutgoingFragments>,
    pub(crate) incoming: Vec<ReassemblyBuffer>,
    pub(crate) completed: VecDeque<(usize, u32)>,
}

/// A question that has no answer yet.
#[derive(Debug)]
pub(crate) struct LongRequest {
    sent_at: Time,
    /// Time after which the question is also sent in pieces; none if that happens only when the
    /// stream fails.
    fallback_delay: Option<Duration>,
    pub(crate) transport: LongTransport,
}

/// The way on which a question is sent.
#[derive(Debug)]
pub(crate) enum LongTransport {
    /// By stream only. Contains the encoded question.
    Stream(Vec<u8>),
    /// In pieces, with this message id. The stream may still bring the answer.
    Fragments(u32),
}

/// A message that is sent in pieces.
#[derive(Debug)]
pub(crate) struct OutgoingFragments {
    pub(crate) to: usize,
    pub(crate) id: u32,
    in_reply_to: u32,
    body: Vec<u8>,
    fragment_len: usize,
    tries: u32,
    /// True if the receiver has asked for more.
    acknowledged: bool,
    due: Time,
}

/// A message that is received in pieces.
#[derive(Debug)]
pub(crate) struct ReassemblyBuffer {
    pub(crate) from: usize,
    pub(crate) id: u32,
    in_reply_to: u32,
    pub(crate) len: usize,
    /// Its beginning, without gaps.
    pub(crate) data: Vec<u8>,
    /// Pieces that arrived after a gap, by position.
    out_of_order: BTreeMap<usize, Vec<u8>>,
    /// Position up to which pieces were requested.
    pub(crate) requested_up_to: usize,
    /// When pieces were last requested.
    pub(crate) requested_at: Time,
    pub(crate) tries: u32,
    pub(crate) due: Time,
}

impl ReassemblyBuffer {
    /// Adds a piece. Returns true if it contained something new.
    pub(crate) fn insert(&mut self, at: usize, data: Vec<u8>) -> bool {
        if at > self.data.len() {
            let room = self.out_of_order.len()
                < limits::FRAGMENTS_PER_BURST * limits::MAX_FRAGMENT_LEN / limits::SMALL_FRAGMENT_LEN;
            return room && self.out_of_order.insert(at, data).is_none();
        }
        let Some(new) = data.get(self.data.len() - at..).filter(|new| !new.is_empty()) else { return false };
        self.data.extend_from_slice(new);
        while let Some(next) = self.out_of_order.first_entry().filter(|next| *next.key() <= self.data.len()) {
            let (at, data) = next.remove_entry();
            if let Some(new) = data.get(self.data.len() - at..) {
                self.data.extend_from_slice(new);
            }
        }
        true
    }
}

impl LongMessages {
    /// Forgets all long messages, because the positions of servers change. Open questions are asked
    /// again.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns when the next step of a long message is due.
    fn next_deadline(&self) -> Option<Time> {
        let asked = self.requests.values().map(|asked| match (&asked.transport, asked.fallback_delay) {
            (LongTransport::Stream(_), Some(patience)) => asked.sent_at + patience,
            _ => asked.sent_at + LONG_REQUEST_TIMEOUT,
        });
        let moving = self.outgoing.iter().map(|one| one.due).chain(self.incoming.iter().map(|one| one.due));
        asked.chain(moving).min()
    }
}

impl Ctx {
    /// Sends a long message, or one with a long answer. `answered` is true if there will be an
    /// answer.
    pub(crate) fn send_long_request(&mut self, server: usize, message: &Message, answered: bool) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.counters.sent.add(message.kind(), body.len());
        let by_stream = self.may_stream(server);
        if by_stream {
            let data = self.seal(server, &body);
            self.open_stream(server, data);
        }
        let items = u32::try_from(self.config.item_count()).unwrap_or(u32::MAX);
        let patience = limits::STREAM_FALLBACK_DELAY + limits::PER_ITEM_STREAM_FALLBACK_DELAY * items;
        let patience = if by_stream { answered.then_some(patience) } else { Some(Duration::ZERO) };
        let asked = LongRequest {
            sent_at: self.now,
            fallback_delay: patience,
            transport: LongTransport::Stream(body),
        };
        if let Some(LongRequest { transport: LongTransport::Fragments(id), .. }) =
            self.channel.long_messages.requests.insert((server, message.kind()), asked)
        {
            self.channel.long_messages.outgoing.retain(|one| (one.to, one.id) != (server, id));
        }
        self.run_fragment_timer();
    }

    /// Answers a question on the way on which it came.
    pub(crate) fn send_long_response(&mut self, conn: u64, server: usize, message: &Message) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.counters.sent.add(message.kind(), body.len());
        if conn >= FRAGMENTED_CONN_BASE {
            let answers = u32::try_from(conn - FRAGMENTED_CONN_BASE).unwrap_or_default();
            self.send_fragmented(server, answers, body);
        } else {
            let data = self.seal(server, &body);
            self.outputs.push_back(Output::StreamReply { conn, data });
        }
    }

    /// Ends the question whose answer has arrived by stream.
    pub(crate) fn on_stream_response(&mut self, server: usize, kind: u8) {
        if let Some(LongRequest { transport: LongTransport::Fragments(id), .. }) =
            self.channel.long_messages.requests.remove(&(server, kind))
        {
            self.channel.long_messages.outgoing.retain(|one| (one.to, one.id) != (server, id));
        }
    }

    /// Handles the end of a stream without an answer: the questions to this server are sent in
    /// pieces. `closed` is true if the server had no answer to give. Then they are given up.
    pub(crate) fn on_stream_unanswered(&mut self, server: usize, closed: bool) {
        let asked = self.channel.long_messages.requests.range_mut((server, 0)..=(server, u8::MAX));
        let waiting: Vec<_> = asked
            .filter(|(_, asked)| matches!(asked.transport, LongTransport::Stream(_)))
            .map(|(key, asked)| {
                asked.fallback_delay = Some(Duration::ZERO);
                *key
            })
            .collect();
        if closed {
            waiting.iter().for_each(|key| drop(self.channel.long_messages.requests.remove(key)));
        }
        self.run_fragment_timer();
    }

    /// Starts to send a message in pieces, and returns its id. `answers` is the id of the question
    /// that it answers; zero if it is a question.
    pub(crate) fn send_fragmented(&mut self, to: usize, answers: u32, body: Vec<u8>) -> u32 {
        let id = self.rng.random_range(1..=u32::MAX);
        let (piece, due) = (limits::MAX_FRAGMENT_LEN, self.now + limits::INITIAL_FRAGMENT_TIMEOUT);
        let one = OutgoingFragments {
            to,
            id,
            in_reply_to: answers,
            body,
            fragment_len: piece,
            tries: 1,
            acknowledged: false,
            due,
        };
        self.send_fragments(&one, 0, 1);
        self.channel.long_messages.outgoing.push(one);
        self.timers.set_earlier(NodeTimer::Fragments, due);
        id
    }

    /// Sends the pieces between two positions of a message, but not more than `limits::FRAGMENTS_PER_BURST`.
    pub(crate) fn send_fragments(&mut self, one: &OutgoingFragments, from: usize, to: usize) {
        let len = u32::try_from(one.body.len()).unwrap_or(u32::MAX);
        let mut at = from;
        for data in one
            .body
            .get(from..)
            .unwrap_or_default()
            .chunks(one.fragment_len)
            .take(limits::FRAGMENTS_PER_BURST)
        {
            if at >= to {
                break;
            }
            let piece = Fragment {
                id: one.id,
                answers: one.in_reply_to,
                len,
                at: u32::try_from(at).unwrap_or(u32::MAX),
                data: data.to_vec(),
            };
            self.send(one.to, &Message::Piece(piece));
            at += data.len();
        }
    }

    /// Sends the pieces that the receiver asks for. If it has everything, the message is done.
    pub(crate) fn on_fragment_request(&mut self, server: usize, more: FragmentRequest) {
        let is = |one: &OutgoingFragments| (one.to, one.id) == (server, more.id);
        let Some(at) = self.channel.long_messages.outgoing.iter().position(is) else { return };
        let mut one = self.channel.long_messages.outgoing.swap_remove(at);
        let (from, to) = (more.from as usize, more.to as usize);
        if from < one.body.len() {
            self.send_fragments(&one, from, to);
            (one.acknowledged, one.due) = (true, self.now + LONG_REQUEST_TIMEOUT / 2);
            self.channel.long_messages.outgoing.push(one);
        }
    }

    /// Asks the sender for the next part of a message.
    pub(crate) fn request_fragments(&mut self, one: &mut ReassemblyBuffer) {
        let from = one.data.len();
        // Only the gap is requested. The pieces after it have arrived.
        let gap = one.out_of_order.keys().next().copied().unwrap_or(one.len);
        let to = gap.min(from + limits::FRAGMENTS_PER_BURST * limits::MAX_FRAGMENT_LEN);
        one.requested_up_to = one.requested_up_to.max(to);
        one.requested_at = self.now;
        one.tries += 1;
        one.due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT * (1 << one.tries.min(5) >> 1);
        let number = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        let more = FragmentRequest { id: one.id, from: number(from), to: number(to) };
        self.send(one.from, &Message::MorePieces(more));
    }

    /// Takes the steps that are due for all long messages, and sets the timer for the next one.
    pub(crate) fn run_fragment_timer(&mut self) {
        let keys: Vec<_> = self.channel.long_messages.requests.keys().copied().collect();
        for key in keys {
            let Some(asked) = self.channel.long_messages.requests.get_mut(&key) else { continue };
            if self.now.since(asked.sent_at) >= LONG_REQUEST_TIMEOUT {
                self.channel.long_messages.requests.remove(&key);
            } else if let LongTransport::Stream(body) = &mut asked.transport
                && asked.fallback_delay.is_some_and(|patience| asked.sent_at + patience <= self.now)
            {
                let body = std::mem::take(body);
                let id = self.send_fragmented(key.0, 0, body);
                if let Some(asked) = self.channel.long_messages.requests.get_mut(&key) {
                    asked.transport = LongTransport::Fragments(id);
                }
            }
        }
        for mut one in std::mem::take(&mut self.channel.long_messages.outgoing) {
            if one.due <= self.now {
                if one.acknowledged || one.tries >= limits::MAX_FRAGMENT_ATTEMPTS {
                    continue;
                }
                one.tries += 1;
                one.due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT * one.tries;
                if one.tries > limits::MAX_FRAGMENT_ATTEMPTS / 2 {
                    one.fragment_len = limits::SMALL_FRAGMENT_LEN;
                }
                self.send_fragments(&one, 0, 1);
            }
            self.channel.long_messages.outgoing.push(one);
        }
        for mut one in std::mem::take(&mut self.channel.long_messages.incoming) {
            if one.due <= self.now {
                if one.tries >= limits::MAX_FRAGMENT_ATTEMPTS {
                    continue;
                }
                self.request_fragments(&mut one);
            }
            self.channel.long_messages.incoming.push(one);
        }
        match self.channel.long_messages.next_deadline() {
            Some(next) => self.timers.set(NodeTimer::Fragments, next),
            None => self.timers.cancel(NodeTimer::Fragments),
        }
    }
}

/// A long message that has arrived completely.
pub(crate) enum ReassembledMessage {
    /// A message that may want an answer, and the connection number for that answer.
    Request(u64, Message),
    /// The answer to a question of this node.
    Response(Message),
}

impl Ctx {
    /// Takes in a piece of a long message. Returns the message if it is complete.
    pub(crate) fn on_fragment(&mut self, server: usize, piece: Fragment) -> Option<ReassembledMessage> {
        let (len, at) = (piece.len as usize, piece.at as usize);
        if len > limits::MAX_FRAME_LEN || piece.data.is_empty() || at + piece.data.len() > len {
            return None;
        }
        if self.channel.long_messages.completed.contains(&(server, piece.id)) {
            let more = FragmentRequest { id: piece.id, from: piece.len, to: piece.len };
            self.send(server, &Message::MorePieces(more));
            return None;
        }
        let mut one = self.channel.long_messages.take_incoming(server, &piece, self.now);
        if one.len != len {
            return None;
        }
        if one.insert(at, piece.data) {
            (one.tries, one.due) = (0, self.now + limits::INITIAL_FRAGMENT_TIMEOUT);
        }
        if one.data.len() >= len {
            return self.finish_reassembly(one);
        }
        if one.data.len() >= one.requested_up_to {
            one.due = one.requested_at + limits::MIN_FRAGMENT_REQUEST_INTERVAL;
            if one.due <= self.now {
                self.request_fragments(&mut one);
            }
        }
        self.timers.set_earlier(NodeTimer::Fragments, one.due);
        self.channel.long_messages.incoming.push(one);
        None
    }

    /// Acknowledges a complete message and decodes it. Returns none if it cannot be decoded, or
    /// answers no open question.
    fn finish_reassembly(&mut self, one: ReassemblyBuffer) -> Option<ReassembledMessage> {
        let ReassemblyBuffer { from, id, in_reply_to: answers, len, data, .. } = one;
        let long = &mut self.channel.long_messages;
        long.completed.push_back((from, id));
        if long.completed.len() > MAX_COMPLETED_IDS {
            long.completed.pop_front();
        }
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.send(from, &Message::MorePieces(FragmentRequest { id, from: len, to: len }));
        let message = decode_all(&data).ok().and_then(|mut all| all.pop())?;
        reached!("long: a message arrived in pieces");
        if answers == 0 {
            return Some(ReassembledMessage::Request(FRAGMENTED_CONN_BASE + u64::from(id), message));
        }
        let key = (from, message.kind());
        let is_its =
            |asked: &LongRequest| matches!(asked.transport, LongTransport::Fragments(id) if id == answers);
        let long = &mut self.channel.long_messages;
        if !long.requests.get(&key).is_some_and(is_its) {
            return None;
        }
        long.requests.remove(&key);
        long.outgoing.retain(|one| (one.to, one.id) != (from, answers));
        Some(ReassembledMessage::Response(message))
    }
}

impl LongMessages {
    /// Takes out the message to which a piece belongs, or starts a new one. If there are too many
    /// from one server, the oldest one is dropped.
    fn take_incoming(&mut self, from: usize, piece: &Fragment, now: Time) -> ReassemblyBuffer {
        let is = |one: &ReassemblyBuffer| (one.from, one.id) == (from, piece.id);
        if let Some(known) = self.incoming.iter().position(is) {
            return self.incoming.swap_remove(known);
        }
        let mut same = (0..self.incoming.len()).filter(|n| self.incoming[*n].from == from);
        if let Some(oldest) =
            same.clone().nth(limits::MAX_REASSEMBLIES_PER_PEER - 1).and_then(|_| same.next())
        {
            self.incoming.remove(oldest);
        }
        ReassemblyBuffer {
            from,
            id: piece.id,
            in_reply_to: piece.answers,
            len: piece.len as usize,
            data: Vec::new(),
            out_of_order: BTreeMap::new(),
            requested_up_to: 0,
            requested_at: Time::ZERO,
            tries: 0,
            due: now,
        }
    }
}
