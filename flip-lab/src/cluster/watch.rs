//! Reads the status of a daemon from its Unix socket.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use flip_core::status::Status;

use crate::lab::wait_readable;

/// How long an iteration waits for a change.
const PATIENCE: Duration = Duration::from_secs(60);

/// The status of a daemon: the current one, and every later one.
#[derive(Debug)]
pub struct Watch {
    stream: BufReader<UnixStream>,
    /// The bytes after the last complete line.
    pending: Vec<u8>,
    /// True once the head of the answer has been read.
    begun: bool,
}

impl Watch {
    /// Connects to the daemon, which must be listening.
    pub(super) fn open(socket: &Path) -> std::io::Result<Self> {
        Self::ask(socket, "/v1/status/watch")
    }

    /// Gets a single status.
    pub fn get(socket: &Path, limit: Duration) -> anyhow::Result<Status> {
        let mut once =
            Self::ask(socket, "/v1/status").with_context(|| format!("cannot ask {}", socket.display()))?;
        once.next_within(limit)?.with_context(|| format!("no status from {} in {limit:?}", socket.display()))
    }

    /// Sends the request as HTTP/1.0, so that the answer does not come in chunks.
    fn ask(socket: &Path, path: &str) -> std::io::Result<Self> {
        let mut stream = UnixStream::connect(socket)?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream: BufReader::new(stream), pending: Vec::new(), begun: false })
    }

    /// Returns the next status if it has arrived already.
    ///
    /// # Errors
    /// When the daemon closed the connection, or sent something else.
    pub fn take(&mut self) -> anyhow::Result<Option<Status>> {
        loop {
            match self.stream.read_until(b'\n', &mut self.pending) {
                Ok(_) if self.pending.ends_with(b"\n") => {}
                Ok(_) => bail!("the daemon closed its socket"),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error).context("cannot read from the daemon"),
            }
            let line = std::mem::take(&mut self.pending);
            if !self.begun {
                self.begun = line == b"\r\n";
                continue;
            }
            let line = line.strip_prefix(b"data: ").unwrap_or(&line);
            // These lines separate events, and show that the stream is alive.
            if line == b"\n" || line.starts_with(b":") {
                continue;
            }
            let status = serde_json::from_slice(line);
            return status
                .with_context(|| format!("this is no status: {}", String::from_utf8_lossy(line)))
                .map(Some);
        }
    }

    /// Waits for the next status. Returns `None` if there is none within `limit`.
    ///
    /// # Errors
    /// As [`Watch::take`].
    pub fn next_within(&mut self, limit: Duration) -> anyhow::Result<Option<Status>> {
        let end = Instant::now() + limit;
        loop {
            if let Some(status) = self.take()? {
                return Ok(Some(status));
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            wait_readable(self.as_fd(), left)?;
        }
    }
}

impl Iterator for Watch {
    type Item = Status;

    /// Ends when the daemon ends, or when nothing changes for a minute.
    fn next(&mut self) -> Option<Status> {
        self.next_within(PATIENCE).ok().flatten()
    }
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.get_ref().as_fd()
    }
}
