//! Collects outgoing messages, and turns them into datagrams.
//!
//! 1. `Ctx::send` appends a message to the *body* (the plain text of a datagram) for its receiver,
//!    so that messages for the same server share a datagram if they fit.
//! 2. `Ctx::flush` runs at the end of each input, and *seals* (encrypts) each body.
//! 3. `Ctx::send_datagram` hands the result to the driver, once for each network path in use
//!    (`paths`).
//!
//! A receiver ignores a session until that has answered a challenge, and from then on calls it
//! *live*. So until the handshake with a server is done, each body begins with a hello, and the
//! last body is kept to be sent again.

use std::net::SocketAddr;

use rand::Rng;

use crate::base::limits;
use crate::interface::Output;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::paths::{PATH_REPORT_INTERVAL, PathTarget};
use crate::wire::items::{ITEM_MESSAGE_KIND, ItemMessage};
use crate::wire::message::{self, Hello, Message};
use crate::wire::seal::OVERHEAD;

/// Number of buffers that are kept for later use.
const MAX_SPARE_BUFFERS: usize = 16;

/// Initial capacity of a buffer in bytes. It is enough for most bodies.
const INITIAL_BUFFER_CAPACITY: usize = 256;

/// The bodies of the datagrams that leave when the current input has been processed.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// By destination, ascending.
    bodies: Vec<(usize, Vec<u8>)>,
    /// Empty buffers, which are used again to save allocations.
    spare: Vec<Vec<u8>>,
    /// Destinations that get a ping or a pong. Before the flush, a lease renewal that is nearly due
    /// is added to their datagrams.
    pinged: Vec<usize>,
}

impl Ctx {
    /// Queues a message. It leaves when the current input has been processed, or when the datagram
    /// is full.
    pub(crate) fn send(&mut self, to: usize, message: &Message) {
        self.send_encoded(to, message.kind(), |body| message.encode(body));
    }

    /// Queues an `ItemMessage`.
    pub(crate) fn send_item_message(&mut self, to: usize, message: &ItemMessage) {
        self.send_content(to, ITEM_MESSAGE_KIND, &message.encode());
    }

    /// Queues a message of a kind that [`Message`] does not have.
    pub(crate) fn send_content(&mut self, to: usize, kind: u8, content: &[u8]) {
        self.send_encoded(to, kind, |body| {
            body.push(kind);
            body.extend(u16::try_from(content.len()).unwrap_or_default().to_be_bytes());
            body.extend(content);
        });
    }

    /// Queues the message of this kind that `append` adds to a body.
    fn send_encoded(&mut self, to: usize, kind: u8, append: impl FnOnce(&mut Vec<u8>)) {
        // A new body for a server without a live session begins with a hello, to start the
        // handshake.
        if !self.channel.sessions.is_live(to) && !self.channel.outbox.has(to) {
            // If the server does not know this session either, it ignores all messages but the
            // hello.
            let hello = Message::Hello(self.hello(to, Hello::NONE));
            let body = self.channel.outbox.body_for(to);
            hello.encode(body);
            self.counters.sent.add(hello.kind(), body.len());
        }

        let body = self.channel.outbox.body_for(to);
        let before = body.len();
        append(body);
        self.counters.sent.add(kind, body.len() - before);

        // If the message does not fit, the earlier ones leave now, and it begins the next datagram.
        if body.len() + OVERHEAD > limits::MAX_DATAGRAM_LEN && before > 0 {
            let last = body.split_off(before);
            let full = std::mem::replace(body, last);
            self.seal_and_send(to, full);
        }
    }

    /// Returns a hello for `to`. `proof` is the echo of that server's challenge, or zeros. The
    /// hello has a challenge of this node too, unless the server's session has proven itself
    /// already.
    pub(crate) fn hello(&mut self, to: usize, proof: [u8; 8]) -> Hello {
        let random = self.rng.next_u64();
        let challenge = if self.channel.sessions.is_live(to) {
            Hello::NONE
        } else {
            self.channel.sessions.challenge(to, random, self.now)
        };
        Hello { challenge, proof, wire: self.channel.seals.newest() }
    }

    /// Sends all queued messages. If the cluster's keys have changed and a receiver may not know
    /// that, the ids of this node's keys go along, provided that there is room.
    pub(crate) fn flush(&mut self) {
        let mut list = std::mem::take(&mut self.channel.outbox.bodies);
        for (to, mut body) in list.drain(..) {
            if let Some(keys) = self.piggybacked_keys(to) {
                let before = body.len();
                keys.encode(&mut body);
                if body.len() + OVERHEAD > limits::MAX_DATAGRAM_LEN {
                    body.truncate(before);
                }
            }
            self.seal_and_send(to, body);
        }
        self.channel.outbox.recycle_body_list(list);
    }

    /// Seals a body and sends it. If the receiver may not know this session yet, the content is
    /// kept, to be sent again.
    pub(crate) fn seal_and_send(&mut self, to: usize, mut body: Vec<u8>) {
        if !self.channel.sessions.is_live(to) {
            let content = message::without_hello(&body);
            if !content.is_empty() {
                self.channel.sessions.buffer_for_resend(to, content, self.now);
            }
        }

        message::pad(&mut body);
        let data = self.seal(to, &body);
        self.channel.outbox.recycle_buffer(body);
        debug_assert!(data.len() <= limits::MAX_DATAGRAM_LEN, "a message of {} bytes", data.len());
        self.send_datagram(self.addr_of(to), data);
    }

    /// Sends a sealed datagram. Without an address for the receiver, nothing is sent: the kernel
    /// would deliver it to this host.
    pub(crate) fn send_datagram(&mut self, to: SocketAddr, data: Vec<u8>) {
        if to.ip().is_unspecified() {
            return;
        }

        // Paths are tracked only for servers that have several addresses or need TCP.
        if self.channel.paths.is_empty() {
            return self.send_on_path(PathTarget::by_udp(to), data);
        }
        for path in self.channel.paths.route(to, self.now) {
            self.send_on_path(path, data.clone());
        }
    }

    /// Sends a sealed datagram on one path to its receiver.
    pub(super) fn send_on_path(&mut self, path: PathTarget, data: Vec<u8>) {
        let (datagrams, bytes) = &mut self.channel.sent;
        *datagrams += 1;
        *bytes += data.len() as u64;

        let to = path.address;
        if path.by_stream {
            self.emit(Output::Stream { to, data });
        } else {
            self.emit(Output::Datagram { to, data });
        }
    }

    /// Sends to a server by TCP too, because UDP is blocked. Returns the index of that path.
    pub(crate) fn enable_tcp_path(&mut self, server: usize) -> usize {
        self.timers.set_earlier(NodeTimer::PathReport, self.now + PATH_REPORT_INTERVAL);
        self.channel.paths.add_tcp_path(self.addr_of(server), self.now)
    }

    /// Opens a stream to a server, if its address is known.
    pub(crate) fn open_stream(&mut self, server: usize, data: Vec<u8>) {
        let to = self.addr_of(server);
        if !to.ip().is_unspecified() {
            self.emit(Output::Stream { to, data });
        }
    }
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.bodies.is_empty()
    }

    pub(crate) fn has(&self, to: usize) -> bool {
        self.bodies.binary_search_by_key(&to, |(to, _)| *to).is_ok()
    }

    /// Returns the body for a destination, and starts one if there is none.
    pub(crate) fn body_for(&mut self, to: usize) -> &mut Vec<u8> {
        let at = match self.bodies.binary_search_by_key(&to, |(to, _)| *to) {
            Ok(at) => at,
            Err(at) => {
                let body = self.spare.pop().unwrap_or_else(|| Vec::with_capacity(INITIAL_BUFFER_CAPACITY));
                self.bodies.insert(at, (to, body));
                at
            }
        };
        &mut self.bodies[at].1
    }

    /// Records that a destination gets a ping or a pong.
    pub(crate) fn record_ping(&mut self, to: usize) {
        if !self.pinged.contains(&to) {
            self.pinged.push(to);
        }
    }

    /// Takes the destinations that get a ping or a pong.
    pub(crate) fn take_pinged(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.pinged)
    }

    /// Takes back the list of bodies after a flush, so that its memory is used again.
    pub(crate) fn recycle_body_list(&mut self, mut list: Vec<(usize, Vec<u8>)>) {
        if list.capacity() <= MAX_SPARE_BUFFERS && self.bodies.is_empty() {
            list.clear();
            self.bodies = list;
        }
    }

    /// Keeps a buffer for later use.
    pub(crate) fn recycle_buffer(&mut self, mut body: Vec<u8>) {
        if self.spare.len() < MAX_SPARE_BUFFERS {
            body.clear();
            self.spare.push(body);
        }
    }

    /// Returns an empty buffer.
    pub(crate) fn buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn len(&self) -> usize {
        self.bodies.len()
    }
}

/// Encodes a message into a buffer of its own.
pub(crate) fn encode(message: &Message) -> Vec<u8> {
    let mut body = Vec::new();
    message.encode(&mut body);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_the_order_of_destinations() {
        let mut bodies = Outbox::default();
        for (to, byte) in [(5, 1), (2, 2), (9, 3), (5, 4)] {
            bodies.body_for(to).push(byte);
        }
        assert!(bodies.has(9) && !bodies.has(3));
        let mut list = std::mem::take(&mut bodies.bodies);
        let taken = std::mem::take(&mut list);
        assert_eq!(taken, [(2, vec![2]), (5, vec![1, 4]), (9, vec![3])]);
        bodies.recycle_body_list(list);
        bodies.recycle_buffer(vec![7; 3]);
        assert!(bodies.body_for(1).is_empty(), "a buffer that is used again has nothing of its former use");
    }
}
