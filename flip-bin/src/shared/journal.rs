//! Writes to standard error in the form of the journal, if standard error is the journal. The
//! journal adds the time itself and takes the priority of a line from its start (sd-daemon(3)), so
//! that `journalctl -p warning` finds the important lines.

use std::io::{self, Write};

/// A priority of syslog(3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyslogPriority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

/// Returns whether standard error is the journal, and not a file or a pipe of a wrapper.
pub fn is_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
}

/// Writes lines to standard error, and ignores write errors.
pub fn log(priority: SyslogPriority, text: &str) {
    let _ = io::stderr().write_all(format_lines(priority, text, is_journal()).as_bytes());
}

fn format_lines(priority: SyslogPriority, text: &str, journal: bool) -> String {
    let prefix = if journal { format!("<{}>", priority as u8) } else { String::new() };
    text.lines().map(|line| format!("{prefix}{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_gets_the_priority_of_each_line() {
        assert_eq!(
            format_lines(SyslogPriority::Error, "error: one\n  help: two\n", true),
            "<3>error: one\n<3>  help: two\n"
        );
        assert_eq!(format_lines(SyslogPriority::Warning, "one", false), "one\n");
    }
}
