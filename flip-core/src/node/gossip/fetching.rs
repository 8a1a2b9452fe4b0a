//! Receives the facts of other servers, and fetches those that were lost. `node::parts::dispatch`
//! calls it.
//!
//! Each version of the facts has a sequence number, and a *delta* has only the changes since the
//! previous version. Three things show a loss: a gap before a delta, a version that comes without
//! its list of items, and the sequence number in a ping or a pong. This node then sends
//! `FactsWanted`, with backoff, until the facts are there.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::wire::items::FactsDelta;
use crate::wire::message::{FactsMessage, Message, Ping};

/// The shortest pause between two requests for a server's facts, if a ping shows that they are
/// missing.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The bounds of the backoff for all other requests.
const MIN_REQUEST_BACKOFF: Duration = Duration::from_millis(100);

const MAX_REQUEST_BACKOFF: Duration = Duration::from_secs(2);

impl Gossip {
    /// Handles a server's own facts. If they are new and lack their list, fetches that.
    pub(crate) fn on_facts(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        server: usize,
        facts: &FactsMessage,
    ) {
        if facts.held.is_some() {
            self.merge_facts(cx, server, facts);
        } else if self.note_facts_version(server, facts.generation, facts.seq, cx.now) {
            self.fetch_facts(cx, members, server);
        }
    }

    /// Handles a delta of a server's own facts. After a gap, fetches them whole.
    pub(crate) fn on_delta(&mut self, cx: &mut Ctx, members: &Membership, server: usize, delta: &FactsDelta) {
        let is_merged = self.merge_delta(cx, server, delta);
        if !is_merged && self.note_facts_version(server, delta.generation, delta.seq, cx.now) {
            self.fetch_facts(cx, members, server);
        }
    }

    /// Compares the sequence number of a server's newest facts, from a ping or a pong, with the
    /// facts that are here. Requests them if they were lost.
    pub(crate) fn compare_facts(&mut self, cx: &mut Ctx, members: &Membership, server: usize, ping: Ping) {
        let is_missing = self.note_facts_version(server, ping.generation, ping.facts, cx.now);
        if !is_missing || self.earliest_request(server, MIN_REQUEST_INTERVAL) > cx.now {
            return;
        }
        self.request_facts(cx, server);

        // If the facts stay missing, this path may drop datagrams of their length. The exchange of
        // the whole state can use TCP instead.
        let fallback_delay = limits::STREAM_FALLBACK_DELAY + members.expected_round_trip(cx, server);
        if self.facts_missing_for(server, cx.now).is_some_and(|span| span >= fallback_delay) {
            self.request_state(cx, members, server);
        }
    }

    /// Asks again for all facts that are still missing.
    pub(crate) fn fetch_missing_facts(&mut self, cx: &mut Ctx, members: &Membership) {
        let servers: Vec<_> =
            self.missing.0.keys().copied().filter(|server| members.view.is_up(*server)).collect();
        for server in servers {
            self.fetch_facts(cx, members, server);
        }
    }

    /// Asks for a server's facts now or after a backoff, and again until they are there.
    fn fetch_facts(&mut self, cx: &mut Ctx, members: &Membership, server: usize) {
        // The backoff is half of the time for which the facts have been missing, within the bounds.
        let missing_for = self.facts_missing_for(server, cx.now).unwrap_or_default();
        let backoff = (missing_for / 2)
            .max(MIN_REQUEST_BACKOFF + members.expected_round_trip(cx, server))
            .min(MAX_REQUEST_BACKOFF);

        if self.earliest_request(server, backoff) <= cx.now {
            self.request_facts(cx, server);
        }
        cx.timers.set_earlier(NodeTimer::MissingFacts, cx.now + backoff);
    }

    /// Returns the earliest time for the next request for a server's facts.
    fn earliest_request(&self, server: usize, pause: Duration) -> Time {
        self.sync.facts_requested_at.get(&server).map_or(Time::ZERO, |last| *last + pause)
    }

    fn request_facts(&mut self, cx: &mut Ctx, server: usize) {
        reached!("gossip: a member's item list was requested again");
        self.sync.facts_requested_at.insert(server, cx.now);
        cx.send(server, &Message::FactsWanted);
    }
}
