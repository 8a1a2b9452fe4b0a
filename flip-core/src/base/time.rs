//! Time as an argument: a point on the caller's monotonic clock, which includes time in suspend.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point in time, in nanoseconds since an origin that the driver chooses.
///
/// The daemon uses CLOCK_BOOTTIME, which continues while the machine is suspended, so that a pause
/// of any kind shows as lateness. The simulator uses its virtual clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(u64);

impl Time {
    /// The origin of the driver's clock.
    pub const ZERO: Self = Self(0);

    /// Returns the time that is `nanos` nanoseconds after the origin.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the time that is `millis` milliseconds after the origin.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// Returns the nanoseconds since the origin.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to `self`; zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Returns the whole milliseconds of a duration.
pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a duration with units, such as `500ms`, `1.5s`, `5m` or `1h 30min`. Options and config
/// keys all use it.
#[doc(hidden)]
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    // To humantime, `5M` is five months. Whoever writes it means minutes.
    if text.contains('M') {
        return None;
    }
    humantime::parse_duration(text).ok()
}

/// Formats a duration for operators: `580 ms`, `1.5 s`, `8 s`, `2 min 5 s`, `24 h`, `3 d 4 h`.
///
/// Seconds are rounded to tenths. From a minute on, it shows the two largest units, and omits the
/// second one if it is zero. A caller that wants less precision rounds `span` first.
#[doc(hidden)]
#[must_use]
pub fn format_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    let (large, large_unit, small, small_unit) = match seconds {
        0 => return format!("{} ms", span.as_millis()),
        1..60 => return format!("{} s", ((millis(span) + 50) / 100) as f64 / 10.0),
        60..3600 => (seconds / 60, "min", seconds % 60, "s"),
        3600..172_800 => (seconds / 3600, "h", seconds / 60 % 60, "min"),
        _ => (seconds / 86_400, "d", seconds / 3600 % 24, "h"),
    };
    if small == 0 {
        format!("{large} {large_unit}")
    } else {
        format!("{large} {large_unit} {small} {small_unit}")
    }
}

impl Add<Duration> for Time {
    type Output = Self;
    fn add(self, rhs: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl AddAssign<Duration> for Time {
    fn add_assign(&mut self, rhs: Duration) {
        *self = *self + rhs;
    }
}

impl Sub<Duration> for Time {
    type Output = Self;
    fn sub(self, rhs: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

/// Formats a time span; from a second on, without fractions.
#[doc(hidden)]
#[must_use]
pub fn format_millis(ms: u64) -> String {
    format_duration(if ms < 1000 { Duration::from_millis(ms) } else { Duration::from_secs(ms / 1000) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_a_unit() {
        for (text, ms) in [("500ms", 500), ("1.5s", 1500), ("5m", 300_000), ("1 h 30 min", 5_400_000)] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "5", "s", "-5s", "5M", "5 moments", "1e3s", "99999999999999999999d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn durations_have_at_most_two_units() {
        for (ms, expected) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1_000, "1 s"),
            (1_250, "1.3 s"),
            (59_900, "59.9 s"),
            (60_000, "1 min"),
            (125_900, "2 min 5 s"),
            (3_659_000, "1 h"),
            (5_400_000, "1 h 30 min"),
            (86_400_000, "24 h"),
            (180_000_000, "2 d 2 h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), expected);
        }
    }
}
