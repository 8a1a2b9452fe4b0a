//! The settings of an `ip` system for conflicts with hosts outside of the cluster: `conflict` and
//! `probe`.

use std::time::Duration;

use serde_json::Value;

use super::bounds;
use super::problem::Problems;
use super::source::LocatedValue;

/// The values of `conflict`: to announce the address again, or to give the item up.
pub const CONFLICT_NAMES: [&str; 2] = ["defend", "release"];

/// The default of `probe`, in milliseconds.
pub const DEFAULT_PROBE_MS: u64 = 100;

/// The largest `probe`, in milliseconds. A longer wait would use up a whole lease.
pub const MAX_PROBE_MS: u64 = *bounds::PROBE.end();

/// Reads a `conflict`: true if the item is given up to the other host. None if the value is wrong.
#[must_use]
pub fn read_conflict(value: &Value) -> Option<bool> {
    value.as_str().filter(|word| CONFLICT_NAMES.contains(word)).map(|word| word == "release")
}

/// Reads a `probe`. None if the value is wrong.
#[must_use]
pub fn read_probe(value: &Value) -> Option<Duration> {
    value.as_u64().filter(|millis| bounds::PROBE.contains(millis)).map(Duration::from_millis)
}

/// Checks the value of `conflict`.
pub(super) fn check_conflict(value: &LocatedValue<Value>, problems: &mut Problems) {
    if read_conflict(&value.value).is_none() {
        problems.error_with_help(
            &value.at,
            "expected \"defend\" or \"release\"",
            "\"defend\" announces the address again, \"release\" gives the item up",
        );
    }
}

/// Checks the value of `probe`.
pub(super) fn check_probe(value: &LocatedValue<Value>, problems: &mut Problems) {
    if read_probe(&value.value).is_none() {
        problems.error_with_help(
            &value.at,
            format!("expected a number of milliseconds from 0 to {MAX_PROBE_MS}"),
            "with 0, flip does not ask whether another host has an address before it takes it",
        );
    }
}
