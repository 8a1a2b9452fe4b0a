//! Verdicts: when a node believes them, and how they spread until every voter has acknowledged
//! them.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::SliceRandom;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::{Peer, ShortId};
use crate::base::limits;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::membership::Membership;
use crate::node::membership::records::SpreadingVerdict;
use crate::wire::message::{About, Message, Verdict};

impl Membership {
    /// Sends the newest verdict on `server` to another server, if there is one.
    pub(crate) fn send_verdict(&mut self, cx: &mut Ctx, to: usize, server: usize) {
        if let Some(verdict) = self.view.get(server).verdict.clone() {
            cx.send(to, &Message::Verdict(Verdict { ack: false, ..*verdict }));
        }
    }

    /// Takes in a verdict from another server.
    pub(crate) fn on_verdict(&mut self, cx: &mut Ctx, from: usize, verdict: Verdict) {
        if !self.knows_electorate(cx, verdict.electorate) {
            let own = cx.server_of(verdict.about) == Some(cx.config.me);
            if own && verdict.ballots.len() + 1 >= cx.config.quorum {
                // This node was declared down because it was stopped, and the voters have changed
                // meanwhile. If it believes the verdict, it only needs a new generation. If it does
                // not, nobody listens to it.
                self.accept_verdict(cx, cx.config.me, verdict);
            } else if self.has_same_electorate(cx, from) != Some(true) {
                // If the sender has the same voters, there is no config skew: this node started
                // after a change of the voters and does not know the earlier ones.
                self.note_difference(cx, from);
            }
            return;
        }
        if !self.is_valid(cx, &verdict) {
            return;
        }
        reached!("verdict: received from another");
        if verdict.ack {
            cx.send(from, &Message::VerdictAck(verdict.about));
        }
        self.accept_verdict(cx, cx.server_of(verdict.about).unwrap_or(cx.config.me), verdict);
    }

    /// Applies a valid verdict of this node or of others. It is applied once, passed on, and never
    /// undone for its generation.
    pub(crate) fn accept_verdict(&mut self, cx: &mut Ctx, server: usize, verdict: Verdict) {
        let generation = verdict.about.generation;
        if server == cx.config.me {
            // A later generation was that of a second daemon with this id, or was forgotten with a
            // lost disk.
            if generation >= cx.generation {
                reached!("verdict: at the node it is about");
                self.note_flap(server, generation, cx.now);
                cx.news.declared_down = Some(generation);
            }
            return;
        }
        if !self.view.verdict(server, verdict.clone(), cx.now) {
            return;
        }
        self.note_flap(server, generation, cx.now);
        self.swim.declare_down(Peer { id: ShortId(verdict.about.id), generation }, cx.now);
        self.drop_case(cx, server);
        self.pings.gone(server);
        // That TCP passed while it lived does not mean that only UDP is blocked now.
        self.forget_path(cx, server);
        let voters = verdict.ballots.iter().filter_map(|ballot| cx.server_of(*ballot)).collect();
        cx.news.died.push(server);
        cx.event(Event::MemberDown { server, generation, voters });
        self.spread_verdict(cx, server);
        self.settle_after_verdict(cx);
    }

    /// Plans the placement after a verdict: at once, or later if other cases are about to become
    /// verdicts too.
    pub(crate) fn settle_after_verdict(&mut self, cx: &mut Ctx) {
        if self.others_near_verdict(cx, cx.now) {
            reached!("settle: placement waited for another case");
            cx.news.settle = Some(cx.now + self.settle_time(cx));
        } else {
            cx.news.place = true;
        }
    }

    /// Lets the placement continue after a case has ended, unless another one is near a verdict.
    pub(crate) fn settle_after_case(&mut self, cx: &mut Ctx) {
        cx.news.settled = !self.others_near_verdict(cx, cx.now);
    }

    /// Sends the newest verdict on `server` to every voter, and as a rumour to a few other servers.
    pub(crate) fn spread_verdict(&mut self, cx: &mut Ctx, server: usize) {
        let voters: BTreeSet<_> = self
            .up_others(cx)
            .into_iter()
            .filter(|other| cx.config.voters.binary_search(other).is_ok())
            .collect();
        let mut rest: Vec<_> =
            self.up_others(cx).into_iter().filter(|other| !voters.contains(other)).collect();
        rest.shuffle(&mut cx.rng);
        rest.truncate(limits::RUMOUR_FANOUT);
        for other in rest {
            self.send_verdict(cx, other, server);
        }
        if cx.is_voter() && !voters.is_empty() {
            self.records.at(server).spreading = Some(SpreadingVerdict { waiting: voters, tries: 0 });
            self.repeat_verdict(cx, server);
        }
    }

    /// Sends a verdict again to the voters that have not acknowledged it, at most `limits::REPEATS`
    /// times.
    pub(crate) fn repeat_verdict(&mut self, cx: &mut Ctx, server: usize) {
        let Some(verdict) = self.view.get(server).verdict.clone() else { return };
        let up: BTreeSet<_> = self.up_others(cx).into_iter().collect();
        let Some(SpreadingVerdict { mut waiting, tries }) = self.records.at(server).spreading.take() else {
            return;
        };
        waiting.retain(|voter| up.contains(voter));
        let tries = tries + 1;
        if waiting.is_empty() || tries > limits::REPEATS {
            return;
        }
        let pause = (cx.config.timing.window() / 2).min(Duration::from_millis(100)) * tries;
        for voter in &waiting {
            cx.send(*voter, &Message::Verdict(Verdict { ack: true, ..(*verdict).clone() }));
        }
        self.records.at(server).spreading = Some(SpreadingVerdict { waiting, tries });
        cx.timers.set(Timer::Verdict(server), cx.now + pause);
    }

    /// Notes that a voter has acknowledged a verdict.
    pub(crate) fn on_verdict_ack(&mut self, cx: &mut Ctx, from: usize, about: About) {
        if let Some(server) = cx.server_of(about)
            && about.generation == self.view.get(server).generation
            && let Some(verdict) = &mut self.records.at(server).spreading
        {
            verdict.waiting.remove(&from);
            if verdict.waiting.is_empty() {
                reached!("verdict: acknowledged by all");
                self.records.at(server).spreading = None;
                cx.timers.cancel(Timer::Verdict(server));
            }
        }
    }
}
