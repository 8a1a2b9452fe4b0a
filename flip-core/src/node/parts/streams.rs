//! Receives the *frames* that arrive over TCP. A *stream* is one connection, with a request and a
//! reply. A frame is one of three things:
//!
//! - A message of the join protocol, for servers that are no members. It begins with `JOIN_MAGIC`.
//! - A member's message that is too long for a datagram.
//! - A member's datagram that is tunnelled, because UDP is blocked. It gets an empty reply.
//!
//! `admit` authenticates and decrypts the frames of members.

use crate::base::limits;
use crate::interface::Output;
use crate::node::channel::admission::OpenedPacket;
use crate::node::discovery::Discovery;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::wire::join::JOIN_MAGIC;
use crate::wire::message;

impl NodeParts {
    /// Handles the frame with which a peer, or a server that wants to join, opened a stream.
    pub(super) fn on_stream_request(&mut self, conn: u64, data: &[u8]) {
        if data.first() == Some(&JOIN_MAGIC) {
            // The discovery, which looks for other clusters, answers only its own kind of frame. It
            // returns `Some(false)` for any other, and the result is `None` if this node runs no
            // discovery. The replica, which keeps the cluster's config, handles the rest.
            let handled = self.with_discovery(|discovery, parts| discovery.on_request(parts, conn, data));
            if handled != Some(true) {
                self.replica.on_join(&mut self.base, &mut self.items, conn, data);
            }
            return;
        }

        // `None` stands for a frame, as opposed to a datagram with its source address.
        let Ok(packet) = self.base.cx.admit(None, data, limits::MAX_FRAME_LEN) else { return };
        if !message::is_long(&packet.body) {
            self.on_tunnelled_datagram(data.len(), &packet);
            self.base.cx.emit(Output::StreamReply { conn, data: Vec::new() });
        } else if let Some((server, message)) = self.base.members.read_frame(&mut self.base.cx, &packet) {
            self.on_request(conn, server, message);
        }
    }

    /// Handles a datagram that came over TCP, because UDP is blocked.
    fn on_tunnelled_datagram(&mut self, len: usize, packet: &OpenedPacket) {
        let from = self.base.cx.addr_of(packet.header.server);
        // A *path* is one way to reach a server. This adds TCP as a path, so that this node's own
        // datagrams get through too.
        let path = self.base.cx.enable_tcp_path(packet.header.server);
        if self.on_decrypted(from, len, packet).is_err() {
            return;
        }

        // Record the arrival on the TCP path, as a datagram that has not come by another path
        // before. A path report tells the sender on which paths its datagrams arrive.
        let cx = &mut self.base.cx;
        let is_duplicate = false;
        let is_report_due = cx.channel.paths.on_datagram(from, path, is_duplicate, cx.now);
        if is_report_due {
            cx.send_path_report(from);
        }
    }

    /// Handles the frame that answers a stream of this node.
    pub(super) fn on_stream_reply(&mut self, data: &[u8]) {
        // An empty reply only acknowledges a tunnelled datagram.
        if data.is_empty() {
            return;
        }
        if data.first() == Some(&JOIN_MAGIC) {
            return self.on_join_response(data);
        }

        let LowerLayers { cx, members, .. } = &mut self.base;
        if let Some((server, message)) = members.open_frame(cx, data) {
            members.on_stream_succeeded(cx, server, data.len());
            cx.channel.long_messages.end_request(server, message.kind());
            self.on_response(server, message);
        }
    }

    /// Offers an answer in the join protocol to each part that may have asked. A part recognises
    /// the answer to its own request by a random number.
    fn on_join_response(&mut self, frame: &[u8]) {
        if self.with_discovery(|discovery, parts| discovery.on_reply(parts, frame)) == Some(true) {
            return;
        }

        let LowerLayers { cx, members, .. } = &mut self.base;
        if let Some((by, page)) = members.on_removal_response(cx, frame) {
            self.replica.on_removal_page(&mut self.base, by, &page);
            self.with_discovery(Discovery::greet_prover);
        }
        self.replica.on_errand_response(&mut self.base, frame);
    }
}
