//! Formats durations for people.

use std::time::Duration;

/// Formats the sum of `since_ms` and `older` in its two largest units.
pub fn format_age(since_ms: u64, older: Duration) -> String {
    let ms = since_ms.saturating_add(u64::try_from(older.as_millis()).unwrap_or(u64::MAX));
    let seconds = ms / 1000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86400 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86400, seconds / 3600 % 24),
    }
}

/// Formats a time span in its two largest units.
pub fn format_millis(ms: u64) -> String {
    format_age(ms, Duration::ZERO)
}

/// Formats a duration in whole minutes. Hints use this, because every change of a hint sends a new
/// status to all watchers.
pub fn format_minutes(ms: u64) -> String {
    match ms / 60_000 {
        minutes @ 0..60 => format!("{minutes} min"),
        minutes => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}
