//! Decides from a series of pings (*probes*) when an address stops and resumes responding. The
//! daemon feeds one tracker for each address, and logs its changes for the outage report.
//!
//! A single missed probe may be random packet loss. So the tracker estimates that loss, and reports
//! silence only after more misses in a row than the loss explains.

use crate::rules::loss::update_loss;

/// Tracks the responses to one server's probes of an address.
///
/// ```text
///  answered ──missed──▶ missed once ──missed, too often for random loss─▶ silent
///     ▲                      │                                              │
///     └───────answered───────┴──────────────────answered────────────────────┘
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct ReachabilityTracker {
    /// True after the first response. Before that, probes may simply be filtered.
    ever_answered: bool,
    /// Unanswered probes since the last response.
    missed_in_a_row: u32,
    /// The time of the first one.
    first_missed_ms: u64,
    /// Running estimate of the loss, from 0 to 1.
    loss: f64,
}

/// A state change of a [`ReachabilityTracker`], with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReachabilityChange {
    /// The first response: from here on, missed probes count.
    First(u64),
    /// The address has been unreachable since this time.
    Silent(u64),
    /// The address responds again.
    Again(u64),
}

/// Accepted probability that one server mistakes random packet loss for an outage. Two servers make
/// that one in a million.
const FALSE_POSITIVE_RATE: f64 = 1e-3;

impl ReachabilityTracker {
    /// Records the result of a probe that was sent at `at`.
    pub fn take(&mut self, answered: bool, at: u64) -> Option<ReachabilityChange> {
        if answered { self.record_response(at) } else { self.record_miss(at) }
    }

    fn record_miss(&mut self, at: u64) -> Option<ReachabilityChange> {
        if self.missed_in_a_row == 0 {
            self.first_missed_ms = at;
        }
        self.missed_in_a_row = self.missed_in_a_row.saturating_add(1);

        // `==` reports the silence only once. It is dated back to the first missed probe.
        let becomes_silent = self.ever_answered && self.missed_in_a_row == self.misses_that_prove_silence();
        becomes_silent.then_some(ReachabilityChange::Silent(self.first_missed_ms))
    }

    fn record_response(&mut self, at: u64) -> Option<ReachabilityChange> {
        let was_silent = self.missed_in_a_row >= self.misses_that_prove_silence();
        let is_first = !self.ever_answered;

        // Probes before the first response may have been filtered, so they do not count as loss.
        update_loss(&mut self.loss, if is_first { 0 } else { self.missed_in_a_row });
        self.ever_answered = true;
        self.missed_in_a_row = 0;

        if is_first {
            return Some(ReachabilityChange::First(at));
        }
        was_silent.then_some(ReachabilityChange::Again(at))
    }

    /// Returns whether the last probe got no response. Then the next one is sent sooner.
    #[must_use]
    pub const fn is_in_doubt(&self) -> bool {
        self.missed_in_a_row > 0
    }

    /// Returns how many missed probes in a row are unlikely to be random loss.
    fn misses_that_prove_silence(&self) -> u32 {
        // Random loss causes n misses in a row with the probability loss^n. This solves
        // `loss^n <= FALSE_POSITIVE_RATE` for n. A loss of 0.03 to 0.9 gives 2 to 66 probes.
        let needed = FALSE_POSITIVE_RATE.ln() / self.loss.clamp(0.03, 0.9).ln();
        (needed.ceil() as u32).max(2)
    }
}
