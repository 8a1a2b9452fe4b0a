//! Tells new errors of a program's handlers from repeats, so that the limit on repeats hides no
//! news.
//!
//! An error is new if no handler of its system has had the same text of late. A text may contain
//! the item or the time, and is then new again and again. So new errors have limits too. One that
//! exceeds them stays new, and is logged when it occurs again.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::Time;

use super::REPEAT_SUPPRESSION_WINDOW;

/// How many new errors are logged per [`REPEAT_SUPPRESSION_WINDOW`]. The limit for each item keeps
/// a few items from using up that of their system.
const MAX_NEW_ERRORS_PER_SYSTEM: usize = 16;
const MAX_NEW_ERRORS_PER_ITEM: usize = 2;
/// An error is new again after so long without it. That is longer than any pause between two tries
/// of a failing item.
const KNOWN_ERROR_TTL: Duration = Duration::from_secs(600);

/// The errors of one system's handlers that the log has told.
#[derive(Debug, Default)]
pub(super) struct KnownErrors {
    /// When each has last occurred.
    last_seen: BTreeMap<String, Time>,
    /// When a new error was logged within the window, and for which item.
    logged: Vec<(Time, String)>,
}

impl KnownErrors {
    /// Notes an error, and returns whether it is to be logged as a new one.
    pub(super) fn admit(&mut self, item: &str, error: &str, now: Time) -> bool {
        let is_recent = |seen: &Time| now.since(*seen) < KNOWN_ERROR_TTL;
        if let Some(seen) = self.last_seen.get_mut(error).filter(|seen| is_recent(seen)) {
            *seen = now;
            return false;
        }

        self.logged.retain(|(at, _)| now.since(*at) < REPEAT_SUPPRESSION_WINDOW);
        let of_item = self.logged.iter().filter(|(_, logged)| logged == item).count();
        if self.logged.len() >= MAX_NEW_ERRORS_PER_SYSTEM || of_item >= MAX_NEW_ERRORS_PER_ITEM {
            return false;
        }

        self.logged.push((now, item.to_owned()));
        self.last_seen.retain(|_, seen| is_recent(seen));
        self.last_seen.insert(error.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn an_error_is_new_once_and_again_after_a_long_time_without_it() {
        let mut known = KnownErrors::default();
        let admitted = [0, 1, 500, 1000, 1600].map(|second| known.admit("a", "refused", at(second)));
        assert_eq!(admitted, [true, false, false, false, true]);
        assert!(!known.admit("b", "refused", at(1600)));
        assert!(known.admit("b", "expired", at(1600)));
    }

    #[test]
    fn items_with_ever_new_texts_do_not_hide_another() {
        let mut known = KnownErrors::default();
        let noisy =
            (0..100).filter(|n| known.admit(&format!("bad{}", n % 4), &format!("request {n}"), at(0)));
        assert_eq!(noisy.count(), 8);
        assert!(known.admit("other", "expired", at(1)));
    }

    #[test]
    fn errors_beyond_the_limit_are_logged_when_they_occur_again() {
        let mut known = KnownErrors::default();
        let admitted = [0, 30, 60, 120, 180].map(|second| {
            (0..40).filter(|n| known.admit(&n.to_string(), &format!("no file {n}"), at(second))).count()
        });
        assert_eq!(admitted, [16, 0, 16, 8, 0]);
    }
}
