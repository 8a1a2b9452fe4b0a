//! A progress bar on a terminal; shows nothing elsewhere.

use std::io::{IsTerminal, Write, stderr};

const BAR_WIDTH: u64 = 30;

pub struct ProgressBar {
    total: u64,
    done: u64,
    visible: bool,
}

impl ProgressBar {
    pub fn new(total: u64) -> Self {
        Self { total: total.max(1), done: 0, visible: stderr().is_terminal() }
    }

    /// Counts one more run, of this kind of fault.
    pub fn step(&mut self, kind: &str) {
        self.done += 1;
        if self.visible {
            let filled = usize::try_from(self.done * BAR_WIDTH / self.total).unwrap_or(0);
            let bar = "#".repeat(filled) + &" ".repeat(BAR_WIDTH as usize - filled);
            // A missing progress bar is no error.
            let _ = write!(stderr(), "\r\x1b[K[{bar}] {}/{} {kind}", self.done, self.total);
        }
    }

    pub fn clear(&self) {
        if self.visible {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}
