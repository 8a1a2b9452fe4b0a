//! Catches up on news that this node has missed, by merging the *full state* of another server.
//! Servers periodically compare hashes of their knowledge of the cluster, and exchange their full
//! states if the hashes differ.
//!
//! A full state has three parts, which `on_full_state` merges in this order: which servers are up,
//! which items each server holds, and the cluster-wide flags.
//!
//! Much of it refers to a generation, which keeps old news from being applied to the new
//! incarnation.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::loss::PingPurpose;
use crate::wire::message::{FullState, MemberId, MemberSnapshot};

impl NodeParts {
    /// Merges everything that the server `from` knows.
    pub(super) fn on_full_state(&mut self, from: usize, state: FullState) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        // *Flaps* are the recent verdicts on a server: the more it has, the longer it waits for
        // items after it returns. No hash covers them, so they count even if the rest is dropped.
        for known in &state.members {
            if let Some(server) = cx.server_of(known.about)
                && !members.is_ambiguous(cx, from, known.about.id)
            {
                members.merge_flaps(cx, server, &known.flaps);
            }
        }

        // A server counts as up only if datagrams pass, and this state may have come over TCP. So
        // if the sender, or this generation of it, is not known to be up yet, the state is dropped
        // and the sender is pinged instead. The hashes will still differ, which starts another
        // exchange.
        if !members.view.is_up(from) || state.generation > members.view.get(from).generation {
            return members.ping(cx, from, PingPurpose::Probe);
        }
        // The sender is up, but the state may be a late message from one of its earlier
        // generations. `accept_sender` rejects such a message.
        if !self.accept_sender(from, state.generation) {
            return;
        }
        reached!("state: full state was exchanged over TCP");

        // The same message type also answers a request for the items of a single server. Such an
        // answer has neither members nor flags.
        let is_whole = !state.members.is_empty();
        // Within a batch, the placement of items is computed once instead of for each member.
        self.items.assignment.start_member_batch();
        for known in state.members {
            self.on_member_snapshot(from, known);
        }
        self.items.finish_member_batch(&mut self.base);

        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        // `from` passes on the facts that it has received.
        for (id, facts) in state.facts {
            // The lookup uses only the short id, so the generation is a placeholder.
            let Some(server) = cx.server_of(MemberId { id, generation: 0 }) else { continue };
            // Short ids can collide, and are reassigned when servers come or go. So if the sender
            // runs another config, it may mean another server by `id`. Facts are skipped if the id
            // was recently reassigned, or if it belongs to a third server and collides. The test is
            // strict because a mix-up would go unnoticed, and each server can still send its own
            // facts.
            if members.may_mix_up_facts(cx, from, id) {
                continue;
            }
            if server == cx.config.me {
                // If these facts about this node are newer than any that it has published, they are
                // false, and it publishes its real facts under a higher number.
                gossip.refute_facts(cx, members, &facts);
            } else {
                gossip.merge_facts(cx, server, &facts);
            }
        }

        // The flags are called `marks` on the wire.
        gossip.on_flags(cx, members, from, state.marks);
        if is_whole && !gossip.sync.knows_flags {
            // This node has all flags for the first time since its start. It may have put off
            // taking items from other servers, in case it was drained while it was away. So every
            // item is looked at again.
            gossip.sync.knows_flags = true;
            cx.changes.step_all_items = true;
        }
    }

    /// Merges what another server knows of one member.
    fn on_member_snapshot(&mut self, from: usize, record: MemberSnapshot) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(server) = cx.server_of(record.about) else { return };
        // This is the milder form of `may_mix_up_facts`: it skips only a short id that was recently
        // reassigned. A server that is declared down by mistake only has to begin a new generation.
        if members.is_ambiguous(cx, from, record.about.id) {
            return;
        }

        // A verdict carries its votes as proof. A node that has just joined cannot check the votes
        // of earlier voters that it has never known, so `accepts_unverifiable_verdict` decides
        // whether it believes such a verdict anyway.
        if let Some(verdict) = record.verdict
            && (members.is_valid_verdict(cx, &verdict)
                || members.accepts_unverifiable_verdict(cx, from, server, &verdict))
            && verdict.about.id == record.about.id
        {
            members.accept_verdict(cx, server, verdict);
        }

        // `left` is the newest generation that has announced its leave; zero if none has.
        if record.left > 0 {
            members.accept_leave(cx, server, record.left);
        }
        self.items.apply_pending_changes(&mut self.base);

        let generation = record.about.generation;
        match record.up_ms {
            Some(up_ms) => self.on_reported_up(from, server, generation, Duration::from_millis(up_ms.into())),
            None if server == self.base.cx.config.me => {}
            // The sender does not count the member as up, so only the generation is noted.
            None => self.base.members.view.heard_of(server, generation),
        }
    }

    /// Merges the report of server `from` that a generation of a member has been up for a time.
    fn on_reported_up(&mut self, from: usize, server: usize, generation: u64, uptime: Duration) {
        // This node needs no report that it is up, but learns since when the others think so.
        if server != self.base.cx.config.me {
            self.note_alive(server, generation);
        }

        let LowerLayers { cx, members, .. } = &mut self.base;
        let since = cx.now - uptime;
        // A server may have to be up for a while before it gets items, so all nodes should agree on
        // when it came up. `merge_up_since` keeps the earlier of `since` and the time that this
        // node has recorded.
        //
        // - If `from` reports on another server, it has observed that time, so it is merged.
        // - If `from` reports on itself, it only estimates when the others first heard it, and may
        //   be too early. So this node prefers its own observation, unless it was not yet in touch
        //   with the cluster at that time: `since` is before it first saw a quorum.
        if server != from || since < members.first_quorum_at.unwrap_or(cx.now) {
            members.merge_up_since(cx, server, generation, since);
            self.items.apply_pending_changes(&mut self.base);
        }
    }
}
