//! New generations (SWIM's incarnation numbers): this node starts one when it was declared down,
//! and makes a server start one whose generation is outdated.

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
}
