//! Sends this node's *facts*, its report of which items it holds, and fetches those of other
//! servers that were lost. The item layer calls `publish_own_facts` after a change. Each version
//! has a sequence number, `seq`, and a *delta* has only the changes since the previous version.
//!
//! ```text
//!  publisher                          receiver
//!     │ Delta {seq}  ───────────────▶    │  applies it, if it has `seq - 1`
//!     │ Facts {seq}, repeated ──────▶    │  with the list if that is short, and the cluster small
//!     │ ◀─────────────── FactsWanted     │  after a gap, with backoff, until they are there
//!     │ Facts, or State by stream ──▶    │  the whole list of this one server
//! ```
//!
//! A server below feature version 5 gets no deltas. For a long list it exchanges the whole state.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::rules::facts::MemberFacts;
use crate::wire::items::{FactsDelta, ItemMessage};
use crate::wire::message::{FactsMessage, FullState, Message, Ping};

/// The pauses before the repetitions of new facts. The index is the number of repetitions that
/// remain afterwards, so the pause of 30 ms comes first.
const REPEAT_DELAYS: [Duration; 2] = [Duration::from_millis(120), Duration::from_millis(30)];
/// The shortest pause between two requests for a server's facts, if a ping shows that they are
/// missing.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// The bounds of the backoff for all other requests.
const MIN_REQUEST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_REQUEST_BACKOFF: Duration = Duration::from_secs(2);

impl Gossip {
    /// Publishes which items this node holds, which it is unfit for, and which its host has outside
    /// of flip.
    pub(crate) fn publish_own_facts(&mut self, cx: &mut Ctx, members: &Membership, items: MemberFacts) {
        let me = cx.config.me;
        let mut facts =
            MemberFacts { generation: cx.generation, departing: members.leaving.is_some(), ..items };
        // There are no deltas if more than the states of items has changed. The whole facts are
        // sent then.
        let deltas = self.facts.deltas(me, &facts, cx.now);
        facts.seq = deltas.last().map_or(self.facts.of(me).seq + 1, |last| last.seq);

        cx.facts_seq = facts.seq;
        self.facts.put(me, facts);
        self.revision += 1;

        let deltas: Vec<_> = deltas.into_iter().map(ItemMessage::Delta).collect();
        let whole = Message::Facts(self.facts.to_wire(me, cx.now, false));
        for server in members.up_others(cx) {
            if deltas.is_empty() || !members.reads_item_messages(server) {
                cx.send(server, &whole);
                continue;
            }
            for delta in &deltas {
                cx.send_item_message(server, delta);
            }
        }

        // In a large cluster, one repetition is enough: its sequence number shows a receiver every
        // loss before it.
        self.sync.facts_retransmits_left = if cx.is_large_cluster() { 1 } else { REPEAT_DELAYS.len() };
        self.schedule_repetition(cx, members);
    }

    /// Refutes facts about this node that it has never published, as SWIM refutes a suspicion: it
    /// publishes its real facts under a higher number. The false facts can be those of a server
    /// that had this server's short id (its 16-bit name on the wire).
    pub(crate) fn refute_facts(&mut self, cx: &mut Ctx, members: &Membership, rumour: &FactsMessage) {
        let own = self.facts.of(cx.config.me);
        if rumour.generation != cx.generation || rumour.seq <= own.seq {
            return;
        }

        // No delta is sent, because the others would apply it to the wrong facts.
        let seq = rumour.seq.saturating_add(1);
        let facts = MemberFacts { generation: cx.generation, seq, ..own.clone() };
        cx.facts_seq = seq;
        self.facts.put(cx.config.me, facts);
        self.repeat_facts(cx, members);
    }

    /// Repeats this node's facts to all servers that are up.
    pub(crate) fn repeat_facts(&mut self, cx: &mut Ctx, members: &Membership) {
        let facts = self.facts.to_wire(cx.config.me, cx.now, false);
        let version = Message::Facts(FactsMessage { held: None, ..facts });
        let whole = Message::Facts(facts);

        for server in members.up_others(cx) {
            let is_version_enough = cx.is_large_cluster() && members.reads_item_messages(server);
            cx.send(server, if is_version_enough { &version } else { &whole });
        }
        self.schedule_repetition(cx, members);
    }

    fn schedule_repetition(&mut self, cx: &mut Ctx, members: &Membership) {
        let Some(left) = self.sync.facts_retransmits_left.checked_sub(1) else { return };
        self.sync.facts_retransmits_left = left;

        // The pause lets the next publication come first, which replaces the repetition.
        let pause = REPEAT_DELAYS[left].max(members.broadcast_interval(cx) * 3 / 2);
        cx.timers.set(NodeTimer::Facts, cx.now + pause);
    }

    /// Sends this node's facts to one server, if it has published any. If the list of items does
    /// not fit into a datagram, only the version is sent, and the receiver fetches the list.
    pub(crate) fn send_facts(&mut self, cx: &mut Ctx, to: usize) {
        if self.facts.of(cx.config.me).seq > 0 {
            cx.send(to, &Message::Facts(self.facts.to_wire(cx.config.me, cx.now, false)));
        }
    }

    /// Answers a request for this node's facts.
    pub(crate) fn on_facts_wanted(&mut self, cx: &mut Ctx, members: &Membership, from: usize) {
        let me = cx.config.me;
        let fits = self.facts.to_wire(me, cx.now, false).held.is_some();
        if fits || !members.reads_item_messages(from) {
            return self.send_facts(cx, from);
        }

        let state = FullState {
            answer: false,
            generation: cx.generation,
            members: Vec::new(),
            facts: vec![(cx.short_of(me).0, self.facts.to_wire(me, cx.now, true))],
            marks: Vec::new(),
        };
        cx.send_long_request(from, &Message::State(state), false);
    }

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
        if !is_missing || self.next_request(server, MIN_REQUEST_INTERVAL) > cx.now {
            return;
        }
        self.request_facts(cx, server);

        // If the facts stay missing, this path may drop datagrams of their length. The exchange of
        // the whole state can use TCP instead.
        let patience = limits::STREAM_FALLBACK_DELAY * members.overload_factor(cx);
        if self.facts_missing_for(server, cx.now).is_some_and(|span| span >= patience) {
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
        let missing_for = self.facts_missing_for(server, cx.now).unwrap_or_default();
        let backoff =
            (missing_for / 2).max(MIN_REQUEST_BACKOFF * members.overload_factor(cx)).min(MAX_REQUEST_BACKOFF);

        if !members.reads_item_messages(server) {
            self.request_state(cx, members, server);
        } else if self.next_request(server, backoff) <= cx.now {
            self.request_facts(cx, server);
        }
        cx.timers.set_earlier(NodeTimer::MissingFacts, cx.now + backoff);
    }

    /// Returns the earliest time for the next request for a server's facts.
    fn next_request(&self, server: usize, pause: Duration) -> Time {
        self.sync.facts_requested_at.get(&server).map_or(Time::ZERO, |last| *last + pause)
    }

    fn request_facts(&mut self, cx: &mut Ctx, server: usize) {
        reached!("gossip: a member's item list was requested again");
        self.sync.facts_requested_at.insert(server, cx.now);
        cx.send(server, &Message::FactsWanted);
    }
}
