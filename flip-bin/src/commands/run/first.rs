//! The commands of `first`, as `flip run ITEM` sees them: what they say, and what an earlier one
//! has left.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use flip_core::Time;
use flip_core::config::StartStopCommands;
use flip_systems::clock;
pub use flip_systems::run::first::STOP_RETRY_DELAY;
use flip_systems::run::first::{UndoLog, UndoOutcome};
use flip_systems::run::supervisor::{Containment, ProcessTree};

use crate::client::percent_encode;

/// What has to run before the address of an item.
#[derive(Debug, Default)]
pub struct Prerequisites {
    /// The commands, once the daemon has named them.
    commands: Vec<StartStopCommands>,
    /// Beside the socket of the daemon, which is another one for each server.
    undo_log: PathBuf,
    /// The remains of an earlier `flip run` of this item; none before somebody has looked.
    undo_outcome: Option<UndoOutcome>,
    /// When it was tried last to undo that.
    last_undo_attempt: Option<Time>,
    /// True if a `stop` has failed, and the daemon knows why.
    pub is_stuck: bool,
    progress_pipe: Option<File>,
    buffer: Vec<u8>,
    /// True if the address may come.
    pub ready: bool,
}

impl Prerequisites {
    pub fn set_commands(&mut self, commands: Vec<StartStopCommands>) {
        self.commands = commands;
    }

    /// Names the daemon by its socket.
    pub fn set_undo_log_path(&mut self, socket: &Path, item: &str) {
        self.undo_log = socket.with_file_name(format!("first-{}", percent_encode(item)));
    }

    /// Undoes what an earlier `flip run` of this item has left. Returns false if it is not due.
    pub fn undo_leftovers(&mut self, limit: Duration) -> anyhow::Result<bool> {
        let is_due = self.last_undo_attempt.is_none_or(|last| clock::now().since(last) >= STOP_RETRY_DELAY);
        if self.undo_outcome == Some(UndoOutcome::All) || !is_due {
            return Ok(false);
        }
        let mut book = UndoLog::read(&self.undo_log)
            .with_context(|| format!("cannot read {}", self.undo_log.display()))?;
        self.undo_outcome =
            Some(book.undo(limit).context("cannot undo what an earlier `flip run` has started")?);
        self.last_undo_attempt = Some(clock::now());
        Ok(true)
    }

    /// Returns whether something is left that an earlier `flip run` has started.
    pub fn has_leftovers(&self) -> bool {
        self.undo_outcome != Some(UndoOutcome::All)
    }

    /// Returns whether SIGTERM came meanwhile.
    pub fn got_sigterm(&self) -> bool {
        self.undo_outcome == Some(UndoOutcome::Told)
    }

    /// Returns the word for the daemon on what is left.
    pub fn cleanup_report(&self) -> String {
        match &self.undo_outcome {
            Some(UndoOutcome::Fails(why)) => format!("stuck {why}"),
            _ => "clean".to_owned(),
        }
    }

    /// Starts the commands.
    pub fn start(&mut self, shelter: Containment) -> anyhow::Result<ProcessTree> {
        (self.undo_outcome, self.is_stuck) = (Some(UndoOutcome::All), false);
        let (words, report) = io::pipe().context("cannot make a pipe")?;
        rustix::fs::fcntl_setfl(&words, rustix::fs::OFlags::NONBLOCK).context("cannot set up a pipe")?;
        self.progress_pipe = Some(File::from(std::os::fd::OwnedFd::from(words)));
        let report = File::from(std::os::fd::OwnedFd::from(report));
        let running = ProcessTree::start_first(&self.commands, &report, &self.undo_log, shelter);
        running.context("cannot start the commands")
    }

    /// Returns what the commands have said since the last call, one line each.
    pub fn read_progress(&mut self) -> Vec<String> {
        let Some(words) = &mut self.progress_pipe else { return Vec::new() };
        let mut chunk = [0; 4096];
        loop {
            match words.read(&mut chunk) {
                Ok(0) => {
                    self.progress_pipe = None;
                    break;
                }
                Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        let end = self.buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let whole: Vec<u8> = self.buffer.drain(..end).collect();
        let lines: Vec<_> = String::from_utf8_lossy(&whole).lines().map(str::to_owned).collect();
        self.ready |= lines.iter().any(|line| line == "ready");
        self.is_stuck |= lines.iter().any(|line| line.starts_with("stuck "));
        lines
    }

    pub fn progress_fd(&self) -> Option<BorrowedFd<'_>> {
        self.progress_pipe.as_ref().map(File::as_fd)
    }
}
