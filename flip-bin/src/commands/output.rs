//! Prints the result of a command, and returns its exit code.

use std::io::{self, Write};
use std::process::ExitCode;

use crate::client::ClientError;
use crate::shared::outcome::{Failure, Outcome};

/// Prints a line to standard output, and succeeds.
pub(super) fn print_line(line: &str) -> Outcome {
    writeln!(io::stdout(), "{line}")?;
    Ok(ExitCode::SUCCESS)
}

/// Prints text that ends with a line feed to standard output, and succeeds.
pub(super) fn print(text: &str) -> Outcome {
    io::stdout().write_all(text.as_bytes())?;
    io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a line to standard error, without a prefix, and returns this exit code.
pub(super) fn exit_with(code: u8, line: &str) -> Outcome {
    writeln!(io::stderr(), "{line}")?;
    Ok(ExitCode::from(code))
}

/// Returns the error for a stream from the daemon that ended too early.
pub(super) fn daemon_lost(why: &str) -> Failure {
    ClientError::NoDaemon(anyhow::anyhow!("{why}")).into()
}

/// Formats a number with its noun: `1 item`, `2 items`.
pub(super) fn pluralize(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}
