//! Reassembles a long message from UDP fragments. `node::parts::dispatch` passes each fragment to
//! `on_fragment`. The receiver sets the pace:
//!
//! 1. The sender sends only the first fragment, which has the length of the whole message.
//! 2. `request_fragments` asks for the next range of bytes (a *burst*) when the last one has
//!    arrived, or again after a timeout.
//! 3. `finish_reassembly` acknowledges the complete message with a request for an empty range.

use super::{FRAGMENTED_CONN_BASE, LongMessages, LongTransport};
use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::wire::fragments::{Fragment, FragmentRequest};
use crate::wire::long::LongMessage;
use crate::wire::message::Message;

/// Number of complete messages that are remembered, so that none is delivered twice.
pub(crate) const MAX_COMPLETED_IDS: usize = 64;

/// A long message that has arrived completely.
pub(crate) enum ReassembledMessage {
    /// A message that may want a response, and the connection number for that answer.
    Request(u64, LongMessage),
    /// The response to a request of this node.
    Response(LongMessage),
}

/// A message that is received in fragments.
#[derive(Debug, Default)]
pub(crate) struct ReassemblyBuffer {
    pub(crate) from: usize,
    pub(crate) id: u32,
    /// The id of the request that the message answers; zero if it is a request.
    in_reply_to: u32,
    /// The length of the whole message.
    pub(crate) len: usize,
    /// The beginning of the message, as far as it has arrived without gaps.
    pub(crate) data: Vec<u8>,
    /// Fragments that arrived after a gap, by position.
    out_of_order: SortedMap<usize, Vec<u8>>,
    /// Position up to which fragments were requested.
    pub(crate) requested_up_to: usize,
    /// When fragments were last requested.
    pub(crate) requested_at: Time,
    /// The number of requests since the last new fragment.
    pub(crate) tries: u32,
    /// When the next request is sent.
    pub(crate) due: Time,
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
        // The fragments disagree about the length, so the whole buffer is dropped.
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

    /// Asks again for the fragments that are late, and drops the messages that have timed out.
    pub(super) fn repeat_fragment_requests(&mut self) {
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

        let message = LongMessage::decode(&data)?;
        reached!("fragmentation: a message was reassembled");
        if in_reply_to == 0 {
            return Some(ReassembledMessage::Request(FRAGMENTED_CONN_BASE + u64::from(id), message));
        }

        let long = &mut self.channel.long_messages;
        let request = long.requests.get(&(from, message.kind()))?;
        let answers_open_request =
            matches!(request.transport, LongTransport::Fragments(id) if id == in_reply_to);
        if !answers_open_request {
            return None;
        }
        long.end_request(from, message.kind());
        Some(ReassembledMessage::Response(message))
    }
}

impl LongMessages {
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
        while self.out_of_order.keys().next().is_some_and(|at| *at <= self.data.len())
            && let Some((at, data)) = self.out_of_order.pop_first()
        {
            if let Some(new) = data.get(self.data.len() - at..) {
                self.data.extend_from_slice(new);
            }
        }
        true
    }
}
