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
    /// Merges everything that the server `from` knows.
    pub(super) fn on_full_state(&mut self, from: usize, state: FullState) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        // The state may have come over TCP, which does not prove that datagrams pass. So it must
        // not make this node count its sender, or a new generation of its sender, as up. In these
        // cases the state is dropped, and the sender is pinged. The next differing hash starts
        // another exchange.
        if !members.view.is_up(from) || state.generation > members.view.get(from).generation {
            return members.ping(cx, from, PingPurpose::Probe);
        }
        // A sender is ignored if its generation is over, or if it may be unable to receive.
        if !self.accept_sender(from, state.generation) {
            return;
        }
        reached!("state: full state was exchanged over TCP");

        // The same message also answers a request for the facts of one server. Such an answer has
        // neither members nor flags.
        let is_whole = !state.members.is_empty();
        // Within a batch, the placement of items is computed once instead of for each member.
        self.items.start_member_batch();
        for known in state.members {
            self.on_member_snapshot(from, known);
        }
        self.items.finish_member_batch(&mut self.base);

        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        for (id, facts) in state.facts {
            // The lookup uses only the short id, so the generation is a placeholder.
            let Some(server) = cx.server_of(MemberId { id, generation: 0 }) else { continue };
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

        gossip.on_flags(cx, members, from, state.marks);
        if is_whole && !gossip.sync.knows_flags {
            // This node has all flags for the first time since its start. Takeovers may have waited
            // for them, so every item is looked at again.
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
        // This node cannot check the ballots of voters that it has never known, as after it has
        // joined. `accepts_unverifiable_verdict` decides whether it believes such a verdict.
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

        // Verdicts and flaps concern this node too, but it needs no report that it is up.
        if server == self.base.cx.config.me {
            return;
        }

        let generation = record.about.generation;
        match record.up_ms {
            Some(up_ms) => self.on_reported_up(from, server, generation, Duration::from_millis(up_ms.into())),
            // The sender does not count the member as up, so only the generation is noted.
            None => self.base.members.view.heard_of(server, generation),
        }
    }

    /// Merges the report of server `from` that a generation of a member has been up for a time.
    fn on_reported_up(&mut self, from: usize, server: usize, generation: u64, uptime: Duration) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        if !members.view.is_up(server) {
            // This node has only the word of `from` that the member is up. An earlier contact must
            // not count as having heard the member itself.
            members.clear_last_heard(server, cx.now);
        }
        self.note_alive(server, generation);

        let LowerLayers { cx, members, .. } = &mut self.base;
        let since = cx.now - uptime;
        // All nodes have to agree since when a server is up, because it gets items only some time
        // after that. A third server's report is always merged. A server's report about itself may
        // be too early, because the others may have heard it only later. So that report is merged
        // only if the uptime began before this node first saw a quorum, when this node could not
        // observe it.
        if server != from || since < members.first_quorum_at.unwrap_or(cx.now) {
            members.merge_up_since(cx, server, generation, since);
            self.items.apply_pending_changes(&mut self.base);
        }
    }
}
