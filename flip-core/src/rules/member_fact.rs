//! The fact by which a member of the library announces itself. A *fact* is a named value that a
//! server publishes to all others.
//!
//! The value is the member's longest *warm-up*: the time that its handlers may take to prepare an
//! item before they serve it. `node::replica::balancer` reads it to pace its moves.

use std::time::Duration;

/// The fact that every member publishes with its tags. Until it has arrived, the tags are unknown.
/// A daemon that only watches the cluster never has it. Its value is that of [`format_warm_up`].
pub const MEMBER_FACT: &str = "flip/member";

/// Returns how a member announces the longest warm-up of its handlers: in whole seconds, or empty.
#[must_use]
pub fn format_warm_up(warm_up: Option<Duration>) -> String {
    warm_up.map(|limit| limit.as_millis().div_ceil(1000).to_string()).unwrap_or_default()
}

pub(crate) fn parse_warm_up(value: &str) -> Option<Duration> {
    let seconds: u32 = value.parse().ok()?;
    Some(Duration::from_secs(seconds.into()))
}
