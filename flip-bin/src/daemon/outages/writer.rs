//! Writes the file of the outage log on a background thread, so that a slow disk cannot block the
//! event loop.
//!
//! The thread also keeps the file's modification time current, as a heartbeat. After a crash, the
//! next run reads from that time when this run ended.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

use flip_runtime::state::disk::{replace_file, spawn_writer};

pub(super) const FILE_NAME: &str = "outages";

/// How often the file's modification time is updated. After a power failure, it marks the end of
/// the run.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum LogWriterJob {
    Append(Vec<u8>),
    /// Replaces the whole text.
    Replace(Vec<u8>),
    /// Notes that the daemon ran until this time: fixes the file's modification time, which stops
    /// the heartbeat.
    SetEndTime(u64),
    /// Acknowledges that all earlier jobs are done.
    Flush(mpsc::SyncSender<()>),
}

/// The handle of the writer thread. It discards all writes if the file could not be opened.
pub(super) struct LogWriter(Option<mpsc::Sender<LogWriterJob>>);

impl LogWriter {
    /// Opens the file, and starts the thread. It exits when this is dropped. `now` returns
    /// milliseconds since 1970.
    pub(super) fn open(dir: &Path, now: impl Fn() -> u64 + Send + 'static) -> Self {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(FILE_NAME));
        match file.and_then(|file| Self::spawn(file, dir.to_owned(), now)) {
            Ok(jobs) => Self(Some(jobs)),
            Err(error) => {
                tracing::warn!(%error, "outages are not recorded on disk");
                Self(None)
            }
        }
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
                Some(LogWriterJob::Append(text)) => {
                    let _ = file.write_all(&text);
                }
                Some(LogWriterJob::SetEndTime(at)) => end_time = Some(at),
                Some(LogWriterJob::Replace(text)) => {
                    if let Ok(new) = replace_file(&dir, FILE_NAME, &text) {
                        file = new;
                    }
                }
                Some(LogWriterJob::Flush(done)) => {
                    let _ = done.send(());
                }
                // No job has arrived for `HEARTBEAT_INTERVAL`, so only the heartbeat is due.
                None => {}
            }

            let alive_at = end_time.unwrap_or_else(&now);
            let _ = file.set_modified(UNIX_EPOCH + Duration::from_millis(alive_at));
        })
    }

    pub(super) fn submit(&self, job: LogWriterJob) {
        if let Some(jobs) = &self.0 {
            let _ = jobs.send(job);
        }
    }

    /// Waits up to `timeout` for all earlier writes.
    pub(super) fn flush(&self, timeout: Duration) {
        let (done, acknowledged) = mpsc::sync_channel(1);
        self.submit(LogWriterJob::Flush(done));
        if acknowledged.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the disk is not responding: the latest outages were not saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn a_stalled_disk_does_not_block_the_caller() {
        // Nobody reads this pipe, so it takes 64 KiB at most.
        let (_reader, writer) = io::pipe().unwrap();
        let log_writer =
            LogWriter(Some(LogWriter::spawn(OwnedFd::from(writer).into(), PathBuf::new(), || 0).unwrap()));
        for _ in 0..1_000 {
            log_writer.submit(LogWriterJob::Append(vec![b'x'; 1_000]));
        }
        log_writer.flush(Duration::from_millis(10));
    }
}
