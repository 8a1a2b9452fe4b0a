//! Tracks which process of each other server may speak, and limits how many of its datagrams are
//! decrypted. `admission` and `handshake` use this table.
//!
//! A *session* is the random number of one process, and is in the header of each datagram. A
//! datagram that decrypts proves only that a holder of the key made it at some time. So a session
//! must also *prove itself*: it echoes a *challenge*, a fresh random number of this process, in a
//! hello. A replay from before a restart of this process therefore counts for nothing.
//!
//! A session has one of these roles:
//!
//! - *unproven*: its datagrams are ignored, and answered with a challenge.
//! - *live*: it was the last to prove itself. Only its datagrams count.
//! - *former*: it was live until another session proved itself, normally after a restart. If it
//!   proves itself again, two daemons run under one id, and it becomes the live session again.
//! - *duplicate*: it belongs to the second of two such daemons, and is refused while the first is
//!   alive.
//!
//! A *budget* is a token bucket for decryption. Each server has three, so that datagrams from
//! elsewhere or from other sessions cannot use up the budget of its live session.

mod challenge;
mod other_address;

use std::net::SocketAddr;
use std::time::Duration;

use self::challenge::SessionChallenge;
use crate::base::event::Refusal;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::rate_limit::{TokenBucket, pass_rate_limit};
use crate::wire::message::Hello;
use crate::wire::replay::ReplayWindow;
use crate::wire::seal::PacketHeader;

/// For how long datagrams of a process that has ended may still arrive.
const MAX_DATAGRAM_LIFETIME: Duration = Duration::from_millis(500);

/// The sessions of all other servers, by position in the config.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// Grows when a server gets its first entry.
    peers: Vec<Option<Box<PeerSessions>>>,
}

/// The sessions of one server.
#[derive(Debug, Default)]
struct PeerSessions {
    live: Option<ProvenSession>,
    /// The session that was live before; most servers have none.
    former: Option<Box<ProvenSession>>,
    /// Further daemons with this id, oldest first. They are refused while the first one is alive.
    second_daemons: Vec<SecondDaemon>,
    /// The challenge that a new session has to return.
    challenge: SessionChallenge,
    /// When a session that had not proven itself was last answered.
    last_challenged: Option<Time>,
    /// The same for answers that also have a proof.
    last_proof_sent: Option<Time>,
    /// This field and the next are `challenge` and `last_challenged` for senders at other addresses
    /// than the known one. An answer to this challenge makes no session live.
    other_address_challenge: SessionChallenge,
    other_address_challenged: Option<Time>,
    /// Where the next sender at another address is challenged.
    next_challenge_target: ChallengeTarget,
    /// A session that was found at another address, and has yet to become the live one.
    relocation: Option<Box<Relocation>>,
    /// When two daemons with this id were last informed about each other.
    duplicate_notified_at: Option<Time>,
    /// The last body that was sent while no session of the server was live.
    resend_buffer: Option<(Vec<u8>, Time)>,
    /// Budget for the datagrams of the live session from the known address.
    live_bucket: TokenBucket,
    /// Budget for the datagrams of other sessions from the known address.
    unproven_bucket: TokenBucket,
    /// Budget for the datagrams from other addresses.
    other_address_bucket: TokenBucket,
    /// Budget for messages between systems.
    user_message_bucket: TokenBucket,
    /// Id of the key that the live session used last.
    key: Option<u8>,
    /// The newest wire version that the server supports.
    wire: Option<u8>,
}

/// A daemon that uses the id of a server, besides the one with the live session.
#[derive(Clone, Copy, Debug)]
struct SecondDaemon {
    session: u64,
    known_since: Time,
}

/// The address at which a session has answered a challenge, while no daemon was up at the known
/// one.
#[derive(Debug)]
pub(crate) struct Relocation {
    session: u64,
    pub(super) addr: SocketAddr,
    /// True if the server had a live session at the known address.
    pub(super) was_live: bool,
}

/// One process of another server.
#[derive(Debug)]
pub(crate) struct ProvenSession {
    id: u64,
    window: ReplayWindow,
    /// When it first proved itself.
    since: Time,
    last_heard: Time,
    /// When the last ping or challenge was sent that it has answered.
    last_answered: Time,
    /// The source address of its first datagram by UDP. What comes by TCP has none.
    from: Option<SocketAddr>,
}

impl ProvenSession {
    /// Returns whether the process was still running at `time`: it has answered something that was
    /// sent then or later, or was heard so much later that the datagram cannot have been in flight.
    fn was_running_at(&self, time: Time) -> bool {
        self.last_answered >= time || self.last_heard >= time + MAX_DATAGRAM_LIFETIME
    }
}

/// The status of the session of an opened datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionStatus {
    /// It has proven itself.
    Live,
    /// It has not proven itself, or another session did so later.
    Unproven,
    /// It belongs to the second of two daemons that are alive.
    Duplicate,
}

/// Where the challenge for a datagram from an unexpected address goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ChallengeTarget {
    /// The address from which the datagram came.
    #[default]
    SourceAddress,
    /// The address at which this node knows the server.
    KnownAddress,
}

/// The effect of a proof.
#[derive(Debug)]
pub(crate) enum ProofOutcome {
    /// None: it is missing or invalid, or proves what is known.
    Unchanged,
    /// This session is the live one from now on.
    NewSession,
    /// The former session is alive and becomes the live one again. The fields describe the second
    /// daemon, whose session replaced it for a while.
    DuplicateDaemon {
        /// Id of the second daemon's session.
        second: u64,
        /// The address from which it was heard.
        from: Option<SocketAddr>,
    },
}

impl Sessions {
    /// Returns the entry of a server, and creates it if there is none.
    fn peer_mut(&mut self, server: usize) -> &mut PeerSessions {
        if self.peers.len() <= server {
            self.peers.resize_with(server + 1, || None);
        }
        self.peers[server].get_or_insert_default()
    }

    /// Moves the entries to the positions that their servers have in a new config.
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        self.peers.resize_with(to.servers().max(self.peers.len()), || None);
        to.row_of_servers(&mut self.peers, || None);
    }

    fn get(&self, server: usize) -> Option<&PeerSessions> {
        self.peers.get(server)?.as_deref()
    }

    /// Takes a token from the budget of a datagram's source. An attacker cannot use up the budget
    /// of a live session: that would take authentic headers with counters that were not seen
    /// before.
    pub(crate) fn take_decrypt_token(
        &mut self,
        header: &PacketHeader,
        is_from_known_address: bool,
        now: Time,
    ) -> Result<(), Refusal> {
        let peer = self.peer_mut(header.server);
        let is_live = peer.live.as_ref().is_some_and(|live| live.id == header.session);
        let bucket = if !is_from_known_address {
            &mut peer.other_address_bucket
        } else if is_live {
            &mut peer.live_bucket
        } else {
            &mut peer.unproven_bucket
        };
        bucket.take(limits::DECRYPT_RATE, limits::DECRYPT_BURST, now)
    }

    /// Takes a token for a message from a system of another server.
    pub(crate) fn take_user_message_token(&mut self, server: usize, now: Time) -> Result<(), Refusal> {
        let bucket = &mut self.peer_mut(server).user_message_bucket;
        bucket.take(limits::USER_MESSAGE_RATE, limits::USER_MESSAGE_BURST, now)
    }

    /// Refuses a datagram that was seen before. This is cheaper than decryption, so it comes first.
    pub(crate) fn check_replay(&self, header: &PacketHeader) -> Result<(), Refusal> {
        let Some(peer) = self.get(header.server) else { return Ok(()) };
        let mut known = peer.live.iter().chain(peer.former.as_deref());
        match known.find(|session| session.id == header.session) {
            Some(session) if !session.window.is_new(header.counter) => Err(Refusal::Replay),
            Some(_) | None => Ok(()),
        }
    }

    /// Marks an opened datagram as seen, if its session is known. Returns the status of the
    /// session.
    pub(crate) fn mark_received(&mut self, header: &PacketHeader, now: Time) -> SessionStatus {
        let peer = self.peer_mut(header.server);
        if let Some(live) = &mut peer.live
            && live.id == header.session
        {
            live.window.mark(header.counter);
            live.last_heard = now;
            peer.key = Some(header.key);
            return SessionStatus::Live;
        }

        if let Some(former) = &mut peer.former
            && former.id == header.session
        {
            former.window.mark(header.counter);
        }
        let is_duplicate = self.is_duplicate_session(header, now);
        if is_duplicate { SessionStatus::Duplicate } else { SessionStatus::Unproven }
    }

    /// Records the source address of an accepted UDP datagram of a server.
    pub(crate) fn note_source(&mut self, server: usize, from: SocketAddr) {
        if let Some(live) = &mut self.peer_mut(server).live {
            live.from.get_or_insert(from);
        }
    }

    /// Records that the live session of a server has answered a ping.
    pub(crate) fn note_answer(&mut self, server: usize, ping_sent: Time) {
        if let Some(live) = &mut self.peer_mut(server).live {
            live.last_answered = live.last_answered.max(ping_sent);
        }
    }

    /// Checks the proof in the hello of an opened datagram, and makes its session the live one if
    /// it is valid.
    pub(crate) fn verify_proof(&mut self, header: &PacketHeader, hello: &Hello, now: Time) -> ProofOutcome {
        let peer = self.peer_mut(header.server);
        if !peer.challenge.verify(hello, now) {
            return ProofOutcome::Unchanged;
        }

        peer.wire = Some(hello.wire);
        peer.key = Some(header.key);
        if peer.live.as_ref().is_some_and(|live| live.id == header.session) {
            return ProofOutcome::Unchanged;
        }

        // The former session has proven itself again, so its process has not ended.
        if let Some(first) = peer.former.take_if(|former| former.id == header.session) {
            return peer.restore_former_session(*first, now);
        }

        let window = ReplayWindow::after(header.counter);
        let session = ProvenSession {
            id: header.session,
            window,
            since: now,
            last_heard: now,
            last_answered: now,
            from: None,
        };
        peer.former = peer.live.replace(session).map(Box::new);
        debug_assert!(
            peer.former.as_ref().is_none_or(|former| former.id != header.session),
            "a session must have only one replay window"
        );
        peer.second_daemons.clear();
        ProofOutcome::NewSession
    }

    /// Returns the challenge for a server.
    pub(crate) fn challenge(&mut self, server: usize, random: u64, now: Time) -> [u8; 8] {
        self.peer_mut(server).challenge.get(random, now)
    }

    /// Applies the rate limit for challenges to unproven sessions. Returns true if one may be sent
    /// now.
    ///
    /// A challenge that also has a proof has a limit of its own. Otherwise two new sessions whose
    /// challenges cross would both withhold the proof, and remain unproven.
    pub(crate) fn pass_challenge_rate_limit(&mut self, server: usize, has_proof: bool, now: Time) -> bool {
        let peer = self.peer_mut(server);
        let last = if has_proof { &mut peer.last_proof_sent } else { &mut peer.last_challenged };
        pass_rate_limit(last, limits::MIN_CHALLENGE_INTERVAL, now)
    }

    /// Returns true if a session of this server has proven itself.
    pub(crate) fn is_live(&self, server: usize) -> bool {
        self.get(server).is_some_and(|peer| peer.live.is_some())
    }

    /// Returns whether a server has recently challenged this node, and has not gone on to prove its
    /// own session. Such a server runs, but does not accept this node.
    pub(crate) fn withholds_proof(&self, server: usize, now: Time) -> bool {
        let answered_at = self.get(server).and_then(|peer| peer.last_proof_sent);
        answered_at > self.last_heard(server)
            && answered_at.is_some_and(|at| now.since(at) <= limits::CHALLENGE_TTL)
    }

    /// Returns when the live session of a server was last heard.
    pub(crate) fn last_heard(&self, server: usize) -> Option<Time> {
        self.get(server)?.live.as_ref().map(|live| live.last_heard)
    }

    /// Returns when the live session of a server proved itself.
    pub(crate) fn proven_since(&self, server: usize) -> Option<Time> {
        self.get(server)?.live.as_ref().map(|live| live.since)
    }

    /// Returns the id of the key that a server used last.
    pub(crate) fn key(&self, server: usize) -> Option<u8> {
        self.get(server)?.key
    }

    /// Returns the newest wire version that a server supports, if it is known.
    pub(crate) fn wire_version(&self, server: usize) -> Option<u8> {
        self.get(server)?.wire
    }

    /// Keeps a body that was sent to a server which may not know this session yet.
    pub(crate) fn buffer_for_resend(&mut self, server: usize, body: &[u8], now: Time) {
        self.peer_mut(server).resend_buffer = Some((body.to_vec(), now));
    }

    /// Takes the body that was kept for a server, if it is recent enough to be sent again.
    pub(crate) fn take_resend_buffer(&mut self, server: usize, now: Time) -> Option<Vec<u8>> {
        let (body, sent) = self.peers.get_mut(server)?.as_mut()?.resend_buffer.take()?;
        (now.since(sent) <= limits::HANDSHAKE_RESEND_WINDOW).then_some(body)
    }
}

impl PeerSessions {
    /// Makes the former session `first` the live one again. The session that had replaced it
    /// belongs to a second daemon.
    fn restore_former_session(&mut self, mut first: ProvenSession, now: Time) -> ProofOutcome {
        first.last_heard = now;
        first.last_answered = now;
        let second = self.live.replace(first);
        self.second_daemons =
            Vec::from_iter(second.iter().map(|second| SecondDaemon { session: second.id, known_since: now }));

        // A second daemon that has long been silent has ended, or is reported when it returns.
        match second.filter(|second| now.since(second.last_heard) <= limits::DUPLICATE_ID_WINDOW) {
            Some(second) => ProofOutcome::DuplicateDaemon { second: second.id, from: second.from },
            None => ProofOutcome::NewSession,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    impl Sessions {
        /// Returns the live session of a server.
        pub(crate) fn live_session(&self, server: usize) -> Option<u64> {
            self.get(server)?.live.as_ref().map(|live| live.id)
        }
    }

    fn header(session: u64, counter: u64) -> PacketHeader {
        PacketHeader { wire: 1, key: 0, server: 1, session, counter }
    }

    fn hello(proof: [u8; 8]) -> Hello {
        Hello { challenge: [0; 8], proof, wire: 1 }
    }

    const AT: Time = Time::from_millis(1_000);

    #[test]
    fn a_challenge_that_crosses_this_nodes_own_is_answered() {
        let mut sessions = Sessions::default();
        let mut may_send = |has_proof| sessions.pass_challenge_rate_limit(1, has_proof, AT);

        assert!(may_send(false) && may_send(true));
        assert!(!may_send(false) && !may_send(true));
    }

    fn live(sessions: &mut Sessions, session: u64, now: Time) -> ProofOutcome {
        let challenge = sessions.challenge(1, session ^ 0xABCD, now);
        sessions.verify_proof(&header(session, 1), &hello(challenge), now)
    }

    fn answer_from_other_address(sessions: &mut Sessions, session: u64, now: Time) {
        let challenge = sessions.challenge_address(1, session, now).expect("none was sent lately");
        assert!(sessions.verify_other_address(&header(session, 1), Some(hello(challenge)), now));
    }

    /// Session 8 is a copy of 7. Then 7 is killed, and starts again as 9.
    #[test]
    fn a_restarted_daemon_is_no_duplicate_of_its_former_run() {
        let mut sessions = with_second_address(AT);
        assert!(sessions.is_duplicate_session(&header(8, 2), AT));

        let later = AT + Duration::from_millis(500);
        answer_from_other_address(&mut sessions, 9, later);
        assert!(!sessions.is_duplicate_session(&header(9, 2), later));
    }

    #[test]
    fn only_an_echo_makes_a_session_live() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.mark_received(&header(7, 1), AT), SessionStatus::Unproven);
        assert!(matches!(sessions.verify_proof(&header(7, 1), &hello([0; 8]), AT), ProofOutcome::Unchanged));
        let challenge = sessions.challenge(1, 5, AT);
        assert_eq!(sessions.challenge(1, 6, AT), challenge, "the same until it is answered");
        assert!(matches!(
            sessions.verify_proof(&header(7, 2), &hello(challenge), AT),
            ProofOutcome::NewSession
        ));
        assert_eq!(sessions.check_replay(&header(7, 2)), Err(Refusal::Replay));
        assert_eq!(sessions.mark_received(&header(7, 3), AT), SessionStatus::Live);
        assert!(
            matches!(sessions.verify_proof(&header(8, 1), &hello(challenge), AT), ProofOutcome::Unchanged),
            "once"
        );
        let challenge = sessions.challenge(1, 9, AT);
        let late = AT + limits::CHALLENGE_TTL + Duration::from_nanos(1);
        assert!(matches!(
            sessions.verify_proof(&header(8, 1), &hello(challenge), late),
            ProofOutcome::Unchanged
        ));
        assert!(sessions.challenge(1, 10, late) != challenge);
    }

    #[test]
    fn a_new_process_takes_over_and_the_old_one_does_not_come_back() {
        let mut sessions = Sessions::default();
        assert!(matches!(live(&mut sessions, 7, AT), ProofOutcome::NewSession));
        assert!(matches!(live(&mut sessions, 8, AT), ProofOutcome::NewSession));
        assert_eq!(sessions.mark_received(&header(8, 2), AT), SessionStatus::Live);
        assert_eq!(
            sessions.mark_received(&header(7, 2), AT),
            SessionStatus::Unproven,
            "it must prove itself again"
        );
        let ProofOutcome::DuplicateDaemon { second: 8, .. } = live(&mut sessions, 7, AT) else {
            panic!("both live")
        };
        assert_eq!(sessions.mark_received(&header(7, 3), AT), SessionStatus::Live, "the first keeps all");
        assert_eq!(sessions.mark_received(&header(8, 3), AT), SessionStatus::Duplicate);
        let later = AT + limits::DUPLICATE_ID_WINDOW + Duration::from_nanos(1);
        assert_eq!(
            sessions.mark_received(&header(8, 4), later),
            SessionStatus::Unproven,
            "the first is silent"
        );
    }

    #[test]
    fn a_second_daemon_that_has_long_been_silent_is_not_reported() {
        let mut sessions = Sessions::default();
        live(&mut sessions, 7, AT);
        live(&mut sessions, 8, AT);
        let later = AT + limits::DUPLICATE_ID_WINDOW + Duration::from_nanos(1);
        assert!(matches!(live(&mut sessions, 7, later), ProofOutcome::NewSession));
        assert_eq!(sessions.mark_received(&header(8, 2), later), SessionStatus::Duplicate, "if it returns");
    }

    /// Returns the sessions when session 8 has proven itself at another address, while 7 is the
    /// live one.
    fn with_second_address(now: Time) -> Sessions {
        let mut sessions = Sessions::default();
        live(&mut sessions, 7, AT);
        answer_from_other_address(&mut sessions, 8, now);
        sessions
    }

    #[test]
    fn a_datagram_in_flight_makes_no_successor_a_duplicate() {
        let proven = AT + Duration::from_secs(1);
        let soon = proven + Duration::from_millis(5);
        let mut sessions = with_second_address(proven);

        sessions.mark_received(&header(7, 2), soon);
        sessions.note_answer(1, proven - Duration::from_millis(1));
        assert!(!sessions.is_duplicate_session(&header(8, 2), soon));

        sessions.note_answer(1, proven);
        assert!(sessions.is_duplicate_session(&header(8, 2), soon), "it has answered a later ping");
    }

    #[test]
    fn a_first_daemon_that_only_sends_makes_the_second_a_duplicate() {
        let proven = AT + Duration::from_secs(1);
        let later = proven + MAX_DATAGRAM_LIFETIME;
        let mut sessions = with_second_address(proven);

        sessions.mark_received(&header(7, 2), later);
        assert!(sessions.is_duplicate_session(&header(8, 2), later));
    }

    #[test]
    fn an_address_changes_only_with_the_live_session() {
        let mut sessions = Sessions::default();
        let elsewhere = SocketAddr::from(([10, 0, 0, 2], 2301));
        live(&mut sessions, 7, AT);
        sessions.begin_relocation(&header(8, 1), elsewhere);
        assert!(sessions.finish_relocation(1).is_none(), "the first daemon may still be heard");
        live(&mut sessions, 8, AT);
        assert!(sessions.finish_relocation(1).is_some_and(|found| found.addr == elsewhere && found.was_live));
        assert!(sessions.finish_relocation(1).is_none(), "once");
    }

    /// A flood spends its own budget, not that of the live session at the right address.
    #[test]
    fn budgets_are_kept_apart() {
        let mut sessions = Sessions::default();
        live(&mut sessions, 7, AT);
        let opened =
            (0..10_000).filter(|_| sessions.take_decrypt_token(&header(9, 1), true, AT).is_ok()).count();
        assert_eq!(opened, limits::DECRYPT_BURST as usize);
        assert!(sessions.take_decrypt_token(&header(7, 1), true, AT).is_ok());
        assert!(sessions.take_decrypt_token(&header(9, 1), false, AT).is_ok());
        let later = AT + Duration::from_secs(1);
        let opened =
            (0..10_000).filter(|_| sessions.take_decrypt_token(&header(9, 1), true, later).is_ok()).count();
        assert_eq!(opened, limits::DECRYPT_RATE as usize);
    }
}
