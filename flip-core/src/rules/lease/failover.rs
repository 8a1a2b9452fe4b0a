//! How long an item waits after its holder's death. The voters keep their promises for this time,
//! `flip check` forecasts it, and the simulator allows it.

use std::time::Duration;

use super::{promise_duration, stop_period};
use crate::config::{Config, IsolationPolicy, TimingTradeoff};

/// Returns for how long after its holder's last renewal the voters refuse an item to others.
pub(crate) fn wait_after_renewal(lease: Duration, stop_period: Duration) -> Duration {
    promise_duration(lease + stop_period)
}

impl Config {
    /// Returns the gains and costs of this config's timings.
    #[must_use]
    pub fn timing_tradeoff(&self) -> TimingTradeoff {
        let servers = self.named_servers();
        let detection = self.timing.detection(servers);
        // A holder renews after an eighth of its lease, and on average dies halfway between.
        let since_renewal = self.lease / 16;

        let (mut outage, mut leased) = (None::<Duration>, None);
        for item in self.systems.iter().flat_map(|system| system.items.iter()) {
            let mut wait = detection;
            if item.policy.isolated == IsolationPolicy::Drop {
                let stop = stop_period(item.stop_timeout.unwrap_or_default(), item.needs_watchdog);
                wait = wait.max(wait_after_renewal(self.lease, stop) - since_renewal);
                leased = leased.max(Some(wait));
            }
            outage = Some(outage.map_or(wait, |shortest| shortest.min(wait)));
        }

        TimingTradeoff {
            forgives: self.timing.ping_timeout,
            outage: outage.unwrap_or(detection),
            leased,
            datagrams: self.timing.datagrams(servers),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Profile;
    use crate::testing;

    #[test]
    fn the_forecast_has_the_shortest_and_the_longest_wait() {
        let mut config = testing::config("abc", "a");
        config.timing = Profile::Balanced.timing(3);
        config.lease = Duration::from_secs(4);
        config.systems[0].items = testing::items(2);
        let expected = "a server loses its items after 500 ms without a response; failover takes about \
                        580 ms; each server sends about 8 datagrams per second";
        assert_eq!(config.timing_tradeoff().to_string(), expected);

        let mut forecast = |item: usize, stop_timeout: Option<u64>| {
            config.systems[0].items.edit(item).policy.isolated = IsolationPolicy::Drop;
            config.systems[0].items.edit(item).stop_timeout = stop_timeout.map(Duration::from_secs);
            config.timing_tradeoff().to_string().split("; ").nth(1).unwrap().to_owned()
        };
        assert_eq!(forecast(0, None), r#"failover takes about 580 ms (up to 3.8 s for "drop" items)"#);
        assert_eq!(forecast(0, Some(10)), r#"failover takes about 580 ms (up to 14 s for "drop" items)"#);
        assert_eq!(forecast(1, Some(10)), "failover takes about 14 s");
    }
}
