//! The file of the record. A thread of its own writes it: a disk may stand still for minutes, while
//! a backup takes a snapshot, and the node must not.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

use crate::daemon::disk::{replace_file, spawn_writer};

pub(super) const FILE_NAME: &str = "outages";

/// The time between two signs of life, which set the time of the file. After a power cut, the
/// record ends with the last one.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The work of the thread.
enum LogWriterJob {
    Append(Vec<u8>),
    Replace(Vec<u8>),
    /// Sets the time of the file for the last time.
    SetEndTime(u64),
    /// Tells that everything before it is written.
    Flush(mpsc::SyncSender<()>),
}

/// The way to the thread. Without a disk, nothing is written.
pub(super) struct LogWriter(Option<mpsc::Sender<LogWriterJob>>);

impl LogWriter {
    /// Opens the file, and starts the thread. It ends when this is dropped. `now` returns
    /// milliseconds since 1970.
    pub(super) fn open(dir: &Path, now: impl Fn() -> u64 + Send + 'static) -> Self {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(FILE_NAME));
        let started = file.and_then(|file| Self::spawn(file, dir.to_owned(), now));
        Self(started.inspect_err(|error| tracing::warn!(%error, "outages are not recorded on disk")).ok())
    }

    fn spawn(
        mut file: File,
        dir: PathBuf,
        now: impl Fn() -> u64 + Send + 'static,
    ) -> io::Result<mpsc::Sender<LogWriterJob>> {
        let mut end_time = None;
        spawn_writer("outages", HEARTBEAT_INTERVAL, move |job| {
            // Errors are ignored: a later write may succeed, and the reader skips a partial line.
            match job {
                Some(LogWriterJob::Append(text)) => drop(file.write_all(&text)),
                Some(LogWriterJob::SetEndTime(at)) => end_time = Some(at),
                Some(LogWriterJob::Replace(text)) => {
                    if let Ok(new) = replace_file(&dir, FILE_NAME, &text) {
                        file = new;
                    }
                }
                Some(LogWriterJob::Flush(done)) => drop(done.send(())),
                None => {}
            }
            drop(file.set_modified(UNIX_EPOCH + Duration::from_millis(end_time.unwrap_or_else(&now))));
        })
    }

    fn submit(&self, job: LogWriterJob) {
        if let Some(jobs) = &self.0 {
            drop(jobs.send(job));
        }
    }

    pub(super) fn append(&self, text: Vec<u8>) {
        self.submit(LogWriterJob::Append(text));
    }

    /// Replaces the whole text.
    pub(super) fn replace(&self, text: Vec<u8>) {
        self.submit(LogWriterJob::Replace(text));
    }

    /// Notes that the daemon ran until this time.
    pub(super) fn set_end_time(&self, at: u64) {
        self.submit(LogWriterJob::SetEndTime(at));
    }

    /// Waits until everything is written, for as long as the disk may take.
    pub(super) fn flush(&self, patience: Duration) {
        let (done, told) = mpsc::sync_channel(1);
        self.submit(LogWriterJob::Flush(done));
        if told.recv_timeout(patience) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the disk stands still: the last outages are not recorded there");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn a_disk_that_stands_still_holds_up_nobody() {
        // Nobody reads this pipe, so it takes 64 KiB at most.
        let (_reader, writer) = io::pipe().unwrap();
        let paper =
            LogWriter(Some(LogWriter::spawn(OwnedFd::from(writer).into(), PathBuf::new(), || 0).unwrap()));
        for _ in 0..1_000 {
            paper.append(vec![b'x'; 1_000]);
        }
        paper.flush(Duration::from_millis(10));
    }
}
