//! Finds out whether the servers that this node has never seen since its start are down. Routine
//! probes go only to servers that are up, so nothing else would suspect them.
//!
//! `wait_for_unseen` sets a timer, which gives those servers the time to start. Then
//! `open_never_seen_cases` opens a [case](super::cases) about each. After its window, the voters
//! may declare the server down in a verdict.

use crate::base::event::CaseCause;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::greetings::mass_join_delay;
use crate::rules::view::Liveness;

/// Number of cases about servers that were never seen that are opened at once. The others wait
/// until these have had a window.
const MAX_NEVER_SEEN_CASES: usize = 64;

impl Membership {
    /// Gives servers that were never seen some time before cases about them are opened.
    pub(crate) fn wait_for_unseen(&mut self, cx: &mut Ctx) {
        let extra = mass_join_delay(cx, cx.config.servers.len());
        cx.timers.set(NodeTimer::NeverSeen, cx.now + cx.startup_grace() + extra);
    }

    /// Opens cases about servers that were never seen since this node started. The timer
    /// `NodeTimer::NeverSeen` calls it once those servers have had the time to start.
    pub(crate) fn open_never_seen_cases(&mut self, cx: &mut Ctx) {
        // Items that this server may take without a quorum have waited for the others to start.
        // That wait is over now.
        cx.changes.step_all_items = true;

        let mut unseen: Vec<_> =
            cx.others().filter(|server| self.needs_never_seen_case(cx, *server)).collect();

        // A case is silent once a whole window has passed without an answer. From then on, it no
        // longer counts against the limit.
        let probing = self.cases.values().filter(|case| !case.is_silent()).count();
        let room = MAX_NEVER_SEEN_CASES.saturating_sub(probing);
        // A server whose address is still unknown may have been skipped, and needs a case later.
        let needs_another_round = unseen.len() > room || !cx.knows_all_addresses();
        unseen.truncate(room);

        for server in unseen {
            self.open_case(cx, server, CaseCause::NeverSeen);
        }
        if needs_another_round {
            cx.timers.set(NodeTimer::NeverSeen, cx.now + cx.config.timing.window());
        }
        if let Some(end) = self.handshakes_end(cx.now) {
            cx.timers.set_earlier(NodeTimer::NeverSeen, end);
        }
    }

    /// Records a datagram of a session that has yet to prove itself. Behind a slow link, the first
    /// handshakes begin late, and those of a second daemon take two rounds of greetings.
    pub(crate) fn note_handshake(&mut self, cx: &Ctx) {
        let grace = cx.startup_grace();
        if cx.now < self.handshakes_until.unwrap_or(cx.started + grace) {
            // Replayed datagrams must not prolong the wait without end.
            self.handshakes_until = Some((cx.now + grace).min(cx.started + 3 * grace));
        }
    }

    /// Returns until when the first handshakes of this node may still bring it a quorum, or the
    /// news that it is a second daemon.
    pub(crate) fn handshakes_end(&self, now: Time) -> Option<Time> {
        self.handshakes_until.filter(|end| now < *end && !self.ever_had_quorum)
    }

    /// Returns whether a server was never seen, has no case yet, and is for this node to examine.
    fn needs_never_seen_case(&self, cx: &Ctx, server: usize) -> bool {
        if self.view.get(server).life != Liveness::Unknown || self.cases.contains_key(&server) {
            return false;
        }
        // Alone, this node cannot judge a server whose address it does not know.
        if !self.has_quorum && cx.addr_of(server).ip().is_unspecified() {
            return false;
        }
        // In a large cluster, a node without a vote examines only the voters.
        cx.is_voter() || !cx.is_large_cluster() || cx.config.voters.contains(&server)
    }
}
