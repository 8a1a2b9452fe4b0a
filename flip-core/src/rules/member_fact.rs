//! The fact by which a *member*, a program that embeds flip as a library, announces itself.
//!
//! The value is the member's longest *warm-up*: the time that its handlers may take to prepare an
//! item before they serve it. `node::replica::balancer` reads it to pace its moves.

use std::time::Duration;

/// The name of the fact, whose value is that of [`format_warm_up`]. A member publishes it together
/// with its tags, so its arrival tells the others that they know those tags, even if there are
/// none. A daemon that only watches the cluster never publishes it.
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
