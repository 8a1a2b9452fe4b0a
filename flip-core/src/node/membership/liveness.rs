//! Evidence that other servers are alive, and the changes that follow from a new generation (SWIM's
//! incarnation).

use rand::RngExt;

use crate::base::coverage::reached;
use crate::base::event::{CaseCause, Event};
use crate::base::id::Peer;
use crate::base::limits;
use crate::base::time::Time;
use crate::interface::StateWrite;
use crate::node::channel::admission::OpenedPacket;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::sessions::SessionStatus;
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::rules::view::{AliveOutcome, Liveness};
use crate::wire::message::{MemberSnapshot, Message, UserMessage, decode_all};

impl Membership {
    /// Decrypts a stream frame. Returns its sender and its message if the session is live.
    pub(crate) fn open_frame(&mut self, cx: &mut Ctx, data: &[u8]) -> Option<(usize, Message)> {
        let packet = cx.admit(None, data, limits::MAX_FRAME_LEN).ok()?;
        self.read_frame(cx, &packet)
    }

    /// Decodes a decrypted frame, or challenges its sender if the session is not live.
    pub(crate) fn read_frame(&mut self, cx: &mut Ctx, packet: &OpenedPacket) -> Option<(usize, Message)> {
        let (header, status, body) = (&packet.header, packet.status, &packet.body[..]);
        if status != SessionStatus::Live {
            if cx.challenge_sender(None, header, status, None, false) {
                self.ping(cx, header.server, PingPurpose::Probe);
            }
            return None;
        }
        let message = decode_all(body).ok()?.pop()?;
        cx.counters.received.add(message.kind(), body.len());
        Some((header.server, message))
    }

    /// Sends a message from a system of this node to other servers (`Input::Say`).
    pub(crate) fn relay(&mut self, cx: &mut Ctx, to: Option<usize>, topic: u8, data: Vec<u8>) {
        if data.len() > limits::MAX_USER_MESSAGE_LEN {
            return;
        }
        let mut receivers = self.up_others(cx);
        if let Some(to) = to {
            receivers.retain(|server| *server == to);
        }
        let message = Message::Aside(UserMessage { topic, data });
        for server in receivers {
            cx.send(server, &message);
        }
    }

    /// Returns whether a server may be able to send, but not to receive. It was declared down
    /// because it did not answer, and has answered nothing since. If it counted as up, it would be
    /// declared down and learn that by stream, again and again.
    pub(crate) fn may_be_send_only(&self, cx: &Ctx, server: usize, generation: u64) -> bool {
        let record = self.view.get(server);
        record.life == Liveness::Down
            && generation > record.generation
            && cx.channel.sessions.proven_since(server).is_none_or(|since| since <= record.since)
    }

    /// Tells a server that sends as `generation` that a later generation is known, so that it
    /// chooses a higher one; otherwise it would be ignored. Its session is live, so the later
    /// generation belonged to a duplicate daemon, or the server lost its disk while its clock was
    /// behind. If the known generation has left, the next number is sent, so that a process with
    /// the same number also moves on.
    pub(crate) fn send_later_generation(&mut self, cx: &mut Ctx, server: usize, generation: u64) {
        let mut about = self.member_id(cx, server);
        let has_left = self.view.get(server).left == about.generation;
        // The number comes from the network, and nothing follows the largest one.
        let Some(later) = about.generation.checked_add(u64::from(has_left)) else { return };
        about.generation = later;
        if about.generation > generation {
            cx.send(server, &Message::Hint(about));
        }
    }

    /// Opens a case about a server that another member suspects. Only voters do so, and only if
    /// they have not heard the server recently: a suspicion keeps spreading for a while after it
    /// was refuted.
    pub(crate) fn on_suspected(&mut self, cx: &mut Ctx, server: usize, generation: u64) {
        let recent = cx.config.timing.window();
        if cx.is_voter()
            && generation >= self.view.get(server).generation
            && self.last_heard(server).is_none_or(|heard| cx.now.since(heard) > recent)
        {
            self.open_case(cx, server, CaseCause::Suspicion);
        }
    }

    /// Returns true if a server is down or has left.
    pub(crate) fn is_gone(&self, server: usize) -> bool {
        matches!(self.view.get(server).life, Liveness::Down | Liveness::Left)
    }

    /// Records that a generation of a server is alive. If that generation is already down or has
    /// left, the server is informed.
    pub(crate) fn record_alive(&mut self, cx: &mut Ctx, server: usize, generation: u64) -> AliveOutcome {
        let outcome = self.view.alive(server, generation, cx.now);
        match outcome {
            AliveOutcome::Known => {}
            AliveOutcome::NewlyUp => self.swim.declare_up(self.peer(cx, server), cx.now),
            AliveOutcome::Over => {
                reached!("view: message from a generation that has ended");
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

    /// Reports that a server is up, and forgets what was known of its former generation.
    pub(crate) fn note_up(&mut self, cx: &mut Ctx, server: usize) {
        self.drop_case(cx, server);
        self.forget_config(server);
        self.records.get_mut(server).forget_feature_version();
        self.reset_transports(cx, server);
        self.on_contact_restored(cx, server);
        let generation = self.view.get(server).generation;
        cx.history.record_digest_comparison(cx.hash_of(server), false, cx.now);
        cx.event(Event::MemberUp { server, generation });
    }

    /// Sends a server the verdicts on it that count for its flap damping.
    pub(crate) fn send_flaps(&mut self, cx: &mut Ctx, server: usize) {
        let flaps = self.flaps_of(server, cx.now);
        if !flaps.is_empty() {
            cx.send(server, &Message::Flaps(flaps));
        }
    }

    /// Starts the next generation of this node, after a quorum declared the generation
    /// `declared_down` down.
    pub(crate) fn start_generation(&mut self, cx: &mut Ctx, declared_down: u64) {
        let old = cx.generation;
        // If the disk was lost, there may have been later generations that others still remember.
        // This one needs a number of its own.
        let step = if declared_down > old { cx.rng.random_range(1..=MAX_GENERATION_JUMP) } else { 1 };
        cx.generation = declared_down.saturating_add(step);
        debug_assert!(cx.generation >= old, "a generation must never go back");
        let me = cx.config.me;
        self.view.alive(me, cx.generation, cx.now);
        cx.emit(StateWrite::Generation(cx.generation));
        cx.event(Event::DeclaredDown { old, new: cx.generation });
        self.swim.change_identity(self.peer(cx, me), cx.now);
        // A quorum has not heard this node for a window, so it may have been stopped for that long,
        // whatever its clocks show. Ballots from before may have been withdrawn. A voter that still
        // suspects a server repeats it.
        self.ballots.clear();
        // The others forget the feature version of the former generation, so it is exchanged again.
        for record in self.records.values_mut() {
            record.forget_feature_version();
        }
    }

    /// Pings all others, and restarts the discovery of those that are not up.
    pub(crate) fn ping_all(&mut self, cx: &mut Ctx) {
        for server in cx.others() {
            self.ping(cx, server, PingPurpose::Probe);
        }
        self.schedule_discovery(cx);
    }

    /// Handles gossip that a member is up. Returns the server if that is new.
    pub(crate) fn on_gossiped_up(&mut self, cx: &Ctx, peer: Peer) -> Option<usize> {
        let Some(server) = cx.config.server_index(peer.id) else {
            self.swim.ignore(peer, cx.now);
            return None;
        };
        if server == cx.config.me || self.view.alive(server, peer.generation, cx.now) != AliveOutcome::NewlyUp
        {
            return None;
        }
        reached!("swim: a member was discovered through gossip");
        self.clear_last_heard(server, cx.now);
        Some(server)
    }

    /// Returns everything that this node knows of a server, except for its items.
    pub(crate) fn member_record(&self, cx: &Ctx, server: usize, now: Time) -> MemberSnapshot {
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

/// Largest random step to a new generation after the loss of a disk. Generations are start times in
/// milliseconds, so the step is unlikely to hit one that was used before.
const MAX_GENERATION_JUMP: u64 = 1 << 20;
