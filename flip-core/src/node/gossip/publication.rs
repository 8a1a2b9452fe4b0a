//! Sends this node's facts. The item layer calls `publish_own_facts` after a change, and `fetching`
//! is the receiving side. Each version has a sequence number, `seq`, and a *delta* has only the
//! changes since the previous version.
//!
//! ```text
//!  publisher                          receiver
//!     │ Delta {seq}  ───────────────▶    │  applies it, if it has `seq - 1`
//!     │ Facts {seq}, repeated ──────▶    │  with the list if that is short, and the cluster small
//!     │ ◀─────────────── FactsWanted     │  after a gap, with backoff, until it has the facts
//!     │ Facts, or State by stream ──▶    │  the whole list of this one server
//! ```
//!
//! A server below feature version 5 gets no deltas. For a long list it exchanges the whole state.

use std::time::Duration;

use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::rules::facts::{MemberFacts, OwnFactsUpdate};
use crate::wire::items::ItemMessage;
use crate::wire::long::LongMessage;
use crate::wire::message::{FactsMessage, FullState, Message};

/// The pauses before the repetitions of new facts. The index is the number of repetitions that
/// remain afterwards, so the pause of 30 ms comes first.
const REPEAT_DELAYS: [Duration; 2] = [Duration::from_millis(120), Duration::from_millis(30)];

impl Gossip {
    /// Publishes which items this node holds, which it is unfit for, and which its host has outside
    /// of flip.
    pub(crate) fn publish_own_facts(&mut self, cx: &mut Ctx, members: &Membership, update: OwnFactsUpdate) {
        // There are no deltas if more than the states of items has changed. The whole facts are
        // sent then.
        let has_new_fitness = update.unfit != self.facts.of(cx.config.me).unfit;
        let deltas = self.facts.apply_own(cx.config.me, update, cx.now);
        if has_new_fitness {
            self.decode_fitness(cx.config.me, &cx.config, &cx.item_index);
        }
        cx.facts_seq = self.facts.of(cx.config.me).seq;
        self.revision += 1;
        self.sync.facts_changed_at = cx.now;

        let deltas: Vec<_> = deltas.into_iter().map(ItemMessage::Delta).collect();
        let whole = Message::Facts(self.own_facts_for_datagram(cx));
        for server in members.up_others(cx) {
            if deltas.is_empty() {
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
    /// that had this server's short id, or those of an earlier run: a node that has nothing to say
    /// publishes nothing at its start.
    pub(crate) fn refute_facts(&mut self, cx: &mut Ctx, members: &Membership, rumour: &FactsMessage) {
        let is_newer = self.facts.is_newer(cx.config.me, rumour.generation, rumour.seq);
        if !is_newer || rumour.generation > cx.generation {
            return;
        }

        // No delta is sent, because the others would apply it to the wrong facts.
        let own = self.facts.of(cx.config.me);
        let seq = rumour.seq.max(own.seq).saturating_add(1);
        let facts = MemberFacts { generation: cx.generation, seq, ..own.clone() };
        cx.facts_seq = seq;
        self.facts.put(cx.config.me, facts);
        self.repeat_facts(cx, members);
    }

    /// Repeats this node's facts to all servers that are up.
    pub(crate) fn repeat_facts(&mut self, cx: &mut Ctx, members: &Membership) {
        let facts = self.own_facts_for_datagram(cx);
        // Without the list of items (`held`), the message only tells a receiver whether it is
        // behind.
        let version = Message::Facts(FactsMessage { held: None, ..facts });
        let whole = Message::Facts(facts);

        for server in members.up_others(cx) {
            cx.send(server, if cx.is_large_cluster() { &version } else { &whole });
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
            cx.send(to, &Message::Facts(self.own_facts_for_datagram(cx)));
        }
    }

    /// Answers a request for this node's facts.
    pub(crate) fn on_facts_wanted(&mut self, cx: &mut Ctx, from: usize) {
        let me = cx.config.me;
        let fits = self.own_facts_for_datagram(cx).held.is_some();
        if fits {
            return self.send_facts(cx, from);
        }

        // The list is too long for a datagram. It goes by stream, in a `FullState` that has nothing
        // but these facts, and does not ask for the receiver's state (`answer`).
        let by_stream = true;
        let state = FullState {
            answer: false,
            generation: cx.generation,
            members: Vec::new(),
            facts: vec![(cx.short_of(me).0, self.facts.to_wire(me, cx.now, by_stream))],
            marks: Vec::new(),
        };
        let expects_response = state.answer;
        cx.send_long_request(from, LongMessage::State(state), expects_response);
    }

    /// Returns this node's facts, without the list of items if that is too long for a datagram.
    fn own_facts_for_datagram(&self, cx: &Ctx) -> FactsMessage {
        let by_stream = false;
        self.facts.to_wire(cx.config.me, cx.now, by_stream)
    }
}
