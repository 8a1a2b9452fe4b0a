//! Tracks a daemon that uses a server's id, but sends from another address than the known one. The
//! [handshake](crate::node::channel::handshake) calls this.
//!
//! The *live* session is the one whose messages this node accepts. The task is to tell a server
//! that has moved from a second daemon with the same id:
//!
//! 1. The daemon gets a challenge at its address (`challenge_address`).
//! 2. The daemon echoes it in a `Hello`, which proves that it runs there (`verify_other_address`).
//! 3. If the known daemon still runs after that, the new one is a duplicate
//!    (`is_duplicate_session`).
//! 4. Otherwise the server has moved. Its new address counts once the new session has become the
//!    live one (`begin_relocation`, `finish_relocation`).

use std::net::SocketAddr;
use std::time::Duration;

use super::challenge::SessionChallenge;
use super::{ChallengeTarget, PeerSessions, Relocation, SecondDaemon, Sessions};
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::rate_limit::pass_rate_limit;
use crate::wire::message::Hello;
use crate::wire::seal::PacketHeader;

/// The most further daemons that are remembered for one id.
const MAX_SECOND_DAEMONS: usize = 8;

/// The daemon that this node accepts, of two with one id.
pub(crate) struct FirstDaemon {
    pub(crate) session: u64,
    pub(crate) known_for: Duration,
    /// Where it was first heard. The config may have got the address of the second one since.
    pub(crate) addr: Option<SocketAddr>,
}

impl Sessions {
    /// Returns where to challenge a sender at another address. Either a daemon runs at the source
    /// address, or NAT has rewritten the source of the known daemon. So the two addresses take
    /// turns.
    pub(crate) fn alternate_challenge_target(&mut self, server: usize) -> ChallengeTarget {
        let peer = self.peer_mut(server);
        let target = peer.next_challenge_target;
        peer.next_challenge_target = match target {
            ChallengeTarget::SourceAddress => ChallengeTarget::KnownAddress,
            ChallengeTarget::KnownAddress => ChallengeTarget::SourceAddress,
        };
        target
    }

    /// Returns the challenge for a sender at another address than the config's; none if the last
    /// one was sent a moment ago.
    pub(crate) fn challenge_address(&mut self, server: usize, random: u64, now: Time) -> Option<[u8; 8]> {
        let peer = self.peer_mut(server);
        if !pass_rate_limit(&mut peer.other_address_challenged, limits::MIN_CHALLENGE_INTERVAL, now) {
            return None;
        }
        Some(peer.other_address_challenge.get(random, now))
    }

    /// Returns whether a hello proves that a daemon with a server's id runs at another address than
    /// the config's. If so, that daemon is recorded. It is a duplicate only if
    /// `is_duplicate_session` confirms that.
    pub(crate) fn verify_other_address(
        &mut self,
        header: &PacketHeader,
        hello: Option<Hello>,
        now: Time,
    ) -> bool {
        let peer = self.peer_mut(header.server);
        let Some(hello) = hello else { return false };
        if !peer.other_address_challenge.verify(&hello, now) {
            return false;
        }

        // `is_duplicate_session` tests whether the live session still ran at `known_since`.
        // Repeated answers keep that time, so that they do not put off the test. Each daemon has
        // its own time, because the live session may have ended between the starts of two.
        let daemons = &mut peer.second_daemons;
        daemons.retain(|second| now.since(second.known_since) <= limits::DUPLICATE_ID_WINDOW);
        if daemons.iter().all(|second| second.session != header.session) {
            if daemons.len() == MAX_SECOND_DAEMONS {
                daemons.remove(0);
            }
            daemons.push(SecondDaemon { session: header.session, known_since: now });
        }
        true
    }

    /// Returns whether the session in `header` is the second of two that are alive. The live
    /// session must have been heard recently, and must still have run when the second one became
    /// known. Otherwise the server was merely restarted at another address.
    pub(crate) fn is_duplicate_session(&self, header: &PacketHeader, now: Time) -> bool {
        let Some(PeerSessions { live: Some(live), second_daemons, .. }) = self.get(header.server) else {
            return false;
        };
        let second = second_daemons.iter().find(|second| second.session == header.session);
        second.is_some_and(|second| live.was_running_at(second.known_since))
            && now.since(live.last_heard) <= limits::DUPLICATE_ID_WINDOW
    }

    /// Returns the live session of a server, if it was heard recently and is not the one in the
    /// header.
    pub(crate) fn other_live_session(&self, header: &PacketHeader, now: Time) -> Option<FirstDaemon> {
        let live = self.get(header.server)?.live.as_ref()?;
        let is_recent = now.since(live.last_heard) <= limits::DUPLICATE_ID_WINDOW;
        let first = FirstDaemon { session: live.id, known_for: now.since(live.since), addr: live.from };
        (is_recent && live.id != header.session).then_some(first)
    }

    /// Applies the rate limit for the notices that tell two daemons that they share an id. Returns
    /// true if one may be sent now.
    pub(crate) fn pass_duplicate_notice_rate_limit(&mut self, server: usize, now: Time) -> bool {
        let last = &mut self.peer_mut(server).duplicate_notified_at;
        pass_rate_limit(last, limits::MIN_CHALLENGE_INTERVAL * 10, now)
    }

    /// Remembers the address of a session until it becomes the live one.
    pub(crate) fn begin_relocation(&mut self, header: &PacketHeader, addr: SocketAddr) {
        let peer = self.peer_mut(header.server);
        let relocation = Relocation { session: header.session, addr, was_live: peer.live.is_some() };
        let replaced = peer.relocation.replace(Box::new(relocation));
        if replaced.is_some_and(|replaced| replaced.session != header.session) {
            // Only one new address is remembered for each server, so that of the replaced session
            // is forgotten now. That session could still become live by answering the open
            // challenge, so the challenge is discarded.
            peer.challenge = SessionChallenge::default();
        }
    }

    /// Returns the new address of a server once, when the session that was found there is live.
    pub(crate) fn finish_relocation(&mut self, server: usize) -> Option<Box<Relocation>> {
        let peer = self.peers.get_mut(server)?.as_mut()?;
        let live = peer.live.as_ref()?.id;
        peer.relocation.take_if(|relocation| relocation.session == live)
    }
}
