//! Sends a message that is too long for a datagram as UDP fragments. The receiver sets the pace:
//!
//! 1. `send_fragmented` sends only the first fragment, and `repeat_first_fragments` repeats that
//!    until the receiver answers.
//! 2. The receiver requests one range of bytes after the other, and `on_fragment_request` sends
//!    each.
//! 3. A request that begins at the end of the message acknowledges the whole message.

use rand::RngExt;

use super::LONG_REQUEST_TIMEOUT;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::wire::fragments::{Fragment, FragmentRequest};
use crate::wire::message::Message;

/// A message that is sent in fragments.
#[derive(Debug)]
pub(crate) struct OutgoingFragments {
    pub(crate) to: usize,
    pub(crate) id: u32,
    /// The id of the request that the message answers; zero if it is a request.
    in_reply_to: u32,
    body: Vec<u8>,
    fragment_len: usize,
    tries: u32,
    /// True if the receiver has asked for more.
    acknowledged: bool,
    /// When the first fragment is repeated, or the message is given up.
    pub(super) due: Time,
}

impl Ctx {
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

        self.send_first_fragment(&outgoing);
        self.channel.long_messages.outgoing.push(outgoing);
        self.timers.set_earlier(NodeTimer::Fragments, due);
        id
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

    /// Repeats the first fragment of each message whose receiver has not answered, and drops the
    /// messages that have timed out.
    pub(super) fn repeat_first_fragments(&mut self) {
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
                self.send_first_fragment(&transfer);
            }
            self.channel.long_messages.outgoing.push(transfer);
        }
    }

    fn send_first_fragment(&mut self, outgoing: &OutgoingFragments) {
        self.send_fragments(outgoing, 0, 1);
    }

    /// Sends the fragments that begin in the byte range `from..to` of a message, but not more than
    /// `limits::FRAGMENTS_PER_BURST`.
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
}
