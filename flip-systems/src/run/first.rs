//! Runs the *prerequisites* of an item inside `flip run`. They are pairs of shell commands under
//! the config key `first`, such as mounting and unmounting a disk. Each `start` runs in order
//! before the item comes up, and each `stop` in reverse order after it is down.
//!
//! `run_prerequisites` is the main function of a child process of `flip run`. The parent asks the
//! child to stop with SIGTERM. The child reports through a pipe, one line for each step:
//! `starts COMMAND`, `ready`, `failed REASON`, `stuck REASON` (a `stop` fails) or `clean` (that
//! `stop` has succeeded after all).
//!
//! ```text
//!  starts ──all have succeeded──► ready ──SIGTERM──► stops ──► exits with 0
//!    └──one fails, or SIGTERM──► stops it and those before ──► exits with 1, or 0
//! ```
//!
//! Processes that a `start` leaves behind die with `flip run`, but systemd units keep running and
//! disks stay mounted. So an [`UndoLog`] lists each started command until its `stop` has succeeded.
//! If `flip run` is killed, the next one runs the remaining stops ([`UndoLog::undo`]).

mod undo_log;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use flip_core::config::StartStopCommands;
use flip_core::internal::without_arguments;

pub use self::undo_log::UndoLog;
use super::supervisor::{
    CommandExit, EXIT_SETUP_FAILED, ReceivedSignal, SIGTERM, ShellProcess, SignalFd, print_error, wait,
};
use crate::linux::clock;

/// The pause before a `stop` that has failed runs again.
pub const STOP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time limit of a wait that is in practice ended by a signal.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs each `start`, waits for SIGTERM, and then runs each `stop`. Returns the exit code for this
/// process. Progress is written to `report`, and the undo log to `path`.
pub(super) fn run_prerequisites(commands: &[StartStopCommands], report: &File, path: &Path) -> i32 {
    let opened = SignalFd::open().and_then(|signals| Ok((signals, UndoLog::new(path)?)));
    let (signals, mut log) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            print_error(&format!("cannot run the commands listed in `first`: {error}"));
            return EXIT_SETUP_FAILED;
        }
    };
    let mut runner = ShellRunner { signals, got_sigterm: false };

    for (index, command) in commands.iter().enumerate() {
        let name = command_name(index, "start", &command.start);
        report_progress(report, &format!("starts {name}"));
        match runner.start(command, &name, &mut log) {
            StartOutcome::Started => {}
            StartOutcome::Interrupted => {
                runner.stop_all(&mut log, report);
                return 0;
            }
            StartOutcome::Failed(why) => {
                print_error(&why);
                runner.stop_all(&mut log, report);
                report_progress(report, &format!("failed {why}"));
                return 1;
            }
        }
    }

    report_progress(report, "ready");
    while !runner.poll_sigterm() {
        // After an error, the loop simply polls again.
        let _ = wait(&runner.signals, None, LONG_TIMEOUT);
    }

    runner.stop_all(&mut log, report);
    0
}

/// The result of [`UndoLog::undo`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoOutcome {
    /// No `stop` is left to run.
    All,
    /// This `stop` fails, for this reason.
    Fails(String),
    /// This process got SIGTERM, so some `stop` commands may be left.
    Told,
}

impl UndoLog {
    /// Runs each `stop` that is left, in reverse, each with this time limit, until one fails.
    ///
    /// # Errors
    /// Those of signalfd(2).
    pub fn undo(&mut self, limit: Duration) -> io::Result<UndoOutcome> {
        let mut runner = ShellRunner { signals: SignalFd::open()?, got_sigterm: false };
        while let Some((index, command)) = self.last() {
            if let Err(why) = runner.stop(index, command, limit) {
                print_error(&why);
                // If the `start` did not succeed, there may be nothing to stop, so the failure of
                // its `stop` is ignored.
                if self.has_last_start_succeeded() {
                    return Ok(if runner.got_sigterm { UndoOutcome::Told } else { UndoOutcome::Fails(why) });
                }
            }

            self.record_stopped();
            if runner.got_sigterm {
                return Ok(UndoOutcome::Told);
            }
        }

        self.write()?;
        Ok(UndoOutcome::All)
    }
}

/// The result of one `start`.
enum StartOutcome {
    Started,
    /// It was killed, because SIGTERM came.
    Interrupted,
    Failed(String),
}

/// The condition on which a shell command is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KillWhen {
    /// For a `start`, which has no time limit here.
    Sigterm,
    /// For a `stop`. SIGTERM is the request to run the stops, so it must not abort them.
    TimedOut(Duration),
}

/// Runs the shell commands one at a time, and watches for SIGTERM meanwhile.
struct ShellRunner {
    signals: SignalFd,
    got_sigterm: bool,
}

impl ShellRunner {
    /// Runs a `start`. It is in the log before it begins, so that its `stop` runs even if this
    /// process is killed meanwhile.
    fn start(&mut self, command: &StartStopCommands, name: &str, log: &mut UndoLog) -> StartOutcome {
        match log.record_starting(command).and_then(|()| self.run(&command.start, KillWhen::Sigterm)) {
            Ok(Some(CommandExit::Code(0))) => {}
            Ok(Some(exit)) => return StartOutcome::Failed(format!("`{name}` {exit}")),
            Ok(None) => return StartOutcome::Interrupted,
            Err(error) => return StartOutcome::Failed(format!("cannot run `{name}`: {error}")),
        }

        match log.record_started() {
            Ok(()) => StartOutcome::Started,
            Err(error) => StartOutcome::Failed(format!("cannot write {}: {error}", log.path.display())),
        }
    }

    /// Runs each `stop` in reverse. One that fails runs again until it succeeds, or until
    /// `flip run` has waited long enough and kills this process. If a `start` did not succeed, a
    /// failure of its `stop` is ignored.
    fn stop_all(&mut self, log: &mut UndoLog, report: &File) {
        let mut is_stuck = false;
        while let Some((index, command)) = log.last() {
            if let Err(why) = self.stop(index, command, LONG_TIMEOUT) {
                print_error(&why);
                if log.has_last_start_succeeded() {
                    report_progress(report, &format!("stuck {why}"));
                    is_stuck = true;
                    std::thread::sleep(STOP_RETRY_DELAY);
                    continue;
                }
            }
            log.record_stopped();
        }

        if is_stuck {
            report_progress(report, "clean");
        }
    }

    /// Runs the `stop` of a prerequisite, if it has one.
    fn stop(&mut self, index: usize, command: &StartStopCommands, limit: Duration) -> Result<(), String> {
        let Some(stop) = &command.stop else { return Ok(()) };
        let name = command_name(index, "stop", stop);

        match self.run(stop, KillWhen::TimedOut(limit)) {
            Ok(Some(CommandExit::Code(0))) => Ok(()),
            Ok(Some(exit)) => Err(format!("`{name}` {exit}")),
            Ok(None) => Err(format!(
                "`{name}` timed out after {limit:?}; use `flip run --grace DURATION` to allow more time"
            )),
            Err(error) => Err(format!("cannot run `{name}`: {error}")),
        }
    }

    /// Runs a shell command until it exits. Returns `None` if it had to be killed.
    fn run(&mut self, text: &str, kill_when: KillWhen) -> io::Result<Option<CommandExit>> {
        let shell = ShellProcess::start(text)?;
        let deadline = match kill_when {
            KillWhen::Sigterm => None,
            KillWhen::TimedOut(limit) => Some(clock::now() + limit),
        };
        loop {
            let is_interrupted = self.poll_sigterm() && kill_when == KillWhen::Sigterm;
            if let Some(exit) = shell.try_wait()? {
                return Ok(Some(exit));
            }

            let remaining = deadline.map_or(LONG_TIMEOUT, |deadline| deadline.since(clock::now()));
            if is_interrupted || remaining.is_zero() {
                shell.kill();
                while shell.try_wait()?.is_none() {
                    wait(&self.signals, None, Duration::from_millis(10))?;
                }
                return Ok(None);
            }
            wait(&self.signals, None, remaining)?;
        }
    }

    /// Reads the pending signals, and returns whether SIGTERM has come at any time.
    fn poll_sigterm(&mut self) -> bool {
        while let Some(signal) = self.signals.next() {
            self.got_sigterm |= signal == ReceivedSignal::ForCommand(SIGTERM);
        }
        self.got_sigterm
    }
}

/// Names a command by its key and its program, as in `first[0].start: mount …`.
fn command_name(index: usize, key: &str, command: &str) -> String {
    format!("first[{index}].{key}: {}", without_arguments(command))
}

fn report_progress(mut report: &File, line: &str) {
    // Without a reader, `flip run` is gone, and so is this process in a moment.
    let _ = report.write_all(format!("{line}\n").as_bytes());
}
