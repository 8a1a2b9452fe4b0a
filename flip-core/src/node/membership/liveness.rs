//! Records in the view that other servers are alive, and resets what is known of a server when it
//! comes up.
//!
//! `node::parts::dispatch` calls this with the evidence: a server's own message, or the gossip of
//! the SWIM layer. The evidence always names a generation. A generation that was declared down or
//! has left never counts as alive again.

use crate::base::coverage::reached;
use crate::base::event::{CaseCause, Event};
use crate::base::id::Peer;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::rules::view::{AliveOutcome, Liveness};
use crate::wire::message::{MemberSnapshot, Message};

impl Membership {
    /// Records that a generation of a server is alive. If that generation has ended (`Over`), or a
    /// later one is known (`Old`), the server is told so. It then chooses a higher generation,
    /// without which it would stay ignored.
    pub(crate) fn record_alive(&mut self, cx: &mut Ctx, server: usize, generation: u64) -> AliveOutcome {
        let outcome = self.view.alive(server, generation, cx.now);
        match outcome {
            AliveOutcome::Known => {}
            AliveOutcome::NewlyUp => self.swim.declare_up(self.peer(cx, server), cx.now),
            AliveOutcome::Over => {
                reached!("view: message from a generation that has ended");
                // The server gets the verdict on itself, so that it starts a new generation.
                self.send_verdict(cx, server, server);
                self.send_later_generation(cx, server, generation);
            }
            AliveOutcome::Old => {
                reached!("view: message from an outdated generation");
                self.send_later_generation(cx, server, generation);
            }
        }
        outcome
    }

    /// Handles gossip that a member is up. Returns the server if that is new.
    pub(crate) fn on_gossiped_up(&mut self, cx: &Ctx, peer: Peer) -> Option<usize> {
        let Some(server) = cx.config.server_index(peer.id) else {
            // The config has no such server, so the local SWIM layer marks it as down.
            self.swim.ignore(peer, cx.now);
            return None;
        };
        if server == cx.config.me {
            return None;
        }
        let outcome = self.view.alive(server, peer.generation, cx.now);
        if outcome != AliveOutcome::NewlyUp {
            return None;
        }

        reached!("swim: a member was discovered through gossip");
        Some(server)
    }

    /// Reports that a server is up, and forgets what was known of its former generation.
    pub(crate) fn reset_for_new_generation(&mut self, cx: &mut Ctx, server: usize) {
        // This node may have only the word of another server for it. A voter counts towards a quorum
        // once this node has heard it, and earlier contacts were with a former generation.
        self.records.get_mut(server).last_heard.take_if(|at| *at < cx.now);
        self.drop_case(cx, server);
        self.forget_config(server);
        self.records.get_mut(server).forget_feature_version();
        self.reset_transports(cx, server);
        self.on_contact_restored(cx, server);

        let generation = self.view.get(server).generation;
        // `false` means "does not differ": it clears any record that the former generation's digest
        // differed from this node's.
        cx.history.record_digest_comparison(cx.hash_of(server), false, cx.now);
        cx.event(Event::MemberUp { server, generation });
    }

    /// Returns whether a server may be able to send datagrams, but not to receive them. That is so
    /// if it was declared down and now sends under a new generation, but has answered no challenge
    /// since the verdict.
    ///
    /// The caller then waits for a pong before it counts the server as up. Otherwise this cycle
    /// would repeat forever: the server counts as up, misses its pings, is declared down, learns
    /// that by TCP, and starts a new generation.
    pub(crate) fn may_be_send_only(&self, cx: &Ctx, server: usize, generation: u64) -> bool {
        let record = self.view.get(server);
        record.life == Liveness::Down
            && generation > record.generation
            && cx.channel.sessions.proven_since(server).is_none_or(|since| since <= record.since)
    }

    /// Opens a case about a server that another member suspects. Only voters do so, and only if
    /// they have not heard the server recently: a suspicion keeps spreading for a while after it
    /// was refuted.
    pub(crate) fn on_suspected(&mut self, cx: &mut Ctx, server: usize, generation: u64) {
        let recent = cx.config.timing.window();
        if cx.is_voter()
            && generation >= self.view.get(server).generation
            && self.last_heard(server).is_none_or(|heard| cx.now.since(heard) > recent)
            && !self.is_renewing(cx, server)
        {
            self.open_case(cx, server, CaseCause::Suspicion);
        }
    }

    /// Sends a server the recent verdicts that declared it down, from which it computes how long it
    /// must stay without items (flap damping).
    pub(crate) fn send_flaps(&mut self, cx: &mut Ctx, server: usize) {
        let flaps = self.flaps_of(server, cx.now);
        if !flaps.is_empty() {
            cx.send(server, &Message::Flaps(flaps));
        }
    }

    /// Pings all others, and restarts the discovery of those that are not up.
    pub(crate) fn ping_all(&mut self, cx: &mut Ctx) {
        for server in cx.others() {
            self.ping(cx, server, PingPurpose::Probe);
        }
        self.schedule_discovery(cx);
    }

    /// Returns everything that this node knows of a server, except for its items.
    pub(crate) fn member_snapshot(&self, cx: &Ctx, server: usize, now: Time) -> MemberSnapshot {
        let record = self.view.get(server);
        let since = if server == cx.config.me { self.own_up_since(cx, now) } else { record.since };
        let age = u32::try_from(now.since(since).as_millis()).unwrap_or(u32::MAX);

        MemberSnapshot {
            about: self.member_id(cx, server),
            up_ms: self.view.is_up(server).then_some(age),
            verdict: record.verdict.as_deref().cloned(),
            left: record.left,
            flaps: self.flaps_of(server, now),
        }
    }
}
