//! The catalog on disk, and the thread that writes it so that the event loop never waits for that.
//!
//! The *catalog* is the cluster's replicated config. It is one file, which is replaced as a whole
//! or appended to. The same thread writes three other files, all in the order of the requests:
//! the *flags* (drained servers and unclean items), this server's state as a voter, and a copy of
//! the config file that was last merged into the catalog.
//!
//! A write is reported as done once it is on the disk: the file is synced, and so is the folder if
//! the file was replaced. A damaged catalog, or one of a later release, is renamed; the other
//! servers still have its content.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use flip_core::catalog::{Catalog, disk};
use flip_core::internal::stored::{CorruptFile, StoredFlags};

use super::disk::{replace_file, replace_in_place, spawn_writer};
use super::{Context, StateDir, StoreCallback, voters};
use crate::os::lock;

/// The largest catalog that is read. A longer file counts as damaged.
const MAX_CATALOG_BYTES: usize = 512 << 20;
const FILE_NAME: &str = "catalog";
/// The name of the copy of the config file that was last merged into the catalog. The next merge
/// compares with it to find what the file's author has changed.
pub const LOADED_FILE: &str = "loaded";

enum WriteJob {
    /// A write of the catalog, and the callback for its result.
    Catalog { bytes: Vec<u8>, whole: bool, done: StoreCallback },
    /// The same for the voter's state.
    Voters { bytes: Vec<u8>, done: StoreCallback },
    /// A write of the config file that was merged last.
    Loaded(Vec<u8>),
    /// A write of the newest flags.
    Flags,
    /// Answered once all earlier jobs are done.
    Barrier(mpsc::Sender<()>),
}

/// Passes writes to the thread that does them.
pub struct StateWriter {
    jobs: mpsc::Sender<WriteJob>,
    /// The flags that are still to be written. Newer ones replace them.
    pending_flags: Arc<Mutex<Option<StoredFlags>>>,
}

impl StateWriter {
    /// Replaces the catalog's file if `whole` is true, and else appends to it. Passes the result to
    /// `done`.
    pub fn store_catalog(&self, bytes: Vec<u8>, whole: bool, done: StoreCallback) {
        let sent = self.jobs.send(WriteJob::Catalog { bytes, whole, done });
        if let Err(mpsc::SendError(WriteJob::Catalog { done, .. })) = sent {
            done(Err("the catalog writer thread has exited".into()));
        }
    }

    /// Replaces the voter's state, and passes the result to `done`.
    pub fn store_voter_state(&self, bytes: Vec<u8>, done: StoreCallback) {
        // The thread exits only when this writer is dropped.
        let _ = self.jobs.send(WriteJob::Voters { bytes, done });
    }

    /// Queues a write of the config file that was merged last.
    pub(crate) fn store_loaded_file(&self, bytes: Vec<u8>) {
        // The thread exits only when this writer is dropped.
        let _ = self.jobs.send(WriteJob::Loaded(bytes));
    }

    /// Queues a write of the flags.
    pub fn store_flags(&self, flags: &StoredFlags) {
        let mut pending = lock(&self.pending_flags);
        let is_queued = pending.replace(flags.clone()).is_some();
        if !is_queued {
            // The thread exits only when this writer is dropped.
            let _ = self.jobs.send(WriteJob::Flags);
        }
    }

    /// Blocks until all queued writes are done.
    pub(crate) fn flush(&self) {
        // This fails only if the thread has exited, and then there is nothing to wait for.
        let _ = self.barrier().recv();
    }

    /// Waits until all queued writes are done. Returns false if they take longer than `timeout`.
    pub(crate) async fn flush_within(&self, timeout: Duration) -> bool {
        let barrier = self.barrier();
        let waited = tokio::task::spawn_blocking(move || barrier.recv_timeout(timeout)).await;
        matches!(waited, Ok(Ok(())))
    }

    /// Returns a channel that gets a message once all writes that are queued now are done.
    fn barrier(&self) -> mpsc::Receiver<()> {
        let (done, barrier) = mpsc::channel();
        // If the thread has exited, the job is dropped, which closes the channel.
        let _ = self.jobs.send(WriteJob::Barrier(done));
        barrier
    }
}

impl StateDir {
    /// Reads the catalog of the previous run. There is no log yet, so messages for the operator go
    /// into `notes`.
    pub fn load_catalog(&self, notes: &mut Vec<String>) -> io::Result<Option<Catalog>> {
        let path = self.dir.join(FILE_NAME);
        let Some(bytes) = self.read(FILE_NAME, MAX_CATALOG_BYTES + 1)? else { return Ok(None) };

        let read = if bytes.len() > MAX_CATALOG_BYTES { Err(CorruptFile) } else { disk::read(&bytes) };
        match read {
            Ok((catalog, is_torn)) => {
                if is_torn {
                    let file = path.display();
                    notes.push(format!("ignoring an incomplete write at the end of {file}"));
                }
                Ok(Some(catalog))
            }
            Err(error) => {
                let aside = self.quarantine(FILE_NAME);
                notes.push(format!(
                    "cannot load the stored catalog {}: {error}; moved it to {}; continuing with the config \
                     file and the catalog from the other servers",
                    path.display(),
                    aside.display()
                ));
                Ok(None)
            }
        }
    }

    /// Stores a catalog that came from a member, in place of the old one.
    pub fn store_catalog(&self, catalog: &Catalog) -> io::Result<()> {
        let stored = self.write(FILE_NAME, &disk::encode_file(catalog));
        stored.with_context(|| format!("cannot write {}", self.dir.join(FILE_NAME).display()))
    }

    /// Starts the thread that writes the catalog. It exits when the writer is dropped.
    pub fn spawn_writer(&self) -> io::Result<StateWriter> {
        let pending_flags = Arc::default();
        let mut worker =
            WriteWorker { dir: self.dir.clone(), catalog: None, pending_flags: Arc::clone(&pending_flags) };

        let spawned = spawn_writer("catalog", Duration::MAX, move |job| {
            if let Some(job) = job {
                worker.run(job);
            }
        });
        let jobs = spawned.with_context(|| "cannot start the catalog writer thread".into())?;
        Ok(StateWriter { jobs, pending_flags })
    }
}

/// The state of the thread that does the writes.
struct WriteWorker {
    dir: PathBuf,
    /// The catalog's file, while it can be appended to.
    catalog: Option<File>,
    pending_flags: Arc<Mutex<Option<StoredFlags>>>,
}

impl WriteWorker {
    fn run(&mut self, job: WriteJob) {
        match job {
            WriteJob::Catalog { bytes, whole, done } => {
                let written = self.write_catalog(&bytes, whole);
                if written.is_err() {
                    // The file may end with a partial write, so the next write must replace it.
                    self.catalog = None;
                }
                done(written.map_err(|error| self.describe_error(FILE_NAME, &error)));
            }
            WriteJob::Voters { bytes, done } => {
                // This write needs no new disk space, because a failover may depend on it on a full
                // disk: a voter accepts fencing tokens only up to the ceiling that it has stored
                // here.
                let written = replace_in_place(&self.dir, voters::FILE_NAME, &bytes);
                done(written.map_err(|error| self.describe_error(voters::FILE_NAME, &error)));
            }
            WriteJob::Loaded(bytes) => {
                if let Err(error) = replace_file(&self.dir, LOADED_FILE, &bytes) {
                    tracing::warn!(
                        "cannot write {}; the next start compares the config file with an earlier one",
                        self.describe_error(LOADED_FILE, &error)
                    );
                }
            }
            WriteJob::Flags => {
                // The lock is released before the write, so that the loop never waits for the disk.
                let flags = lock(&self.pending_flags).take();
                if let Some(flags) = flags {
                    super::flags::write(&self.dir, &flags);
                }
            }
            WriteJob::Barrier(done) => {
                let _ = done.send(());
            }
        }
    }

    fn write_catalog(&mut self, bytes: &[u8], whole: bool) -> io::Result<()> {
        if whole {
            self.catalog = Some(replace_file(&self.dir, FILE_NAME, bytes)?);
            return Ok(());
        }

        let file =
            self.catalog.as_mut().ok_or_else(|| io::Error::other("cannot append: the file is not open"))?;
        file.write_all(bytes)?;
        file.sync_data()
    }

    fn describe_error(&self, name: &str, error: &io::Error) -> String {
        format!("{}: {error}", self.dir.join(name).display())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use flip_core::catalog::{CatalogKey, CatalogRecord, LamportStamp};

    use super::*;

    fn entry(n: u64) -> (CatalogKey, CatalogRecord) {
        let stamp = LamportStamp { count: n, writer: 1 };
        let record = CatalogRecord { value: Some("\"x\"".into()), stamp, born: stamp, bound: None };
        (CatalogKey::Item("ip".into(), n.to_string()), record)
    }

    fn store(writer: &StateWriter, bytes: Vec<u8>, whole: bool) -> Result<(), String> {
        let (sender, receiver) = mpsc::channel();
        writer.store_catalog(bytes, whole, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap()
    }

    #[tokio::test]
    async fn a_flush_waits_for_a_slow_disk_but_not_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let writer = StateDir::open(dir.path()).unwrap().spawn_writer().unwrap();

        // The callback of an earlier write holds up the thread, as a slow disk would.
        let (resume, paused) = mpsc::channel();
        writer.store_catalog(Vec::new(), true, Box::new(move |_| paused.recv().unwrap()));
        writer.store_loaded_file(b"file".to_vec());
        assert!(!writer.flush_within(Duration::from_millis(10)).await);

        resume.send(()).unwrap();
        assert!(writer.flush_within(Duration::from_secs(60)).await);
        assert_eq!(std::fs::read(dir.path().join(LOADED_FILE)).unwrap(), b"file");
    }

    #[test]
    fn a_catalog_is_written_appended_to_and_read() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none());
        let writer = state.spawn_writer().unwrap();
        store(&writer, disk::frame(None, &Catalog::default(), vec![entry(1)]), false)
            .expect_err("there is nothing to append to");
        let mut catalog = Catalog::default();
        catalog.merge(entry(1).0, entry(1).1);
        store(&writer, disk::encode_file(&catalog), true).unwrap();
        store(&writer, disk::frame(None, &Catalog::default(), vec![entry(2)]), false).unwrap();
        catalog.merge(entry(2).0, entry(2).1);
        assert_eq!(state.load_catalog(&mut Vec::new()).unwrap().unwrap().digest(), catalog.digest());
        let mode = std::fs::metadata(dir.path().join(FILE_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        // A torn end is left out. Any other damage has the file renamed and kept.
        let bytes = std::fs::read(dir.path().join(FILE_NAME)).unwrap();
        std::fs::write(dir.path().join(FILE_NAME), &bytes[..bytes.len() - 3]).unwrap();
        assert_eq!(state.load_catalog(&mut Vec::new()).unwrap().unwrap().len(), 1);
        std::fs::write(dir.path().join(FILE_NAME), "flip catalog 9\n").unwrap();
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none());
        assert_eq!(
            std::fs::read_to_string(dir.path().join("catalog.damaged.1")).unwrap(),
            "flip catalog 9\n"
        );
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none(), "once");
    }
}
