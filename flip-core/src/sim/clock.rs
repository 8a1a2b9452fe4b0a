//! The clock of one host: CLOCK_BOOTTIME, which runs a little fast or slow and never stops, unless
//! a hypervisor hides a pause from it.

use std::time::Duration;

use crate::base::time::Time;

/// Maps the time of the world to the time that a host reads.
#[derive(Clone, Debug)]
pub(super) struct SimClock {
    world: Time,
    local: u64,
    /// Parts per million that it is fast.
    ppm: i64,
    /// The earlier clocks: until when each applied, and its state.
    before: Vec<(Time, Self)>,
}

const MILLION: i128 = 1_000_000;

impl SimClock {
    pub(super) const fn new(world: Time, local: Time, ppm: i64) -> Self {
        Self { world, local: local.as_nanos(), ppm, before: Vec::new() }
    }

    /// Returns what the host reads at a moment of the world.
    pub(super) fn local(&self, world: Time) -> Time {
        let passed = i128::from(world.as_nanos()) - i128::from(self.world.as_nanos());
        let shown = i128::from(self.local) + scale(passed, MILLION + i128::from(self.ppm));
        Time::from_nanos(u64::try_from(shown).unwrap_or(0))
    }

    /// Returns the first moment of the world at which the host reads at least `local`.
    pub(super) fn world(&self, local: Time) -> Time {
        let wanted = i128::from(local.as_nanos()) - i128::from(self.local);
        let rate = MILLION + i128::from(self.ppm);
        let passed = if self.ppm == 0 { wanted } else { unscale(wanted, rate) };
        let at = i128::from(self.world.as_nanos()) + passed;
        let mut at = Time::from_nanos(u64::try_from(at).unwrap_or(0));
        while self.local(at) < local {
            at += Duration::from_nanos(1);
        }
        at
    }

    /// Changes the rate from now on.
    pub(super) fn set_rate(&mut self, now: Time, ppm: i64) {
        self.go_on(now, self.local(now), ppm);
    }

    fn go_on(&mut self, now: Time, local: Time, ppm: i64) {
        let mut before = std::mem::take(&mut self.before);
        before.push((now, std::mem::replace(self, Self::new(now, local, ppm))));
        self.before = before;
    }

    /// Notes that the clock was stalled for `pause` until now, which the host does not know.
    pub(super) fn lose(&mut self, now: Time, pause: Duration) {
        self.go_on(now, self.local(now) - pause, self.ppm);
    }

    pub(super) const fn ppm(&self) -> i64 {
        self.ppm
    }

    /// Returns the moment at which the clock read `span` less than at `now`, by all its rates
    /// since.
    pub(super) fn ago(&self, now: Time, span: Duration) -> Time {
        let wanted = self.local(now) - span;
        if wanted.as_nanos() >= self.local {
            return self.world(wanted);
        }
        let then = self.before.iter().rev().find(|(_, clock)| wanted.as_nanos() >= clock.local);
        // A pause that the host does not know of is skipped to its end.
        then.map_or(Time::ZERO, |(until, clock)| clock.world(wanted).min(*until))
    }

    /// Returns whether the clock was always within so many parts per million, and never was
    /// stalled.
    pub(super) fn was_right(&self, ppm: i64) -> bool {
        let stood = |at: &(Time, Self), next: &Self| at.1.local(at.0) != next.local(at.0);
        let next = self.before.iter().skip(1).map(|(_, clock)| clock).chain([self]);
        self.ppm.abs() <= ppm
            && self.before.iter().zip(next).all(|(at, next)| at.1.ppm.abs() <= ppm && !stood(at, next))
    }

    /// Converts a span of this clock to the time of the world, at the present rate.
    pub(super) fn stretch(&self, span: Duration) -> Duration {
        let nanos = span.as_nanos() * 1_000_000 / u128::try_from(MILLION + i128::from(self.ppm)).unwrap_or(1);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// Scales a span to `rate` millionths, rounded towards zero. Most fit into 64 bits, where division
/// is much faster.
fn scale(span: i128, rate: i128) -> i128 {
    if rate == MILLION {
        return span;
    }
    let product = span * rate;
    i64::try_from(product).map_or_else(|_| product / MILLION, |product| i128::from(product / 1_000_000))
}

/// Returns the shortest span that is at least `shown` at `rate` millionths.
fn unscale(shown: i128, rate: i128) -> i128 {
    let product = shown * MILLION + rate - 1;
    match (i64::try_from(product), i64::try_from(rate)) {
        (Ok(product), Ok(rate)) => i128::from(product.div_euclid(rate)),
        _ => product.div_euclid(rate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_and_back() {
        for ppm in [-300_000, -10_000, -1, 0, 1, 9_999, 100_000] {
            let mut clock = SimClock::new(Time::from_millis(1000), Time::from_millis(77), ppm);
            for step in 0..100u64 {
                let local = Time::from_nanos(77_000_000 + step * 1_234_567_891);
                let world = clock.world(local);
                assert!(clock.local(world) >= local, "ppm {ppm}");
                assert!(clock.local(world - Duration::from_nanos(2)) < local, "ppm {ppm} step {step}");
            }
            let now = Time::from_millis(500_000);
            let shown = clock.local(now);
            clock.set_rate(now, 500);
            assert_eq!(clock.local(now), shown, "a change of rate is no jump");
            clock.lose(now, Duration::from_secs(1));
            assert_eq!(clock.local(now), shown - Duration::from_secs(1));
        }
    }
    #[test]
    fn a_span_that_was_slow_for_a_while() {
        let second = Duration::from_secs(1);
        let slow = Time::from_millis(10_000);
        let mut clock = SimClock::new(Time::from_millis(0), Time::from_millis(5_000), 0);
        clock.set_rate(slow, -500_000);
        let right = slow + second * 2;
        clock.set_rate(right, 0);
        let now = right + second;
        assert_eq!(clock.ago(now, second / 2), now - second / 2);
        assert_eq!(clock.ago(now, second + second / 2), right - second);
        assert_eq!(clock.ago(now, second * 3), slow - second);
        clock.lose(now, second * 5);
        assert_eq!(clock.ago(now, Duration::ZERO), now);
        assert_eq!(clock.ago(now + second, second * 100), Time::ZERO, "longer than it runs");
    }
}
