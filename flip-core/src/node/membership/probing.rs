//! Sends pings and handles the pongs. Besides the pings of a case, there are two kinds:
//!
//! - *Probes* go to servers that are up. In a small cluster, each pair of servers takes turns
//!   ([`probe_schedule`](super::probe_schedule)), and in a larger one the SWIM layer probes. An
//!   unanswered probe opens a [case](super::cases), which decides whether the server is down.
//! - *Discovery pings*, also called greetings, go to servers that are not up. The timer
//!   `NodeTimer::Greet` calls `discover_peers` for each round of them.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use crate::base::event::CaseCause;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::probe_schedule::ProbeTiming;
use crate::rules::loss::{PendingPing, PingPurpose};
use crate::wire::message::{Message, Ping};

/// Largest number of discovery pings in one round. One ping introduces two servers to each other.
/// So if a large cluster starts all at once, several small rounds need half as many pings as one
/// round to everybody.
const MAX_DISCOVERY_PINGS: usize = 32;

/// The pause after the first round of discovery pings. It doubles with each further round.
pub(super) const INITIAL_DISCOVERY_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest pause between two rounds in a large cluster that is established.
const LARGE_CLUSTER_GREETING_BACKOFF: Duration = Duration::from_millis(500);

/// Returns how much longer so many servers may take to come up if they join at once. They all ask
/// the same few members, and each has to shake hands with all others.
pub(super) fn mass_join_delay(servers: usize) -> Duration {
    Duration::from_millis(40) * servers.saturating_sub(limits::MAX_SMALL_CONFIG_SERVERS) as u32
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
        self.request_feature_version(cx, to);
        cx.channel.outbox.record_ping(to);
    }

    /// Starts to take turns with each other server, because all servers probe each other.
    pub(crate) fn start_mesh_probes(&mut self, cx: &mut Ctx) {
        let interval = cx.config.timing.probe_interval;
        for server in cx.others() {
            let part = cx.rng.random_range(0.5..1.0);
            cx.timers.set_earlier(NodeTimer::ProbeTurn(server), cx.now + interval.mul_f64(part));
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

    /// Returns the probe timing for a server.
    pub(crate) fn probe_timing(&self, cx: &Ctx, server: usize) -> ProbeTiming {
        ProbeTiming {
            interval: cx.config.timing.probe_interval,
            round_trip: self.pings.round_trip(server).unwrap_or_default(),
            goes_first: cx.config.me < server,
        }
    }

    /// Pings a server, because it is this node's turn or the server has missed its own.
    pub(crate) fn on_probe_timer(&mut self, cx: &mut Ctx, server: usize) {
        if !self.view.is_up(server) {
            // Until it is up, it gets discovery pings.
            cx.timers.set(NodeTimer::ProbeTurn(server), cx.now + cx.config.timing.probe_interval);
            return;
        }

        let (next, is_first) =
            self.probe_schedule.on_ping_sent(server, self.probe_timing(cx, server), cx.now);
        cx.timers.set(NodeTimer::ProbeTurn(server), next);
        self.ping(cx, server, PingPurpose::Probe);
        if is_first {
            cx.timers.set(NodeTimer::ProbeTimeout(server), cx.now + cx.config.timing.open_after());
        }
    }

    /// Opens a case about a server if it did not answer the ping of a turn.
    pub(crate) fn on_probe_timeout(&mut self, cx: &mut Ctx, server: usize) {
        if let Some(sent) = self.probe_schedule.take_unchecked(server)
            && self.view.is_up(server)
            && self.pings.last_pong(server).is_none_or(|pong| pong < sent)
        {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    /// Records the ping of another server, which proves that it is alive, and schedules the next
    /// turn.
    pub(crate) fn note_ping(&mut self, cx: &mut Ctx, server: usize) {
        let timing = self.probe_timing(cx, server);
        let proven = self.last_proven_alive(server);
        if cx.timers.has(&NodeTimer::ProbeTurn(server))
            && let Some(due) = self.probe_schedule.on_ping_received(server, timing, proven, cx.now)
        {
            cx.timers.set(NodeTimer::ProbeTurn(server), due);
        }
    }

    /// Opens a case after an unanswered probe of the SWIM layer, unless the server was heard since.
    /// A probe from before a stall does not count, because it may have been answered during the
    /// stall.
    pub(crate) fn on_probe_failed(&mut self, cx: &mut Ctx, server: usize, sent: Time) {
        if self.last_stall.is_none_or(|stall| sent >= stall)
            && self.last_heard(server).is_none_or(|heard| heard < sent)
        {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    /// Sends discovery pings to servers that are not up, indefinitely and with exponential backoff.
    pub(crate) fn discover_peers(&mut self, cx: &mut Ctx) {
        if self.leaving.is_some() {
            return;
        }

        // Silence may also mean that the others have removed this server, so each round asks about
        // that too. The round at the very start does not, because nobody could be heard yet.
        if self.removal.is_isolated() && cx.now > cx.started && !self.is_only_starved(cx) {
            self.query_removal(cx);
        } else if self.startup_until(cx, cx.now).is_none() && (!self.view.all_up() || self.is_removed()) {
            self.query_silent_voters(cx);
        }

        let mut missing = if self.view.all_up() { Vec::new() } else { self.draw_servers_to_greet(cx) };

        // Many missing servers are probably starting, and a flood of pings would slow them down.
        let backoff = mass_join_delay(missing.len()).min(limits::MAX_GREETING_BACKOFF);
        let backoff = backoff.max(self.min_greeting_backoff(cx)) * self.overload_factor(cx);
        self.discovery_interval = self.discovery_interval.max(backoff);
        self.earliest_discovery = cx.now + backoff;

        missing.shuffle(&mut cx.rng);
        missing.truncate(MAX_DISCOVERY_PINGS);
        for server in &missing {
            self.greet(cx, *server);
        }

        // The other addresses are also tried for a server that is up but does not answer this node:
        // it may be back at its configured address.
        missing.extend(
            self.cases.keys().filter(|server| self.view.is_up(**server) && self.is_unreachable(**server)),
        );
        if !missing.is_empty() {
            cx.greet_other_addresses(&missing);
        }

        let jitter = cx.rng.random_range(0.8..1.2);
        cx.timers.set(NodeTimer::Greet, cx.now + self.discovery_interval.mul_f64(jitter));
        self.discovery_interval = (self.discovery_interval * 2).min(limits::MAX_GREETING_BACKOFF);
    }

    /// Returns the shortest pause between two rounds of discovery pings. In a large cluster, a
    /// server that starts greets all others, so they need not greet it often.
    fn min_greeting_backoff(&self, cx: &Ctx) -> Duration {
        let is_established = cx.is_large_cluster() && self.ever_had_quorum && !self.is_in_startup_grace(cx);
        if is_established && !self.view.all_up() { LARGE_CLUSTER_GREETING_BACKOFF } else { Duration::ZERO }
    }

    /// Schedules a round of discovery pings because something has changed: at once, unless many
    /// servers were missing in the last round.
    pub(crate) fn schedule_discovery(&mut self, cx: &mut Ctx) {
        self.discovery_interval = INITIAL_DISCOVERY_INTERVAL;
        cx.timers.set(NodeTimer::Greet, cx.now.max(self.earliest_discovery));
    }

    /// Returns how long after its ping a pong is accepted. A large cluster accepts later pongs,
    /// because each ignored pong leaves a case open, whose pings would delay all answers even more.
    pub(crate) fn pong_timeout(&self, cx: &Ctx) -> Duration {
        let timing = &cx.config.timing;
        if cx.is_large_cluster() { timing.window() * self.overload_factor(cx) } else { timing.open_after() }
    }

    /// Handles a pong, and closes the case about its sender.
    pub(crate) fn on_pong(&mut self, cx: &mut Ctx, server: usize, pong: Ping) {
        let Some(ping) = self.pings.answered(pong.nonce, server, cx.now) else { return };
        cx.counters.round_trips.add(cx.now.since(ping.sent));
        cx.channel.sessions.note_answer(server, ping.sent);

        if self.probe_schedule.on_pong(server, ping.sent) {
            cx.timers.cancel(NodeTimer::ProbeTimeout(server));
        }

        let record = self.records.get_mut(server);
        record.last_proven_alive = record.last_proven_alive.max(Some(ping.sent));
        if record.holder_pinged_at.take().is_some() {
            cx.changes.step_servers.push(server);
        }

        // A contact ping shows that this node reaches the voters while it suspects `subject`. The
        // answer counts only if its sender is still a voter.
        if let PingPurpose::Contact(subject) = ping.purpose
            && cx.config.voters.contains(&server)
            && let Some(case) = self.cases.get_mut(&subject)
        {
            case.contact_answered(server, ping.sent);
        }

        // Only a pong to a nonce of this node proves liveness, and only for the generation that
        // sent it.
        if pong.generation >= self.view.get(server).generation {
            self.close_case(cx, server);
        }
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
        let mut cluster = TestCluster::new(&ids, |config| config.systems[0].items[0].checks.clear());
        let greetings_after_change = |cluster: &mut TestCluster| {
            let base = &mut cluster.nodes[0].parts.base;
            base.cx.now = cluster.now;
            let before = base.cx.channel.sent.0;
            base.members.schedule_discovery(&mut base.cx);
            cluster.cut[0] = true;
            cluster.run(MS(1));
            cluster.nodes[0].parts.base.cx.channel.sent.0 - before
        };
        cluster.nodes[0] = TestCluster::node(&ids, 'A', 2, cluster.now, &|_| {});
        assert!(greetings_after_change(&mut cluster) >= 32);
        assert_eq!(greetings_after_change(&mut cluster), 0);
    }
}
