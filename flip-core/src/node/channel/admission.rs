//! Checks and decrypts an incoming datagram or TCP frame. `node::parts::receive` calls `Ctx::admit`
//! for each. The cheapest checks come first, so that a flood costs little:
//!
//! 1. The length, the wire version, the MAC of the header, and that the sender is in the config.
//! 2. The replay window: the packet's counter was not seen before.
//! 3. The *budget*, a rate limit on decryption for each sender.
//! 4. The decryption.
//! 5. The sender is not this server itself.
//!
//! The result says whether the sender's session has proven that it is no replay. If not, the caller
//! passes the datagram to the [handshake](super::handshake). Refused datagrams are counted in
//! [`refusals`](super::refusals).

use std::net::SocketAddr;
use std::sync::Arc;

use crate::base::event::Refusal;
use crate::base::limits;
use crate::node::channel::ctx::Ctx;
pub(crate) use crate::node::channel::refusals::UNDECRYPTABLE_HINT_THRESHOLD;
use crate::node::channel::sessions::SessionStatus;
use crate::wire::filter::sender_of;
use crate::wire::seal::PacketHeader;

/// A datagram or a stream frame that was admitted and decrypted.
pub(crate) struct OpenedPacket {
    pub(crate) header: PacketHeader,
    pub(crate) status: SessionStatus,
    /// True for a frame, whose source address is not known.
    pub(crate) is_by_tcp: bool,
    pub(crate) body: Vec<u8>,
}

impl Ctx {
    /// Checks and opens a datagram, or the frame of a stream if `from` is none. `longest` is the
    /// limit for the length of `data`.
    pub(crate) fn admit(
        &mut self,
        from: Option<SocketAddr>,
        data: &[u8],
        longest: usize,
    ) -> Result<OpenedPacket, Refusal> {
        let header = self.channel.seals.header(data, limits::MIN_DATAGRAM_LEN, longest)?;
        match self.open_packet(from, header, data) {
            Err(why @ (Refusal::Seal | Refusal::Budget)) => self.try_other_senders(from, header, data, why),
            result => result,
        }
    }

    /// Tries the other servers that may have sent a packet, after it failed for the most likely
    /// one. The header names the sender by a 16-bit short id, which may stand for another server in
    /// the sender's config. Each server has its own key, so only the right one opens the packet.
    fn try_other_senders(
        &mut self,
        from: Option<SocketAddr>,
        header: PacketHeader,
        data: &[u8],
        first_refusal: Refusal,
    ) -> Result<OpenedPacket, Refusal> {
        let head = data.first_chunk().ok_or(Refusal::Length)?;
        let filter = Arc::clone(self.channel.seals.filter());
        for server in filter.possible_senders(head).skip(1) {
            match self.open_packet(from, PacketHeader { server, ..header }, data) {
                Err(Refusal::Seal | Refusal::Budget) => {}
                result => return result,
            }
        }

        // If the first candidate does not have that short id in this config either, it was only a
        // guess too, and the sender is simply unknown.
        let is_named = self.short_of(header.server) == sender_of(head);
        Err(if is_named { first_refusal } else { Refusal::Sender })
    }

    /// Opens a packet as that of the server in `header`.
    fn open_packet(
        &mut self,
        from: Option<SocketAddr>,
        header: PacketHeader,
        data: &[u8],
    ) -> Result<OpenedPacket, Refusal> {
        self.channel.sessions.check_replay(&header)?;

        // Streams need no budget, because there are few of them.
        if let Some(from) = from {
            let is_from_known_address = from == self.addr_of(header.server);
            self.channel.sessions.take_decrypt_token(&header, is_from_known_address, self.now)?;
        }

        let mut body = self.channel.outbox.buffer();
        debug_assert!(body.is_empty(), "a recycled buffer must be empty");
        self.channel.seals.open(&header, data, &mut body)?;
        // This node never sends to itself: another daemon uses its id, and knows the key.
        if header.server == self.config.me {
            return Err(Refusal::OwnId);
        }

        let status = self.channel.sessions.mark_received(&header, self.now);
        Ok(OpenedPacket { header, status, is_by_tcp: from.is_none(), body })
    }
}
