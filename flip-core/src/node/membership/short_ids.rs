//! Keeps messages from being attributed to the wrong server while short ids change.
//!
//! On the wire, a server is named by its *short id*, 16 bits of a hash of its id. If two servers
//! have the same hash, the later one in the config uses another number until the earlier one is
//! removed:
//!
//! ```text
//!  config with a and b:   a = 1234, b = 9f00   (b's hash is 1234 too)
//!  after a is removed:              b = 1234
//! ```
//!
//! Each node switches to the new config at its own moment. Meanwhile the encryption still tells who
//! has sent a message, but "1234" inside the message may mean either server. The receiver drops
//! such messages unless it knows that the sender runs the same config. If a verdict hits the wrong
//! server anyway, that server only has to begin a new generation.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::id::{Peer, ShortId};
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::swim::Swim;
use crate::wire::message::{MemberId, Message};

/// Time after a change of short ids by which the servers that are up have the same config.
const AMBIGUITY_TTL: Duration = Duration::from_secs(10);

/// The short ids that stood for other servers in a recent config.
#[derive(Debug, Default)]
pub(super) struct ReassignedShortIds {
    ids: BTreeSet<ShortId>,
    until: Time,
}

impl Membership {
    /// Follows a change of short ids. The SWIM layer (the failure detector) knows servers by their
    /// short ids, so it starts anew. [`Self::join_new_servers`] then tells it its members.
    pub(crate) fn renumber(&mut self, cx: &mut Ctx, to: &IndexMap) {
        self.view.renumber(to);
        self.former_voter_sets.renumber(to);

        if self.reassigned.until <= cx.now {
            self.reassigned.ids.clear();
        }
        self.reassigned.ids.extend(to.changed_short_ids());
        self.reassigned.until = cx.now + AMBIGUITY_TTL;

        let rng = StdRng::from_seed(cx.rng.random());
        let me = Peer { id: cx.config.my().short, generation: cx.generation };
        self.swim = Swim::new(me, &cx.config.timing, self.is_full_mesh(cx), rng);
    }

    /// Returns whether a short id may stand for another server in the config of `sender`.
    pub(crate) fn is_ambiguous(&self, cx: &Ctx, sender: usize, short: u16) -> bool {
        let is_reassigned = cx.now < self.reassigned.until && self.reassigned.ids.contains(&ShortId(short));
        is_reassigned && !self.has_same_config(sender)
    }

    /// Like [`Self::is_ambiguous`], but stricter, for facts that `sender` passes on. If the facts
    /// of two servers with equal generations were mixed up, nobody would notice. To drop them costs
    /// little, because each server can send its own facts.
    pub(crate) fn may_mix_up_facts(&self, cx: &Ctx, sender: usize, short: u16) -> bool {
        let servers = &cx.config.servers;
        let subject = servers.with_short(ShortId(short)).filter(|subject| *subject != sender);
        let has_collision = subject.is_some_and(|subject| servers.has_collision(subject));

        self.is_ambiguous(cx, sender, short) || (has_collision && !self.has_same_config(sender))
    }

    /// Returns whether `about` means this node, by a short id that this node has only in the other
    /// config of `sender`. This node cannot wait for the configs to agree: once it was declared
    /// down, it gets no config before it has accepted that verdict.
    pub(super) fn names_me_by_other_short_id(&self, cx: &Ctx, sender: usize, about: MemberId) -> bool {
        // A verdict that has hit this node by mistake has the generation of another server, which
        // may be higher.
        let is_about_other = |server: usize| self.view.get(server).generation == about.generation;
        let is_mistaken =
            about.generation > cx.generation && !cx.server_of(about).is_some_and(is_about_other);

        (about.generation == cx.generation || is_mistaken)
            && !self.has_same_config(sender)
            && cx
                .config
                .servers
                .with_alternative_short_id(ShortId(about.id))
                .any(|server| server == cx.config.me)
    }

    fn has_same_config(&self, server: usize) -> bool {
        self.is_config_known(server) && !self.has_other_config(server)
    }

    /// Returns whether a message may be about another server than it seems. Dropping it is safe:
    /// such messages are repeated, or the periodic comparison of state (by digests) repairs the
    /// loss.
    pub(crate) fn has_ambiguous_subject(&self, cx: &Ctx, sender: usize, message: &Message) -> bool {
        let about = match message {
            Message::Ballot(ballot) => ballot.about,
            Message::Hint(about) => *about,
            Message::Verdict(verdict) => verdict.about,
            Message::Told(facts) => return self.may_mix_up_facts(cx, sender, facts.about.id),
            _ => return false,
        };
        self.is_ambiguous(cx, sender, about.id)
    }
}
