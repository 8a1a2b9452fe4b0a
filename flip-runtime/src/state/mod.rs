//! The *state dir*: the files that survive a restart, and the lock that keeps a second daemon out.
//!
//! This file opens and locks the directory, and reads and writes whole files. Each kind of file has
//! a submodule that adds its methods to `StateDir`. `store` combines them for a running node.

mod addresses;
pub(crate) mod catalog;
mod commands;
pub mod disk;
mod flags;
mod generation;
mod keys;
mod lease;
pub(crate) mod store;
mod voters;
mod write_retry;
mod writer;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use self::disk::replace_file;
pub use self::voters::peek_voter_state;
pub use self::write_retry::PendingStateWrites;
pub use self::writer::StateWriter;

/// Called with the result of a write; `Err` carries one line for the operator.
pub type StoreCallback = Box<dyn FnOnce(Result<(), String>) + Send>;

/// Says in an error what was attempted.
trait Context<T> {
    fn with_context(self, attempt: impl FnOnce() -> String) -> io::Result<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn with_context(self, attempt: impl FnOnce() -> String) -> Self {
        self.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", attempt())))
    }
}

/// The file with this server's vote on the first voters of a new cluster. It counts only while
/// there is no catalog.
pub const BOOTSTRAP_FILE: &str = "bootstrap";
/// How many damaged copies of one file are kept.
const MAX_DAMAGED_FILES: usize = 1000;

/// One server's directory in the state dir, locked until this is dropped.
pub struct StateDir {
    dir: PathBuf,
    /// The locks of the folder and of a file in it. A full disk may have no room for the file.
    _locks: (File, Option<File>),
}

fn read_file(dir: &Path, name: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    let mut bytes = Vec::new();
    let read = match File::open(&path) {
        Ok(file) => file.take(limit as u64).read_to_end(&mut bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error),
    };

    read.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Some(bytes))
}

impl StateDir {
    /// Like [`StateDir::open_as`], for the daemon.
    pub fn open(dir: &Path) -> io::Result<Self> {
        Self::open_as(dir, "--state-dir")
    }

    /// Creates the folder if it is missing, readable by its owner only, and locks it. `setting` is
    /// the option that names it, for errors.
    pub fn open_as(dir: &Path, setting: &str) -> io::Result<Self> {
        let help = format!("; choose another directory with {setting}");
        let cannot = |verb: &str| format!("cannot {verb} the state dir {}{help}", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| cannot("create"))?;
        let folder = File::open(dir).with_context(|| cannot("read"))?;

        let lock_path = dir.join("lock");
        let mut lock_file = open_lock_file(&lock_path).with_context(|| cannot("write to"))?;

        // Both the folder and a file in it are locked. The file is needed because not every file
        // system can lock folders. So an error for the
        // folder is ignored, unless the disk had no room for the file.
        let folder_locked = try_lock(&folder, dir);
        let has_acquired_locks = match &lock_file {
            Some(file) => folder_locked.unwrap_or(true) && try_lock(file, &lock_path)?,
            None => folder_locked?,
        };
        if !has_acquired_locks {
            let pid = lock_file.as_mut().map(read_pid).unwrap_or_default();
            let why = format!("another flip daemon (process {pid}) is using the state dir {}", dir.display());
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("{why}; stop it{help}")));
        }

        if let Some(file) = &mut lock_file {
            // The process id is only a hint for the operator, so a full disk does not matter.
            let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        }
        Ok(Self { dir: dir.to_owned(), _locks: (folder, lock_file) })
    }

    /// Reads up to `limit` bytes of a file in this directory; `None` if it does not exist.
    pub fn read(&self, name: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
        read_file(&self.dir, name, limit)
    }

    /// Replaces a file of this folder as a whole, and durably. Only its owner may read it.
    pub fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        replace_file(&self.dir, name, bytes).map(drop)
    }

    /// Renames a damaged file, so that the operator can look at it, and returns its path. If the
    /// disk does not allow that, the file keeps its name until it is written again.
    fn set_aside_damaged(&self, name: &str) -> PathBuf {
        // If all names are taken, the last one is overwritten.
        let mut aside = PathBuf::new();
        for n in 1..=MAX_DAMAGED_FILES {
            aside = self.dir.join(format!("{name}.damaged.{n}"));
            if !aside.exists() {
                break;
            }
        }

        let path = self.dir.join(name);
        if std::fs::rename(&path, &aside).is_ok() { aside } else { path }
    }
}

/// Opens or creates the lock file; `None` if the disk does not allow that.
fn open_lock_file(path: &Path) -> io::Result<Option<File>> {
    match OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if is_disk_unwritable(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Takes the exclusive lock of a file or folder. Returns false if somebody else has it.
fn try_lock(file: &File, path: &Path) -> io::Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// Returns the process id in a lock file. It is only a hint for the operator, so it may be empty.
fn read_pid(lock_file: &mut File) -> String {
    let mut pid = String::new();
    let _ = lock_file.take(32).read_to_string(&mut pid);
    pid.trim().to_owned()
}

/// Returns whether the disk is full, over quota, or read-only.
pub fn is_disk_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_daemon_is_refused_and_told_who_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let _state = StateDir::open(dir.path()).unwrap();
        let error = StateDir::open(dir.path()).err().unwrap().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
    }
}
