//! The file that lists the prerequisites that have started and not stopped yet.
//!
//! A mounted disk or a started systemd unit outlives a `flip run` that is killed, so the next one
//! reads this file and runs the remaining stops.
//!
//! The log is a stack: `record_starting` pushes a prerequisite, and `record_stopped` pops it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flip_core::config::StartStopCommands;
use flip_runtime::os::boot_id;
use serde::{Deserialize, Serialize};

/// The commands that have started and not stopped yet, in a file that outlives `flip run`.
#[derive(Debug)]
pub struct UndoLog {
    pub(super) path: PathBuf,
    content: UndoLogContent,
}

/// The JSON in the file. The names of the fields are part of its format.
#[derive(Debug, Default, Serialize, Deserialize)]
struct UndoLogContent {
    /// The kernel's boot id. A log from an earlier boot is ignored.
    boot: String,
    /// The commands whose `start` has begun and whose `stop` has not succeeded, in the order of
    /// their starts.
    first: Vec<StartStopCommands>,
    /// True if the `start` of the last entry has not succeeded.
    #[serde(default)]
    half: bool,
}

impl UndoLog {
    /// Returns the log of a `flip run` that has started nothing.
    ///
    /// # Errors
    /// If the boot id cannot be read.
    pub fn new(path: &Path) -> io::Result<Self> {
        let boot = boot_id()?;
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

    /// Returns the prerequisite to stop next, with its position: the one that began to start last.
    pub(super) fn last(&self) -> Option<(usize, &StartStopCommands)> {
        self.content.first.iter().enumerate().next_back()
    }

    /// Returns whether the `start` of [`Self::last`] has succeeded. If it has not, there may be
    /// nothing to stop, so a failure of its `stop` is ignored.
    pub(super) const fn has_last_start_succeeded(&self) -> bool {
        !self.content.half
    }

    /// Writes the log to its file. An empty log has no file.
    pub(super) fn write(&self) -> io::Result<()> {
        if self.content.first.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }

        // The log is replaced in one step, because `flip run` may be killed at any moment. The name
        // of no other log ends like this: the item's name in it is percent-encoded.
        let mut temporary = self.path.clone().into_os_string();
        temporary.push("%new");
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        serde_json::to_writer(file, &self.content)?;
        fs::rename(temporary, &self.path)
    }

    pub(super) fn record_starting(&mut self, command: &StartStopCommands) -> io::Result<()> {
        self.content.first.push(command.clone());
        self.content.half = true;
        self.write()
    }

    pub(super) fn record_started(&mut self) -> io::Result<()> {
        self.content.half = false;
        self.write()
    }

    pub(super) fn record_stopped(&mut self) {
        self.content.first.pop();
        self.content.half = false;
        // If the write fails, the stale file only means that this `stop` runs once more.
        let _ = self.write();
    }
}
