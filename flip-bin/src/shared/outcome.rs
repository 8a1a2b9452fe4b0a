//! The result of a command.

use std::process::ExitCode;

/// An error, and the exit code for it.
pub struct Failure {
    pub code: u8,
    pub error: anyhow::Error,
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { code: 1, error: error.into() }
    }
}

/// The exit code, or an error.
pub type Outcome = Result<ExitCode, Failure>;
