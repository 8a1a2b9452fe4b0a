//! `flip.exec`: runs a program for a script, without a shell, with limits on its time and output.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::lua::limits::MAX_TEXT_BYTES;
use crate::process::runner::{self, RunError, RunOptions};

/// See [`RunOptions::drain_timeout`].
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

pub(in crate::lua) struct ExecRequest {
    pub(in crate::lua) command: Command,
    pub(in crate::lua) stdin: Vec<u8>,
    pub(in crate::lua) timeout: Duration,
}

pub(in crate::lua) struct ExecOutput {
    /// The exit code, or 128 plus the signal that killed the process, as in a shell.
    pub(in crate::lua) code: i32,
    pub(in crate::lua) stdout: Vec<u8>,
    pub(in crate::lua) stderr: Vec<u8>,
}

impl ExecRequest {
    /// Returns the program and its arguments, with spaces between them.
    pub(in crate::lua) fn command_line(&self) -> String {
        let command = self.command.as_std();
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }
}

/// Runs a process until it exits. Dropping the future kills its process group.
pub(in crate::lua) async fn run(request: ExecRequest) -> Result<ExecOutput, String> {
    let ExecRequest { mut command, stdin, timeout } = request;
    let name = command.as_std().get_program().to_string_lossy().into_owned();
    let options = RunOptions { input: &stdin, drain_timeout: OUTPUT_DRAIN_TIMEOUT, run_key: None };
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let on_stdout = |chunk: &[u8]| append_output(&mut stdout, chunk);
    let on_stderr = |chunk: &[u8]| append_output(&mut stderr, chunk);
    let run = runner::run(command.stdout(Stdio::piped()), options, on_stdout, on_stderr);
    let status = match tokio::time::timeout(timeout, run).await {
        Ok(Ok(status)) => status,
        Ok(Err(RunError::NotStarted(why))) => return Err(format!("exec: {why}")),
        Ok(Err(RunError::Aborted(why))) => return Err(format!("exec: {name}: {why}")),
        Err(_) => return Err(format!("exec: {name} timed out after {timeout:?}")),
    };
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExecOutput { code, stdout, stderr })
}

fn append_output(output: &mut Vec<u8>, chunk: &[u8]) -> Result<(), String> {
    if output.len() + chunk.len() > MAX_TEXT_BYTES {
        return Err(format!("the output exceeds {MAX_TEXT_BYTES} bytes"));
    }
    output.extend_from_slice(chunk);
    Ok(())
}
