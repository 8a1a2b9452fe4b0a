//! Rate limits: a minimum pause between two actions, and a token bucket.

use std::time::Duration;

use crate::base::event::Refusal;
use crate::base::time::Time;

/// Returns true if `last` was at least `pause` ago, and then sets it to `now`.
pub(super) fn pass_rate_limit(last: &mut Option<Time>, pause: Duration, now: Time) -> bool {
    let passes = last.is_none_or(|last| now.since(last) >= pause);
    if passes {
        *last = Some(now);
    }
    passes
}

/// A token bucket that limits the work on datagrams.
#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    /// When the bucket will be full again; in the past if it is full. Each token that is taken
    /// moves this time forward by `1 s / rate`, so no count of tokens is needed.
    full_at: Time,
}

impl TokenBucket {
    /// Takes a token, if there is one. This is the "virtual scheduling" form of the leaky bucket
    /// (ITU-T I.371 annex A).
    pub(super) fn take(&mut self, rate: u32, burst: u32, now: Time) -> Result<(), Refusal> {
        let token_interval = Duration::from_secs(1) / rate;
        let full_at = self.full_at.max(now);
        if full_at.since(now) > token_interval * (burst - 1) {
            return Err(Refusal::Budget);
        }

        self.full_at = full_at + token_interval;
        Ok(())
    }
}
