//! The state dir: the files that survive a restart, and the lock that keeps a second daemon out.
//!
//! A generation (SWIM's incarnation number) tells the runs of one server apart. It is stored here;
//! the other files have a submodule each.
//!
//! # Guarantees for generations
//!
//! - With its disk, each start has a larger generation than all before, whatever the clock says.
//!   The number is stored twice, so that this also holds if one of the files is damaged or missing.
//! - Without its disk, or with both files damaged, the clock alone decides: a generation is the
//!   wall clock in milliseconds, or the last one plus one if that is larger. So the generation
//!   grows unless the clock is behind that of an earlier run. The same holds after a full disk kept
//!   a generation from being stored. If the clock is behind, the peers report that they know a
//!   later generation of this server, and it continues with a still larger one. Leases that an
//!   earlier run granted do not depend on its generation: the server waits until they have expired
//!   (rule R4).

mod addresses;
pub(crate) mod catalog;
mod commands;
pub mod disk;
mod flags;
mod keys;
mod lease;
pub(crate) mod store;
mod voters;
mod write_retry;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use flip_core::Start;
use rustix::fs::{FlockOperation, flock};

pub use self::catalog::StateWriter;
use self::disk::replace_file;
pub use self::write_retry::PendingStateWrites;
use crate::clock;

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
/// The file with the generation, and its copy.
const GENERATION_FILES: [&str; 2] = ["generation", "generation.copy"];
/// How many damaged copies of one file are kept.
const MAX_DAMAGED_FILES: usize = 1000;

/// One server's directory in the state dir, locked until this is dropped.
pub struct StateDir {
    dir: PathBuf,
    /// The locks of the folder and of a file in it. A full disk may have no room for the file.
    _locks: (File, Option<File>),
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
        // system can lock folders, and an earlier release locks only the file. So an error for the
        // folder is ignored, unless the disk had no room for the file.
        let folder_locked = try_lock(&folder, dir);
        let is_locked = match &lock_file {
            Some(file) => folder_locked.unwrap_or(true) && try_lock(file, &lock_path)?,
            None => folder_locked?,
        };
        if !is_locked {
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

    /// Returns a generation that is larger than all before. The caller has to store it before using
    /// it. It depends on the clock too, so that a lost disk does not bring back an old generation.
    pub fn next_generation(&self) -> io::Result<u64> {
        self.next_generation_at(clock::wall_millis())
    }

    /// Like [`StateDir::next_generation`], at the time `wall` in milliseconds.
    pub(crate) fn next_generation_at(&self, wall: u64) -> io::Result<u64> {
        let [file, copy] = GENERATION_FILES.map(|name| self.read_generation(name));
        Ok(Start::next_generation(file?.max(copy?), wall))
    }

    /// Replaces the stored generation durably.
    pub fn store_generation(&self, generation: u64) -> io::Result<()> {
        let [file, copy] = GENERATION_FILES;
        // The mark after the number says that the file `voters` is up to date; see `voters.rs`.
        let line = format!("{generation}{}", voters::GENERATION_MARK);
        let written = self.write(file, line.as_bytes()).and_then(|()| self.write(copy, line.as_bytes()));

        let files = format!("the files {file} and {copy} in {}", self.dir.display());
        written.with_context(|| format!("cannot write the generation number to {files}"))
    }

    /// Reads up to `limit` bytes of a file in this directory; `None` if it does not exist.
    pub fn read(&self, name: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
        let path = self.dir.join(name);
        let mut bytes = Vec::new();
        let read = match File::open(&path) {
            Ok(file) => file.take(limit as u64).read_to_end(&mut bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error),
        };

        read.with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Some(bytes))
    }

    /// Replaces a file of this folder as a whole, and durably. Only its owner may read it.
    pub fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        replace_file(&self.dir, name, bytes).map(drop)
    }

    /// Reads a stored generation. A damaged file is renamed.
    fn read_generation(&self, name: &str) -> io::Result<Option<u64>> {
        let path = self.dir.join(name);
        let Some(bytes) = self.read(name, 64)? else { return Ok(None) };
        let number = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim_end().parse::<u64>().ok());

        // A larger number would leave no room to grow, and cannot come from this code.
        if let Some(number) = number
            && (1..u64::MAX / 2).contains(&number)
        {
            return Ok(Some(number));
        }

        let aside = self.quarantine(name);
        tracing::warn!(
            file = %path.display(), set_aside = %aside.display(),
            "a generation file is damaged; recovering the generation from the second copy and the system \
             clock"
        );
        Ok(None)
    }

    /// Renames a damaged file, so that the operator can look at it. If the disk does not allow
    /// that, the file keeps its name until it is written again.
    fn quarantine(&self, name: &str) -> PathBuf {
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

    /// Stores and returns the next generation, as a daemon does at its start.
    fn begin(state: &StateDir, wall: u64) -> u64 {
        let next = state.next_generation_at(wall).unwrap();
        state.store_generation(next).unwrap();
        next
    }

    #[test]
    fn generations_grow_whatever_the_clock_says() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let first = begin(&state, clock::wall_millis());
        assert!(first > 1_600_000_000);
        assert!(state.next_generation().unwrap() > first);
        state.store_generation(first + 1_000_000_000).unwrap();
        assert_eq!(state.next_generation().unwrap(), first + 1_000_000_001);
    }

    #[test]
    fn generations_grow_with_a_clock_far_back_and_one_file_damaged() {
        /// The time on a machine without a battery for its clock.
        const EPOCH: u64 = 3;
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let mut last = begin(&state, 1_800_000_000);
        for damage in ["", "1", "18446744073709551615", "garbage", "\u{0}\u{0}\u{0}"] {
            for name in GENERATION_FILES {
                std::fs::write(dir.path().join(name), damage).unwrap();
                let next = begin(&state, EPOCH);
                assert_eq!(next, last + 1, "{name} holds {damage:?}");
                last = next;
                std::fs::remove_file(dir.path().join(name)).unwrap();
                last += 1;
                assert_eq!(begin(&state, EPOCH), last, "{name} is gone");
            }
        }
        // With both files damaged, only the clock is left, and the guarantees for that case hold.
        for name in GENERATION_FILES {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(begin(&state, EPOCH), EPOCH);
        assert_eq!(begin(&state, 0), EPOCH + 1);
        assert_eq!(state.next_generation_at(1_900_000_000).unwrap(), 1_900_000_000);
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        for (n, damage) in ["", "12x\n", "0\n", "18446744073709551615\n", "\u{0}\u{0}"].iter().enumerate() {
            std::fs::write(dir.path().join("generation"), damage).unwrap();
            let state = StateDir::open(dir.path()).unwrap();
            assert!(begin(&state, clock::wall_millis()) > 1_600_000_000);
            let kept =
                std::fs::read_to_string(dir.path().join(format!("generation.damaged.{}", n + 1))).unwrap();
            assert_eq!(kept, *damage);
        }
    }

    #[test]
    fn a_second_daemon_is_refused_and_told_who_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let _state = StateDir::open(dir.path()).unwrap();
        let error = StateDir::open(dir.path()).err().unwrap().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
    }
}
