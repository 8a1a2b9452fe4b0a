//! The event loop of all who run a [`Fleet`]. Time passes only here, so no mode can do without the
//! [referee](super::referee).

use std::time::Duration;

use super::{Fleet, Foul, Observation};
use crate::base::time::Time;

/// A way to use a fleet: it causes the faults, and knows which of them break an assumption.
pub(crate) trait Mode {
    fn fleet(&mut self) -> &mut Fleet;

    /// Reacts to something that a machine has done.
    fn observe(&mut self, _at: usize, _observation: Observation) {}

    /// Returns the assumption that this mode has broken, if that explains a foul of a machine.
    fn excuse(&self, _at: usize, _foul: &Foul) -> Option<&'static str> {
        None
    }

    /// Handles all that the machines have done since the last call.
    fn take_observations(&mut self) {
        while let Some((at, observation)) = self.fleet().observations.pop_front() {
            let Observation::Foul(foul) = observation else {
                self.observe(at, observation);
                continue;
            };
            if let Some(excuse) = self.excuse(at, &foul) {
                self.fleet().excuses.insert(excuse);
            } else {
                self.fleet().fail(foul.kind.promise(), foul.what);
            }
        }
    }

    /// Lets time pass up to the next event, and handles that. Returns false if there is none until
    /// `end`.
    fn step(&mut self, end: Time) -> bool {
        self.take_observations();
        let Some((at, event)) = self.fleet().next_event(end) else { return false };
        self.fleet().on_fleet_event(at, event);
        self.take_observations();
        true
    }

    fn pass_time(&mut self, span: Duration) {
        let end = self.fleet().now + span;
        while self.step(end) {}
    }
}
