//! Detects stalls of this node's own event loop (a stopped process, a starved CPU). After a stall,
//! expired timeouts prove nothing, and the node must hear from the others again before it acts.
//!
//! 1. The node calls `detect_stall` before it handles an input. After a stall, that drops all
//!    evidence against other servers (open pings, ballots and suspicions), and sets a timer.
//! 2. The timer calls `probe_voters_after_stall`. It is due at once after a first stall. After
//!    repeated stalls it backs off, so that many nodes on one host do not keep that host busy.

use std::time::Duration;

use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;

/// Shortest time between two rounds of pings.
const MIN_STALL_BACKOFF: Duration = Duration::from_millis(100);

/// When the others were last pinged after a stall, and how soon they may be pinged again.
#[derive(Debug, Default)]
pub(crate) struct StallBackoff {
    last_probe_at: Option<Time>,
    delay: Duration,
}

impl Membership {
    /// Returns true if the loop was late by more than half a window. This node then cannot tell a
    /// dead peer from its own absence, so it drops its open pings, ballots and suspicions.
    pub(crate) fn detect_stall(&mut self, cx: &mut Ctx) -> bool {
        let Some(due) = self.next_timeout(cx) else { return false };
        // Inputs that waited during the same stall do not count as another one.
        let late = cx.now.since(self.last_stall.map_or(due, |noticed| noticed.max(due)));
        if late <= cx.config.timing.window() / 2 {
            return false;
        }

        cx.event(Event::Stalled { late });
        self.last_stall = Some(cx.now);

        self.pings.forget();
        self.ballots.clear();
        for server in self.probe_schedule.clear_unanswered() {
            cx.timers.cancel(NodeTimer::ProbeTimeout(server));
        }
        // Each suspicion is kept as a case.
        self.discard_cases(cx);

        cx.timers.set_earlier(NodeTimer::StallProbe, self.stall_backoff.next_probe_at(cx.now));
        true
    }

    /// Returns true for half a window after a stall. Ballots that arrive in that time may have
    /// waited in the socket, and may be outdated. A voter repeats its ballot every half window for
    /// as long as it suspects the server, so the valid ones arrive again.
    pub(crate) fn has_just_stalled(&self, cx: &Ctx, now: Time) -> bool {
        self.last_stall.is_some_and(|stall| now.since(stall) <= cx.config.timing.window() / 2)
    }

    /// Returns whether this node was stopped or starved so recently that it could mistake its own
    /// delay for a network fault.
    pub(crate) fn has_recent_stall(&self, now: Time) -> bool {
        self.has_stalled_within(limits::STALL_RECOVERY_PERIOD, now)
    }

    pub(crate) fn has_stalled_within(&self, period: Duration, now: Time) -> bool {
        self.last_stall.is_some_and(|stall| now.since(stall) <= period)
    }

    /// Returns until when this node must not announce its addresses to the network after a stall.
    /// The others may have taken them over meanwhile, and the messages that waited in its socket do
    /// not show that.
    pub(crate) fn announcements_suppressed_until(&self, cx: &Ctx, now: Time) -> Option<Time> {
        let until = self.last_stall? + cx.config.timing.window() / 2 + Duration::from_millis(1);
        self.has_just_stalled(cx, now).then_some(until)
    }

    /// Pings the voters that were not heard since the stall, because an old pong proves nothing,
    /// and restarts the discovery of the servers that are not up.
    pub(crate) fn probe_voters_after_stall(&mut self, cx: &mut Ctx) {
        self.stall_backoff.record_probe_round(cx.now);
        for voter in self.up_voters(cx, cx.config.me) {
            if !self.heard_since_stall(voter) {
                self.ping(cx, voter, PingPurpose::Probe);
            }
        }
        if !cx.can_be_overloaded() {
            self.schedule_discovery(cx);
        }
    }

    /// Returns when the node has to be woken up if no input comes before.
    pub(crate) fn next_timeout(&self, cx: &Ctx) -> Option<Time> {
        [cx.timers.next(), self.swim.poll_timeout()].into_iter().flatten().min()
    }
}

impl StallBackoff {
    /// Returns when to ping after a stall that was noticed at `now`.
    fn next_probe_at(&self, now: Time) -> Time {
        self.last_probe_at.map_or(now, |last| (last + self.delay).max(now))
    }

    /// Records that the others were pinged. The next pause is longer, unless there was no stall for
    /// a while.
    fn record_probe_round(&mut self, now: Time) {
        let is_first_stall =
            self.last_probe_at.is_none_or(|last| now.since(last) > 4 * limits::MAX_STALL_PROBE_BACKOFF);
        self.delay = if is_first_stall {
            MIN_STALL_BACKOFF
        } else {
            (2 * self.delay).min(limits::MAX_STALL_PROBE_BACKOFF)
        };
        self.last_probe_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::event::{CaseCause, Event, ItemState, Reason};
    use crate::config::Config;
    use crate::interface::Input;
    use crate::testing::cluster::{MS, TestCluster};

    /// Because of messages that waited in its socket, a stopped holder sees a quorum before it
    /// learns that it was declared down. It must neither announce the item nor keep it.
    #[test]
    fn a_stalled_holder_announces_nothing_and_releases_what_others_took() {
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].items.edit(0).checks.clear();
            config.timing.mature = MS(60_000);
        });
        cluster.run(MS(1000));
        assert_eq!(cluster.holders(), [0]);
        cluster.freeze(0);
        cluster.run(MS(20_000));
        assert_eq!(cluster.holders().len(), 2, "its kernel has it still, and another daemon");
        let winner = cluster.holders()[1];
        cluster.events.clear();
        cluster.thaw(0);
        cluster.run(MS(1000));
        assert_eq!(cluster.holders(), [winner]);
        assert_eq!(cluster.state(0), ItemState::Standby);
        let announced = |(node, event): &&(usize, Event)| {
            *node == 0
                && matches!(event, Event::Reannounced { .. } | Event::Item { reason: Reason::Drift, .. })
        };
        assert_eq!(cluster.events.iter().find(announced), None);
    }

    /// A ballot opens a case before this node opens one by itself, which it then need not do.
    #[test]
    fn a_server_that_was_never_seen_is_examined_again_after_a_stall() {
        let change = |config: &mut Config| config.systems[0].items.edit(0).checks.clear();
        let mut cluster = TestCluster::new("abc", change);
        // All servers were off, and the third one stays off.
        cluster.cut_off(&[2]);
        for node in 0..2 {
            cluster.restore(node);
            cluster.feed(node, Input::Timeout);
        }
        cluster.run(cluster[0].parts.base.cx.startup_grace() - MS(50));
        let now = cluster.now;
        for node in 0..2 {
            let node = &mut cluster[node];
            node.parts.base.cx.now = now;
            node.parts.base.members.open_case(&mut node.parts.base.cx, 2, CaseCause::Ballot);
        }
        cluster.run(MS(100));
        (0..2).for_each(|node| cluster.freeze(node));
        cluster.run(MS(1000));
        (0..2).for_each(|node| cluster.thaw(node));
        cluster.events.clear();
        cluster.run(MS(10_000));
        let down = |(node, event): &&(usize, Event)| {
            *node < 2 && matches!(event, Event::MemberDown { server: 2, .. })
        };
        assert_eq!(cluster.events.iter().filter(down).count(), 2);
    }

    #[test]
    fn repeated_stalls_back_off_the_probes() {
        let mut backoff = StallBackoff::default();
        let mut probes = Vec::new();
        let mut waiting: Option<Time> = None;
        for millis in (0..60_000).step_by(10) {
            let now = Time::from_millis(millis);
            if millis % 200 == 0 {
                waiting =
                    Some(waiting.map_or(backoff.next_probe_at(now), |at| at.min(backoff.next_probe_at(now))));
            }
            if waiting.is_some_and(|at| at <= now) {
                waiting = None;
                backoff.record_probe_round(now);
                probes.push(millis);
            }
        }
        assert_eq!(probes[..3], [0, 200, 400], "{probes:?}");
        assert!((30..40).contains(&probes.len()), "{probes:?}");
        let later = Time::from_millis(90_000);
        assert_eq!(backoff.next_probe_at(later), later, "after a calm time the first stall asks at once");
        backoff.record_probe_round(later);
        assert_eq!(backoff.next_probe_at(later), later + MIN_STALL_BACKOFF);
    }
}
