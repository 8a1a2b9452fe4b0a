//! Receives datagrams: checks them, runs the session handshake, and takes their messages out.
//! [`super::dispatch`] hands those to the parts of the node, such as membership and gossip.
//!
//! A datagram passes these stages:
//!
//! 1. `admit` checks its seal (encryption and authentication under the cluster's key), and opens
//!    it.
//! 2. Its session must be known to be live. A valid seal alone could be a recording. So an unknown
//!    session gets a challenge, and its datagrams are refused until one has the proof. Both travel
//!    in a `Hello`.
//! 3. Its messages are decoded and dispatched.

use std::net::SocketAddr;

use crate::base::event::Refusal;
use crate::base::limits;
use crate::node::channel::admission::OpenedPacket;
use crate::node::channel::handshake::FollowUp;
use crate::node::channel::sessions::{ProofOutcome, SessionStatus};
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::loss::PingPurpose;
use crate::wire::inquiry::{INQUIRY_KIND, InquiryMessage};
use crate::wire::items::{ITEM_MESSAGE_KIND, ItemMessage};
use crate::wire::message::{self, Hello, Message, decode_all};
use crate::wire::voters::{VOTER_MESSAGE_KIND, VOTER_MESSAGE_PART_KIND};

impl NodeParts {
    /// Handles a datagram. Returns false if it was refused or ignored. The caller may then skip the
    /// work that follows other inputs, which keeps a flood of such datagrams cheap.
    pub(super) fn on_datagram(&mut self, from: SocketAddr, data: &[u8]) -> bool {
        // An empty datagram is a *beacon*, by which a member shows a server that is still starting
        // that the cluster exists. A running node has no use for it.
        if data.is_empty() {
            return false;
        }

        // A server with several addresses is known by its first one. `path` says which it has used.
        let (from, path) = self.base.cx.channel.paths.origin(from);
        let result = match self.base.cx.admit(Some(from), data, limits::MAX_DATAGRAM_LEN) {
            Ok(packet) => {
                let result = self.on_decrypted(from, data.len(), &packet);
                self.base.cx.channel.outbox.recycle_buffer(packet.body);
                result
            }
            Err(why) => Err(why),
        };

        // With several paths, a replay is a copy of a datagram that has arrived by another one.
        let is_duplicate = result == Err(Refusal::Replay);
        if let Some(path) = path
            && (result.is_ok() || is_duplicate)
        {
            let cx = &mut self.base.cx;
            let is_report_due = cx.channel.paths.on_datagram(from, path, is_duplicate, cx.now);
            if is_report_due {
                cx.send_path_report(from);
            }
            return !is_duplicate;
        }

        if let Err(why) = result {
            self.on_refused_datagram(from, data, why);
        }
        result.is_ok()
    }

    /// Counts a refusal, and finds out more about a sender that may belong to the cluster.
    fn on_refused_datagram(&mut self, from: SocketAddr, data: &[u8], why: Refusal) {
        let cx = &mut self.base.cx;
        cx.refuse(from, why);
        // If datagrams from one address keep failing, they may be sealed for another address than
        // this server's. The operator then gets a hint.
        if why == Refusal::Cluster && cx.channel.refused.exceeds_hint_threshold(&cx.config, from) {
            cx.diagnose_seal_mismatch(from, data);
        }

        // The sender may be a server that is not in the config yet. A header names its sender only
        // by a short hash of the id. If that collides with the hash of a known server, the refusal
        // is `Seal` instead of `Sender`.
        if matches!(why, Refusal::Sender | Refusal::Seal) {
            self.replica.on_unknown_sender(&mut self.base, from, data);
            self.with_discovery(|discovery, parts| discovery.on_unknown_sender(parts, from, data.len()));
        }
    }

    /// Handles a datagram that was sealed with a valid key. It may be a replay until its session
    /// has answered a challenge.
    pub(super) fn on_decrypted(
        &mut self,
        from: SocketAddr,
        len: usize,
        packet: &OpenedPacket,
    ) -> Result<(), Refusal> {
        let body = &packet.body[..];
        let server = packet.header.server;
        debug_assert_ne!(server, self.base.cx.config.me, "datagrams with this node's id are refused earlier");

        let LowerLayers { cx, members, .. } = &mut self.base;
        // A member reports a second daemon under this node's id. The report names this process's
        // session, so it is no old recording, and needs no handshake.
        if let Some(duplicate) = message::duplicate(body)
            && duplicate.session == cx.channel.seals.session()
        {
            members.on_duplicate(cx, server, from, duplicate);
            return Ok(());
        }

        let hello = message::hello(body);
        let is_newly_proven = match &hello {
            Some(hello) => self.accept_proof(packet, hello),
            None => false,
        };
        if packet.status != SessionStatus::Live && !is_newly_proven {
            self.challenge_session(from, packet, hello);
            return Err(Refusal::Session);
        }

        let messages = decode_all(body).map_err(|_| Refusal::Malformed)?;
        let LowerLayers { cx, members, .. } = &mut self.base;
        cx.record_source(server, from);
        if !packet.is_by_tcp {
            cx.channel.sessions.note_source(server, from);
        }
        members.note_heard(server, cx.now);
        cx.counters.datagrams.add(len);
        for (kind, bytes) in message::parts(body) {
            cx.counters.received.add(kind, bytes);
        }

        self.continue_handshake(server, hello, is_newly_proven, &messages);
        self.dispatch_all(server, body, messages);
        Ok(())
    }

    /// Checks the answer to a challenge in a datagram. Returns whether it proves a new session.
    fn accept_proof(&mut self, packet: &OpenedPacket, hello: &Hello) -> bool {
        // If two daemons run under one id, the second one must not take the place of the first.
        if packet.status == SessionStatus::Duplicate {
            return false;
        }

        let cx = &mut self.base.cx;
        let server = packet.header.server;
        let proof = cx.channel.sessions.verify_proof(&packet.header, hello, cx.now);
        if matches!(proof, ProofOutcome::Unchanged) {
            return false;
        }

        cx.note_shared_ring();

        // A new process runs under that server's id, so its keys, its catalog and its status as a
        // voter are unknown again.
        cx.channel.keys.peer_keys.remove(&server);
        self.replica.clear_in_sync(cx, server);
        if let Some(voters) = &mut self.voters {
            voters.forget_status(&cx.config.servers[server].id);
        }

        // The former session has proven itself again after another one had replaced it. So two
        // daemons run under this id, and both are told.
        if let ProofOutcome::DuplicateDaemon { second, from: second_from } = proof {
            let at = second_from.unwrap_or(cx.addr_of(server));
            cx.report_duplicate(server, at);
            cx.report_second_daemon(second, at, &packet.header);
        }
        true
    }

    /// Asks the sender of a refused datagram to prove that its session is live.
    fn challenge_session(&mut self, from: SocketAddr, packet: &OpenedPacket, hello: Option<Hello>) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let server = packet.header.server;
        members.note_handshake(cx);

        let may_have_moved = members.may_have_moved(cx, server, from);
        let follow_up = cx.challenge_sender(from, &packet.header, packet.status, hello, may_have_moved);
        if follow_up == FollowUp::Ping {
            // The outbox is not flushed after a refused datagram, so that is done here.
            members.ping(cx, server, PingPurpose::Probe);
            self.base.flush();
        }
    }

    /// Answers the challenge or the proof in an accepted datagram, if it has one.
    fn continue_handshake(
        &mut self,
        server: usize,
        hello: Option<Hello>,
        is_newly_proven: bool,
        messages: &[Message],
    ) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        let challenge = hello.map(|hello| hello.challenge).filter(|challenge| *challenge != Hello::NONE);
        let needs_ping = match challenge {
            Some(challenge) => cx.answer_challenge(server, challenge) == FollowUp::Ping,
            None => is_newly_proven && !messages.iter().any(|message| matches!(message, Message::Ping(_))),
        };

        if needs_ping {
            members.ping(cx, server, PingPurpose::Probe);
        }

        if is_newly_proven || challenge.is_some() {
            gossip.retry_state_request(cx, members, server);
            // The server may have refused the facts of this node and of its scripts. The periodic
            // comparison of state hashes would take long to repair that loss.
            gossip.send_script_facts(cx, server, cx.config.me);
            // One that is not up yet gets the facts when it comes up.
            if members.view.is_up(server) {
                gossip.send_facts(cx, server);
            }
        }
    }

    /// Handles all messages of a datagram in their order. `messages` has those that [`decode_all`]
    /// has decoded. It skips the later kinds, which are decoded here.
    fn dispatch_all(&mut self, server: usize, body: &[u8], messages: Vec<Message>) {
        let mut messages = messages.into_iter();
        for (kind, content) in message::contents(body) {
            if matches!(kind, VOTER_MESSAGE_KIND | VOTER_MESSAGE_PART_KIND) {
                self.on_voter_message(server, kind, content);
            } else if kind == ITEM_MESSAGE_KIND
                && let Some(message) = ItemMessage::decode(content)
            {
                self.on_item_message(server, message);
            } else if kind == INQUIRY_KIND
                && let Some(message) = InquiryMessage::decode(content)
            {
                self.replica.on_inquiry(&mut self.base, &self.items, server, message);
            } else if message::name(kind).is_some()
                && let Some(message) = messages.next()
            {
                self.on_message(server, message);
            }
            self.items.apply_pending_changes(&mut self.base);
        }
    }
}
