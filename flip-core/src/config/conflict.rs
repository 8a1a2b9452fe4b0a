//! The settings of an `ip` system for a host outside of the cluster that uses one of its floating
//! IPs. `conflict` is the response to such a host, and `probe` is how long a server looks for one
//! before it takes an address in a planned move.
//!
//! The functions here read these settings from the JSON that the ip handler gets. The loader has
//! checked the values before (`ip::IpSettings`).

use std::time::Duration;

use serde_json::Value;

use super::bounds;
use super::duration::DurationForm;

/// The values of `conflict`: to announce the address again, or to give the item up.
pub const CONFLICT_NAMES: [&str; 2] = ["defend", "release"];

/// The default of `probe`, in milliseconds.
pub const DEFAULT_PROBE_MS: u64 = 100;

/// The largest `probe`, in milliseconds. A longer wait would use up a whole lease.
pub const MAX_PROBE_MS: u64 = *bounds::PROBE.end();

pub(super) const PROBE: DurationForm = DurationForm::millis(bounds::PROBE).warn_below(10);

/// Reads a `conflict`: true if the item is given up to the other host. None if the value is wrong.
#[must_use]
pub fn read_conflict(value: &Value) -> Option<bool> {
    value.as_str().filter(|word| CONFLICT_NAMES.contains(word)).map(|word| word == "release")
}

/// Reads a `probe`. None if the value is wrong.
#[must_use]
pub fn read_probe(value: &Value) -> Option<Duration> {
    PROBE.validate(PROBE.of_json(value)?)
}
