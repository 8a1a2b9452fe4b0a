//! Hands the messages of other servers to the parts that they are for. `receive.rs` has already
//! authenticated each message, and `server` is the position of its sender in the config.
//! [`Message`] describes each kind.
//!
//! The parts are `members` (failure detection), `gossip` (state that all servers share), `leases`,
//! `voters` (the agreement on which servers vote), and `replica` (this node's copy of the catalog).
//! `cx` has the channel to the other servers.
//!
//! Some messages keep older names: `Hint` is a suspicion of a server, `Marks` are the flags of
//! drained servers and unreleased items, `Told` and `Heard` carry what scripts publish, and `Kept`
//! acknowledges catalog entries.

use crate::base::id::ItemId;
use crate::node::channel::fragmentation::ReassembledMessage;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::lease::ClaimEpoch;
use crate::wire::items::ItemMessage;
use crate::wire::long::LongMessage;
use crate::wire::message::{Ballot, Message};

impl NodeParts {
    /// Hands a message to the part that it is for.
    pub(super) fn on_message(&mut self, server: usize, message: Message) {
        let Self { base, replica, voters, .. } = self;
        if matches!(message, Message::Claim(_) | Message::Renew(_))
            && let Some(voters) = voters.as_ref()
        {
            // These two name no voter set, so they count only among nodes without a catalog. The
            // sender is told of this node's set instead.
            return voters.exchange_status(base, replica, server);
        }
        // Catalogs of different clusters must not mix, and a node with a fixed config has none.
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
            Message::Ballot(ballot) => self.on_ballot(server, ballot),
            Message::Hint(about) => members.on_hint(cx, about),
            Message::Verdict(verdict) => members.on_verdict(cx, server, verdict),
            Message::VerdictAck(about) => members.on_verdict_ack(cx, server, about),
            Message::Leave(leave) => {
                cx.send(server, &Message::LeaveAck(leave));
                members.accept_leave(cx, server, leave.generation);
                self.replica.on_leave(&mut self.base, server);
            }
            Message::LeaveAck(leave) => members.on_leave_ack(cx, server, leave),
            // Flaps are the recent verdicts that this node was down, as the sender remembers them.
            Message::Flaps(flaps) => {
                members.merge_flaps(cx, cx.config.me, &flaps);
                // The sender has noticed this node's return. No member comes up in this node's own
                // view, because it could declare none down while it was cut off.
                gossip.on_contact(cx, members, server);
            }

            // `accept_sender` refuses the facts if their generation is over, or if the sender may
            // be able to send but not to receive.
            Message::Facts(facts) => {
                if self.accept_sender(server, facts.generation) {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    gossip.on_facts(cx, members, server, &facts);
                }
            }
            Message::FactsWanted => gossip.on_facts_wanted(cx, server),
            Message::Digest(digest) => {
                // While the catalogs differ, a change of the config may still be on its way, so a
                // different config is not yet reported as a problem.
                let is_replicating = replica.catalog_differs(cx, server);
                gossip.on_digest(cx, members, server, digest, is_replicating);
            }
            Message::Marks(flags) => gossip.on_flags(cx, members, server, flags),
            Message::Told(facts) => gossip.on_script_facts(cx, members, facts),
            Message::Heard(versions) => gossip.on_script_versions(cx, members, server, &versions),
            Message::Keys(keys) => gossip.on_keys(cx, members, server, keys),
            Message::Ring(ring) => gossip.on_ring(cx, members, server, ring),

            Message::Claim(claim) => leases.on_claim(cx, members, server, &claim),
            Message::Grant(grant) => leases.on_grant(cx, server, &grant),
            Message::Renew(renew) => leases.on_renew(cx, members, server, &renew),
            Message::Renewed(renewed) => leases.on_renewed(cx, members, server, renewed),
            Message::Release(release) => leases.on_release(cx, server, &release),

            Message::Catalog(digest) => {
                // If this node has recovered its catalog from another server, that copy may be
                // outdated. This call fetches the sender's catalog if the digest suggests so.
                replica.verify_merge(cx, server, digest);
                replica.on_catalog_digest(base, server, digest);
            }
            Message::Entries(entries) => replica.on_entries(base, server, entries),
            Message::Kept(ack) => replica.on_entries_ack(base, server, ack),

            Message::Aside(user_message) => cx.on_user_message(server, user_message),
            Message::Piece(fragment) => match cx.on_fragment(server, fragment) {
                Some(ReassembledMessage::Request(conn, message)) => self.on_request(conn, server, message),
                Some(ReassembledMessage::Response(message)) => self.on_response(server, message),
                None => {}
            },
            Message::MorePieces(request) => cx.on_fragment_request(server, request),
            Message::Level(version) => {
                members.on_feature_version(cx, server, version);
                self.schedule_voter_agreement();
            }
            // The sender reports on which network paths it receives from this node.
            Message::Ways(report) => cx.channel.paths.on_report(cx.addr_of(server), report, cx.now),
            // These are too long for a datagram, and arrive through `on_request` and `on_response`.
            Message::State(_) | Message::Exchange(_) => {}
            // These were handled when the datagram was opened.
            Message::Hello(_) | Message::Duplicate(_) => {}
        }
    }

    /// Handles a voter's ballot: its vote that a server is down, or that the server answers.
    fn on_ballot(&mut self, server: usize, ballot: Ballot) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        members.on_ballot(cx, server, ballot);

        // The ballot may show that its sender hears the subject of the vote, which this node may
        // not hear. In such a partial partition, the subject's reports of its items arrive only
        // through the sender. A digest makes the sender pass them on.
        let subject = cx.server_of(ballot.about);
        if subject.is_some_and(|subject| members.voters_that_hear(cx, subject, cx.now).contains(&server)) {
            gossip.send_digest(cx, members, server);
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
            ItemMessage::ProbeQuestion(id) => {
                self.items.copies.on_question(&mut self.base, server, ItemId(id))
            }
            ItemMessage::ProbeAnswer(answer) => self.items.on_probe_answer(&mut self.base, server, answer),
            ItemMessage::ReleaseAll { session, counter } => {
                self.base.leases.on_release_all(&mut self.base.cx, server, ClaimEpoch { session, counter });
            }
        }
    }

    /// Handles a long message that may want an answer: the sender's whole gossip state (`State`),
    /// or a page of a catalog or a request for one (`Exchange`). The answer goes back by `conn`. That
    /// to an `Inquiry` may take a while, so it is a message of its own.
    pub(super) fn on_request(&mut self, conn: u64, server: usize, message: LongMessage) {
        match message {
            LongMessage::State(state) => {
                let wants_answer = state.answer;
                self.on_full_state(server, state);
                if wants_answer {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    let own_state = LongMessage::State(gossip.full_state(cx, members, cx.now));
                    cx.send_long_response(conn, server, own_state);
                }
            }
            LongMessage::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                self.replica.on_exchange_request(&mut self.base, conn, server, exchange);
            }
            LongMessage::Exchange(_) => {}
            LongMessage::Inquiry(message) => {
                self.replica.on_inquiry(&mut self.base, &self.items, server, message);
            }
        }
    }

    /// Handles the answer to a long message.
    pub(super) fn on_response(&mut self, server: usize, message: LongMessage) {
        match message {
            LongMessage::State(state) => {
                self.base.gossip.sync.on_state_response(server);
                self.on_full_state(server, state);
            }
            LongMessage::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                let is_due = self.replica.on_exchange_reply(&mut self.base, server, exchange);
                if is_due {
                    self.adopt_due_config();
                }
            }
            LongMessage::Exchange(_) | LongMessage::Inquiry(_) => {}
        }
    }

    /// Sends digests of everything that servers exchange. The digest of the catalog comes first: if
    /// it differs, the others will differ too.
    pub(super) fn send_digest(&mut self, to: usize) {
        // The status goes first, so that a member of another founding does not act on the digest.
        self.send_voter_status(to);

        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if let Some(digest) = self.replica.digest_message() {
            cx.send(to, &digest);
        }
        gossip.send_digest(cx, members, to);
    }
}
