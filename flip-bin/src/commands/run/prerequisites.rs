//! Runs the prerequisites of an item for `flip run ITEM`: the start/stop pairs under its key
//! `first`, which must succeed before the item's address is added.
//!
//! The commands run in a child process, which reports its progress as lines on a pipe: for example
//! `ready` when all `start` commands have succeeded, and `stuck REASON` when a `stop` fails. The
//! caller forwards these lines to the daemon.
//!
//! An undo log on disk records what was started. If `flip run` is killed, the next one finds the
//! *leftovers* in that log, and runs their `stop` commands (the *cleanup*).

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use flip_core::Time;
use flip_core::config::StartStopCommands;
use flip_systems::internal::clock;
pub use flip_systems::run::first::STOP_RETRY_DELAY;
use flip_systems::run::first::{UndoLog, UndoOutcome};
use flip_systems::run::supervisor::{Containment, ProcessTree};

use crate::shared::percent_encode;

/// The commands that run before an item's address is added.
#[derive(Debug, Default)]
pub struct Prerequisites {
    /// The commands, once the daemon has sent them.
    pub commands: Vec<StartStopCommands>,
    /// Stored beside the daemon's socket, so that each server has its own.
    undo_log: PathBuf,
    /// The result of cleaning up after a previous `flip run` of this item; none before the first
    /// attempt. `All` means that everything is stopped, and `Told` that SIGTERM interrupted that.
    undo_outcome: Option<UndoOutcome>,
    last_undo_attempt: Option<Time>,
    /// True if the child has reported a `stop` that fails. If the child has to be killed later,
    /// `deadlines.rs` then keeps that reason instead of reporting a timeout.
    pub is_stuck: bool,
    progress_pipe: Option<File>,
    /// The start of a line from the pipe whose end has not arrived yet.
    buffer: Vec<u8>,
    /// True once the child has reported `ready`, so that the address may be added.
    pub is_ready: bool,
}

impl Prerequisites {
    /// Derives the path of the undo log from the daemon's socket.
    pub fn set_undo_log_path(&mut self, socket: &Path, item: &str) {
        self.undo_log = socket.with_file_name(format!("first-{}", percent_encode(item)));
    }

    /// Runs the `stop` commands for what an earlier `flip run` of this item has left running.
    /// Returns whether it made an attempt: it makes none if nothing is left, or if the last one was
    /// too recent.
    pub fn undo_leftovers(&mut self, timeout: Duration) -> anyhow::Result<bool> {
        let is_due = self.last_undo_attempt.is_none_or(|last| clock::now().since(last) >= STOP_RETRY_DELAY);
        if self.undo_outcome == Some(UndoOutcome::All) || !is_due {
            return Ok(false);
        }

        let mut undo_log = UndoLog::read(&self.undo_log)
            .with_context(|| format!("cannot read {}", self.undo_log.display()))?;
        self.undo_outcome =
            Some(undo_log.undo(timeout).context("cannot clean up after a previous `flip run`")?);
        self.last_undo_attempt = Some(clock::now());
        Ok(true)
    }

    /// Returns whether something that an earlier `flip run` has started may still be running.
    pub fn has_leftovers(&self) -> bool {
        self.undo_outcome != Some(UndoOutcome::All)
    }

    /// Returns whether SIGTERM was received during the cleanup.
    pub fn got_sigterm(&self) -> bool {
        self.undo_outcome == Some(UndoOutcome::Told)
    }

    /// Returns the line that reports the result of the cleanup to the daemon.
    pub fn cleanup_report(&self) -> String {
        match &self.undo_outcome {
            Some(UndoOutcome::Fails(why)) => format!("stuck {why}"),
            _ => "clean".to_owned(),
        }
    }

    /// Starts the commands.
    pub fn start(&mut self, containment: Containment) -> anyhow::Result<ProcessTree> {
        // From now on the undo log belongs to the new child, so `undo_leftovers` must leave it
        // alone.
        self.undo_outcome = Some(UndoOutcome::All);
        self.is_stuck = false;

        let (reader, writer) = io::pipe().context("cannot create a pipe")?;
        rustix::fs::fcntl_setfl(&reader, rustix::fs::OFlags::NONBLOCK).context("cannot set up a pipe")?;
        self.progress_pipe = Some(File::from(std::os::fd::OwnedFd::from(reader)));
        let writer = File::from(std::os::fd::OwnedFd::from(writer));

        let running = ProcessTree::start_first(&self.commands, &writer, &self.undo_log, containment);
        running.context("cannot start the commands")
    }

    /// Returns the complete lines that the commands have reported since the last call.
    pub fn read_progress(&mut self) -> Vec<String> {
        let Some(reader) = &mut self.progress_pipe else { return Vec::new() };
        // The pipe does not block. While it is open, `read_to_end` keeps what it has read and
        // returns an error. So `Ok` means that the commands have closed the pipe.
        if reader.read_to_end(&mut self.buffer).is_ok() {
            self.progress_pipe = None;
        }

        let end = self.buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete: Vec<u8> = self.buffer.drain(..end).collect();
        let lines: Vec<_> = String::from_utf8_lossy(&complete).lines().map(str::to_owned).collect();
        self.is_ready |= lines.iter().any(|line| line == "ready");
        self.is_stuck |= lines.iter().any(|line| line.starts_with("stuck "));
        lines
    }

    pub fn progress_fd(&self) -> Option<BorrowedFd<'_>> {
        self.progress_pipe.as_ref().map(File::as_fd)
    }
}
