//! Handles the evidence that other servers are alive: their pings and pongs, their other messages,
//! and the gossip of the SWIM layer. When a server comes up, `on_member_up` tells all parts of the
//! node.
//!
//! `server` is a position in the config. All evidence names a generation. Once a generation was
//! declared down or has left, its messages do not count.

use crate::base::codec;
use crate::base::coverage::reached;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::rules::loss::PingPurpose;
use crate::rules::swim::SwimOutput;
use crate::rules::view::AliveOutcome;
use crate::wire::message::{Message, Ping};

impl NodeParts {
    /// Answers a ping, even if its sender is not accepted as alive. The digests in the ping, of the
    /// sender's config and of facts, count only if the sender is accepted.
    pub(super) fn on_ping(&mut self, server: usize, ping: Ping) {
        let is_accepted = self.accept_sender(server, ping.generation);
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if is_accepted {
            // This comes first, so that the pong uses the same digest format as the ping.
            members.note_config(cx, server, ping.config);
        }

        cx.send(server, &Message::Pong(members.build_ping(cx, server, ping.nonce)));
        cx.channel.outbox.record_ping(server);

        if is_accepted {
            members.on_ping_received(cx, server);
            gossip.compare_facts(cx, members, server, ping);
        }
    }

    /// Handles the answer to a ping. A pong shows that its sender can receive, so the extra check
    /// of `accept_sender` is not needed.
    pub(super) fn on_pong(&mut self, server: usize, pong: Ping) {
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

    /// Records that a generation of a member has sent a message. Returns false if the message must
    /// be ignored: that generation is over, or it may be able to send but not to receive.
    pub(super) fn accept_sender(&mut self, server: usize, generation: u64) -> bool {
        let LowerLayers { cx, members, .. } = &mut self.base;
        // A server that was declared down must answer a ping before its new generation counts. If
        // it can only send, it would otherwise come up and be declared down again and again.
        if members.may_be_send_only(cx, server, generation) {
            reached!("view: the sender must answer a ping before it is marked up");
            members.ping(cx, server, PingPurpose::Probe);
            return false;
        }
        self.note_alive(server, generation)
    }

    /// Records that a generation of a member is alive, by its own answer or another server's
    /// report. Returns false if it is over.
    pub(super) fn note_alive(&mut self, server: usize, generation: u64) -> bool {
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
        members.reset_for_new_generation(cx, server);
        // If the member itself had sent the evidence, it would have been heard in this very input.
        let is_known_by_gossip = members.last_heard(server) != Some(cx.now);

        // A voter is identified by its disk as well as its name. The member may have restarted on
        // another disk, so the status that it last reported cannot be trusted.
        if is_known_by_gossip && let Some(voters) = &mut self.voters {
            voters.forget_status(&cx.config.servers[server].id);
        }

        gossip.on_contact(cx, members, server);
        // A server's *feature version* says which messages its release understands. Pings carry the
        // request for it, but in a large cluster most servers never ping each other.
        if is_known_by_gossip && !members.is_full_mesh(cx) {
            members.request_feature_version(cx, server);
        }

        gossip.send_facts(cx, server);
        gossip.send_script_facts(cx, server, cx.config.me);
        if let Some(digest) = self.replica.digest_message() {
            cx.send(server, &digest);
        }
        // *Flaps* are the recent verdicts that declared the member down. It computes from them how
        // long it must stay without items.
        members.send_flaps(cx, server);
        gossip.share_flaps_of_others(cx, members, server);
        self.send_voter_status(server);
        self.items.member_joined(&mut self.base);
    }

    /// Passes a datagram to the SWIM layer. It is dropped if it is malformed, if it names another
    /// sender than the authenticated `server`, or if the sender has yet to answer a ping (see
    /// `accept_sender`).
    pub(super) fn on_swim_message(&mut self, server: usize, data: &[u8]) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(source) = codec::swim_source(data) else { return };
        if source.id != cx.config.servers[server].short
            || members.may_be_send_only(cx, server, source.generation)
        {
            return;
        }

        if codec::is_swim_ack(data)
            && let Some(sent) = members.swim.take_open_probe(source)
        {
            members.on_answer(cx, server, sent);
        }
        members.swim.handle_data(data, cx.now);
        self.process_swim_outputs();
    }

    /// Handles everything that the SWIM layer has to send and to report.
    pub(super) fn process_swim_outputs(&mut self) {
        loop {
            let outputs = self.base.members.swim.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                self.on_swim_output(output);
            }
        }
    }

    /// Handles one output of the SWIM layer.
    fn on_swim_output(&mut self, output: SwimOutput) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        match output {
            SwimOutput::Send(peer, data) => {
                if let Some(to) = cx.config.server_index(peer.id).filter(|to| *to != cx.config.me) {
                    cx.send(to, &Message::Swim(data));
                    // A digest that is due travels with this datagram.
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
}
