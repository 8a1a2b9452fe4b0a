//! One module for each command, or for a group of them.

pub(crate) mod check;
pub(crate) mod dc;
pub(crate) mod demo;
pub(crate) mod edit;
pub(crate) mod evict;
pub(crate) mod export;
pub(crate) mod freeze;
pub(crate) mod hook;
pub(crate) mod inspect;
pub(crate) mod key;
pub(crate) mod operate;
pub(crate) mod pending;
pub(crate) mod release;
pub(crate) mod run;
pub(crate) mod simulate;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod trial;

use std::io::{self, Write};
use std::process::ExitCode;

use crate::client::ClientError;
use crate::shared::outcome::{Failure, Outcome};

/// Prints a line to standard output, and succeeds.
fn print_line(line: &str) -> Outcome {
    writeln!(io::stdout(), "{line}")?;
    Ok(ExitCode::SUCCESS)
}

/// Prints text that ends with a line feed to standard output, and succeeds.
fn print(text: &str) -> Outcome {
    io::stdout().write_all(text.as_bytes())?;
    io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a line to standard error, without a prefix, and returns this exit code.
fn exit_with(code: u8, line: &str) -> Outcome {
    writeln!(io::stderr(), "{line}")?;
    Ok(ExitCode::from(code))
}

/// Returns the error for a stream from the daemon that ended too early.
fn daemon_lost(why: &str) -> Failure {
    ClientError::NoDaemon(anyhow::anyhow!("{why}")).into()
}
