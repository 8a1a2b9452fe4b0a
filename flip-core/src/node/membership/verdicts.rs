//! Accepts and spreads *verdicts*. A verdict is the list of ballots by which a quorum of voters
//! declared one generation of a server down. It names servers by short ids, which depend on the
//! config, and has a hash of the voters that cast the ballots (`electorate`).
//!
//! 1. A verdict comes from this node's own count of ballots, or from another server.
//! 2. `on_verdict` counts the ballots of a received verdict again, against the voters that this
//!    node knows. Its exceptions cover verdicts from before a change of the voters.
//! 3. `accept_verdict` marks the server as down. If it is this server, it begins a new generation.
//! 4. `broadcast_verdict` gossips the verdict to a few non-voters. A voter also repeats it to the
//!    other voters until they have acknowledged it.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::{Peer, ShortId};
use crate::base::limits;
use crate::base::time::Time;
use crate::base::voter_set::SetId;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::records::VerdictBroadcast;
use crate::rules::view::Liveness;
use crate::wire::message::{MemberId, Message, Verdict};

/// How many receivers of a rumour are not random. With two, one lost datagram or one dead server
/// does not break the ring.
const RING_SUCCESSORS: usize = 2;

impl Membership {
    /// Sends the newest verdict on `server` to another server, if there is one.
    pub(crate) fn send_verdict(&mut self, cx: &mut Ctx, to: usize, server: usize) {
        if let Some(verdict) = self.view.get(server).verdict.clone() {
            cx.send(to, &Message::Verdict(Verdict { ack: false, ..*verdict }));
        }
    }

    /// Handles a verdict from another server.
    pub(crate) fn on_verdict(&mut self, cx: &mut Ctx, from: usize, verdict: Verdict) {
        // The sender's config may give this node another short id. This node cannot wait for the
        // configs to agree, because once it is declared down, it gets no config until it has
        // accepted the verdict.
        if self.names_me_by_other_short_id(cx, from, verdict.about) {
            return self.accept_verdict(cx, cx.config.me, verdict);
        }

        let subject = cx.server_of(verdict.about);
        let is_trusted =
            subject.is_some_and(|server| self.accepts_unverifiable_verdict(cx, from, server, &verdict));
        if !is_trusted && !self.is_valid_verdict(cx, &verdict) {
            return self.on_invalid_verdict(cx, from, verdict);
        }

        reached!("verdict: received from another");
        if verdict.ack {
            cx.send(from, &Message::VerdictAck(verdict.about));
        }
        // `subject` is known here: a verdict on an unknown server is neither trusted nor valid.
        self.accept_verdict(cx, subject.unwrap_or(cx.config.me), verdict);
    }

    /// Handles a verdict whose ballots are no quorum of any voter set that this node knows.
    fn on_invalid_verdict(&mut self, cx: &mut Ctx, from: usize, verdict: Verdict) {
        let is_about_me = cx.server_of(verdict.about) == Some(cx.config.me);
        if is_about_me && verdict.ballots.len() + 1 >= cx.config.quorum {
            // The voters or their short ids have changed since the verdict. Accepting the verdict
            // only costs a new generation; rejecting it would leave this node ignored by those that
            // have it.
            return self.accept_verdict(cx, cx.config.me, verdict);
        }

        // Unknown voters suggest that the sender runs another config. That is not so if the sender
        // has this node's voters now: the verdict is then from before a change of the voters, and
        // this node started after that change.
        if !self.knows_voter_set(cx, verdict.electorate) && self.has_same_voter_set(cx, from) != Some(true) {
            self.report_config_skew(cx, from);
        }
    }

    /// Returns whether this node believes a verdict on `server` whose ballots it cannot check,
    /// because it has never known those voters. It does so if it knows nothing about `server` yet,
    /// or if the sender has this node's voter set.
    ///
    /// A server that has just joined needs this exception. The death of a voter changes the voters
    /// at once, because a non-voter replaces it. So most verdicts that the newcomer hears of come
    /// from earlier voters, and the present voters do not vote on them again.
    pub(crate) fn accepts_unverifiable_verdict(
        &self,
        cx: &Ctx,
        from: usize,
        server: usize,
        verdict: &Verdict,
    ) -> bool {
        // Voters that the config lists do not change by a death. `on_invalid_verdict` handles an
        // unverifiable verdict on this node.
        let has_fixed_voters = !cx.voting.is_agreed();
        if has_fixed_voters || server == cx.config.me || self.knows_voter_set(cx, verdict.electorate) {
            return false;
        }
        self.view.get(server).life == Liveness::Unknown || self.has_agreed_on_same_voters(cx, from)
    }

    pub(crate) fn note_voter_set(&mut self, server: usize, set: Option<SetId>) {
        self.records.get_mut(server).voter_set = set;
    }

    /// Returns whether a member's voter set descends from another founding than this node's.
    pub(crate) fn has_other_founding(&self, cx: &Ctx, server: usize) -> bool {
        let sets = cx.voting.set().zip(self.records.get(server).voter_set);
        sets.is_some_and(|(own, theirs)| own.founding.id != theirs.founding)
    }

    /// Returns whether a member has this node's voter set. Its ballots count then, even if the hash
    /// in them differs because its config lists other servers. That happens to a voter with a full
    /// disk, which does not learn of new servers.
    pub(super) fn has_agreed_on_same_voters(&self, cx: &Ctx, server: usize) -> bool {
        cx.voting.set().is_some_and(|set| self.records.get(server).voter_set == Some(set.id()))
    }

    /// Applies a valid verdict of this node or of others. It is applied once, passed on, and never
    /// undone for its generation.
    pub(crate) fn accept_verdict(&mut self, cx: &mut Ctx, server: usize, verdict: Verdict) {
        let generation = verdict.about.generation;
        if server == cx.config.me {
            // A verdict on an earlier generation is outdated. A verdict on a later one counts: that
            // generation belonged to a second daemon with this id, or this server has forgotten it
            // with a lost disk.
            if generation >= cx.generation {
                reached!("verdict: at the node it is about");
                self.note_flap(server, generation, cx.now);
                cx.changes.declared_down = Some(generation);
            }
            return;
        }

        let is_new = self.view.verdict(server, verdict.clone(), cx.now);
        if !is_new {
            return;
        }

        // A *flap* is a recent verdict, which delays the return of items to that server. This
        // node's case about the server ends with the verdict.
        self.note_flap(server, generation, cx.now);
        self.records.get_mut(server).failed_at = self.estimate_failure_time(cx, server);
        self.swim.declare_down(Peer { id: ShortId(verdict.about.id), generation }, cx.now);
        self.drop_case(cx, server);
        self.pings.gone(server);
        // Forget that TCP worked while the server was up. Otherwise its silence would now look as
        // if only UDP were blocked.
        self.reset_transports(cx, server);

        let voters = verdict.ballots.iter().filter_map(|ballot| cx.server_of(*ballot)).collect();
        cx.changes.servers_down.push(server);
        cx.event(Event::MemberDown { server, generation, voters });
        self.broadcast_verdict(cx, server);
        self.settle_after_verdict(cx);
    }

    /// Returns when a server that was declared down has failed; none if this node has never heard
    /// it. Every duration of an outage counts from this time.
    pub(crate) fn failed_at(&self, server: usize) -> Option<Time> {
        self.records.get(server).failed_at
    }

    /// Estimates when a server has failed that is declared down now.
    fn estimate_failure_time(&self, cx: &Ctx, server: usize) -> Option<Time> {
        let heard = self.last_heard(server)?;
        let timing = &cx.config.timing;

        // This verdict has waited for the server's lease, which it had renewed about a sixth of a
        // lease before it failed.
        if self.records.get(server).no_ballot_before > heard {
            return Some((cx.now - cx.config.lease * 3 / 4).max(heard));
        }

        // The first unanswered ping was sent a `ping_timeout` ago, and on average a third of an
        // interval after the failure. All servers learn of a verdict together, so they agree on
        // this.
        let estimate = (cx.now - timing.ping_timeout - timing.probe_interval / 3).max(heard);

        // A verdict can be late, as while there is no quorum. But a server that was alive would
        // have answered the next probe.
        Some(if self.is_full_mesh(cx) { estimate.min(heard + timing.probe_interval) } else { estimate })
    }

    /// Schedules the placement of items after a verdict: at once, or after `timing.settle` if other
    /// suspected servers are about to be declared down too, so that no item is assigned to those.
    pub(crate) fn settle_after_verdict(&mut self, cx: &mut Ctx) {
        if self.others_near_verdict(cx, cx.now) {
            reached!("settle: placement waited for another case");
            cx.changes.placement_deadline = Some(cx.now + cx.config.timing.settle);
        } else {
            cx.changes.needs_placement = true;
        }
    }

    /// Gossips the newest verdict on `server` to a few non-voters. If this node is a voter, it also
    /// sends the verdict to every other voter.
    pub(crate) fn broadcast_verdict(&mut self, cx: &mut Ctx, server: usize) {
        let (voters, rest): (Vec<_>, Vec<_>) =
            self.up_others(cx).into_iter().partition(|other| cx.config.voters.binary_search(other).is_ok());

        for other in rumour_receivers(rest, cx.config.me, &mut cx.rng) {
            self.send_verdict(cx, other, server);
        }

        if cx.is_voter() && !voters.is_empty() {
            self.records.get_mut(server).verdict_broadcast =
                Some(VerdictBroadcast { unacknowledged: voters.into_iter().collect(), attempts: 0 });
            self.retransmit_verdict(cx, server);
        }
    }

    /// Sends a verdict again to the voters that have not acknowledged it, at most
    /// `limits::MAX_RETRANSMITS` times.
    pub(crate) fn retransmit_verdict(&mut self, cx: &mut Ctx, server: usize) {
        let Some(verdict) = self.view.get(server).verdict.clone() else { return };
        let up = self.up_others(cx);
        let record = self.records.get_mut(server);
        let Some(mut broadcast) = record.verdict_broadcast.take() else { return };
        broadcast.unacknowledged.retain(|voter| up.contains(voter));
        broadcast.attempts += 1;
        if broadcast.unacknowledged.is_empty() || broadcast.attempts > limits::MAX_RETRANSMITS {
            return;
        }

        let pause = (cx.config.timing.window() / 2).min(Duration::from_millis(100)) * broadcast.attempts;
        for voter in &broadcast.unacknowledged {
            cx.send(*voter, &Message::Verdict(Verdict { ack: true, ..(*verdict).clone() }));
        }
        record.verdict_broadcast = Some(broadcast);
        cx.timers.set(NodeTimer::Verdict(server), cx.now + pause);
    }

    /// Records that a voter has acknowledged a verdict.
    pub(crate) fn on_verdict_ack(&mut self, cx: &mut Ctx, from: usize, about: MemberId) {
        if let Some(server) = cx.server_of(about)
            && about.generation == self.view.get(server).generation
            && let Some(verdict) = &mut self.records.get_mut(server).verdict_broadcast
        {
            verdict.unacknowledged.remove(&from);
            if verdict.unacknowledged.is_empty() {
                reached!("verdict: acknowledged by all");
                self.records.get_mut(server).verdict_broadcast = None;
                cx.timers.cancel(NodeTimer::Verdict(server));
            }
        }
    }
}

/// Chooses the servers to which server `me` passes on a rumour, of `others` in ascending order.
///
/// Random choices alone would leave out one server in 3,000, which then has to wait for
/// anti-entropy. So the servers that follow `me` are always chosen, and these form a ring.
fn rumour_receivers(mut others: Vec<usize>, me: usize, rng: &mut impl Rng) -> Vec<usize> {
    let (before, after) = others.split_at(others.partition_point(|other| *other < me));
    let successors: Vec<_> = after.iter().chain(before).copied().take(RING_SUCCESSORS).collect();

    others.shuffle(rng);
    if others.len() > limits::RUMOUR_FANOUT {
        others.sort_by_key(|other| !successors.contains(other));
        others.truncate(limits::RUMOUR_FANOUT);
    }
    others
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    #[ignore = "sim"]
    fn a_rumour_reaches_each_of_many_servers() {
        const SERVERS: usize = 300;
        let mut rng = StdRng::seed_from_u64(1);

        // Random receivers alone fail in about one round of ten.
        for first in 0..60 {
            let (mut informed, mut senders) = (BTreeSet::from([first]), vec![first]);
            while let Some(me) = senders.pop() {
                let others = (0..SERVERS).filter(|other| *other != me).collect();
                let receivers = rumour_receivers(others, me, &mut rng);
                assert_eq!(receivers.len(), limits::RUMOUR_FANOUT);
                senders.extend(receivers.into_iter().filter(|receiver| informed.insert(*receiver)));
            }
            assert_eq!(informed.len(), SERVERS, "of a rumour from server {first}");
        }
    }
}
