//! Decides which sd_notify(3) messages to send to the service manager. This is a pure state machine
//! beside the node. The daemon calls `Supervisor::turn` once in each turn of the event loop.
//!
//! | message | is sent |
//! | --- | --- |
//! | `READY` | once, when the node is ready, unless it is stopping by then |
//! | `STATUS` | whenever the status line has changed |
//! | `STOPPING` | once, when the node is asked to leave |
//! | `EXTEND_TIMEOUT_USEC` | every 5 s while the node is stopping |
//! | `WATCHDOG` | after each third of the watchdog's period |
//!
//! **Only progress feeds the watchdog.** A turn feeds it only if the turn came in time: the
//! deadline that the node had after the previous turn is not overdue by more than a third of the
//! watchdog's period. So neither a hung event loop nor one that is always late feeds it. After a
//! single late turn, as after a suspend, the next turn feeds it again.

use std::time::Duration;

use crate::base::time::Time;

/// Interval between updates of the status line.
const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The same interval while the node starts. It is short, because `READY` is sent with an update.
const STARTUP_STATUS_INTERVAL: Duration = Duration::from_millis(50);
/// The additional time that each request during a stop asks for.
const STOP_EXTENSION_PERIOD: Duration = Duration::from_secs(15);

/// The state of a node in a few numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSummary {
    /// True if it has discovered its peers and acquired its initial items.
    pub ready: bool,
    /// True if it was asked to leave.
    pub leaving: bool,
    /// True if it sees no quorum.
    pub isolated: bool,
    /// Number of servers that are up, itself included.
    pub up: usize,
    /// Number of all servers.
    pub servers: usize,
    /// Number of servers that it must see.
    pub quorum: usize,
    /// Number of items that are here.
    pub held: usize,
    /// Number of items that failed here.
    pub failing: usize,
}

impl NodeSummary {
    /// Returns the state as one line for the operator.
    #[must_use]
    pub fn line(&self) -> String {
        let Self { up, servers, quorum, held, failing, .. } = *self;
        let items = if held == 1 { "item" } else { "items" };
        let mut line = if self.leaving {
            format!("leaving the cluster: {held} {items} left to hand over or release")
        } else {
            format!("holds {held} {items}")
        };

        if failing > 0 {
            line += &format!(", {failing} failing");
        }
        line += &format!("; {up} of {servers} servers up");
        if self.isolated && !self.leaving {
            line += &format!(", NO QUORUM (needs {quorum})");
        }
        line
    }
}

/// A notice to the service manager (sd_notify(3)).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SupervisorNotice {
    /// READY=1.
    Ready,
    /// STATUS=…
    Status(String),
    /// WATCHDOG=1.
    Watchdog,
    /// STOPPING=1.
    Stopping,
    /// EXTEND_TIMEOUT_USEC=…
    Extend(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SupervisorPhase {
    Starting,
    Running,
    Stopping,
}

/// Decides when to send which notice about one node.
#[derive(Debug)]
pub struct Supervisor {
    /// Time without a notice after which the service manager kills the process.
    watchdog: Option<Duration>,
    phase: SupervisorPhase,
    /// The node's next deadline, as of the last turn.
    node_deadline: Option<Time>,
    next_watchdog: Time,
    next_status_update: Time,
    /// When to extend the stop timeout next.
    next_extension: Time,
    status_line: String,
}

impl Supervisor {
    /// Creates the supervisor for a node that starts. `watchdog` is the service manager's watchdog
    /// timeout.
    #[must_use]
    pub const fn new(watchdog: Option<Duration>) -> Self {
        Self {
            watchdog,
            phase: SupervisorPhase::Starting,
            node_deadline: None,
            next_watchdog: Time::ZERO,
            next_status_update: Time::ZERO,
            next_extension: Time::ZERO,
            status_line: String::new(),
        }
    }

    /// Returns the notices after a turn of the loop. All due work is done, and `due` is the node's
    /// next deadline. `summary` is called only if its result matters. `leaving` is as in
    /// [`NodeSummary`].
    pub fn turn(
        &mut self,
        now: Time,
        due: Option<Time>,
        leaving: bool,
        summary: impl FnOnce() -> NodeSummary,
    ) -> Vec<SupervisorNotice> {
        let mut notices = Vec::new();

        let previous_deadline = std::mem::replace(&mut self.node_deadline, due);
        if let Some(watchdog) = self.watchdog
            && now >= self.next_watchdog
            && !is_overdue(previous_deadline, watchdog, now)
            // Work that is still due after the turn was not done.
            && !is_overdue(due, watchdog, now)
        {
            notices.push(SupervisorNotice::Watchdog);
            self.next_watchdog = now + watchdog / 3;
        }

        // Report a shutdown at once: the node may exit before the next regular update.
        if now >= self.next_status_update || (leaving && self.phase != SupervisorPhase::Stopping) {
            self.update_status(now, &summary(), &mut notices);
        }

        if self.phase == SupervisorPhase::Stopping && now >= self.next_extension {
            notices.push(SupervisorNotice::Extend(STOP_EXTENSION_PERIOD));
            self.next_extension = now + STOP_EXTENSION_PERIOD / 3;
        }
        notices
    }

    /// Returns the time at which a turn must happen, even if the node has nothing to do.
    #[must_use]
    pub fn due(&self) -> Time {
        let feed = self.watchdog.map(|_| self.next_watchdog);
        let extend = (self.phase == SupervisorPhase::Stopping).then_some(self.next_extension);
        [feed, extend].into_iter().flatten().fold(self.next_status_update, Time::min)
    }

    fn update_status(&mut self, now: Time, summary: &NodeSummary, notices: &mut Vec<SupervisorNotice>) {
        let line = summary.line();

        if self.phase != SupervisorPhase::Stopping && summary.leaving {
            self.phase = SupervisorPhase::Stopping;
            notices.push(SupervisorNotice::Stopping);
        }
        if self.phase == SupervisorPhase::Starting && summary.ready {
            self.phase = SupervisorPhase::Running;
            notices.push(SupervisorNotice::Ready);
        }

        if self.status_line != line {
            notices.push(SupervisorNotice::Status(line.clone()));
            self.status_line = line;
        }

        let is_starting = self.phase == SupervisorPhase::Starting;
        self.next_status_update =
            now + if is_starting { STARTUP_STATUS_INTERVAL } else { STATUS_UPDATE_INTERVAL };
    }
}

/// Returns whether a deadline of the node has passed by more than a third of the watchdog's period.
fn is_overdue(deadline: Option<Time>, watchdog: Duration, now: Time) -> bool {
    deadline.is_some_and(|deadline| now.since(deadline) > watchdog / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    fn up(held: usize) -> NodeSummary {
        NodeSummary { ready: true, up: 2, servers: 3, quorum: 2, held, ..NodeSummary::default() }
    }

    fn fed(notices: &[SupervisorNotice]) -> bool {
        notices.contains(&SupervisorNotice::Watchdog)
    }

    const WATCHDOG: Duration = Duration::from_secs(3);

    #[test]
    fn each_phase_sends_its_notices_once() {
        let mut supervisor = Supervisor::new(None);
        let starting = NodeSummary { ready: false, isolated: true, up: 1, held: 0, ..up(0) };
        let line = "holds 0 items; 1 of 3 servers up, NO QUORUM (needs 2)".to_owned();
        assert_eq!(
            supervisor.turn(at(0), None, false, || starting.clone()),
            [SupervisorNotice::Status(line)]
        );
        assert_eq!(supervisor.due(), at(50));
        assert_eq!(supervisor.turn(at(10), None, false, || panic!("not asked so soon")), []);
        let line = "holds 1 item; 2 of 3 servers up".to_owned();
        assert_eq!(
            supervisor.turn(at(60), None, false, || up(1)),
            [SupervisorNotice::Ready, SupervisorNotice::Status(line)]
        );
        assert_eq!(supervisor.due(), at(1060));
        assert_eq!(supervisor.turn(at(1060), None, false, || up(1)), [], "nothing is new");
        // Readiness is reported once and never withdrawn.
        assert_eq!(supervisor.turn(at(2060), None, false, || NodeSummary { ready: false, ..up(1) }), []);
        let line = "holds 1 item, 2 failing; 2 of 3 servers up".to_owned();
        let notices = supervisor.turn(at(3060), None, false, || NodeSummary { failing: 2, ..up(1) });
        assert_eq!(notices, [SupervisorNotice::Status(line)]);
        let leaving = NodeSummary { leaving: true, ..up(1) };
        let line = "leaving the cluster: 1 item left to hand over or release; 2 of 3 servers up".to_owned();
        assert_eq!(
            supervisor.turn(at(3100), None, true, || leaving.clone()),
            [
                SupervisorNotice::Stopping,
                SupervisorNotice::Status(line),
                SupervisorNotice::Extend(STOP_EXTENSION_PERIOD)
            ]
        );
        // There is more time as long as turns continue, and READY is not sent again.
        assert_eq!(supervisor.turn(at(8099), None, true, || leaving.clone()), []);
        assert_eq!(supervisor.due(), at(8100));
        assert_eq!(
            supervisor.turn(at(8100), None, true, || leaving.clone()),
            [SupervisorNotice::Extend(STOP_EXTENSION_PERIOD)]
        );
    }

    #[test]
    fn a_node_that_leaves_while_starting_never_reports_ready() {
        let mut supervisor = Supervisor::new(None);
        let notices = supervisor.turn(at(0), None, true, || NodeSummary { leaving: true, ..up(0) });
        assert_eq!(notices.first(), Some(&SupervisorNotice::Stopping));
        assert!(!notices.contains(&SupervisorNotice::Ready), "{notices:?}");
    }

    #[test]
    fn a_loop_in_time_feeds_three_times_in_a_period() {
        let mut supervisor = Supervisor::new(Some(WATCHDOG));
        let mut fed_at = Vec::new();
        let mut now = at(0);
        while now <= at(4000) {
            let due = now + Duration::from_millis(100);
            if fed(&supervisor.turn(now, Some(due), false, || up(0))) {
                fed_at.push(now);
            }
            now = due.min(supervisor.due());
        }
        assert_eq!(fed_at, [0, 1000, 2000, 3000, 4000].map(at));
    }

    #[test]
    fn an_idle_node_is_woken_to_feed_the_watchdog() {
        let mut supervisor = Supervisor::new(Some(WATCHDOG));
        for n in 0..5 {
            let now = supervisor.due();
            assert!(now <= at(n * 1000), "{n}");
            assert!(fed(&supervisor.turn(at(n * 1000), None, false, || up(0))), "{n}");
        }
    }

    #[test]
    fn a_loop_that_turns_too_late_feeds_nothing() {
        let mut supervisor = Supervisor::new(Some(WATCHDOG));
        assert!(fed(&supervisor.turn(at(0), Some(at(100)), false, || up(0))));
        // Each turn comes more than a second after the deadline.
        for turn in 1..10 {
            let now = at(turn * 1500);
            let notices = supervisor.turn(now, Some(now + Duration::from_millis(100)), false, || up(0));
            assert!(!fed(&notices), "{notices:?}");
        }
        // The first turn in time feeds again.
        assert!(fed(&supervisor.turn(at(13_700), Some(at(13_800)), false, || up(0))));
    }

    #[test]
    fn timers_that_are_not_worked_off_feed_nothing() {
        let mut supervisor = Supervisor::new(Some(WATCHDOG));
        assert!(fed(&supervisor.turn(at(0), Some(at(0)), false, || up(0))));
        // The loop turns all the time, but the work that was due at zero is never done.
        assert!(fed(&supervisor.turn(at(1000), Some(at(0)), false, || up(0))));
        for now in (1100..10_000).step_by(100) {
            assert!(!fed(&supervisor.turn(at(now), Some(at(0)), false, || up(0))), "{now}");
        }
    }
}
