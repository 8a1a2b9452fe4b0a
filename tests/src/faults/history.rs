//! What the tester did and saw, with the times of day that the daemons' logs have.

use std::collections::VecDeque;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The number of lines that are kept: those of several rounds.
const MAX_LINES: usize = 600;

/// The latest events of a run.
#[derive(Default)]
pub(super) struct History {
    lines: VecDeque<String>,
}

impl History {
    pub(super) fn record(&mut self, event: impl AsRef<str>) {
        if self.lines.len() == MAX_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back(format!("{} {}\n", time_of_day(Instant::now()), event.as_ref()));
    }

    pub(super) fn text(&self) -> String {
        self.lines.iter().map(String::as_str).collect()
    }
}

/// Formats a past instant in UTC.
pub(super) fn time_of_day(at: Instant) -> String {
    let time = (SystemTime::now() - at.elapsed()).duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = time.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        time.subsec_millis()
    )
}
