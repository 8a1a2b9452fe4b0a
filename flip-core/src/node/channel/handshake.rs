//! The handshake by which a session proves that its datagrams are no replays. The handshake also
//! distinguishes two cases that look alike: a server that has moved to another address, and a
//! *duplicate*, a second daemon that runs with the same id. `node::parts::receive` calls it, and
//! `sessions` holds the state.
//!
//! ```text
//!  A ── any datagram, with Hello { challenge: a } ──▶ B   B ignores the content
//!  A ◀── Hello { challenge: b, proof: a } ─────────── B   B's session is live at A
//!  A ── Hello { proof: b }, and the content again ──▶ B   A's session is live at B
//! ```
//!
//! A session that has proven itself is *live*.
//!
//! Until its session has proven itself, a datagram gets no answer but a challenge, which is not
//! longer than the datagram. The challenge goes to the known address of the sender or to the
//! datagram's source address, and can be decrypted only there. So an attacker who copies a server's
//! datagrams cannot make it look like two daemons, or like a server that has moved.

use std::net::SocketAddr;

use rand::RngExt;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::node::channel::admission::OpenedPacket;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::outbox::encode;
use crate::node::channel::sessions::{ChallengeTarget, SessionStatus};
use crate::wire::message::{self, DuplicateNotice, Hello, Message};
use crate::wire::seal::{OVERHEAD, PacketHeader};

/// The caller's task after a step of the handshake.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowUp {
    None,
    /// Ping the server at its known address.
    Ping,
}

impl Ctx {
    /// Answers a datagram of an unproven session with a challenge only, because it may be a replay
    /// of any age. `may_have_moved` is true if no daemon with the sender's id is up at the known
    /// address.
    pub(crate) fn challenge_sender(
        &mut self,
        from: SocketAddr,
        header: &PacketHeader,
        status: SessionStatus,
        hello: Option<Hello>,
        may_have_moved: bool,
    ) -> FollowUp {
        let server = header.server;
        let known_addr = self.addr_of(server);

        // An unexpected source address has two explanations: a daemon runs there, or a NAT rule has
        // rewritten the address of the known daemon. Signs of the first are that the datagram
        // echoes a challenge, or that the config or the seeds suggest this address. Without such a
        // sign, the two addresses are challenged in turns. Never both at once, so that nobody
        // receives more than they sent.
        let has_proof = hello.is_some_and(|hello| hello.proof != Hello::NONE);
        let target = if from == known_addr {
            ChallengeTarget::KnownAddress
        } else if has_proof || self.is_plausible_address(server, from) {
            ChallengeTarget::SourceAddress
        } else {
            self.channel.sessions.alternate_challenge_target(server)
        };
        if status == SessionStatus::Duplicate || target == ChallengeTarget::SourceAddress {
            return self.verify_other_address(from, header, hello, may_have_moved);
        }

        self.challenge_at(known_addr, header, hello);
        FollowUp::None
    }

    /// Answers the challenge of a live session, and sends again what the server has ignored until
    /// now. Asks for a ping if there was nothing to send again.
    pub(crate) fn answer_challenge(&mut self, server: usize, challenge: [u8; 8]) -> FollowUp {
        let hello = Message::Hello(self.hello(server, challenge));
        self.send(server, &hello);

        let Some(content) = self.channel.sessions.take_resend_buffer(server, self.now) else {
            return FollowUp::Ping;
        };
        let body = self.channel.outbox.body_for(server);
        if body.len() + content.len() + OVERHEAD <= limits::MAX_DATAGRAM_LEN {
            body.extend_from_slice(&content);
        } else {
            let full = std::mem::replace(body, content);
            self.seal_and_send(server, full);
        }
        FollowUp::None
    }

    /// Challenges the sender of a frame (a message that came by TCP) whose session is not live. A
    /// frame has neither a source address nor a hello, so it proves nothing, and the challenge goes
    /// to the known address.
    pub(crate) fn challenge_frame_sender(&mut self, frame: &OpenedPacket) {
        let OpenedPacket { header, status, .. } = frame;
        let known_addr = self.addr_of(header.server);
        if *status == SessionStatus::Duplicate {
            self.challenge_other_address(known_addr, header, Hello::NONE);
        } else {
            self.challenge_at(known_addr, header, None);
        }
    }

    /// Sends a challenge to `addr`, unless the server got one a moment ago.
    fn challenge_at(&mut self, addr: SocketAddr, header: &PacketHeader, hello: Option<Hello>) {
        let has_proof = hello.is_some_and(|hello| hello.challenge != Hello::NONE);
        if self.channel.sessions.pass_challenge_rate_limit(header.server, has_proof, self.now) {
            self.send_challenge(addr, header, hello);
        }
    }

    /// Asks the daemon at `addr` to prove its session. If its `hello` has a challenge, the same
    /// message proves this node's session.
    fn send_challenge(&mut self, addr: SocketAddr, header: &PacketHeader, hello: Option<Hello>) {
        // An earlier session of the sender may have proven itself, but not this one.
        let random = self.rng.random();
        let challenge = self.channel.sessions.challenge(header.server, random, self.now);
        let proof = hello.map_or(Hello::NONE, |hello| hello.challenge);
        let hello = Hello { challenge, proof, wire: self.channel.seals.newest() };
        self.reply_now(addr, &Message::Hello(hello), header);
    }

    /// Sends a challenge that is bound to the address `at`, unless one was sent a moment ago.
    fn challenge_other_address(&mut self, at: SocketAddr, header: &PacketHeader, proof: [u8; 8]) {
        let random = self.rng.random();
        let Some(challenge) = self.channel.sessions.challenge_address(header.server, random, self.now) else {
            return;
        };

        let hello =
            Hello { challenge: bind_to_address(challenge, at), proof, wire: self.channel.seals.newest() };
        self.reply_now(at, &Message::Hello(hello), header);
    }

    /// Examines a daemon that uses a server's id, but is at another address or is not the known
    /// daemon.
    ///
    /// 1. The daemon gets a challenge at `at`, and must answer from there. The challenge carries
    ///    this node's proof only if the server `may_have_moved`. So a duplicate does not count this
    ///    node as a contact.
    /// 2. If the server `may_have_moved`, the answer shows that it has. The ordinary handshake
    ///    follows at the new address.
    /// 3. Otherwise the daemon is a duplicate, provided that the known daemon still runs.
    fn verify_other_address(
        &mut self,
        at: SocketAddr,
        header: &PacketHeader,
        hello: Option<Hello>,
        may_have_moved: bool,
    ) -> FollowUp {
        let server = header.server;
        // Step 1. The challenge was XORed with a hash of its destination (`bind_to_address`). Doing
        // the same to the proof restores the original number only if that destination was `at`.
        let answer = hello.map(|hello| Hello { proof: bind_to_address(hello.proof, at), ..hello });
        if !self.channel.sessions.verify_other_address(header, answer, self.now) {
            let proof = match hello {
                Some(hello) if may_have_moved => hello.challenge,
                _ => Hello::NONE,
            };
            self.challenge_other_address(at, header, proof);
            return FollowUp::None;
        }

        // The daemon has answered from `at`, so step 2 or step 3 applies.
        let is_duplicate = self.channel.sessions.is_duplicate_session(header, self.now);
        if may_have_moved && !is_duplicate && at != self.addr_of(server) {
            reached!("address: a server changed its address");
            self.channel.sessions.begin_relocation(header, at);
            // Step 1 has its own rate limit. The other one may be used up all the time: a daemon
            // that gets no answers also pings by TCP, and is then challenged at its old address.
            self.send_challenge(at, header, hello);
            return FollowUp::None;
        }

        // A hint to the operator shows this address.
        if at != self.addr_of(server) {
            self.channel.refused.seen_at_other_address.insert(server, (at, self.now, is_duplicate));
        }
        if is_duplicate {
            self.report_duplicate(server, at);
            self.report_second_daemon(header.session, at, header);
            return FollowUp::None;
        }

        // It is still open whether the known daemon runs. Its answer to a ping will show that.
        if self.channel.sessions.is_live(server) { FollowUp::Ping } else { FollowUp::None }
    }

    /// Informs two daemons with the same id about each other. The second one, at `at`, has just
    /// proven that it is alive.
    pub(crate) fn report_second_daemon(&mut self, session: u64, at: SocketAddr, header: &PacketHeader) {
        let server = header.server;
        // The first daemon's session may have become live with this very datagram, so its address
        // may not be recorded yet.
        self.follow_live_session(server);

        let second = PacketHeader { session, ..*header };
        let Some(first) = self.channel.sessions.other_live_session(&second, self.now) else {
            return;
        };
        if !self.channel.sessions.pass_duplicate_notice_rate_limit(server, self.now) {
            return;
        }

        // `known_ms: 0` tells a daemon that it is the first of the two, so the second daemon gets
        // at least 1.
        let known_ms = u32::try_from(first.known_for.as_millis()).unwrap_or(u32::MAX).max(1);
        let to_second =
            DuplicateNotice { session, known_ms, other: first.addr.unwrap_or_else(|| self.addr_of(server)) };
        self.reply_now(at, &Message::Duplicate(to_second), header);

        let to_first = DuplicateNotice { session: first.session, known_ms: 0, other: at };
        self.seal_and_send(server, encode(&Message::Duplicate(to_first)));
    }

    /// Sends a message at once, with the key and wire version of the datagram that it answers.
    pub(crate) fn reply_now(&mut self, to: SocketAddr, message: &Message, header: &PacketHeader) {
        self.send_now(to, message, header.wire, header.key);
    }

    /// Sends a message to an address in a datagram of its own, bypassing the outbox.
    pub(super) fn send_now(&mut self, to: SocketAddr, message: &Message, wire: u8, key: u8) {
        let mut body = encode(message);
        message::pad(&mut body);
        let random = self.random_number();
        let data = self.channel.seals.seal(to, wire, key, &body, random);
        self.send_datagram(to, data);
    }
}

/// XORs a number with a hash of an address. This node applies it to a challenge with the
/// destination, and to the echo with its source. So the original number comes back only if the two
/// addresses are equal.
fn bind_to_address(number: [u8; 8], at: SocketAddr) -> [u8; 8] {
    let hash = blake3::hash(at.to_string().as_bytes());
    std::array::from_fn(|n| number[n] ^ hash.as_bytes()[n])
}
