//! The guard's files, in the directory of its server. None is synced, because they are about
//! processes, which a power loss ends too.
//!
//! | file | holds |
//! | --- | --- |
//! | `guard-ID` | the record of an item that may be up, from before its `alive` until after its `down` |
//! | `guard.scripts` | the daemon's scripts |
//! | `guard.lease` | the lease that ends first; its lock is the right to run these items' hooks |
//! | `guard.durations` | how long slow `down` hooks took |

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::internal::lease::LeaseTerm;
use flip_runtime::os::boot_id;
use flip_systems::internal::{HookMark, SavedEngine, SavedItem};
use rustix::fs::{FlockOperation, OFlags, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const RECORD_PREFIX: &str = "guard-";
const SCRIPTS_FILE: &str = "guard.scripts";
const LEASE_FILE: &str = "guard.lease";
const DURATIONS_FILE: &str = "guard.durations";

/// An item that may be up on this server.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ItemRecord {
    pub item: SavedItem,
    /// The last hook, unless that was an `alive` which has succeeded.
    pub unfinished: Option<HookMark>,
    /// The `stop_timeout` on which its lease can rely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<Duration>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_watchdog: bool,
}

impl ItemRecord {
    /// Returns whether `down` runs without a question to `observe`. That hook may not see an item
    /// which is half up. But after the lease, `down` could undo the work of the next holder.
    pub const fn skips_observe(&self, has_lease: bool) -> bool {
        !self.item.has_observe() || (self.unfinished.is_some() && has_lease)
    }
}

/// The scripts and settings that all records of one daemon share.
#[derive(Serialize, Deserialize)]
pub struct DaemonRecord {
    boot: String,
    pub is_sandboxed: bool,
    pub engine: SavedEngine,
}

/// The durations of `down`, by the id of the item.
pub type DownDurations = BTreeMap<u64, Duration>;

#[derive(Clone)]
pub struct GuardFiles {
    dir: PathBuf,
}

impl GuardFiles {
    pub fn new(server_dir: &Path) -> Self {
        Self { dir: server_dir.to_owned() }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the user as which the daemon ran.
    pub fn writer(&self) -> io::Result<u32> {
        Ok(self.dir.join(SCRIPTS_FILE).symlink_metadata()?.uid())
    }

    /// Returns the items that have a record.
    pub fn recorded_items(&self) -> Vec<ItemId> {
        let id_of = |entry: fs::DirEntry| {
            let name = entry.file_name();
            u64::from_str_radix(name.to_str()?.strip_prefix(RECORD_PREFIX)?, 16).ok().map(ItemId)
        };
        fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(id_of).collect()
    }

    pub fn read_item(&self, id: ItemId) -> io::Result<ItemRecord> {
        self.read(&record_name(id))
    }

    pub fn write_item(&self, id: ItemId, record: &ItemRecord) -> io::Result<()> {
        self.write(&record_name(id), record)
    }

    pub fn remove_item(&self, id: ItemId) -> io::Result<()> {
        match fs::remove_file(self.dir.join(record_name(id))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns none if the records are from before the machine has booted.
    pub fn read_daemon(&self) -> io::Result<Option<DaemonRecord>> {
        let record: DaemonRecord = self.read(SCRIPTS_FILE)?;
        Ok((record.boot == boot_id()?).then_some(record))
    }

    pub fn write_daemon(&self, engine: SavedEngine, is_sandboxed: bool) -> io::Result<()> {
        self.write(SCRIPTS_FILE, &DaemonRecord { boot: boot_id()?, is_sandboxed, engine })
    }

    pub fn read_durations(&self) -> DownDurations {
        self.read(DURATIONS_FILE).unwrap_or_default()
    }

    pub fn write_durations(&self, durations: &DownDurations) -> io::Result<()> {
        self.write(DURATIONS_FILE, durations)
    }

    pub fn read_lease(&self) -> Option<LeaseTerm> {
        let (until, length) = serde_json::from_slice(&fs::read(self.dir.join(LEASE_FILE)).ok()?).ok()?;
        Some(LeaseTerm { until: Time::from_nanos(until), length: Duration::from_nanos(length), stop: None })
    }

    /// Waits until no guard of an earlier daemon runs.
    pub fn lock(&self) -> io::Result<LeaseFile> {
        let file = private_file().truncate(false).open(self.dir.join(LEASE_FILE))?;
        flock(&file, FlockOperation::LockExclusive)?;
        Ok(LeaseFile(file))
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        let file = File::open(self.dir.join(name))?;
        // The directory may belong to a user who must not choose the programs that this process runs.
        if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("{name} belongs to another user"),
            ));
        }
        Ok(serde_json::from_reader(io::BufReader::new(file))?)
    }

    fn write(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        let temporary = self.dir.join(format!("{name}.new"));
        private_file().truncate(true).open(&temporary)?.write_all(&serde_json::to_vec(content)?)?;
        fs::rename(temporary, self.dir.join(name))
    }
}

/// The locked file of the lease.
pub struct LeaseFile(File);

impl LeaseFile {
    /// Overwrites the file in place, because a rename at each renewal would keep the disk busy.
    pub fn write(&self, term: LeaseTerm) -> io::Result<()> {
        let text = format!("[{:20}, {:20}]\n", term.until.as_nanos(), term.length.as_nanos());
        self.0.write_all_at(text.as_bytes(), 0)
    }

    /// Returns a descriptor that keeps the lock for as long as it is open.
    pub(super) fn share_lock(&self) -> io::Result<File> {
        self.0.try_clone()
    }
}

fn record_name(id: ItemId) -> String {
    format!("{RECORD_PREFIX}{:016x}", id.0)
}

/// The settings of scripts may be secret, and root must follow no link of the daemon's user.
fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// After an upgrade, and after going back, a guard reads what the other release has written.
    #[test]
    fn the_files_of_f5c25d62_are_read_and_written_as_they_were() {
        let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/f5c25d62/state/c");
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let id = ItemId(0x8941_521c_c678_dc6d);
        let names = [&record_name(id), SCRIPTS_FILE, LEASE_FILE, DURATIONS_FILE];
        for name in names {
            fs::copy(recorded.join(name), old.path().join(name)).unwrap();
        }

        let (reader, writer) = (GuardFiles::new(old.path()), GuardFiles::new(new.path()));
        assert_eq!(reader.recorded_items(), [id]);
        writer.write_item(id, &reader.read_item(id).unwrap()).unwrap();
        writer.write(SCRIPTS_FILE, &reader.read::<DaemonRecord>(SCRIPTS_FILE).unwrap()).unwrap();
        writer.lock().unwrap().write(reader.read_lease().unwrap()).unwrap();
        writer.write_durations(&reader.read_durations()).unwrap();

        for name in names {
            assert_eq!(writer.read::<Value>(name).unwrap(), reader.read::<Value>(name).unwrap(), "{name}");
        }
    }

    #[test]
    fn the_records_of_the_services_of_2efe4220_are_read_and_written_as_they_were() {
        let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/2efe4220/state/b");
        let new = tempfile::tempdir().unwrap();
        let (reader, writer) = (GuardFiles::new(&recorded), GuardFiles::new(new.path()));
        assert_eq!(reader.recorded_items().len(), 3);

        for id in reader.recorded_items() {
            writer.write_item(id, &reader.read_item(id).unwrap()).unwrap();
            let name = record_name(id);
            assert_eq!(writer.read::<Value>(&name).unwrap(), reader.read::<Value>(&name).unwrap(), "{name}");
        }
    }
}
