//! Runs one program to its exit, for hooks, checks, notifications and `flip.exec`.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;

use crate::process::background_output::drain_in_background;
use crate::process::children::{self, ChildProcess};
use crate::process::executor;
use crate::process::group::ProcessGroup;
use crate::process::hook_run::HookRun;
use crate::process::launcher::Launcher;
use crate::process::spawn_error::describe_spawn_error;
use flip_runtime::os::describe_os_error;

pub(crate) struct RunOptions<'a> {
    /// The program's standard input.
    pub(crate) input: &'a [u8],
    /// False to discard its standard output.
    pub(crate) wants_stdout: bool,
    /// How long to wait for output after the program has exited. Processes that it left in the
    /// background may keep its pipes open forever.
    pub(crate) drain_timeout: Duration,
    /// If the program is killed, it is recorded under this key in [`super::stuck_processes`].
    pub(crate) run_key: Option<String>,
}

/// The reason why a program has no exit status, in one line for the operator.
#[derive(Serialize, Deserialize)]
pub(crate) enum RunError {
    /// The program could not be started. The text includes the program's name.
    NotStarted(String),
    /// An output callback returned an error, or waiting for the program failed. The text lacks the
    /// program's name, which the caller has to add.
    Aborted(String),
}

/// Runs a command in a new process group, and waits for its exit. Dropping the future kills the
/// whole group.
///
/// The callbacks get the output as it arrives, and abort the run by returning an error.
pub(crate) async fn run(
    command: &mut Command,
    options: RunOptions<'_>,
    on_stdout: impl FnMut(&[u8]) -> Result<(), String>,
    on_stderr: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<ExitStatus, RunError> {
    let hook = HookRun::current();
    if let Some(hook) = &hook {
        hook.mark_command(command);
    }

    let launcher = Launcher::current();
    let run = async {
        let Some(socket) = launcher.socket() else {
            return RunningProgram::start(command, options)?.wait(on_stdout, on_stderr).await;
        };
        let stream = UnixStream::connect(socket).await;
        let stream = stream.map_err(|error| RunError::NotStarted(launcher.describe_connect_error(&error)))?;
        executor::run(stream, command, options, on_stdout, on_stderr).await
    };
    let result = run.await;

    if let Some(hook) = hook
        && !result.as_ref().is_ok_and(ExitStatus::success)
    {
        hook.record_failed_program();
    }
    result
}

/// A child of this process. Dropping it kills its process group.
pub(super) struct RunningProgram<'a> {
    /// Comes first, because it has to be dropped before the child is reaped.
    group: ProcessGroup,
    child: ChildProcess,
    input: &'a [u8],
    drain_timeout: Duration,
}

impl<'a> RunningProgram<'a> {
    pub(super) fn start(command: &mut Command, options: RunOptions<'a>) -> Result<Self, RunError> {
        let RunOptions { input, wants_stdout, drain_timeout, run_key } = options;
        command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
        command.stdout(if wants_stdout { Stdio::piped() } else { Stdio::null() });
        command.stderr(Stdio::piped());

        let mut child = children::spawn(command.process_group(0).kill_on_drop(true)).map_err(|error| {
            RunError::NotStarted(describe_spawn_error(
                &command.as_std().get_program().to_string_lossy(),
                &error,
            ))
        })?;
        Ok(Self { group: ProcessGroup::of(&mut child, run_key), child, input, drain_timeout })
    }

    pub(super) fn pid(&mut self) -> Option<u32> {
        self.child.child()?.id()
    }

    pub(super) async fn wait(
        mut self,
        on_stdout: impl FnMut(&[u8]) -> Result<(), String>,
        on_stderr: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<ExitStatus, RunError> {
        let Self { ref mut group, ref mut child, input, drain_timeout } = self;
        let (stdin, mut stdout, mut stderr) = match child.child() {
            Some(child) => (child.stdin.take(), child.stdout.take(), child.stderr.take()),
            None => (None, None, None),
        };

        // All pipes are served while the program runs, because it would block on a full one.
        let mut write_input = Box::pin(async {
            if let Some(mut pipe) = stdin {
                // The program need not read its input.
                let _ = pipe.write_all(input).await;
            }
        });
        let mut read_output = Box::pin(async {
            tokio::try_join!(read_pipe(stdout.as_mut(), on_stdout), read_pipe(stderr.as_mut(), on_stderr))
        });
        let mut is_writing = true;
        let mut is_reading = true;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                () = &mut write_input, if is_writing => is_writing = false,
                result = &mut read_output, if is_reading => {
                    result?;
                    is_reading = false;
                }
            }
        };
        // The program has exited by itself, so its group is not killed: processes that it left in the
        // background keep running.
        group.mark_reaped();

        if is_reading {
            match tokio::time::timeout(drain_timeout, &mut read_output).await {
                Ok(result) => {
                    result?;
                }
                Err(_elapsed) => {
                    // A process that the program left in the background still has the pipes.
                    drop(read_output);
                    drain_in_background(stdout);
                    drain_in_background(stderr);
                }
            }
        }

        status.map_err(|error| {
            RunError::Aborted(format!("cannot wait for the process: {}", describe_os_error(&error)))
        })
    }
}

async fn read_pipe(
    pipe: Option<impl AsyncRead + Unpin>,
    mut on_output: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), RunError> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    let mut buffer = [0; 4096];
    // Reading a pipe fails only when the runtime shuts down.
    while let Ok(len @ 1..) = pipe.read(&mut buffer).await {
        on_output(&buffer[..len]).map_err(RunError::Aborted)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_that_closes_its_outputs_gets_all_its_input() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "exec >&- 2>&-; [ $(wc -c) = 1000000 ]"]);
        let options = RunOptions {
            input: &vec![0; 1_000_000],
            wants_stdout: true,
            drain_timeout: Duration::ZERO,
            run_key: None,
        };
        let status = run(&mut command, options, |_| Ok(()), |_| Ok(())).await;
        assert!(status.is_ok_and(|status| status.success()));
    }
}
