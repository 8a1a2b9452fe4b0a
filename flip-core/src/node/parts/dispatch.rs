//! Hands the messages of other servers to the parts that they are for, and tells all parts of a
//! member that has come up.
//!
//! `receive.rs` has already authenticated each message. `server` is the position of its sender in
//! the config. A *generation* is one run of a server's daemon, and messages from a generation that
//! is over do not count. *Facts* are what a server publishes about its items, and *flags* mark
//! drained servers and unclean items. A *ballot* is one voter's finding that a server is silent,
//! and a *verdict* is a quorum of ballots. A *digest* is a hash by which two servers find what one
//! of them has missed.
//!
//! Some messages keep older names: `Hint` is a suspicion, `Marks` are flags, `Told` and `Heard`
//! carry the facts of scripts and their versions, and `Kept` acknowledges catalog entries.

use std::time::Duration;

use crate::base::codec;
use crate::base::coverage::reached;
use crate::node::channel::fragmentation::ReassembledMessage;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::loss::PingPurpose;
use crate::rules::swim::SwimOutput;
use crate::rules::view::AliveOutcome;
use crate::wire::items::ItemMessage;
use crate::wire::message::{FullState, MemberId, MemberSnapshot, Message, Ping};

impl NodeParts {
    /// Hands a message to the part that it is for.
    pub(super) fn on_message(&mut self, server: usize, message: Message) {
        let Self { base, replica, voters, .. } = self;
        if matches!(message, Message::Claim(_) | Message::Renew(_))
            && let Some(voters) = voters.as_ref().filter(|voters| !voters.is_legacy())
        {
            // These two are the older lease messages, which name no voter set. This node has agreed
            // on a set, so the sender is behind, and is told of that set instead (rule V5).
            return voters.send_status(base, replica, server, true);
        }
        if matches!(message, Message::Catalog(_) | Message::Entries(_))
            && !replica.shares_catalog_with(base, server)
        {
            return;
        }

        let LowerLayers { cx, members, gossip, leases } = base;
        // Messages name servers by short ids, which may collide. A dropped message is repeated, or
        // made up for by digests.
        if members.has_ambiguous_subject(cx, server, &message) {
            return;
        }

        match message {
            Message::Swim(data) => self.on_swim_message(server, &data),
            Message::Ping(ping) => self.on_ping(server, ping),
            Message::Pong(pong) => self.on_pong(server, pong),
            Message::Ballot(ballot) => {
                members.on_ballot(cx, server, ballot);
                // The sender hears a server that this node may not hear. In such a partial
                // partition, that server's facts arrive only through the sender, and the digest
                // makes it pass them on.
                let subject = cx.server_of(ballot.about);
                if subject.is_some_and(|subject| members.heard_by(cx, subject, cx.now).contains(&server)) {
                    gossip.send_digest(cx, members, server);
                }
            }
            Message::Hint(about) => members.on_suspicion(cx, about),
            Message::Verdict(verdict) => members.on_verdict(cx, server, verdict),
            Message::VerdictAck(about) => members.on_verdict_ack(cx, server, about),
            Message::Leave(leave) => {
                cx.send(server, &Message::LeaveAck(leave));
                members.accept_leave(cx, server, leave.generation);
                self.replica.on_leave(&mut self.base, server);
            }
            Message::LeaveAck(leave) => members.on_leave_ack(cx, server, leave),
            Message::Flaps(flaps) => members.merge_flaps(cx, cx.config.me, &flaps),

            Message::Facts(facts) => {
                if self.accept_sender(server, facts.generation) {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    gossip.on_facts(cx, members, server, &facts);
                }
            }
            Message::FactsWanted => gossip.on_facts_wanted(cx, members, server),
            Message::Digest(digest) => {
                let changing = replica.catalog_differs(cx, server);
                gossip.on_digest(cx, members, server, digest, changing);
            }
            Message::Marks(flags) => gossip.on_flags(cx, members, server, flags),
            Message::Told(facts) => gossip.on_script_facts(cx, members, facts),
            Message::Heard(versions) => gossip.on_script_versions(cx, server, &versions),
            Message::Keys(keys) => gossip.on_keys(cx, members, server, keys),
            Message::Ring(ring) => gossip.on_ring(cx, members, server, ring),

            Message::Claim(claim) => leases.on_claim(cx, members, server, &claim),
            Message::Grant(grant) => leases.on_grant(cx, server, &grant),
            Message::Renew(renew) => leases.on_renew(cx, members, server, &renew),
            Message::Renewed(renewed) => leases.on_renewed(cx, server, renewed),
            Message::Release(release) => leases.on_release(cx, server, &release),

            Message::Catalog(digest) => {
                replica.verify_recovery(cx, server, digest);
                replica.on_catalog_digest(base, server, digest);
            }
            Message::Entries(entries) => replica.on_entries(base, server, entries),
            Message::Kept(ack) => replica.on_entries_ack(base, server, ack),
            Message::Propose(propose) => replica.on_propose(base, server, propose),
            Message::Accepted(accepted) => replica.on_proposal_response(base, server, accepted),

            Message::Aside(relayed) => cx.on_relayed(server, relayed),
            Message::Piece(fragment) => match cx.on_fragment(server, fragment) {
                Some(ReassembledMessage::Request(conn, message)) => self.on_request(conn, server, message),
                Some(ReassembledMessage::Response(message)) => self.on_response(server, message),
                None => {}
            },
            Message::MorePieces(request) => cx.on_fragment_request(server, request),
            Message::Level(version) => {
                members.on_feature_version(cx, server, version);
                self.wake_voters();
            }
            Message::Ways(report) => cx.channel.paths.on_report(cx.addr_of(server), report, cx.now),
            // These are too long for a datagram, and arrive through `on_request` and `on_response`.
            Message::State(_) | Message::Exchange(_) => {}
            // These were handled when the datagram was opened.
            Message::Hello(_) | Message::Duplicate(_) => {}
        }
    }

    fn on_swim_message(&mut self, server: usize, data: &[u8]) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(source) = codec::swim_source(data) else { return };
        if source.id != cx.config.servers[server].short
            || members.may_be_send_only(cx, server, source.generation)
        {
            return;
        }

        members.swim.handle_data(data, cx.now);
        self.drain_swim();
    }

    fn on_ping(&mut self, server: usize, ping: Ping) {
        let is_accepted = self.accept_sender(server, ping.generation);
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if is_accepted {
            // This comes first, so that the pong uses the same digest format as the ping.
            members.note_config(cx, server, ping.config);
        }

        cx.send(server, &Message::Pong(members.build_ping(cx, server, ping.nonce)));
        cx.channel.outbox.record_ping(server);

        if is_accepted {
            members.note_ping(cx, server);
            gossip.compare_facts(cx, members, server, ping);
        }
    }

    fn on_pong(&mut self, server: usize, pong: Ping) {
        let is_alive = self.note_alive(server, pong.generation);
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if is_alive {
            members.note_config(cx, server, pong.config);
        }
        members.on_pong(cx, server, pong);
        if is_alive {
            gossip.compare_facts(cx, members, server, pong);
        }
    }

    pub(super) fn on_item_message(&mut self, server: usize, message: ItemMessage) {
        match message {
            ItemMessage::Delta(delta) => {
                if self.accept_sender(server, delta.generation) {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    gossip.on_delta(cx, members, server, &delta);
                }
            }
            ItemMessage::HandoverRequest(ids) => self.items.on_handover_request(&self.base, server, &ids),
        }
    }

    /// Handles a long message that may want an answer.
    pub(super) fn on_request(&mut self, conn: u64, server: usize, message: Message) {
        match message {
            Message::State(state) => {
                let wants_answer = state.answer;
                self.on_full_state(server, state);
                if wants_answer {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    let own_state = gossip.full_state(cx, members, false, cx.now);
                    cx.send_long_response(conn, server, &own_state);
                }
            }
            Message::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                self.replica.on_exchange_request(&mut self.base, conn, server, exchange);
            }
            _ => {}
        }
    }

    /// Handles the answer to a long message.
    pub(super) fn on_response(&mut self, server: usize, message: Message) {
        match message {
            Message::State(state) => {
                self.base.gossip.sync.on_state_response(server);
                self.on_full_state(server, state);
            }
            Message::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                let is_due = self.replica.on_exchange_reply(&mut self.base, server, exchange);
                if is_due {
                    self.adopt_due_config();
                }
            }
            _ => {}
        }
    }

    /// Merges everything that another server knows.
    fn on_full_state(&mut self, from: usize, state: FullState) {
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
            self.on_member_record(from, known);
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
    fn on_member_record(&mut self, from: usize, record: MemberSnapshot) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(server) = cx.server_of(record.about) else { return };
        if members.is_ambiguous(cx, from, record.about.id) {
            return;
        }

        members.merge_flaps(cx, server, &record.flaps);
        if let Some(verdict) = record.verdict
            && (members.is_valid_verdict(cx, &verdict)
                || members.takes_verdict_on_trust(cx, from, server, &verdict))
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

    /// Records that a generation of a member has sent a message. Returns false if the message must
    /// be ignored: that generation is over, or it may be able to send but not to receive.
    fn accept_sender(&mut self, server: usize, generation: u64) -> bool {
        let LowerLayers { cx, members, .. } = &mut self.base;
        if members.may_be_send_only(cx, server, generation) {
            reached!("view: the sender must answer a ping before it is marked up");
            members.ping(cx, server, PingPurpose::Probe);
            return false;
        }
        self.note_alive(server, generation)
    }

    /// Records that a generation of a member is alive, by its own answer or another server's
    /// report. Returns false if it is over.
    fn note_alive(&mut self, server: usize, generation: u64) -> bool {
        match self.base.members.record_alive(&mut self.base.cx, server, generation) {
            AliveOutcome::Known => true,
            AliveOutcome::NewlyUp => {
                self.on_member_up(server);
                true
            }
            AliveOutcome::Over | AliveOutcome::Old => false,
        }
    }

    /// Handles a member that is up in a new generation. It gets what this node knows, and may get
    /// items.
    fn on_member_up(&mut self, server: usize) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        members.note_up(cx, server);
        let is_known_by_gossip = members.last_heard(server) != Some(cx.now);

        // The member may have restarted on another disk than its last status as a voter names.
        if is_known_by_gossip && let Some(voters) = &mut self.voters {
            voters.forget_status(&cx.config.servers[server].id);
        }

        if gossip.sync.take_first_contact() {
            gossip.request_state(cx, members, server);
        }
        // Versions travel with pings, but in a large cluster most servers never ping each other.
        if is_known_by_gossip && !members.is_full_mesh(cx) {
            members.request_feature_version(cx, server);
        }

        gossip.send_facts(cx, server);
        gossip.send_script_facts(cx, server, cx.config.me);
        if let Some(digest) = self.replica.digest_message() {
            cx.send(server, &digest);
        }
        members.send_flaps(cx, server);
        self.send_voter_status(server);
        self.items.member_joined(&mut self.base);
    }

    /// Handles everything that the SWIM layer has to send and to report.
    pub(super) fn drain_swim(&mut self) {
        loop {
            let outputs = self.base.members.swim.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                self.on_swim(output);
            }
        }
    }

    /// Handles one output of the SWIM layer.
    fn on_swim(&mut self, output: SwimOutput) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        match output {
            SwimOutput::Send(peer, data) => {
                if let Some(to) = cx.config.server_index(peer.id).filter(|to| *to != cx.config.me) {
                    cx.send(to, &Message::Swim(data));
                    if gossip.take_piggyback_digest(members, to) {
                        self.send_digest(to);
                    }
                }
            }
            SwimOutput::Up(peer) => {
                if let Some(server) = members.on_gossiped_up(cx, peer) {
                    self.on_member_up(server);
                }
            }
            SwimOutput::ProbeFailed(peer, sent) => {
                if let Some(server) = cx.config.server_index(peer.id) {
                    members.on_probe_failed(cx, server, sent);
                }
            }
            SwimOutput::Suspected(peer) => {
                if let Some(server) = cx.config.server_index(peer.id) {
                    members.on_suspected(cx, server, peer.generation);
                }
            }
        }
    }

    /// Sends digests of everything that servers exchange. The digest of the catalog comes first: if
    /// it differs, the others will differ too.
    pub(super) fn send_digest(&mut self, to: usize) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if let Some(digest) = self.replica.digest_message() {
            cx.send(to, &digest);
        }
        gossip.send_digest(cx, members, to);
        self.send_voter_status(to);
    }
}
