//! Formats durations for people.

use std::time::Duration;

pub use flip_core::internal::format_millis;
use flip_core::time::format_duration;

/// Formats an age from a daemon's status like [`format_millis`]. `since_ms` is the age that the
/// status reports, and `older` is the time that has passed since that status.
pub fn format_age(since_ms: u64, older: Duration) -> String {
    format_millis(since_ms.saturating_add(u64::try_from(older.as_millis()).unwrap_or(u64::MAX)))
}

/// Formats a duration in whole minutes. Hints use this, because every change of a hint sends a new
/// status to all watchers.
pub fn format_minutes(ms: u64) -> String {
    match ms / 60_000 {
        0 => "0 min".to_owned(),
        minutes => format_duration(Duration::from_secs(minutes * 60)),
    }
}
