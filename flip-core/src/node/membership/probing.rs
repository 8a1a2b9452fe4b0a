//! Sends pings and handles the pongs.
//!
//! Servers that are up get routine pings, the *probes*. In a small cluster (a *full mesh*), the two
//! servers of each pair take turns to ping each other, at the times that
//! [`probe_schedule`](super::probe_schedule) computes. In a larger cluster, the SWIM gossip
//! protocol chooses whom to probe, and reports a missing answer to `on_probe_failed`.
//!
//! An unanswered probe opens a [case](super::cases). A pong closes the case, even a late one, and
//! so does the answer to a renewal. All waits grow by the measured round trip.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::CaseCause;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::probe_schedule::ProbeTiming;
use crate::rules::loss::{PendingPing, PingPurpose, RoundTrip};
use crate::wire::message::{Message, Ping};

/// Returns how long after its ping a pong is accepted. A server that answers late is not silent.
pub(crate) fn pong_timeout(cx: &Ctx) -> Duration {
    cx.config.timing.ping_timeout * 4
}

impl Membership {
    /// Sends a ping to a server.
    pub(crate) fn ping(&mut self, cx: &mut Ctx, to: usize, purpose: PingPurpose) {
        // A suspected server is tried on all network paths that lead to it, not only on the best.
        if self.cases.contains_key(&to) && !cx.channel.paths.is_empty() {
            let addr = cx.addr_of(to);
            cx.channel.paths.suspect(addr, cx.now);
            cx.send_path_report(addr);
        }

        let nonce = cx.rng.random();
        self.pings.sent(nonce, PendingPing { to, sent: cx.now, purpose });
        cx.send(to, &Message::Ping(self.build_ping(cx, to, nonce)));
        // Two things travel with a ping: the question which protocol features the server has, if
        // that is still unknown, and a lease renewal that is nearly due (`record_ping`).
        self.request_feature_version(cx, to);
        cx.channel.outbox.record_ping(to);
    }

    /// Handles a pong, and closes the case about its sender.
    pub(crate) fn on_pong(&mut self, cx: &mut Ctx, server: usize, pong: Ping) {
        let Some(ping) = self.pings.answered(pong.nonce, server, cx.now) else { return };
        cx.counters.round_trips.add(cx.now.since(ping.sent));
        cx.channel.sessions.note_answer(server, ping.sent);

        let cancels_timeout = self.probe_schedule.on_pong(server, ping.sent);
        if cancels_timeout {
            cx.timers.cancel(NodeTimer::ProbeTimeout(server));
        }

        let record = self.records.get_mut(server);
        record.last_proven_alive = record.last_proven_alive.max(Some(ping.sent));
        // Before a planned move of an item to or from the server, the module `holders` pings the
        // server and waits for this pong. So the server's items are evaluated again.
        if record.holder_pinged_at.take().is_some() {
            cx.changes.step_servers.push(server);
        }

        // While this node suspects `subject`, it sends *contact pings* to the voters. Their answers
        // show that this node is not the one that is cut off. An answer counts only if its sender
        // is still a voter.
        if let PingPurpose::Contact(subject) = ping.purpose
            && cx.config.voters.contains(&server)
            && let Some(case) = self.cases.get_mut(&subject)
        {
            case.contact_answered(server, ping.sent, cx.now);
        }

        // The generation grows with each start of a server. A pong from an earlier run does not
        // prove that the present one is alive.
        if pong.generation >= self.view.get(server).generation {
            self.close_case(cx, server);
        }
    }

    /// Counts the answer to another request than a ping, which was sent at `sent`, like a pong.
    pub(crate) fn on_answer(&mut self, cx: &mut Ctx, server: usize, sent: Time) {
        // After a stall, the time of an answer says nothing about its path.
        if cx.now.since(sent) <= pong_timeout(cx) && self.last_stall.is_none_or(|stall| sent >= stall) {
            self.pings.note_answer(server, sent, cx.now);
            self.close_case(cx, server);
        }
    }

    /// Returns how much longer than on a fast network this node waits for a server's answer. That
    /// is at most `ping_timeout`, so that a slow path cannot hide a death for long.
    pub(crate) fn expected_round_trip(&self, cx: &Ctx, server: usize) -> Duration {
        let measured = self.pings.measured(server).or(self.pings.overall());
        measured.map_or(Duration::ZERO, RoundTrip::expected).min(cx.config.timing.ping_timeout)
    }

    /// Starts the probes of a full mesh: schedules the first turn with each other server, after a
    /// random delay.
    pub(crate) fn start_mesh_probes(&mut self, cx: &mut Ctx) {
        let interval = cx.config.timing.probe_interval;
        for server in cx.others() {
            let phase = cx.rng.random_range(0.5..1.0);
            cx.timers.set_earlier(NodeTimer::ProbeTurn(server), cx.now + interval.mul_f64(phase));
        }
    }

    /// Ends all turns, because the SWIM layer probes the servers.
    pub(crate) fn stop_mesh_probes(&mut self, cx: &mut Ctx) {
        self.probe_schedule.clear();
        for server in cx.others() {
            cx.timers.cancel(NodeTimer::ProbeTurn(server));
            cx.timers.cancel(NodeTimer::ProbeTimeout(server));
        }
    }

    /// Sets whether a server and this node both have a heartbeat by their renewals.
    pub(crate) fn set_heartbeat(&mut self, server: usize, has_heartbeat: bool) {
        self.records.get_mut(server).has_heartbeat = has_heartbeat;
    }

    /// Returns the probe timing for a server.
    pub(crate) fn probe_timing(&self, cx: &Ctx, server: usize) -> ProbeTiming {
        // Beside a heartbeat, probes only measure the path and compare the versions of facts.
        let at_least = if self.records.get(server).has_heartbeat { cx.config.lease } else { Duration::ZERO };
        ProbeTiming {
            interval: cx.config.timing.probe_interval.max(at_least),
            round_trip: self.pings.round_trip(server).unwrap_or_default(),
            goes_first: cx.config.me < server,
        }
    }

    /// Pings a server, because it is this node's turn or the server has missed its own.
    pub(crate) fn on_probe_timer(&mut self, cx: &mut Ctx, server: usize) {
        if !self.view.is_up(server) {
            // `discover_peers` pings the servers that are not up.
            cx.timers.set(NodeTimer::ProbeTurn(server), cx.now + cx.config.timing.probe_interval);
            return;
        }

        let timers = self.probe_schedule.on_ping_sent(server, self.probe_timing(cx, server), cx.now);
        cx.timers.set(NodeTimer::ProbeTurn(server), timers.next_ping_at);
        self.ping(cx, server, PingPurpose::Probe);
        if timers.needs_timeout {
            let timeout = cx.config.timing.open_after() + self.expected_round_trip(cx, server);
            cx.timers.set(NodeTimer::ProbeTimeout(server), cx.now + timeout);
        }
    }

    /// Opens a case about a server if it did not answer the ping of a turn.
    pub(crate) fn on_probe_timeout(&mut self, cx: &mut Ctx, server: usize) {
        if let Some(sent) = self.probe_schedule.take_oldest_unanswered(server)
            && self.view.is_up(server)
            && self.pings.last_pong(server).is_none_or(|pong| pong < sent)
        {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    /// Records that another server has taken its turn, and schedules this node's next one. Outside
    /// of a full mesh there is no timer for turns, and nothing to schedule.
    pub(crate) fn on_ping_received(&mut self, cx: &mut Ctx, server: usize) {
        let timing = self.probe_timing(cx, server);
        let answered_ping_at = self.last_proven_alive(server);
        if cx.timers.has(&NodeTimer::ProbeTurn(server))
            && let Some(due) = self.probe_schedule.on_ping_received(server, timing, answered_ping_at, cx.now)
        {
            cx.timers.set(NodeTimer::ProbeTurn(server), due);
        }
    }

    /// Opens a case after an unanswered probe of the SWIM layer, unless the server was heard since.
    /// A probe from before a stall does not count: the server may have answered meanwhile.
    pub(crate) fn on_probe_failed(&mut self, cx: &mut Ctx, server: usize, sent: Time) {
        let is_heard =
            self.last_heard(server).is_some_and(|heard| heard >= sent) || self.is_renewing(cx, server);
        if !is_heard && self.last_stall.is_none_or(|stall| sent >= stall) {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    pub(crate) fn run_swim_timers(&mut self, cx: &Ctx) {
        let Self { swim, pings, .. } = self;
        swim.handle_timeout_with(cx.now, |peer| {
            // The last answer of this peer may be minutes old, and all paths may be slow by now.
            let own = cx.config.server_index(peer.id).and_then(|server| pings.measured(server));
            let longest = own.map(RoundTrip::expected).max(pings.overall().map(RoundTrip::lasting));
            longest.unwrap_or_default().min(cx.config.timing.ping_timeout)
        });
    }

    /// Returns whether a server's renewals arrive here, so that no case could end in a ballot.
    pub(super) fn is_renewing(&self, cx: &Ctx, server: usize) -> bool {
        cx.now + cx.config.timing.window() < self.records.get(server).no_ballot_before
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster::{MS, TestCluster};

    /// Each server that joins is a change, and those that joined before it may not have started
    /// yet.
    #[test]
    fn many_changes_do_not_repeat_the_greeting_of_many_missing_servers() {
        let ids: String = ('A'..='Z').chain('a'..='z').collect();
        let mut cluster =
            TestCluster::fixed_config(&ids, |config| config.systems[0].items.edit(0).checks.clear());
        let greetings_after_change = |cluster: &mut TestCluster| {
            let (now, base) = (cluster.now, &mut cluster[0].parts.base);
            base.cx.now = now;
            let before = base.cx.channel.sent.0;
            base.members.schedule_discovery(&mut base.cx);
            cluster.cut_off(&[0]);
            cluster.run(MS(1));
            cluster[0].parts.base.cx.channel.sent.0 - before
        };
        cluster.restore(0);
        assert!(greetings_after_change(&mut cluster) >= 32);
        assert_eq!(greetings_after_change(&mut cluster), 0);
    }
}
