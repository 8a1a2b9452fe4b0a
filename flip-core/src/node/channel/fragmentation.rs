//! Sends and receives *long messages*, which do not fit into a datagram: the state of a node, and
//! pages of the catalog. One working transport is enough for them. `send_long_request` tries a
//! stream (TCP) first. If the stream fails or brings no response soon, the message is also sent as
//! UDP fragments. A response takes the transport on which its request came.
//!
//! ```text
//!  sender ── first fragment, repeated until answered ─▶ receiver
//!         ◀── requests the next range, again after a loss ──
//!         ── up to FRAGMENTS_PER_BURST fragments ─▶
//!         ◀── empty range: all received ──
//! ```
//!
//! The receiver sets the pace, so that a list of 100,000 items floods nobody. An older server
//! ignores fragments, but it still gets the message by stream if one works.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::RngExt;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::interface::NodeOutput;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::outbox::encode;
use crate::wire::fragments::{Fragment, FragmentRequest};
use crate::wire::message::{Message, decode_all};

/// A request that came in fragments has no TCP connection to answer on. It gets the connection
/// number `FRAGMENTED_CONN_BASE + message id`, from which `send_long_response` recovers the id.
pub(crate) const FRAGMENTED_CONN_BASE: u64 = 1 << 63;

/// Number of complete messages that are remembered, so that none is delivered twice.
pub(crate) const MAX_COMPLETED_IDS: usize = 64;

/// Time after which a request is given up.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The long messages in transit.
#[derive(Debug, Default)]
pub(crate) struct LongMessages {
    /// The newest request of each kind to each server, by server and `Message::kind`.
    pub(crate) requests: BTreeMap<(usize, u8), LongRequest>,
    pub(crate) outgoing: Vec<OutgoingFragments>,
    pub(crate) incoming: Vec<ReassemblyBuffer>,
    /// The sender and the id of the messages that were delivered last.
    pub(crate) completed: VecDeque<(usize, u32)>,
}

/// A request that has no response yet.
#[derive(Debug)]
pub(crate) struct LongRequest {
    sent_at: Time,
    /// Time after which the request is also sent in fragments; none if that happens only when the
    /// stream fails.
    fallback_delay: Option<Duration>,
    pub(crate) transport: LongTransport,
}

impl LongRequest {
    /// Returns when the request falls back to fragments, or is given up.
    fn deadline(&self) -> Time {
        match self.transport {
            LongTransport::Stream(_) => self.sent_at + self.fallback_delay.unwrap_or(LONG_REQUEST_TIMEOUT),
            LongTransport::Fragments(_) => self.sent_at + LONG_REQUEST_TIMEOUT,
        }
    }
}

/// The transport by which a request is sent.
#[derive(Debug)]
pub(crate) enum LongTransport {
    /// By stream only. Contains the encoded request.
    Stream(Vec<u8>),
    /// In fragments, with this message id. The stream may still bring the response.
    Fragments(u32),
}

/// A message that is sent in fragments.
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

/// A message that is received in fragments.
#[derive(Debug, Default)]
pub(crate) struct ReassemblyBuffer {
    pub(crate) from: usize,
    pub(crate) id: u32,
    in_reply_to: u32,
    pub(crate) len: usize,
    /// The beginning of the message, as far as it has arrived without gaps.
    pub(crate) data: Vec<u8>,
    /// Fragments that arrived after a gap, by position.
    out_of_order: BTreeMap<usize, Vec<u8>>,
    /// Position up to which fragments were requested.
    pub(crate) requested_up_to: usize,
    /// When fragments were last requested.
    pub(crate) requested_at: Time,
    pub(crate) tries: u32,
    pub(crate) due: Time,
}

impl ReassemblyBuffer {
    /// Adds a fragment. Returns true if it contained something new.
    pub(crate) fn insert(&mut self, at: usize, data: Vec<u8>) -> bool {
        if at > self.data.len() {
            // There is room for one requested range, even if it comes in the smallest fragments.
            let capacity =
                limits::FRAGMENTS_PER_BURST * limits::MAX_FRAGMENT_LEN / limits::SMALL_FRAGMENT_LEN;
            if self.out_of_order.len() >= capacity {
                return false;
            }
            return self.out_of_order.insert(at, data).is_none();
        }

        let Some(new) = data.get(self.data.len() - at..).filter(|new| !new.is_empty()) else { return false };
        self.data.extend_from_slice(new);

        // The fragment may have closed the gap before those that arrived early.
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
    /// Forgets the open request of this kind to a server, and stops sending its fragments.
    pub(crate) fn end_request(&mut self, server: usize, kind: u8) {
        if let Some(request) = self.requests.remove(&(server, kind))
            && let LongTransport::Fragments(id) = request.transport
        {
            self.outgoing.retain(|transfer| (transfer.to, transfer.id) != (server, id));
        }
    }

    /// Returns when the next step of a long message is due.
    fn next_deadline(&self) -> Option<Time> {
        let requests = self.requests.values().map(LongRequest::deadline);
        let outgoing = self.outgoing.iter().map(|transfer| transfer.due);
        let incoming = self.incoming.iter().map(|transfer| transfer.due);
        requests.chain(outgoing).chain(incoming).min()
    }

    /// Takes out the message to which a fragment belongs, or starts a new one. If there are too
    /// many from one server, one of them is dropped.
    fn take_incoming(&mut self, from: usize, fragment: &Fragment, now: Time) -> ReassemblyBuffer {
        let known = self.incoming.iter().position(|buffer| buffer.from == from && buffer.id == fragment.id);
        if let Some(at) = known {
            return self.incoming.swap_remove(at);
        }

        let from_sender = self.incoming.iter().filter(|buffer| buffer.from == from).count();
        if from_sender >= limits::MAX_REASSEMBLIES_PER_PEER
            && let Some(at) = self.incoming.iter().position(|buffer| buffer.from == from)
        {
            self.incoming.remove(at);
        }

        ReassemblyBuffer {
            from,
            id: fragment.id,
            in_reply_to: fragment.answers,
            len: fragment.len as usize,
            due: now,
            ..ReassemblyBuffer::default()
        }
    }
}

impl Ctx {
    /// Sends a long message, or one with a long response. `answered` is true if there will be a
    /// response.
    pub(crate) fn send_long_request(&mut self, server: usize, message: &Message, answered: bool) {
        let body = encode(message);
        self.counters.sent.add(message.kind(), body.len());

        let by_stream = self.admit_stream(server);
        if by_stream {
            let data = self.seal(server, &body);
            self.open_stream(server, data);
        }

        let items = u32::try_from(self.config.item_count()).unwrap_or(u32::MAX);
        let delay = limits::STREAM_FALLBACK_DELAY + limits::PER_ITEM_STREAM_FALLBACK_DELAY * items;
        let fallback_delay = if by_stream { answered.then_some(delay) } else { Some(Duration::ZERO) };
        let request =
            LongRequest { sent_at: self.now, fallback_delay, transport: LongTransport::Stream(body) };

        self.channel.long_messages.end_request(server, message.kind());
        self.channel.long_messages.requests.insert((server, message.kind()), request);
        self.run_fragment_timer();
    }

    /// Answers a request by the transport on which it came.
    pub(crate) fn send_long_response(&mut self, conn: u64, server: usize, message: &Message) {
        let body = encode(message);
        self.counters.sent.add(message.kind(), body.len());
        if conn >= FRAGMENTED_CONN_BASE {
            let in_reply_to = u32::try_from(conn - FRAGMENTED_CONN_BASE).unwrap_or_default();
            self.send_fragmented(server, in_reply_to, body);
        } else {
            let data = self.seal(server, &body);
            self.emit(NodeOutput::StreamReply { conn, data });
        }
    }

    /// Handles the end of a stream without a response: the open requests to this server are sent in
    /// fragments now. With `closed`, they are given up instead, because the server has closed the
    /// connection and so had no response to give.
    pub(crate) fn on_stream_unanswered(&mut self, server: usize, closed: bool) {
        self.channel.long_messages.requests.retain(|(to, _), request| {
            if *to != server || !matches!(request.transport, LongTransport::Stream(_)) {
                return true;
            }
            request.fallback_delay = Some(Duration::ZERO);
            !closed
        });
        self.run_fragment_timer();
    }

    /// Starts to send a message in fragments, and returns its id. `in_reply_to` is the id of the
    /// request that it answers; zero if it is a request.
    pub(crate) fn send_fragmented(&mut self, to: usize, in_reply_to: u32, body: Vec<u8>) -> u32 {
        let id = self.rng.random_range(1..=u32::MAX);
        let due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT;
        let outgoing = OutgoingFragments {
            to,
            id,
            in_reply_to,
            body,
            fragment_len: limits::MAX_FRAGMENT_LEN,
            tries: 1,
            acknowledged: false,
            due,
        };

        self.send_fragments(&outgoing, 0, 1);
        self.channel.long_messages.outgoing.push(outgoing);
        self.timers.set_earlier(NodeTimer::Fragments, due);
        id
    }

    /// Sends the fragments that begin in the byte range `from..to` of a message, but not more than
    /// `limits::FRAGMENTS_PER_BURST`. So `0..1` sends just the first fragment.
    pub(crate) fn send_fragments(&mut self, outgoing: &OutgoingFragments, from: usize, to: usize) {
        let len = u32::try_from(outgoing.body.len()).unwrap_or(u32::MAX);
        let rest = outgoing.body.get(from..).unwrap_or_default();
        let fragments = (from..to).step_by(outgoing.fragment_len).zip(rest.chunks(outgoing.fragment_len));
        for (at, data) in fragments.take(limits::FRAGMENTS_PER_BURST) {
            let at = u32::try_from(at).unwrap_or(u32::MAX);
            let fragment =
                Fragment { id: outgoing.id, answers: outgoing.in_reply_to, len, at, data: data.to_vec() };
            self.send(outgoing.to, &Message::Piece(fragment));
        }
    }

    /// Sends the fragments that the receiver asks for. If it has everything, the message is done.
    pub(crate) fn on_fragment_request(&mut self, server: usize, wanted: FragmentRequest) {
        let transfers = &mut self.channel.long_messages.outgoing;
        let Some(at) =
            transfers.iter().position(|transfer| transfer.to == server && transfer.id == wanted.id)
        else {
            return;
        };
        let mut outgoing = transfers.swap_remove(at);

        let has_everything = wanted.from as usize >= outgoing.body.len();
        if has_everything {
            return;
        }

        self.send_fragments(&outgoing, wanted.from as usize, wanted.to as usize);
        outgoing.acknowledged = true;
        outgoing.due = self.now + LONG_REQUEST_TIMEOUT / 2;
        self.channel.long_messages.outgoing.push(outgoing);
    }

    /// Asks the sender for the next part of a message.
    pub(crate) fn request_fragments(&mut self, buffer: &mut ReassemblyBuffer) {
        let from = buffer.data.len();
        // Only the gap is requested. The fragments after it have arrived.
        let gap = buffer.out_of_order.keys().next().copied().unwrap_or(buffer.len);
        let to = gap.min(from + limits::FRAGMENTS_PER_BURST * limits::MAX_FRAGMENT_LEN);

        buffer.requested_up_to = buffer.requested_up_to.max(to);
        buffer.requested_at = self.now;
        buffer.tries += 1;
        // The timeout doubles with each try, up to 16 times the initial one.
        let backoff = 1 << (buffer.tries.min(5) - 1);
        buffer.due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT * backoff;

        let wanted = FragmentRequest {
            id: buffer.id,
            from: u32::try_from(from).unwrap_or(u32::MAX),
            to: u32::try_from(to).unwrap_or(u32::MAX),
        };
        self.send(buffer.from, &Message::MorePieces(wanted));
    }

    /// Takes the steps that are due for all long messages, and sets the timer for the next one.
    pub(crate) fn run_fragment_timer(&mut self) {
        self.advance_long_requests();
        self.repeat_first_fragments();
        self.repeat_fragment_requests();
        self.timers.set_or_cancel(NodeTimer::Fragments, self.channel.long_messages.next_deadline());
    }

    /// Gives up the requests that have timed out, and sends those in fragments whose stream is
    /// late.
    fn advance_long_requests(&mut self) {
        let keys: Vec<_> = self.channel.long_messages.requests.keys().copied().collect();
        for key @ (server, _) in keys {
            let Some(request) = self.channel.long_messages.requests.get_mut(&key) else { continue };
            if self.now.since(request.sent_at) >= LONG_REQUEST_TIMEOUT {
                self.channel.long_messages.requests.remove(&key);
            } else if let LongTransport::Stream(body) = &mut request.transport
                && request.fallback_delay.is_some_and(|delay| request.sent_at + delay <= self.now)
            {
                let body = std::mem::take(body);
                let id = self.send_fragmented(server, 0, body);
                if let Some(request) = self.channel.long_messages.requests.get_mut(&key) {
                    request.transport = LongTransport::Fragments(id);
                }
            }
        }
    }

    /// Repeats the first fragment of each message whose receiver has not answered, and drops the
    /// messages that have timed out.
    fn repeat_first_fragments(&mut self) {
        for mut transfer in std::mem::take(&mut self.channel.long_messages.outgoing) {
            if transfer.due <= self.now {
                // Once the receiver has answered, it does the repeating. If such a transfer is due,
                // the receiver has stopped asking.
                if transfer.acknowledged || transfer.tries >= limits::MAX_FRAGMENT_ATTEMPTS {
                    continue;
                }

                transfer.tries += 1;
                transfer.due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT * transfer.tries;
                // The path may drop full-size packets.
                if transfer.tries > limits::MAX_FRAGMENT_ATTEMPTS / 2 {
                    transfer.fragment_len = limits::SMALL_FRAGMENT_LEN;
                }
                self.send_fragments(&transfer, 0, 1);
            }
            self.channel.long_messages.outgoing.push(transfer);
        }
    }

    /// Asks again for the fragments that are late, and drops the messages that have timed out.
    fn repeat_fragment_requests(&mut self) {
        for mut transfer in std::mem::take(&mut self.channel.long_messages.incoming) {
            if transfer.due <= self.now {
                if transfer.tries >= limits::MAX_FRAGMENT_ATTEMPTS {
                    continue;
                }
                self.request_fragments(&mut transfer);
            }
            self.channel.long_messages.incoming.push(transfer);
        }
    }
}

/// A long message that has arrived completely.
pub(crate) enum ReassembledMessage {
    /// A message that may want a response, and the connection number for that answer.
    Request(u64, Message),
    /// The response to a request of this node.
    Response(Message),
}

impl Ctx {
    /// Handles a fragment of a long message. Returns the message if it is complete.
    pub(crate) fn on_fragment(&mut self, server: usize, fragment: Fragment) -> Option<ReassembledMessage> {
        let len = fragment.len as usize;
        let at = fragment.at as usize;
        if len > limits::MAX_FRAME_LEN || fragment.data.is_empty() || at + fragment.data.len() > len {
            return None;
        }

        if self.channel.long_messages.completed.contains(&(server, fragment.id)) {
            // The sender may have missed the acknowledgement.
            let wanted = FragmentRequest { id: fragment.id, from: fragment.len, to: fragment.len };
            self.send(server, &Message::MorePieces(wanted));
            return None;
        }

        let mut buffer = self.channel.long_messages.take_incoming(server, &fragment, self.now);
        if buffer.len != len {
            return None;
        }
        if buffer.insert(at, fragment.data) {
            buffer.tries = 0;
            buffer.due = self.now + limits::INITIAL_FRAGMENT_TIMEOUT;
        }
        debug_assert!(buffer.data.len() <= len, "a reassembled message must not exceed its length");
        if buffer.data.len() >= len {
            return self.finish_reassembly(buffer);
        }

        // Once all requested fragments have arrived, the next burst is requested.
        if buffer.data.len() >= buffer.requested_up_to {
            buffer.due = buffer.requested_at + limits::MIN_FRAGMENT_REQUEST_INTERVAL;
            if buffer.due <= self.now {
                self.request_fragments(&mut buffer);
            }
        }
        self.timers.set_earlier(NodeTimer::Fragments, buffer.due);
        self.channel.long_messages.incoming.push(buffer);
        None
    }

    /// Acknowledges a complete message and decodes it. Returns none if it cannot be decoded, or
    /// answers no open request.
    fn finish_reassembly(&mut self, buffer: ReassemblyBuffer) -> Option<ReassembledMessage> {
        let ReassemblyBuffer { from, id, in_reply_to, len, data, .. } = buffer;
        let long = &mut self.channel.long_messages;
        long.completed.push_back((from, id));
        if long.completed.len() > MAX_COMPLETED_IDS {
            long.completed.pop_front();
        }

        // An empty range acknowledges the whole message.
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.send(from, &Message::MorePieces(FragmentRequest { id, from: len, to: len }));

        let message = decode_all(&data).ok().and_then(|mut all| all.pop())?;
        reached!("fragmentation: a message was reassembled");
        if in_reply_to == 0 {
            return Some(ReassembledMessage::Request(FRAGMENTED_CONN_BASE + u64::from(id), message));
        }

        let long = &mut self.channel.long_messages;
        let request = long.requests.get(&(from, message.kind()))?;
        if !matches!(request.transport, LongTransport::Fragments(id) if id == in_reply_to) {
            return None;
        }
        long.end_request(from, message.kind());
        Some(ReassembledMessage::Response(message))
    }
}
