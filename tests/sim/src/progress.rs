//! Shows the progress of a sweep in one line of a terminal.

use std::io::{IsTerminal, Write, stderr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(200);

/// The progress of a sweep. It shows nothing if standard error is no terminal.
pub struct Progress {
    what: &'static str,
    of: Option<u64>,
    begun: Instant,
    shown: Mutex<Option<Instant>>,
}

impl Progress {
    /// Starts a progress over `of` things, or over an unknown number.
    #[must_use]
    pub fn new(what: &'static str, of: Option<u64>) -> Self {
        let shown = stderr().is_terminal().then(Instant::now);
        Self { what, of, begun: Instant::now(), shown: Mutex::new(shown) }
    }

    /// Shows how many are done, and how many of them failed.
    pub fn show(&self, done: u64, failed: usize) {
        let Ok(mut shown) = self.shown.lock() else { return };
        let Some(last) = *shown else { return };
        if last.elapsed() < PAUSE {
            return;
        }
        *shown = Some(Instant::now());
        let rate = done as f64 / self.begun.elapsed().as_secs_f64();
        let of = self.of.map(|of| format!(" of {of}")).unwrap_or_default();
        let failed = if failed > 0 { format!(", {failed} failed") } else { String::new() };
        let left = self.of.map(|of| (of.saturating_sub(done)) as f64 / rate);
        let left = left.map(|left| format!(", {left:.0} s left")).unwrap_or_default();
        // A missing progress line is no error.
        let _ = write!(stderr(), "\r\x1b[K{done}{of} {}, {rate:.0}/s{left}{failed}", self.what);
    }

    /// Clears the line.
    pub fn clear(&self) {
        if stderr().is_terminal() {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}
