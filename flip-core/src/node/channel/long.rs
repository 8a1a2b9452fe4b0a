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
use crate::node::channel::ctx::{Ctx, Timer};
use crate::wire::message::{Message, decode_all};
use crate::wire::pieces::{MorePieces, Piece};

/// Connection numbers from here on stand for questions that came in pieces.
pub(crate) const IN_PIECES: u64 = 1 << 63;

/// Number of complete messages that are remembered, so that none is taken in twice.
pub(crate) const REMEMBERED: usize = 64;

/// Time after which a question is given up.
const LIFE: Duration = Duration::from_secs(10);

/// The long messages in transit.
#[derive(Debug, Default)]
pub(crate) struct LongMessages {
    /// The newest question of each kind to each server.
    pub(crate) asked: BTreeMap<(usize, u8), LongQuestion>,
    pub(crate) leaving: Vec<OutgoingPieces>,
    pub(crate) arriving: Vec<IncomingPieces>,
    pub(crate) arrived: VecDeque<(usize, u32)>,
}

/// A question that has no answer yet.
#[derive(Debug)]
pub(crate) struct LongQuestion {
    at: Time,
    /// Time after which the question is also sent in pieces; none if that happens only when the
    /// stream fails.
    patience: Option<Duration>,
    pub(crate) way: LongWay,
}

/// The way on which a question is sent.
#[derive(Debug)]
pub(crate) enum LongWay {
    /// By stream only. Contains the encoded question.
    Stream(Vec<u8>),
    /// In pieces, with this message id. The stream may still bring the answer.
    Pieces(u32),
}

/// A message that is sent in pieces.
#[derive(Debug)]
pub(crate) struct OutgoingPieces {
    pub(crate) to: usize,
    pub(crate) id: u32,
    answers: u32,
    body: Vec<u8>,
    piece: usize,
    tries: u32,
    /// True if the receiver has asked for more.
    heeded: bool,
    due: Time,
}

/// A message that is received in pieces.
#[derive(Debug)]
pub(crate) struct IncomingPieces {
    pub(crate) from: usize,
    pub(crate) id: u32,
    answers: u32,
    pub(crate) len: usize,
    /// Its beginning, without gaps.
    pub(crate) data: Vec<u8>,
    /// Pieces that arrived after a gap, by position.
    ahead: BTreeMap<usize, Vec<u8>>,
    /// Position up to which pieces were requested.
    pub(crate) wanted: usize,
    /// When pieces were last requested.
    pub(crate) asked: Time,
    pub(crate) tries: u32,
    pub(crate) due: Time,
}

impl IncomingPieces {
    /// Adds a piece. Returns true if it contained something new.
    pub(crate) fn take(&mut self, at: usize, data: Vec<u8>) -> bool {
        if at > self.data.len() {
            let room = self.ahead.len() < limits::PIECES * limits::PIECE / limits::SMALL_PIECE;
            return room && self.ahead.insert(at, data).is_none();
        }
        let Some(new) = data.get(self.data.len() - at..).filter(|new| !new.is_empty()) else { return false };
        self.data.extend_from_slice(new);
        while let Some(next) = self.ahead.first_entry().filter(|next| *next.key() <= self.data.len()) {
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
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Returns when the next step of a long message is due.
    fn next(&self) -> Option<Time> {
        let asked = self.asked.values().map(|asked| match (&asked.way, asked.patience) {
            (LongWay::Stream(_), Some(patience)) => asked.at + patience,
            _ => asked.at + LIFE,
        });
        let moving = self.leaving.iter().map(|one| one.due).chain(self.arriving.iter().map(|one| one.due));
        asked.chain(moving).min()
    }
}

impl Ctx {
    /// Sends a long message, or one with a long answer. `answered` is true if there will be an
    /// answer.
    pub(crate) fn ask_long(&mut self, server: usize, message: &Message, answered: bool) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.tally.sent.add(message.kind(), body.len());
        let by_stream = self.may_stream(server);
        if by_stream {
            let data = self.seal(server, &body);
            self.open_stream(server, data);
        }
        let items = u32::try_from(self.config.item_count()).unwrap_or(u32::MAX);
        let patience = limits::STREAM_PATIENCE + limits::STREAM_PATIENCE_PER_ITEM * items;
        let patience = if by_stream { answered.then_some(patience) } else { Some(Duration::ZERO) };
        let asked = LongQuestion { at: self.now, patience, way: LongWay::Stream(body) };
        if let Some(LongQuestion { way: LongWay::Pieces(id), .. }) =
            self.channel.long.asked.insert((server, message.kind()), asked)
        {
            self.channel.long.leaving.retain(|one| (one.to, one.id) != (server, id));
        }
        self.run_long_timer();
    }

    /// Answers a question on the way on which it came.
    pub(crate) fn answer_long(&mut self, conn: u64, server: usize, message: &Message) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.tally.sent.add(message.kind(), body.len());
        if conn >= IN_PIECES {
            let answers = u32::try_from(conn - IN_PIECES).unwrap_or_default();
            self.send_in_pieces(server, answers, body);
        } else {
            let data = self.seal(server, &body);
            self.outputs.push_back(Output::StreamReply { conn, data });
        }
    }

    /// Ends the question whose answer has arrived by stream.
    pub(crate) fn answered_by_stream(&mut self, server: usize, kind: u8) {
        if let Some(LongQuestion { way: LongWay::Pieces(id), .. }) =
            self.channel.long.asked.remove(&(server, kind))
        {
            self.channel.long.leaving.retain(|one| (one.to, one.id) != (server, id));
        }
    }

    /// Handles the end of a stream without an answer: the questions to this server are sent in
    /// pieces. `closed` is true if the server had no answer to give. Then they are given up.
    pub(crate) fn unanswered_by_stream(&mut self, server: usize, closed: bool) {
        let asked = self.channel.long.asked.range_mut((server, 0)..=(server, u8::MAX));
        let waiting: Vec<_> = asked
            .filter(|(_, asked)| matches!(asked.way, LongWay::Stream(_)))
            .map(|(key, asked)| {
                asked.patience = Some(Duration::ZERO);
                *key
            })
            .collect();
        if closed {
            waiting.iter().for_each(|key| drop(self.channel.long.asked.remove(key)));
        }
        self.run_long_timer();
    }

    /// Starts to send a message in pieces, and returns its id. `answers` is the id of the question
    /// that it answers; zero if it is a question.
    pub(crate) fn send_in_pieces(&mut self, to: usize, answers: u32, body: Vec<u8>) -> u32 {
        let id = self.rng.random_range(1..=u32::MAX);
        let (piece, due) = (limits::PIECE, self.now + limits::PIECE_PATIENCE);
        let one = OutgoingPieces { to, id, answers, body, piece, tries: 1, heeded: false, due };
        self.send_pieces(&one, 0, 1);
        self.channel.long.leaving.push(one);
        self.timers.set_earlier(Timer::LongMessages, due);
        id
    }

    /// Sends the pieces between two positions of a message, but not more than `limits::PIECES`.
    pub(crate) fn send_pieces(&mut self, one: &OutgoingPieces, from: usize, to: usize) {
        let len = u32::try_from(one.body.len()).unwrap_or(u32::MAX);
        let mut at = from;
        for data in one.body.get(from..).unwrap_or_default().chunks(one.piece).take(limits::PIECES) {
            if at >= to {
                break;
            }
            let piece = Piece {
                id: one.id,
                answers: one.answers,
                len,
                at: u32::try_from(at).unwrap_or(u32::MAX),
                data: data.to_vec(),
            };
            self.send(one.to, &Message::Piece(piece));
            at += data.len();
        }
    }

    /// Sends the pieces that the receiver asks for. If it has everything, the message is done.
    pub(crate) fn on_more_pieces(&mut self, server: usize, more: MorePieces) {
        let is = |one: &OutgoingPieces| (one.to, one.id) == (server, more.id);
        let Some(at) = self.channel.long.leaving.iter().position(is) else { return };
        let mut one = self.channel.long.leaving.swap_remove(at);
        let (from, to) = (more.from as usize, more.to as usize);
        if from < one.body.len() {
            self.send_pieces(&one, from, to);
            (one.heeded, one.due) = (true, self.now + LIFE / 2);
            self.channel.long.leaving.push(one);
        }
    }

    /// Asks the sender for the next part of a message.
    pub(crate) fn ask_for_more(&mut self, one: &mut IncomingPieces) {
        let from = one.data.len();
        // Only the gap is requested. The pieces after it have arrived.
        let gap = one.ahead.keys().next().copied().unwrap_or(one.len);
        let to = gap.min(from + limits::PIECES * limits::PIECE);
        one.wanted = one.wanted.max(to);
        one.asked = self.now;
        one.tries += 1;
        one.due = self.now + limits::PIECE_PATIENCE * (1 << one.tries.min(5) >> 1);
        let number = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        let more = MorePieces { id: one.id, from: number(from), to: number(to) };
        self.send(one.from, &Message::MorePieces(more));
    }

    /// Takes the steps that are due for all long messages, and sets the timer for the next one.
    pub(crate) fn run_long_timer(&mut self) {
        let keys: Vec<_> = self.channel.long.asked.keys().copied().collect();
        for key in keys {
            let Some(asked) = self.channel.long.asked.get_mut(&key) else { continue };
            if self.now.since(asked.at) >= LIFE {
                self.channel.long.asked.remove(&key);
            } else if let LongWay::Stream(body) = &mut asked.way
                && asked.patience.is_some_and(|patience| asked.at + patience <= self.now)
            {
                let body = std::mem::take(body);
                let id = self.send_in_pieces(key.0, 0, body);
                if let Some(asked) = self.channel.long.asked.get_mut(&key) {
                    asked.way = LongWay::Pieces(id);
                }
            }
        }
        for mut one in std::mem::take(&mut self.channel.long.leaving) {
            if one.due <= self.now {
                if one.heeded || one.tries >= limits::PIECE_TRIES {
                    continue;
                }
                one.tries += 1;
                one.due = self.now + limits::PIECE_PATIENCE * one.tries;
                if one.tries > limits::PIECE_TRIES / 2 {
                    one.piece = limits::SMALL_PIECE;
                }
                self.send_pieces(&one, 0, 1);
            }
            self.channel.long.leaving.push(one);
        }
        for mut one in std::mem::take(&mut self.channel.long.arriving) {
            if one.due <= self.now {
                if one.tries >= limits::PIECE_TRIES {
                    continue;
                }
                self.ask_for_more(&mut one);
            }
            self.channel.long.arriving.push(one);
        }
        match self.channel.long.next() {
            Some(next) => self.timers.set(Timer::LongMessages, next),
            None => self.timers.cancel(Timer::LongMessages),
        }
    }
}

/// A long message that has arrived completely.
pub(crate) enum Arrived {
    /// A message that may want an answer, and the connection number for that answer.
    Question(u64, Message),
    /// The answer to a question of this node.
    Answer(Message),
}

impl Ctx {
    /// Takes in a piece of a long message. Returns the message if it is complete.
    pub(crate) fn on_piece(&mut self, server: usize, piece: Piece) -> Option<Arrived> {
        let (len, at) = (piece.len as usize, piece.at as usize);
        if len > limits::FRAME || piece.data.is_empty() || at + piece.data.len() > len {
            return None;
        }
        if self.channel.long.arrived.contains(&(server, piece.id)) {
            let more = MorePieces { id: piece.id, from: piece.len, to: piece.len };
            self.send(server, &Message::MorePieces(more));
            return None;
        }
        let mut one = self.channel.long.take_incoming(server, &piece, self.now);
        if one.len != len {
            return None;
        }
        if one.take(at, piece.data) {
            (one.tries, one.due) = (0, self.now + limits::PIECE_PATIENCE);
        }
        if one.data.len() >= len {
            return self.arrived(one);
        }
        if one.data.len() >= one.wanted {
            one.due = one.asked + limits::PIECES_PAUSE;
            if one.due <= self.now {
                self.ask_for_more(&mut one);
            }
        }
        self.timers.set_earlier(Timer::LongMessages, one.due);
        self.channel.long.arriving.push(one);
        None
    }

    /// Acknowledges a complete message and decodes it. Returns none if it cannot be decoded, or
    /// answers no open question.
    fn arrived(&mut self, one: IncomingPieces) -> Option<Arrived> {
        let IncomingPieces { from, id, answers, len, data, .. } = one;
        let long = &mut self.channel.long;
        long.arrived.push_back((from, id));
        if long.arrived.len() > REMEMBERED {
            long.arrived.pop_front();
        }
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.send(from, &Message::MorePieces(MorePieces { id, from: len, to: len }));
        let message = decode_all(&data).ok().and_then(|mut all| all.pop())?;
        reached!("long: a message arrived in pieces");
        if answers == 0 {
            return Some(Arrived::Question(IN_PIECES + u64::from(id), message));
        }
        let key = (from, message.kind());
        let is_its = |asked: &LongQuestion| matches!(asked.way, LongWay::Pieces(id) if id == answers);
        let long = &mut self.channel.long;
        if !long.asked.get(&key).is_some_and(is_its) {
            return None;
        }
        long.asked.remove(&key);
        long.leaving.retain(|one| (one.to, one.id) != (from, answers));
        Some(Arrived::Answer(message))
    }
}

impl LongMessages {
    /// Takes out the message to which a piece belongs, or starts a new one. If there are too many
    /// from one server, the oldest one is dropped.
    fn take_incoming(&mut self, from: usize, piece: &Piece, now: Time) -> IncomingPieces {
        let is = |one: &IncomingPieces| (one.from, one.id) == (from, piece.id);
        if let Some(known) = self.arriving.iter().position(is) {
            return self.arriving.swap_remove(known);
        }
        let mut same = (0..self.arriving.len()).filter(|n| self.arriving[*n].from == from);
        if let Some(oldest) = same.clone().nth(limits::PIECED_AT_ONCE - 1).and_then(|_| same.next()) {
            self.arriving.remove(oldest);
        }
        IncomingPieces {
            from,
            id: piece.id,
            answers: piece.answers,
            len: piece.len as usize,
            data: Vec::new(),
            ahead: BTreeMap::new(),
            wanted: 0,
            asked: Time::ZERO,
            tries: 0,
            due: now,
        }
    }
}
