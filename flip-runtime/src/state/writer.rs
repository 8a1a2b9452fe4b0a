//! The thread that writes to the state dir, so that the event loop never waits for a slow disk. The
//! loop queues jobs through a `StateWriter`, and a `WriteWorker` does them in that order.
//!
//! It writes four files:
//!
//! - the catalog, which is replaced as a whole or appended to;
//! - this server's state as a voter;
//! - a copy of the config file that was last merged into the catalog;
//! - the flags.
//!
//! A write is reported as done once it is on the disk: the file is synced, and so is the folder if
//! the file was replaced.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use flip_core::internal::stored::StoredFlags;

use super::catalog::{self, LOADED_FILE};
use super::disk::{replace_file, replace_in_place, spawn_writer};
use super::{Context, StateDir, StoreCallback, voters};
use crate::os::lock;

impl StateDir {
    /// Starts the thread that writes. It exits when the writer is dropped.
    pub fn spawn_writer(&self) -> io::Result<StateWriter> {
        let pending_flags = Arc::default();
        let mut worker =
            WriteWorker { dir: self.dir.clone(), catalog: None, pending_flags: Arc::clone(&pending_flags) };

        let spawned = spawn_writer("catalog", Duration::MAX, move |job| {
            // `None` reports an idle interval, which is endless here.
            if let Some(job) = job {
                worker.run(job);
            }
        });
        let jobs = spawned.with_context(|| "cannot start the catalog writer thread".into())?;
        Ok(StateWriter { jobs, pending_flags })
    }
}

/// The file with the services that have failed on this server.
pub(super) const BANS_FILE: &str = "bans";
pub(super) const DEFINITIONS_FILE: &str = "definitions";

enum WriteJob {
    /// A write of the catalog, and the callback for its result.
    Catalog {
        bytes: Vec<u8>,
        whole: bool,
        done: StoreCallback,
    },
    /// The same for the voter's state.
    VoterState {
        bytes: Vec<u8>,
        done: StoreCallback,
    },
    /// A write of the config file that was merged last.
    LoadedFile(Vec<u8>),
    Bans(Vec<u8>),
    Definitions(Vec<u8>),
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
        let _ = self.jobs.send(WriteJob::VoterState { bytes, done });
    }

    /// Queues a write of the config file that was merged last.
    pub(crate) fn store_loaded_file(&self, bytes: Vec<u8>) {
        // The thread exits only when this writer is dropped.
        let _ = self.jobs.send(WriteJob::LoadedFile(bytes));
    }

    pub(crate) fn store_bans(&self, bytes: Vec<u8>) {
        // The thread exits only when this writer is dropped.
        let _ = self.jobs.send(WriteJob::Bans(bytes));
    }

    pub(crate) fn store_definitions(&self, bytes: Vec<u8>) {
        // The thread exits only when this writer is dropped.
        let _ = self.jobs.send(WriteJob::Definitions(bytes));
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
                done(written.map_err(|error| self.describe_error(catalog::FILE_NAME, &error)));
            }
            WriteJob::VoterState { bytes, done } => {
                // This write needs no new disk space, because a failover may depend on it on a full
                // disk: a voter accepts fencing tokens only up to the ceiling that it has stored
                // here.
                let written = replace_in_place(&self.dir, voters::FILE_NAME, &bytes);
                done(written.map_err(|error| self.describe_error(voters::FILE_NAME, &error)));
            }
            WriteJob::LoadedFile(bytes) => {
                if let Err(error) = replace_file(&self.dir, LOADED_FILE, &bytes) {
                    tracing::warn!(
                        "cannot write {}; the next start compares the config file with an earlier one",
                        self.describe_error(LOADED_FILE, &error)
                    );
                }
            }
            WriteJob::Bans(bytes) => {
                if let Err(error) = replace_file(&self.dir, BANS_FILE, &bytes) {
                    tracing::warn!(
                        "cannot write {}; after a restart, this server may not know which services have failed here",
                        self.describe_error(BANS_FILE, &error)
                    );
                }
            }
            WriteJob::Definitions(bytes) => {
                if let Err(error) = replace_file(&self.dir, DEFINITIONS_FILE, &bytes) {
                    tracing::warn!(
                        "cannot write {}; after a restart, this server may not know which services have to wait for a removed one",
                        self.describe_error(DEFINITIONS_FILE, &error)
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
            self.catalog = Some(replace_file(&self.dir, catalog::FILE_NAME, bytes)?);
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
