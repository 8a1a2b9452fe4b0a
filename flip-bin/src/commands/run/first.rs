//! The commands of `first`, as `flip run ITEM` sees them: what they say, and what an earlier one
//! has left.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use flip_core::Time;
use flip_core::config::StartStop;
use flip_systems::clock;
pub use flip_systems::run::first::AGAIN;
use flip_systems::run::first::{Book, Undone};
use flip_systems::run::fuse::{Running, Shelter};

use crate::client::encoded;

/// What has to run before the address of an item.
#[derive(Debug, Default)]
pub struct First {
    /// The commands, once the daemon has named them.
    commands: Vec<StartStop>,
    /// Beside the socket of the daemon, which is another one for each server.
    book: PathBuf,
    /// The remains of an earlier `flip run` of this item; none before somebody has looked.
    left: Option<Undone>,
    /// When it was tried last to undo that.
    tried: Option<Time>,
    /// True if a `stop` has failed, and the daemon knows why.
    pub is_stuck: bool,
    words: Option<File>,
    unread: Vec<u8>,
    /// True if the address may come.
    pub ready: bool,
}

impl First {
    pub fn name(&mut self, commands: Vec<StartStop>) {
        self.commands = commands;
    }

    /// Names the daemon by its socket.
    pub fn of(&mut self, socket: &Path, item: &str) {
        self.book = socket.with_file_name(format!("first-{}", encoded(item)));
    }

    /// Undoes what an earlier `flip run` of this item has left. Returns false if it is not due.
    pub fn clean(&mut self, limit: Duration) -> anyhow::Result<bool> {
        let is_due = self.tried.is_none_or(|last| clock::now().since(last) >= AGAIN);
        if self.left == Some(Undone::All) || !is_due {
            return Ok(false);
        }
        let mut book =
            Book::read(&self.book).with_context(|| format!("cannot read {}", self.book.display()))?;
        self.left = Some(book.undo(limit).context("cannot undo what an earlier `flip run` has started")?);
        self.tried = Some(clock::now());
        Ok(true)
    }

    /// Returns whether something is left that an earlier `flip run` has started.
    pub fn is_left(&self) -> bool {
        self.left != Some(Undone::All)
    }

    /// Returns whether SIGTERM came meanwhile.
    pub fn is_told(&self) -> bool {
        self.left == Some(Undone::Told)
    }

    /// Returns the word for the daemon on what is left.
    pub fn word(&self) -> String {
        match &self.left {
            Some(Undone::Fails(why)) => format!("stuck {why}"),
            _ => "clean".to_owned(),
        }
    }

    /// Starts the commands.
    pub fn start(&mut self, shelter: Shelter) -> anyhow::Result<Running> {
        (self.left, self.is_stuck) = (Some(Undone::All), false);
        let (words, report) = io::pipe().context("cannot make a pipe")?;
        rustix::fs::fcntl_setfl(&words, rustix::fs::OFlags::NONBLOCK).context("cannot set up a pipe")?;
        self.words = Some(File::from(std::os::fd::OwnedFd::from(words)));
        let report = File::from(std::os::fd::OwnedFd::from(report));
        let running = Running::start_first(&self.commands, &report, &self.book, shelter);
        running.context("cannot start the commands")
    }

    /// Returns what the commands have said since the last call, one line each.
    pub fn said(&mut self) -> Vec<String> {
        let Some(words) = &mut self.words else { return Vec::new() };
        let mut chunk = [0; 4096];
        loop {
            match words.read(&mut chunk) {
                Ok(0) => {
                    self.words = None;
                    break;
                }
                Ok(read) => self.unread.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        let end = self.unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let whole: Vec<u8> = self.unread.drain(..end).collect();
        let lines: Vec<_> = String::from_utf8_lossy(&whole).lines().map(str::to_owned).collect();
        self.ready |= lines.iter().any(|line| line == "ready");
        self.is_stuck |= lines.iter().any(|line| line.starts_with("stuck "));
        lines
    }

    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.words.as_ref().map(File::as_fd)
    }
}
