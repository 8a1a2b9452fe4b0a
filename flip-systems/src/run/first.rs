//! Carries out the commands of `first`: each `start` in order, and each `stop` in reverse.
//!
//! ```text
//!  starts ──all have succeeded──► ready ──SIGTERM──► stops ──► ends with 0
//!    └──one fails, or SIGTERM──► stops it and those before ──► ends with 1, or 0
//! ```
//!
//! Processes that a `start` leaves behind end with `flip run` in any case: the kernel or systemd
//! sees to that ([`Shelter`](super::fuse::Shelter)). Units of systemd and mounted disks do not. So
//! a [`Book`] names what has started until its `stop` has succeeded, and if `flip run` was killed,
//! the next one goes on there ([`Book::undo`]).

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::config::StartStop;
use serde::{Deserialize, Serialize};

use super::fuse::{Arrived, Ended, Shell, Signals, TERMINATE, complain, wait};

/// The pause before a `stop` that has failed runs again.
pub const AGAIN: Duration = Duration::from_secs(1);
/// Where the kernel tells the id of this start of the machine.
const BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// The commands that have started and not stopped yet, in a file that outlives `flip run`.
#[derive(Debug)]
pub struct Book {
    path: PathBuf,
    started: Started,
}

/// The content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Started {
    boot: String,
    first: Vec<StartStop>,
    /// True if the last `start` has not succeeded yet. Then its `stop` may fail.
    #[serde(default)]
    half: bool,
}

/// The result of [`Book::undo`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undone {
    /// Nothing is left.
    All,
    /// This `stop` fails, for this reason.
    Fails(String),
    /// SIGTERM came.
    Told,
}

impl Book {
    /// Returns the book of a `flip run` that has started nothing.
    ///
    /// # Errors
    /// If the kernel does not say when it started.
    pub fn new(path: &Path) -> io::Result<Self> {
        let boot = fs::read_to_string(BOOT)?;
        Ok(Self { path: path.to_owned(), started: Started { boot, ..Started::default() } })
    }

    /// Reads what an earlier `flip run` has left.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut book = Self::new(path)?;
        match fs::read(path) {
            // Half a file is as old as the crash of the machine that left it.
            Ok(text) => {
                if let Ok(started) = serde_json::from_slice::<Started>(&text)
                    && started.boot == book.started.boot
                {
                    book.started = started;
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(book)
    }

    fn write(&self) -> io::Result<()> {
        if self.started.first.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
        Ok(serde_json::to_writer(file, &self.started)?)
    }

    fn begins(&mut self, command: &StartStop) -> io::Result<()> {
        self.started.first.push(command.clone());
        self.started.half = true;
        self.write()
    }

    fn has_started(&mut self) -> io::Result<()> {
        self.started.half = false;
        self.write()
    }

    fn has_stopped(&mut self) {
        self.started.first.pop();
        self.started.half = false;
        // An old one only means that this `stop` runs once more.
        drop(self.write());
    }

    /// Runs each `stop` that is left, in reverse, within this time each, until one fails.
    ///
    /// # Errors
    /// Those of signalfd(2).
    pub fn undo(&mut self, limit: Duration) -> io::Result<Undone> {
        let mut runner = Runner { signals: Signals::open()?, told: false };
        while let Some(command) = self.started.first.last() {
            if let Some(why) = runner.try_to_stop(command, limit) {
                complain(&why);
                if !self.started.half {
                    return Ok(if runner.told { Undone::Told } else { Undone::Fails(why) });
                }
            }
            self.has_stopped();
            if runner.told {
                return Ok(Undone::Told);
            }
        }
        self.write()?;
        Ok(Undone::All)
    }
}

/// Runs the commands until SIGTERM comes or one fails. Returns the exit code.
pub(super) fn carry_out(commands: &[StartStop], report: &File, path: &Path) -> i32 {
    let opened = Signals::open().and_then(|signals| Ok((signals, Book::new(path)?)));
    let (signals, mut book) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            complain(&format!("cannot run the commands of `first`: {error}"));
            return 125;
        }
    };
    let mut runner = Runner { signals, told: false };
    for command in commands {
        let start = &command.start;
        say(report, &format!("starts {start}"));
        let result = book.begins(command).and_then(|()| runner.run(start, None));
        let failed = match result {
            Ok(Some(Ended::Code(0))) => match book.has_started() {
                Ok(()) => continue,
                Err(error) => Some(format!("cannot write {}: {error}", path.display())),
            },
            Ok(Some(ended)) => Some(format!("`{start}` {ended}")),
            Ok(None) => None,
            Err(error) => Some(format!("cannot run `{start}`: {error}")),
        };
        if let Some(why) = &failed {
            complain(why);
        }
        runner.stop_all(&mut book, report);
        if let Some(why) = &failed {
            say(report, &format!("failed {why}"));
        }
        return i32::from(failed.is_some());
    }
    say(report, "ready");
    while !runner.hears_end() {
        // A failure means that it looks again.
        drop(wait(&runner.signals, None, Duration::from_secs(3600)));
    }
    runner.stop_all(&mut book, report);
    0
}

struct Runner {
    signals: Signals,
    /// True if SIGTERM has come.
    told: bool,
}

impl Runner {
    fn hears_end(&mut self) -> bool {
        while let Some(signal) = self.signals.next() {
            self.told |= signal == Arrived::ForCommand(TERMINATE);
        }
        self.told
    }

    /// Runs a command to its end. Without a limit, SIGTERM ends it. Returns none if it was killed.
    fn run(&mut self, text: &str, limit: Option<Duration>) -> io::Result<Option<Ended>> {
        let shell = Shell::start(text)?;
        let ends = limit.map(|limit| crate::linux::clock::now() + limit);
        loop {
            let is_over = self.hears_end() && limit.is_none();
            if let Some(ended) = shell.ended()? {
                return Ok(Some(ended));
            }
            let left = ends.map_or(Duration::from_secs(3600), |ends| ends.since(crate::linux::clock::now()));
            if is_over || left.is_zero() {
                shell.kill();
                while shell.ended()?.is_none() {
                    wait(&self.signals, None, Duration::from_millis(10))?;
                }
                return Ok(None);
            }
            wait(&self.signals, None, left)?;
        }
    }

    /// Runs each `stop` in reverse. One that fails runs again until it succeeds, or until
    /// `flip run` has waited long enough and kills this process. What has started only half may
    /// fail to stop.
    fn stop_all(&mut self, book: &mut Book, report: &File) {
        let mut is_stuck = false;
        while let Some(command) = book.started.first.last() {
            if let Some(why) = self.try_to_stop(command, Duration::from_secs(3600)) {
                complain(&why);
                if !book.started.half {
                    say(report, &format!("stuck {why}"));
                    is_stuck = true;
                    std::thread::sleep(AGAIN);
                    continue;
                }
            }
            book.has_stopped();
        }
        if is_stuck {
            say(report, "clean");
        }
    }

    /// Runs a `stop`, and returns why it has failed.
    fn try_to_stop(&mut self, command: &StartStop, limit: Duration) -> Option<String> {
        let stop = command.stop.as_ref()?;
        match self.run(stop, Some(limit)) {
            Ok(Some(Ended::Code(0))) => None,
            Ok(Some(ended)) => Some(format!("`{stop}` {ended}")),
            Ok(None) => Some(format!(
                "`{stop}` has not ended after {limit:?}; `flip run --grace SECONDS` gives it more time"
            )),
            Err(error) => Some(format!("cannot run `{stop}`: {error}")),
        }
    }
}

fn say(mut report: &File, what: &str) {
    // Without a reader, `flip run` is gone, and so is this process in a moment.
    let _ = report.write_all(format!("{what}\n").as_bytes());
}
