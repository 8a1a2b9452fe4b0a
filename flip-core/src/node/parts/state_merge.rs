//! Merges the *full state* of another server: everything that it knows of the members, of their
//! *facts* (which items each holds), and of the *flags* (drained servers and unreleased items,
//! `marks` on the wire). Two servers exchange their states when their periodic hashes differ.
//!
//! A *generation* is one incarnation of a server. A *verdict* is the vote of a quorum that a
//! generation is down, and *flaps* are the recent verdicts on a server. On the wire, a server is
//! named by a 16-bit short id. Entries whose id may mean another server in the sender's config are
//! skipped.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::loss::PingPurpose;
use crate::wire::message::{FullState, MemberId, MemberSnapshot};

impl NodeParts {
    /// Merges everything that another server knows.
    pub(super) fn on_full_state(&mut self, from: usize, state: FullState) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        // The state may have come over TCP, which does not prove that datagrams pass. So it does
        // not bring its sender up: it is dropped, and the sender is pinged.
        if !members.view.is_up(from) || state.generation > members.view.get(from).generation {
            return members.ping(cx, from, PingPurpose::Probe);
        }
        if !self.accept_sender(from, state.generation) {
            return;
        }
        reached!("state: full state was exchanged over TCP");

        // An answer with one server's facts has neither members nor flags.
        let is_whole = !state.members.is_empty();
        self.items.start_member_batch();
        for known in state.members {
            self.on_member_snapshot(from, known);
        }
        self.items.finish_member_batch(&mut self.base);

        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        for (id, facts) in state.facts {
            let Some(server) = cx.server_of(MemberId { id, generation: 0 }) else { continue };
            if members.may_mix_up_facts(cx, from, id) {
                continue;
            }
            if server == cx.config.me {
                gossip.refute_facts(cx, members, &facts);
            } else {
                gossip.merge_facts(cx, server, &facts);
            }
        }

        gossip.on_flags(cx, members, from, state.marks);
        if is_whole && !gossip.sync.knows_flags {
            // Takeovers may have waited for the flags.
            gossip.sync.knows_flags = true;
            cx.changes.step_all_items = true;
        }
    }

    /// Merges what another server knows of one member.
    fn on_member_snapshot(&mut self, from: usize, record: MemberSnapshot) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(server) = cx.server_of(record.about) else { return };
        if members.is_ambiguous(cx, from, record.about.id) {
            return;
        }

        members.merge_flaps(cx, server, &record.flaps);
        if let Some(verdict) = record.verdict
            && (members.is_valid_verdict(cx, &verdict)
                || members.accepts_unverifiable_verdict(cx, from, server, &verdict))
            && verdict.about.id == record.about.id
        {
            members.accept_verdict(cx, server, verdict);
        }

        if record.left > 0 {
            members.accept_leave(cx, server, record.left);
        }
        self.items.apply_pending_changes(&mut self.base);

        if server == self.base.cx.config.me {
            return;
        }

        let generation = record.about.generation;
        match record.up_ms {
            Some(up_ms) => self.on_reported_up(from, server, generation, Duration::from_millis(up_ms.into())),
            None => self.base.members.view.heard_of(server, generation),
        }
    }

    /// Merges the report of server `from` that a generation of a member has been up for a time.
    fn on_reported_up(&mut self, from: usize, server: usize, generation: u64, uptime: Duration) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        if !members.view.is_up(server) {
            members.clear_last_heard(server, cx.now);
        }
        self.note_alive(server, generation);

        let LowerLayers { cx, members, .. } = &mut self.base;
        let since = cx.now - uptime;
        // A server's claim about its own uptime counts only for the time before this node could see
        // it: others may have heard it later than that.
        if server != from || since < members.first_quorum_at.unwrap_or(cx.now) {
            members.merge_up_since(cx, server, generation, since);
            self.items.apply_pending_changes(&mut self.base);
        }
    }
}
