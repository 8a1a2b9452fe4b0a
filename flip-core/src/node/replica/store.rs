//! Writes the catalog's file in the state dir, one batch at a time, and tries again after a
//! failure.

use std::time::Duration;

use super::WriteBatch;
use crate::base::time::Time;
use crate::catalog::{self, Catalog};
use crate::interface::StateWrite;

/// The shortest pause after a failed write, before the disk is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// That pause grows with the catalog, because each try writes all of it.
const PER_ENTRY_RETRY_DELAY: Duration = Duration::from_micros(100);

/// The estimated length of a record on disk.
const ESTIMATED_RECORD_LEN: usize = 64;

/// The file is not compacted before this many bytes were appended to it.
const MIN_COMPACTION_LEN: usize = 1 << 20;

pub(super) struct CatalogStore {
    /// The batch that is being written, and the id of its write.
    writing: Option<(u64, WriteBatch)>,
    /// The id of the next write or push.
    next_id: u64,
    /// True if the next write must replace the file, because it may be damaged.
    may_be_damaged: bool,
    /// True if the next write must replace the file, because it has purged records.
    needs_compaction: bool,
    /// Bytes that were appended since the file was last written as a whole.
    appended_bytes: usize,
    /// The reason why the last write failed.
    error: Option<String>,
    /// When to try the disk again, after a write has failed.
    retry_at: Option<Time>,
    /// True if that time has come, so that the next batch is written even without a change.
    is_retry_due: bool,
}

impl CatalogStore {
    /// Returns the store of a run. No later run uses its ids again, because a slow disk elsewhere
    /// may still acknowledge a push of an earlier run.
    pub(super) const fn new(generation: u64) -> Self {
        Self::starting_at(generation << 16 | 1)
    }

    /// Returns the store for a catalog that has replaced the one of this store.
    pub(super) const fn successor(&self) -> Self {
        Self::starting_at(self.next_id)
    }

    const fn starting_at(next_id: u64) -> Self {
        Self {
            writing: None,
            next_id,
            // The driver can append only after it has written the whole file once in this run.
            may_be_damaged: true,
            needs_compaction: false,
            appended_bytes: 0,
            error: None,
            retry_at: None,
            is_retry_due: false,
        }
    }

    pub(super) const fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    pub(super) const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Returns the batch that is being written.
    pub(super) fn batch(&self) -> Option<&WriteBatch> {
        self.writing.as_ref().map(|(_, batch)| batch)
    }

    pub(super) fn batch_mut(&mut self) -> Option<&mut WriteBatch> {
        self.writing.as_mut().map(|(_, batch)| batch)
    }

    /// Returns why the last write has failed.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub(super) const fn due(&self) -> Option<Time> {
        self.retry_at
    }

    /// Makes the next write replace the file, because records were purged.
    pub(super) const fn request_compaction(&mut self) {
        self.needs_compaction = true;
    }

    /// Returns the write that adds a batch to the `stored` catalog.
    pub(super) fn begin(&mut self, batch: WriteBatch, stored: &Catalog) -> StateWrite {
        debug_assert!(self.writing.is_none(), "only one batch may be written at a time");
        let id = self.take_id();
        let write = match &batch.replacement {
            Some(catalog) => {
                StateWrite::Catalog { id, bytes: catalog::disk::encode_file(catalog), whole: true }
            }
            None => self.append_or_compact(id, &batch, stored),
        };

        self.writing = Some((id, batch));
        write
    }

    /// Appends to the file, or replaces it if it may be damaged, has purged records, or consists
    /// mostly of overwritten records.
    fn append_or_compact(&mut self, id: u64, batch: &WriteBatch, stored: &Catalog) -> StateWrite {
        let live_bytes = stored.len() * ESTIMATED_RECORD_LEN + stored.file().text.len();
        let is_mostly_overwritten = self.appended_bytes >= MIN_COMPACTION_LEN + 4 * live_bytes;
        if !self.may_be_damaged && !self.needs_compaction && !is_mostly_overwritten {
            let bytes = catalog::disk::frame(batch.file.as_ref(), stored, batch.entries.clone());
            self.appended_bytes += bytes.len();
            return StateWrite::Catalog { id, bytes, whole: false };
        }

        let mut all = stored.clone();
        if let Some(file) = &batch.file {
            all.set_file(file.clone());
        }
        for (key, record) in &batch.entries {
            all.merge(key.clone(), record.clone());
        }

        self.appended_bytes = 0;
        self.needs_compaction = false;
        StateWrite::Catalog { id, bytes: catalog::disk::encode_file(&all), whole: true }
    }

    /// Returns the batch of a write that has ended.
    pub(super) fn finish(&mut self, id: u64) -> Option<WriteBatch> {
        self.writing.take_if(|(own, _)| *own == id).map(|(_, batch)| batch)
    }

    pub(super) fn on_success(&mut self) {
        self.error = None;
        self.retry_at = None;
        self.may_be_damaged = false;
    }

    /// Records a failed write. Returns true if the error is another than the last one.
    pub(super) fn on_failure(&mut self, error: &str, catalog: &Catalog, now: Time) -> bool {
        // A part of the batch may be on disk.
        self.may_be_damaged = true;
        self.schedule_retry(catalog, now);
        self.error.replace(error.to_owned()).is_none_or(|last| last != error)
    }

    fn schedule_retry(&mut self, catalog: &Catalog, now: Time) {
        self.retry_at = Some(now + RETRY_DELAY + PER_ENTRY_RETRY_DELAY * catalog.len() as u32);
    }

    /// Asks for a write if it is time to try the disk again. Only a write that succeeds clears the
    /// error, and no other one may come for a long time.
    pub(super) fn poll_retry(&mut self, catalog: &Catalog, lacks_entries: bool, now: Time) {
        if self.retry_at.take_if(|due| *due <= now).is_none() || self.error.is_none() {
            return;
        }

        // While other servers have more entries, the pulls try the disk. A write without those
        // entries may fit where they do not, and would hide the error.
        if lacks_entries {
            self.schedule_retry(catalog, now);
        } else {
            self.is_retry_due = true;
        }
    }

    /// Returns true once when a batch has to be written even without a change.
    pub(super) fn take_retry(&mut self) -> bool {
        std::mem::take(&mut self.is_retry_due)
    }
}
