//! Opens the frames that members send by stream (TCP), which carry the messages that are too long
//! for a datagram. `node::parts::receive` calls it.
//!
//! A frame counts only if its session is *live*: it has answered a challenge of this node, which
//! shows that its messages are no replays.

use crate::base::limits;
use crate::node::channel::admission::OpenedPacket;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::sessions::SessionStatus;
use crate::node::membership::Membership;
use crate::wire::long::LongMessage;

impl Membership {
    /// Decrypts a stream frame. Returns its sender and its message if the session is live.
    pub(crate) fn open_frame(&mut self, cx: &mut Ctx, data: &[u8]) -> Option<(usize, LongMessage)> {
        let packet = cx.admit(None, data, limits::MAX_FRAME_LEN).ok()?;
        self.read_frame(cx, &packet)
    }

    /// Decodes a decrypted frame, or challenges its sender if the session is not live.
    pub(crate) fn read_frame(&mut self, cx: &mut Ctx, packet: &OpenedPacket) -> Option<(usize, LongMessage)> {
        if packet.status != SessionStatus::Live {
            cx.challenge_frame_sender(packet);
            return None;
        }

        let message = LongMessage::decode(&packet.body)?;
        cx.counters.received.add(message.kind(), packet.body.len());
        Some((packet.header.server, message))
    }
}
