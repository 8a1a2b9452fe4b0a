//! Runs programs for checks, hooks and `notify`. A program succeeds if it exits with code 0.
//!
//! The entry point is `run`. This layer turns the outcome into one line for the operator, which
//! quotes the end of the program's output. It also waits for a previous run of the program that was
//! killed but has not exited (the module `stuck_processes`). `run` has no time limit, so
//! callers wrap it in `with_timeout`.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::internal::text::one_line;
use tokio::process::Command;

use crate::process::runner::{self, RunError, RunOptions};
use crate::process::spawn_error;
use crate::process::stuck_processes::{self, GroupState};
use flip_runtime::os::lock;

/// How many bytes at the end of the output are searched for a reason.
const STDERR_TAIL_BYTES: usize = 4096;
/// See [`RunOptions::drain_timeout`].
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The first and the longest pause between two looks at a killed run. Its processes are not all
/// children of this one, so their end sends no signal.
const MIN_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The exit code of `env` and of shells for a program that is not there.
const EXIT_NOT_FOUND: i32 = 127;

/// The environment variable with the fencing token. It is removed from the inherited environment,
/// so a program has it only if its caller passes it.
pub(crate) const TOKEN_VARIABLE: &str = "FLIP_TOKEN";
/// The variables that distinguish runs of the same program.
const RUN_KEY_VARIABLES: [&str; 3] = ["FLIP_ACTION", "FLIP_SYSTEM", "FLIP_ITEM"];

tokio::task_local! {
    /// The buffer for [`run`]'s stderr, so that [`with_timeout`] still has it after the program was
    /// killed.
    static STDERR_TAIL: OutputTail;
}

/// Waits for a future that may run a program, but not longer than `limit`.
///
/// # Errors
/// If the time is up, the program is killed. The error is `message`, with the last line that the
/// program wrote to standard error.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    message: &str,
    work: impl Future<Output = T>,
) -> Result<T, String> {
    let stderr = OutputTail::default();
    let done = tokio::time::timeout(limit, STDERR_TAIL.scope(stderr.clone(), work)).await;
    done.map_err(|_elapsed| match stderr.last_line() {
        Some(line) => format!("{message}: {line}"),
        None => message.to_owned(),
    })
}

/// Runs a program without a shell, in a process group of its own, with `input` on its standard
/// input. Dropping the future kills the whole group. Returns the last line that the program wrote
/// to standard error, if any.
///
/// # Errors
/// One line for the operator, with that last line. [`CheckFault::NotAsked`], which means
/// inconclusive, if the program does not start: its file is at fault, or this machine has no room for
/// another process.
pub(crate) async fn run(
    command: &str,
    args: &[String],
    environment: &[(&'static str, String)],
    input: &str,
) -> Result<Option<String>, CheckFault> {
    let wants_stdout = false;
    run_with_stdout(wants_stdout, command, args, environment, input).await
}

/// Like [`run`]. With `wants_stdout`, its last line is the reason when standard error has none:
/// that is where monitoring plugins write it.
pub(crate) async fn run_with_stdout(
    wants_stdout: bool,
    command: &str,
    args: &[String],
    environment: &[(&'static str, String)],
    input: &str,
) -> Result<Option<String>, CheckFault> {
    let key = run_key(command, args, environment);
    wait_for_killed_run(command, &key).await?;

    let mut process = Command::new(command);
    process.env_remove(TOKEN_VARIABLE);
    process.args(args).envs(environment.iter().cloned()).current_dir("/");
    let options = RunOptions {
        input: input.as_bytes(),
        wants_stdout,
        drain_timeout: OUTPUT_DRAIN_TIMEOUT,
        run_key: Some(key),
    };

    let stderr = STDERR_TAIL.try_with(OutputTail::clone).unwrap_or_default();
    let stdout = OutputTail::default();
    let run = runner::run(&mut process, options, |chunk| stdout.append(chunk), |chunk| stderr.append(chunk));
    let status = match run.await {
        Ok(status) => status,
        Err(RunError::NotStarted(why)) => return Err(CheckFault::NotAsked(why)),
        Err(RunError::Aborted(why)) => return Err(format!("{command}: {why}").into()),
    };

    let last_line = stderr.last_line();
    if status.success() {
        return Ok(last_line);
    }
    // `#!/usr/bin/env sh` with a Windows line end starts, but `env` does not find the interpreter.
    if status.code() == Some(EXIT_NOT_FOUND)
        && let Some(why) = spawn_error::diagnose(Path::new(command))
    {
        return Err(CheckFault::NotAsked(format!("cannot run {command}: {why}")));
    }

    let how = describe_exit(status);
    let why = match last_line.or_else(|| stdout.last_line()) {
        Some(line) => format!("{command} {how}: {line}"),
        None => format!("{command} {how}"),
    };
    Err(why.into())
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("failed with exit code {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

/// Returns the key under which a killed run is recorded. It is equal for runs of the same program
/// with the same arguments, action and item.
fn run_key(command: &str, args: &[String], environment: &[(&'static str, String)]) -> String {
    let variables: Vec<_> = environment.iter().filter(|(name, _)| RUN_KEY_VARIABLES.contains(name)).collect();
    format!("{command} {args:?} {variables:?}")
}

/// Waits until the last run of a program has exited, if it was killed. A check whose `timeout`
/// equals its `interval` begins just as its last run is killed.
///
/// # Errors
/// If that run hangs on a disk: another one would hang as well.
async fn wait_for_killed_run(command: &str, key: &str) -> Result<(), CheckFault> {
    let mut pause = MIN_EXIT_POLL_INTERVAL;
    while stuck_processes::surviving_group(key).is_some() {
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_EXIT_POLL_INTERVAL);

        let Some(group) = stuck_processes::surviving_group(key) else { break };
        match tokio::task::spawn_blocking(move || stuck_processes::state_of(group)).await {
            Ok(GroupState::DiskSleep) => {
                let why = "the previous run is blocked on an unresponsive disk or network file system";
                return Err(CheckFault::Failed(format!("cannot run {command}: {why}")));
            }
            Ok(GroupState::Zombies) => break,
            Ok(GroupState::Exiting) | Err(_) => {}
        }
    }
    Ok(())
}

/// The end of what a program has written to one of its outputs.
#[derive(Clone, Default)]
struct OutputTail(Arc<Mutex<Vec<u8>>>);

impl OutputTail {
    /// Has the signature of an output callback of [`runner::run`], and never aborts the run.
    fn append(&self, chunk: &[u8]) -> Result<(), String> {
        let mut output = lock(&self.0);
        output.extend_from_slice(chunk);
        let surplus = output.len().saturating_sub(STDERR_TAIL_BYTES);
        output.drain(..surplus);
        Ok(())
    }

    fn last_line(&self) -> Option<String> {
        last_line(&lock(&self.0))
    }
}

/// Returns the last line of an output that is not blank.
pub(crate) fn last_line(output: &[u8]) -> Option<String> {
    String::from_utf8_lossy(output).lines().map(str::trim).rfind(|line| !line.is_empty()).map(one_line)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;

    use rustix::process::Pid;

    use super::*;

    #[tokio::test]
    #[ignore = "system"]
    async fn a_run_waits_for_the_killed_one_within_its_own_timeout() {
        let command = "/bin/true";
        let run_within = |limit| with_timeout(limit, "too slow", run(command, &[], &[], ""));
        // It stands for a killed one that gets no processor time.
        let mut last = std::process::Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        stuck_processes::record(run_key(command, &[], &[]), Pid::from_child(&last));
        assert_eq!(run_within(Duration::from_millis(100)).await, Err("too slow".to_owned()));

        // It stays a zombie meanwhile, as under an init that reaps nothing.
        last.kill().unwrap();
        assert_eq!(run_within(Duration::from_secs(30)).await, Ok(Ok(None)));
        last.wait().unwrap();
    }

    #[tokio::test]
    async fn a_program_that_does_not_start_says_nothing_about_the_service() {
        use std::os::unix::fs::PermissionsExt as _;

        let dir = std::env::temp_dir().join(format!("flip-not-started-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        for (name, text, mode, expected) in [
            ("windows", "#!/bin/sh\r\nexit 1\r\n", 0o755, "Windows line endings"),
            ("windows-env", "#!/usr/bin/env sh\r\nexit 1\r\n", 0o755, "Windows line endings"),
            ("interpreter", "#!/no/such/shell\nexit 1\n", 0o755, "/no/such/shell"),
            ("mode", "#!/bin/sh\nexit 1\n", 0o644, "ermission"),
            ("gone", "", 0, "No such file"),
        ] {
            let path = dir.join(name);
            if !text.is_empty() {
                std::fs::write(&path, text).unwrap();
                std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            }
            let result = run(path.to_str().unwrap(), &[], &[], "").await;
            let Err(CheckFault::NotAsked(why)) = result else { panic!("{name}: {result:?}") };
            assert!(why.contains(expected), "{name}: {why}");
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[tokio::test]
    #[ignore = "system"]
    async fn a_program_that_is_ended_leaves_its_last_line() {
        for (script, expected) in [
            ("echo first >&2; yes '' | head -c 9000 >&2; echo no queue >&2; sleep 60", "too slow: no queue"),
            ("exec sleep 60", "too slow"),
        ] {
            let args = ["-c".to_owned(), script.to_owned()];
            let error =
                with_timeout(Duration::from_millis(500), "too slow", run("/bin/sh", &args, &[], "")).await;
            assert_eq!(error.unwrap_err(), expected);
        }
    }
}
