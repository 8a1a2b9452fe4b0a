//! The checks of incoming datagrams, from the socket to a message. The cheapest ones come first:
//!
//! length → version → MAC → sender → replay window → budget → decrypt → own id → session → parse
//!
//! Until its session has proven itself, a datagram gets no answer but a challenge, which is not
//! longer than the datagram. It goes to the known address of the sender or to the datagram's source
//! address, and opens only there. So an attacker who copies a server's datagrams cannot make it
//! look like two daemons, or like one that has moved.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;

use crate::base::coverage::reached;
use crate::base::event::{Event, Refusal};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::outbox::encode;
use crate::node::channel::sessions::{SessionStatus, pass_rate_limit};
use crate::wire::filter::sender_of;
use crate::wire::message::{self, DuplicateNotice, Hello, Message};
use crate::wire::seal::{OVERHEAD, PacketHeader};

/// Number of unopened datagrams after which the operator gets a hint.
pub(crate) const UNDECRYPTABLE_HINT_THRESHOLD: u32 = 3;

/// The refused datagrams: how many, and from which servers.
#[derive(Debug, Default)]
pub(crate) struct RefusedDatagrams {
    /// By position in `Refusal::ALL`: the number of datagrams, and when the last one was reported.
    counts: [(u64, Option<Time>); Refusal::ALL.len()],
    /// Datagrams from the address of a server that did not open, by server.
    pub(crate) undecryptable: BTreeMap<usize, UndecryptableDatagrams>,
    /// Servers that sent from another address than the known one: the address, when, and whether
    /// another daemon runs under the same id.
    pub(crate) seen_at_other_address: BTreeMap<usize, (SocketAddr, Time, bool)>,
    /// When a second daemon was last reported.
    duplicate_reported_at: Option<Time>,
}

/// Datagrams of one server that could not be decrypted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UndecryptableDatagrams {
    pub(crate) reason: Refusal,
    pub(crate) count: u32,
    pub(crate) first_at: Time,
    pub(crate) last_at: Time,
}

/// A datagram or a stream frame that was admitted and decrypted.
pub(crate) struct OpenedPacket {
    pub(crate) header: PacketHeader,
    pub(crate) status: SessionStatus,
    pub(crate) body: Vec<u8>,
}

impl RefusedDatagrams {
    /// Returns the number of refused datagrams, by position in `Refusal::ALL`.
    pub(crate) fn by_reason(&self) -> [u64; Refusal::ALL.len()] {
        self.counts.map(|(count, _)| count)
    }

    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self { counts: _, undecryptable, seen_at_other_address, duplicate_reported_at: _ } = self;
        to.by_server(undecryptable);
        to.by_server(seen_at_other_address);
    }

    /// Returns whether refused datagrams came from a server or in its name.
    pub(crate) fn has_any_from(&self, server: usize) -> bool {
        self.undecryptable.contains_key(&server) || self.seen_at_other_address.contains_key(&server)
    }

    /// Returns whether such datagrams came recently. They show that the server is running.
    pub(crate) fn has_recent_from(&self, server: usize, now: Time) -> bool {
        let undecryptable = self.undecryptable.get(&server).map(|undecryptable| undecryptable.last_at);
        let elsewhere = self.seen_at_other_address.get(&server).map(|(_, last, _)| *last);
        undecryptable.into_iter().chain(elsewhere).any(|last| now.since(last) <= limits::HINT_TTL)
    }

    /// Returns the number of refused datagrams for each reason that occurred.
    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        let occurred = Refusal::ALL.iter().zip(self.by_reason()).filter(|(_, count)| *count > 0);
        occurred.map(|(why, count)| (format!("{why:?}").to_lowercase(), count)).collect()
    }

    /// Counts a refused datagram. Returns true if it is to be reported.
    fn count(&mut self, why: Refusal, now: Time) -> bool {
        let Some(at) = Refusal::ALL.iter().position(|each| *each == why) else { return false };
        let (count, reported_at) = &mut self.counts[at];
        *count += 1;
        pass_rate_limit(reported_at, limits::MIN_REFUSAL_EVENT_INTERVAL, now)
    }

    /// Records that a datagram from a server's own address did not open. Allocates memory once per
    /// server.
    fn record_undecryptable(&mut self, config: &Config, from: SocketAddr, why: Refusal, now: Time) {
        let Some(server) = config.servers.speaking_from(from) else { return };
        let fresh = UndecryptableDatagrams { reason: why, count: 0, first_at: now, last_at: now };
        let entry = self.undecryptable.entry(server).or_insert(fresh);
        if now.since(entry.last_at) > limits::HINT_TTL || entry.reason != why {
            *entry = fresh;
        }
        entry.count = entry.count.saturating_add(1);
        entry.last_at = now;
    }

    /// Returns whether so many datagrams from an address did not open that the operator gets a
    /// hint.
    pub(crate) fn exceeds_hint_threshold(&self, config: &Config, from: SocketAddr) -> bool {
        let entry = config.servers.speaking_from(from).and_then(|server| self.undecryptable.get(&server));
        entry.is_some_and(|entry| entry.count >= UNDECRYPTABLE_HINT_THRESHOLD)
    }
}

impl Ctx {
    /// Checks and opens a datagram, or the frame of a stream if `from` is none.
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

    /// Opens a packet as that of another server that may have its short id, after the first one was
    /// refused.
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
            let expected = from == self.addr_of(header.server);
            self.channel.sessions.charge(&header, expected, self.now)?;
        }
        let mut body = self.channel.outbox.buffer();
        debug_assert!(body.is_empty(), "a recycled buffer must be empty");
        self.channel.seals.open(&header, data, &mut body)?;
        // This node never sends to itself: another daemon uses its id, and knows the key.
        if header.server == self.config.me {
            return Err(Refusal::OwnId);
        }
        let status = self.channel.sessions.mark_received(&header, self.now);
        Ok(OpenedPacket { header, status, body })
    }

    /// Informs two daemons with the same id about each other. The second one, at `at`, has just
    /// proven that it is alive.
    pub(crate) fn report_second_daemon(&mut self, session: u64, at: SocketAddr, header: &PacketHeader) {
        let server = header.server;
        // The first one may have become live with this very datagram.
        self.follow_live_session(server);
        let second = PacketHeader { session, ..*header };
        let Some((first, known)) = self.channel.sessions.other_live_session(&second, self.now) else {
            return;
        };
        if self.channel.sessions.admit_duplicate_notice(server, self.now) {
            let known_ms = u32::try_from(known.as_millis()).unwrap_or(u32::MAX).max(1);
            let other = self.addr_of(server);
            self.reply_now(at, &Message::Duplicate(DuplicateNotice { session, known_ms, other }), header);
            let notice = DuplicateNotice { session: first, known_ms: 0, other: at };
            self.seal_and_send(server, encode(&Message::Duplicate(notice)));
        }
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

    /// Counts a refused datagram. Reports it unless another one was reported for the same reason a
    /// moment ago.
    pub(crate) fn refuse(&mut self, from: SocketAddr, why: Refusal) {
        // The config has another server at the address of this one, as when it is renamed. This
        // node then receives its own datagrams to that server: there is no second daemon.
        if why == Refusal::OwnId && from == self.local_addr() {
            return;
        }
        if matches!(why, Refusal::Version | Refusal::Cluster | Refusal::Seal) {
            self.channel.refused.record_undecryptable(&self.config, from, why, self.now);
        }
        if why == Refusal::OwnId {
            self.report_duplicate(self.config.me, from);
        }
        if self.channel.refused.count(why, self.now) {
            self.event(Event::Refused { from, why });
        }
    }

    /// Reports that two daemons use the id of a server, unless that was done recently.
    pub(crate) fn report_duplicate(&mut self, server: usize, from: SocketAddr) {
        let reported_at = &mut self.channel.refused.duplicate_reported_at;
        if pass_rate_limit(reported_at, limits::DUPLICATE_ID_WINDOW, self.now) {
            self.event(Event::DuplicateId { server, from });
        }
    }

    /// Answers the challenge of a live session, and sends again what the server has ignored until
    /// now. Returns true if there was nothing to send again.
    pub(crate) fn answer_challenge(&mut self, server: usize, challenge: [u8; 8]) -> bool {
        let hello = Message::Hello(self.hello(server, challenge));
        self.send(server, &hello);
        let Some(content) = self.channel.sessions.take_resend_buffer(server, self.now) else { return true };
        let body = self.channel.outbox.body_for(server);
        if body.len() + content.len() + OVERHEAD <= limits::MAX_DATAGRAM_LEN {
            body.extend_from_slice(&content);
        } else {
            let full = std::mem::replace(body, content);
            self.seal_and_send(server, full);
        }
        false
    }

    /// Answers a datagram of an unproven session with a challenge only, because it may be a replay
    /// of any age. `vacant` is true if no daemon with the sender's id is up at the known address.
    /// Returns true if the server has to be pinged, to see whether two daemons have its id.
    pub(crate) fn challenge_sender(
        &mut self,
        from: Option<SocketAddr>,
        header: &PacketHeader,
        status: SessionStatus,
        hello: Option<Hello>,
        vacant: bool,
    ) -> bool {
        let server = header.server;
        let addr = self.addr_of(server);
        let from = from.unwrap_or(addr);
        // A NAT rule may have rewritten the source address. In that case the daemon at the known
        // address answers. Only one of the two addresses gets a challenge at a time, so that nobody
        // receives more than they sent.
        let has_proof = hello.is_some_and(|hello| hello.proof != [0; 8]);
        let is_likely = from != addr && (has_proof || self.may_be_at(server, from));
        let elsewhere =
            from != addr && (is_likely || !self.channel.sessions.alternate_challenge_target(server));
        if status == SessionStatus::Duplicate || elsewhere {
            return self.verify_other_address(from, header, hello, vacant);
        }
        self.challenge_at(addr, header, hello);
        false
    }

    /// Asks the daemon at the known address of a server to prove its session, and proves this one.
    fn challenge_at(&mut self, addr: SocketAddr, header: &PacketHeader, hello: Option<Hello>) {
        let server = header.server;
        if self.channel.sessions.admit_challenge(server, self.now) {
            let proof = hello.map_or([0; 8], |hello| hello.challenge);
            // An earlier session of the sender may have proven itself, but not this one.
            let random = self.rng.random();
            let challenge = self.channel.sessions.challenge(server, random, self.now);
            let hello = Hello { challenge, proof, wire: self.channel.seals.newest() };
            self.reply_now(addr, &Message::Hello(hello), header);
        }
    }

    /// Examines a daemon that uses the id of a server beside the known one, or at another address.
    /// Only a daemon with this id at that address can open the challenge, and the answer must come
    /// from there. If the known address is `vacant`, the server has moved. Otherwise, the challenge
    /// contains no proof, so that the daemon does not count this node as a contact. Returns true if
    /// the server has to be pinged.
    pub(crate) fn verify_other_address(
        &mut self,
        at: SocketAddr,
        header: &PacketHeader,
        hello: Option<Hello>,
        vacant: bool,
    ) -> bool {
        let server = header.server;
        let bind = |number: [u8; 8]| bind_to_address(number, at);
        let answer = hello.map(|hello| Hello { proof: bind(hello.proof), ..hello });
        if !self.channel.sessions.verify_other_address(header, at, answer, self.now) {
            let random = self.rng.random();
            if let Some(challenge) = self.channel.sessions.challenge_address(server, random, self.now) {
                let proof = if vacant && let Some(hello) = hello { hello.challenge } else { [0; 8] };
                let hello = Hello { challenge: bind(challenge), proof, wire: self.channel.seals.newest() };
                self.reply_now(at, &Message::Hello(hello), header);
            }
            return false;
        }
        let is_duplicate = self.channel.sessions.is_duplicate_session(header, self.now);
        if vacant && !is_duplicate && at != self.addr_of(server) {
            reached!("address: a server changed its address");
            self.channel.sessions.begin_relocation(header, at);
            self.challenge_at(at, header, hello);
            return false;
        }
        if at != self.addr_of(server) {
            self.channel.refused.seen_at_other_address.insert(server, (at, self.now, is_duplicate));
        }
        if is_duplicate {
            self.report_duplicate(server, at);
            self.report_second_daemon(header.session, at, header);
            return false;
        }
        // The answer of the first daemon shows whether this one is the second.
        self.channel.sessions.is_live(server)
    }
}

/// Binds a challenge to the address that it is sent to. The function is its own inverse.
fn bind_to_address(number: [u8; 8], at: SocketAddr) -> [u8; 8] {
    let hash = blake3::hash(at.to_string().as_bytes());
    std::array::from_fn(|n| number[n] ^ hash.as_bytes()[n])
}
