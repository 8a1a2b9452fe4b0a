//! Sends and receives *long messages*, which do not fit into a datagram: the state of a node, pages
//! of the catalog, and inquiries. One working transport is enough for them. `send_long_request`
//! tries a stream (TCP) first. If the stream fails or brings no response soon, the message is also
//! sent as UDP fragments. A response takes the transport on which its request came.
//!
//! ```text
//!  sender ── first fragment, repeated until answered ─▶ receiver
//!         ◀── requests the next range, again after a loss ──
//!         ── up to FRAGMENTS_PER_BURST fragments ─▶
//!         ◀── empty range: all received ──
//! ```
//!
//! The receiver sets the pace, so that a list of 100,000 items floods nobody.

mod reassembly;
mod sending;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

pub(crate) use self::reassembly::ReassembledMessage;
use self::reassembly::ReassemblyBuffer;
use self::sending::OutgoingFragments;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::interface::Output;
use crate::io::StreamFault;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::wire::long::LongMessage;

/// A request that came in fragments has no TCP connection to answer on. It gets the connection
/// number `FRAGMENTED_CONN_BASE + message id`, from which `send_long_response` recovers the id.
pub(crate) const FRAGMENTED_CONN_BASE: u64 = 1 << 63;

/// Time after which a request is given up.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The long messages in transit.
#[derive(Debug, Default)]
pub(crate) struct LongMessages {
    /// The newest request of each kind to each server, by server and `LongMessage::kind`.
    pub(crate) requests: SortedMap<(usize, u8), LongRequest>,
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

/// The transport by which a request is sent.
#[derive(Debug)]
pub(crate) enum LongTransport {
    /// By stream only. Contains the encoded request.
    Stream(Vec<u8>),
    /// In fragments, with this message id. The stream may still bring the response.
    Fragments(u32),
}

impl Ctx {
    /// Sends a long message, or one with a long response.
    pub(crate) fn send_long_request(&mut self, server: usize, message: LongMessage, expects_response: bool) {
        let (kind, body) = (message.kind(), message.into_body());
        self.counters.sent.add(kind, body.len());

        // While streams to this server fail, they are only tried again after a backoff.
        let by_stream = self.begin_stream_attempt(server);
        if by_stream {
            let data = self.seal(server, &body);
            self.open_stream(server, data);
        }

        let items = u32::try_from(self.config.item_count()).unwrap_or(u32::MAX);
        let delay = limits::STREAM_FALLBACK_DELAY + limits::PER_ITEM_STREAM_FALLBACK_DELAY * items;
        // Without a response, nothing shows that a stream is late, so only its failure counts.
        let fallback_delay = if by_stream { expects_response.then_some(delay) } else { Some(Duration::ZERO) };
        let request =
            LongRequest { sent_at: self.now, fallback_delay, transport: LongTransport::Stream(body) };

        self.channel.long_messages.end_request(server, kind);
        self.channel.long_messages.requests.insert((server, kind), request);
        self.run_fragment_timer();
    }

    /// Answers a request by the transport on which it came.
    pub(crate) fn send_long_response(&mut self, conn: u64, server: usize, message: LongMessage) {
        let (kind, body) = (message.kind(), message.into_body());
        self.counters.sent.add(kind, body.len());
        if conn >= FRAGMENTED_CONN_BASE {
            let in_reply_to = u32::try_from(conn - FRAGMENTED_CONN_BASE).unwrap_or_default();
            self.send_fragmented(server, in_reply_to, body);
        } else {
            let data = self.seal(server, &body);
            self.emit(Output::StreamReply { conn, data });
        }
    }

    /// Handles the end of a stream without a response: the open requests to this server are sent in
    /// fragments now. If the server has closed the connection, it had no response to give, so the
    /// requests are given up instead.
    pub(crate) fn on_stream_unanswered(&mut self, server: usize, fault: &StreamFault) {
        self.channel.long_messages.requests.retain(|(to, _), request| {
            if *to != server || !matches!(request.transport, LongTransport::Stream(_)) {
                return true;
            }
            request.fallback_delay = Some(Duration::ZERO);
            *fault != StreamFault::Closed
        });
        self.run_fragment_timer();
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
                // `in_reply_to` is zero, because this message answers no request.
                let id = self.send_fragmented(server, 0, body);
                if let Some(request) = self.channel.long_messages.requests.get_mut(&key) {
                    request.transport = LongTransport::Fragments(id);
                }
            }
        }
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
