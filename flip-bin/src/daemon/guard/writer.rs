//! Writes the guard's files in order, beside the event loop, which must never wait for a disk.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Time;
use flip_runtime::os::describe_os_error;
use flip_systems::internal::clock;
use tokio::sync::{mpsc, oneshot};

use crate::guard::files::GuardFiles;
use crate::shared::lock;

const RETRY_DELAY: Duration = Duration::from_secs(5);

type Write = Box<dyn FnOnce(&GuardFiles) -> io::Result<()> + Send>;

struct WriteFailure {
    at: Time,
    error: io::Error,
}

pub(super) struct FileWriter {
    writes: mpsc::UnboundedSender<Write>,
    /// The first failure since the last retry.
    failure: Arc<Mutex<Option<WriteFailure>>>,
}

impl FileWriter {
    pub(super) fn start(files: GuardFiles) -> Self {
        let (writes, mut queued) = mpsc::unbounded_channel::<Write>();
        let writer = Self { writes, failure: Arc::default() };

        let failure = Arc::clone(&writer.failure);
        tokio::spawn(async move {
            while let Some(write) = queued.recv().await {
                let files = files.clone();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write(&files)).await {
                    lock(&failure).get_or_insert(WriteFailure { at: clock::now(), error });
                }
            }
        });
        writer
    }

    pub(super) fn queue(&self, write: impl FnOnce(&GuardFiles) -> io::Result<()> + Send + 'static) {
        // The task ends only with the runtime.
        let _ = self.writes.send(Box::new(write));
    }

    /// Completes when the writes so far have ended.
    pub(super) fn flush(&self) -> oneshot::Receiver<()> {
        let (done, flushed) = oneshot::channel();
        self.queue(|_| {
            let _ = done.send(());
            Ok(())
        });
        flushed
    }

    /// Returns whether it is time to write all files again, because a write has failed.
    pub(super) fn take_due_retry(&self, now: Time) -> bool {
        lock(&self.failure).take_if(|failure| now.since(failure.at) >= RETRY_DELAY).is_some()
    }

    pub(super) fn problem(&self) -> Option<String> {
        let error = describe_os_error(&lock(&self.failure).as_ref()?.error);
        Some(format!("cannot write the guard's files to the state dir: {error}"))
    }
}
