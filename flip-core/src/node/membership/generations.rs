//! Starts new generations. A *generation* is SWIM's incarnation number. Once a generation of a
//! server was declared down or has left, the others ignore it for good. So:
//!
//! - If this node learns that it was declared down, it goes on under a higher generation.
//! - If another server sends under an outdated generation, this node tells it to do the same.

use rand::RngExt;

use crate::base::event::Event;
use crate::interface::StateWrite;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::message::Message;

/// Largest random step to a new generation after the loss of a disk. Generations are start times in
/// milliseconds, so the step is unlikely to hit one that was used before.
const MAX_GENERATION_JUMP: u64 = 1 << 20;

impl Membership {
    /// Starts the next generation of this node, after a quorum declared the generation
    /// `declared_down` down.
    pub(crate) fn start_generation(&mut self, cx: &mut Ctx, declared_down: u64) {
        let old = cx.generation;
        // `declared_down > old` means that the others remember generations that this server has
        // forgotten, as after the loss of its disk. They may remember still later ones, so a random
        // step avoids using a number twice.
        let step = if declared_down > old { cx.rng.random_range(1..=MAX_GENERATION_JUMP) } else { 1 };
        cx.generation = declared_down.saturating_add(step);
        debug_assert!(cx.generation >= old, "a generation must never go back");

        let me = cx.config.me;
        self.view.alive(me, cx.generation, cx.now);
        // Behind a cut, the others may hear of this generation much later.
        self.returned_at = self.has_quorum.then_some(cx.now);
        self.seen_up_since = None;
        cx.emit(StateWrite::Generation(cx.generation));
        cx.event(Event::DeclaredDown { old, new: cx.generation });
        self.swim.change_identity(self.peer(cx, me), cx.now);

        // A quorum has not heard this node for a while, so this process may have been stopped for
        // that long, whatever its clocks show. The ballots that it has collected may have been
        // withdrawn meanwhile. Dropping them loses nothing, because a voter that still suspects a
        // server repeats its ballot.
        self.ballots.clear();

        // The others forget the feature version of the former generation, so it is exchanged again.
        for record in self.records.values_mut() {
            record.forget_feature_version();
        }
    }

    /// Tells a server that sends as `generation` that a later generation of it is known. The server
    /// then chooses a higher number, without which it would stay ignored.
    ///
    /// The caller knows that the server's message is no replay, because the server has answered a
    /// challenge. So the later generation belonged to a duplicate daemon, or the server lost its
    /// disk while its clock was behind.
    ///
    /// If the known generation has left the cluster, this node sends that number plus one, so that
    /// a process with exactly the known number moves on too.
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
}
