//! Runs the commands of `first` inside `flip run`. That config key lists pairs of shell commands,
//! such as mounting and unmounting a disk. Each `start` runs in order before the item comes up, and
//! each `stop` in reverse order after it is down.
//!
//! This code runs in a child process of `flip run` (`run_first`). The child reports to its parent
//! through a pipe, one line for each step: `starts COMMAND`, `ready`, `failed REASON`,
//! `stuck REASON` or `clean`. The parent asks it to stop with SIGTERM.
//!
//! ```text
//!  starts ──all have succeeded──► ready ──SIGTERM──► stops ──► exits with 0
//!    └──one fails, or SIGTERM──► stops it and those before ──► exits with 1, or 0
//! ```
//!
//! Processes that a `start` leaves behind die with `flip run` in any case: the kernel or systemd
//! kills them ([`Containment`](super::supervisor::Containment)). But systemd units keep running and
//! disks stay mounted. So an [`UndoLog`] lists each started command until its `stop` has succeeded.
//! If `flip run` is killed, the next one runs the remaining stops ([`UndoLog::undo`]).

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::config::StartStopCommands;
use serde::{Deserialize, Serialize};

use super::supervisor::{
    CommandExit, EXIT_SETUP_FAILED, ReceivedSignal, SIGTERM, ShellProcess, SignalFd, print_error, wait,
};
use crate::linux::clock;

pub use crate::aliases::run_first::*;

/// The pause before a `stop` that has failed runs again.
pub const STOP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time limit of a wait that is in practice ended by a signal.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// The commands that have started and not stopped yet, in a file that outlives `flip run`.
#[derive(Debug)]
pub struct UndoLog {
    path: PathBuf,
    content: UndoLogContent,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct UndoLogContent {
    /// The kernel's boot id. A log from an earlier boot is ignored.
    boot: String,
    /// The commands whose `start` has begun and whose `stop` has not succeeded, in the order of
    /// their starts.
    first: Vec<StartStopCommands>,
    /// True if the last `start` in `first` has not succeeded. A failure of its `stop` is then
    /// ignored, because there may be nothing to stop.
    #[serde(default)]
    half: bool,
}

/// The result of [`UndoLog::undo`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoOutcome {
    /// No `stop` is left to run.
    All,
    /// This `stop` fails, for this reason.
    Fails(String),
    /// SIGTERM arrived, so some `stop` commands may be left.
    Told,
}

impl UndoLog {
    /// Returns the log of a `flip run` that has started nothing.
    ///
    /// # Errors
    /// If the boot id cannot be read.
    pub fn new(path: &Path) -> io::Result<Self> {
        let boot = fs::read_to_string(BOOT_ID_PATH)?;
        Ok(Self { path: path.to_owned(), content: UndoLogContent { boot, ..UndoLogContent::default() } })
    }

    /// Reads what an earlier `flip run` has left.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut log = Self::new(path)?;
        let text = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(log),
            text => text?,
        };

        // A truncated file was left by a crash of the machine, so it is from an earlier boot.
        if let Ok(started) = serde_json::from_slice::<UndoLogContent>(&text)
            && started.boot == log.content.boot
        {
            log.content = started;
        }
        Ok(log)
    }

    fn write(&self) -> io::Result<()> {
        if self.content.first.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }

        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
        Ok(serde_json::to_writer(file, &self.content)?)
    }

    fn record_starting(&mut self, command: &StartStopCommands) -> io::Result<()> {
        self.content.first.push(command.clone());
        self.content.half = true;
        self.write()
    }

    fn record_started(&mut self) -> io::Result<()> {
        self.content.half = false;
        self.write()
    }

    fn record_stopped(&mut self) {
        self.content.first.pop();
        self.content.half = false;
        // If the write fails, the stale file only means that this `stop` runs once more.
        let _ = self.write();
    }

    /// Runs each `stop` that is left, in reverse, each with this time limit, until one fails.
    ///
    /// # Errors
    /// Those of signalfd(2).
    pub fn undo(&mut self, limit: Duration) -> io::Result<UndoOutcome> {
        let mut runner = FirstRunner { signals: SignalFd::open()?, got_sigterm: false };
        while let Some(command) = self.content.first.last() {
            if let Some(why) = runner.try_to_stop(command, limit) {
                print_error(&why);
                if !self.content.half {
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

/// Runs each `start`, waits for SIGTERM, and then runs each `stop`. Returns the exit code for this
/// process. Progress is written to `report`, and the undo log to `path`.
pub(super) fn run_first(commands: &[StartStopCommands], report: &File, path: &Path) -> i32 {
    let opened = SignalFd::open().and_then(|signals| Ok((signals, UndoLog::new(path)?)));
    let (signals, mut log) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            print_error(&format!("cannot run the commands listed in `first`: {error}"));
            return EXIT_SETUP_FAILED;
        }
    };
    let mut runner = FirstRunner { signals, got_sigterm: false };

    for command in commands {
        report_progress(report, &format!("starts {}", command.start));
        match runner.start(command, &mut log) {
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

/// The result of one `start`.
enum StartOutcome {
    Started,
    /// It was killed, because SIGTERM came.
    Interrupted,
    Failed(String),
}

/// Runs the shell commands one at a time, and watches for SIGTERM meanwhile.
struct FirstRunner {
    signals: SignalFd,
    got_sigterm: bool,
}

impl FirstRunner {
    /// Runs a `start`. It is in the log before it begins, so that its `stop` runs even if this
    /// process is killed meanwhile.
    fn start(&mut self, command: &StartStopCommands, log: &mut UndoLog) -> StartOutcome {
        let start = &command.start;
        match log.record_starting(command).and_then(|()| self.run(start, None)) {
            Ok(Some(CommandExit::Code(0))) => {}
            Ok(Some(exit)) => return StartOutcome::Failed(format!("`{start}` {exit}")),
            Ok(None) => return StartOutcome::Interrupted,
            Err(error) => return StartOutcome::Failed(format!("cannot run `{start}`: {error}")),
        }

        match log.record_started() {
            Ok(()) => StartOutcome::Started,
            Err(error) => StartOutcome::Failed(format!("cannot write {}: {error}", log.path.display())),
        }
    }

    /// Reads the pending signals, and returns whether SIGTERM has come at any time.
    fn poll_sigterm(&mut self) -> bool {
        while let Some(signal) = self.signals.next() {
            self.got_sigterm |= signal == ReceivedSignal::ForCommand(SIGTERM);
        }
        self.got_sigterm
    }

    /// Runs a shell command until it exits. Returns `None` if it had to be killed.
    ///
    /// A `start` has no `limit`, and is killed on SIGTERM. A `stop` has a `limit`, and is killed
    /// only when the limit has passed: SIGTERM is the request to run the stops, so it must not
    /// abort them.
    fn run(&mut self, text: &str, limit: Option<Duration>) -> io::Result<Option<CommandExit>> {
        let shell = ShellProcess::start(text)?;
        let deadline = limit.map(|limit| clock::now() + limit);
        loop {
            let is_interrupted = self.poll_sigterm() && limit.is_none();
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

    /// Runs each `stop` in reverse. One that fails runs again until it succeeds, or until
    /// `flip run` has waited long enough and kills this process. If a `start` did not succeed, a
    /// failure of its `stop` is ignored.
    fn stop_all(&mut self, log: &mut UndoLog, report: &File) {
        let mut is_stuck = false;
        while let Some(command) = log.content.first.last() {
            if let Some(why) = self.try_to_stop(command, LONG_TIMEOUT) {
                print_error(&why);
                if !log.content.half {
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

    /// Runs the `stop` of a command. Returns the reason if it fails; `None` if it succeeds or the
    /// command has no `stop`.
    fn try_to_stop(&mut self, command: &StartStopCommands, limit: Duration) -> Option<String> {
        let stop = command.stop.as_ref()?;
        match self.run(stop, Some(limit)) {
            Ok(Some(CommandExit::Code(0))) => None,
            Ok(Some(exit)) => Some(format!("`{stop}` {exit}")),
            Ok(None) => Some(format!(
                "`{stop}` timed out after {limit:?}; use `flip run --grace SECONDS` to allow more time"
            )),
            Err(error) => Some(format!("cannot run `{stop}`: {error}")),
        }
    }
}

fn report_progress(mut report: &File, line: &str) {
    // Without a reader, `flip run` is gone, and so is this process in a moment.
    let _ = report.write_all(format!("{line}\n").as_bytes());
}
