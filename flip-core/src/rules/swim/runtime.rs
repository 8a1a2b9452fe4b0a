//! The `Runtime` through which the SWIM crate `foca` sends datagrams, sets timers and reports
//! members. It does no I/O: it only queues all of that for `Swim` in the parent module.
//!
//! Two of foca's timers get special treatment. The timer that would declare a suspect down is
//! dropped, because in flip only a quorum may do that. The timer of the periodic gossip is parked
//! while there is nothing to spread, so that it causes no wake-ups.

use std::time::Duration;

use foca::{Notification, Runtime, Timer};

use super::SwimOutput;
use crate::base::id::Peer;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;

#[derive(Default)]
pub(super) struct FocaRuntime {
    /// The time of the call into foca that is under way.
    pub(super) now: Time,
    /// The timers by their due time and a serial number, which keeps the order of submission.
    timers: SortedMap<(Time, u64), PendingTimer>,
    last_serial: u64,
    /// The least time between two probes, if that is more than foca asks for.
    pub(super) min_probe_period: Duration,
    /// The member that was probed last and has not answered, and when.
    pub(super) open_probe: Option<(Peer, Time)>,
    parked_gossip: Option<ParkedGossip>,
    pub(super) outputs: Vec<SwimOutput>,
}

pub(super) struct PendingTimer {
    pub(super) event: Timer<Peer>,
    pub(super) submitted_at: Time,
}

/// The timer of the periodic gossip, until `resume_gossip` schedules it.
struct ParkedGossip {
    event: Timer<Peer>,
    due: Time,
    period: Duration,
}

impl Runtime<Peer> for &mut FocaRuntime {
    fn notify(&mut self, notification: Notification<'_, Peer>) {
        match notification {
            Notification::MemberUp(peer) | Notification::Rename(_, peer) => {
                self.outputs.push(SwimOutput::Up(*peer));
            }
            // The node knows before foca does which members are down, and decides itself when it
            // rejoins under a new identity.
            Notification::MemberDown(_)
            | Notification::Active
            | Notification::Idle
            | Notification::Defunct
            | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: Peer, data: &[u8]) {
        self.outputs.push(SwimOutput::Send(to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Peer>, after: Duration) {
        // This timer would make foca declare the suspect down, so it is dropped.
        if matches!(event, Timer::ChangeSuspectToDown { .. }) {
            return;
        }
        if let Timer::SendIndirectProbe { probed_id, .. } = event {
            self.open_probe = Some((probed_id, self.now));
        }

        if matches!(event, Timer::PeriodicGossip(_)) {
            self.parked_gossip = Some(ParkedGossip { event, due: self.now + after, period: after });
        } else if matches!(event, Timer::ProbeRandomMember(_)) {
            self.schedule(event, self.now + after.max(self.min_probe_period));
        } else {
            self.schedule(event, self.now + after);
        }
    }
}

impl FocaRuntime {
    pub(super) fn new(now: Time) -> Self {
        Self { now, ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    pub(super) fn pop_due_timer(&mut self) -> Option<PendingTimer> {
        if self.next_deadline()? > self.now {
            return None;
        }
        self.timers.pop_first().map(|(_, timer)| timer)
    }

    /// Schedules the next round of gossip, at the time that it would have had without the pause.
    pub(super) fn resume_gossip(&mut self) {
        if let Some(ParkedGossip { event, due, period }) = self.parked_gossip.take() {
            let missed_periods = self.now.since(due).div_duration_f64(period).ceil();
            self.schedule(event, (due + period.mul_f64(missed_periods)).max(self.now));
        }
    }

    /// Gives the open probe more time. foca's own waits cannot be changed while it runs.
    pub(super) fn extend_probe(&mut self, round_trip: Duration) {
        let of_probe = self.timers.iter().filter(|(_, timer)| {
            matches!(timer.event, Timer::SendIndirectProbe { .. } | Timer::ProbeRandomMember(_))
        });
        let keys: Vec<_> = of_probe.map(|(key, _)| *key).collect();

        // The probes by way of others come first, and need two round trips before the next probe.
        let mut earliest = None;
        for (due, serial) in keys {
            let timer = self.timers.remove(&(due, serial)).expect("it was just found");
            let due = earliest.map_or(due + round_trip, |earliest: Time| earliest.max(due));
            earliest = Some(due + 2 * round_trip);
            self.timers.insert((due, serial), timer);
        }
    }

    fn schedule(&mut self, event: Timer<Peer>, due: Time) {
        self.last_serial += 1;
        self.timers.insert((due, self.last_serial), PendingTimer { event, submitted_at: self.now });
    }
}
