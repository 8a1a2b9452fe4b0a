//! Estimates what a config's timings mean in practice, as a summary that `flip check` prints: how
//! long a server may be silent, how long a failover takes, and how much traffic failure detection
//! causes.
//!
//! Servers ping each other in rounds of `probe_interval`, and a server that is silent for
//! `ping_timeout` is declared down. The numeric constants in the formulas are approximations: a
//! test in flip-sim checks that the estimates stay close to a simulated cluster.
//! `rules/lease/failover.rs` adds the wait for leases.

use std::fmt;
use std::time::Duration;

use super::Timing;
use crate::base::time::{format_duration, millis};

/// The gains and costs of a cluster's timings. `sim::DetectionBench` measures the same values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TimingTradeoff {
    /// A server that is stopped, starved or cut off for less than this keeps its items.
    pub forgives: Duration,
    /// Median time for which no server holds a dead server's item, for the items that wait least.
    pub outage: Duration,
    /// The same for those items with a lease (`"isolated": "drop"`) that wait longest, if there are
    /// any. The dead server's lease has to expire first, and then the item's `stop_timeout`.
    pub leased: Option<Duration>,
    /// Number of datagrams that each server sends per second while nothing happens.
    pub datagrams: f64,
}

impl Timing {
    /// Returns the median time until a dead server is declared down, if no packets are lost.
    #[must_use]
    pub fn detection(&self, servers: usize) -> Duration {
        // The time from the death until the first ping goes unanswered, as a fraction of
        // `probe_interval`. If all servers ping each other in turn, that time shrinks with their
        // number. Otherwise each server pings one random peer, and the time stays the same.
        let until_first_miss =
            if self.probes_everybody(servers) { 0.85 / servers.max(1) as f64 } else { 0.7 };
        self.ping_timeout + self.probe_interval.mul_f64(until_first_miss) + Duration::from_millis(3)
    }

    /// Returns the number of datagrams that each server sends per second while nothing happens.
    #[must_use]
    pub fn datagrams(&self, servers: usize) -> f64 {
        let others = servers.saturating_sub(1) as f64;
        let interval = self.probe_interval.as_secs_f64();
        // Two servers that take turns exchange one ping and one pong per interval, so each sends
        // one datagram to each other server. With random peers, the traffic does not depend on the
        // size of the cluster.
        if self.probes_everybody(servers) { others / interval + 0.5 } else { 5.0 / interval }
    }

    /// Returns whether all servers ping each other, in turns.
    #[must_use]
    pub const fn probes_everybody(&self, servers: usize) -> bool {
        self.pings_per_interval + 1 >= servers
    }
}

/// Formats an estimate, rounded to tens of milliseconds from 100 ms on, and to hundreds from 1 s
/// on.
fn format_estimate(span: Duration) -> String {
    let ms = millis(span);
    let step = match ms {
        ..100 => 1,
        100..1000 => 10,
        1000.. => 100,
    };
    format_duration(Duration::from_millis((ms + step / 2) / step * step))
}

impl fmt::Display for TimingTradeoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let silence = format_estimate(self.forgives);
        let outage = format_estimate(self.outage);
        write!(f, "a server loses its items after {silence} without a response")?;
        write!(f, "; failover takes about {outage}")?;
        if let Some(leased) = self.leased.filter(|leased| *leased > self.outage) {
            write!(f, " (up to {} for \"drop\" items)", format_estimate(leased))?;
        }
        write!(f, "; each server sends about {:.0} datagrams per second", self.datagrams)
    }
}
