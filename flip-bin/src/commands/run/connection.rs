//! The connection from `flip run` to the local daemon, which reports when the command may run.
//! `daemon/api/run.rs` describes the protocol.
//!
//! It is one HTTP request that stays open. The response is a stream of server-sent events, and this
//! side writes its reports into the request body bit by bit. HTTP is written by hand, because
//! nothing here may block: the command must be stopped in time even if the daemon is suspended.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use flip_core::internal::lease::{Deadline, LeaseStatus};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::shared::api::{ErrorBody, MAX_RUN_BODY_BYTES, RUN_EXITED_BODY, RunDeadline, RunQuery};
use crate::shared::percent_encode;

/// Larger than any valid response.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// An open request.
#[derive(Debug)]
pub struct RunConnection {
    socket: UnixStream,
    buffer: Vec<u8>,
    /// The HTTP status, once the response header has arrived.
    status: Option<u16>,
}

/// A message from the daemon.
#[derive(Debug, PartialEq, Eq)]
pub enum RunEvent {
    /// Whether the command may run, and the fencing token of the lease.
    LeaseStatus(LeaseStatus, Option<u64>),
    /// The daemon refuses the request.
    Refused {
        /// The HTTP status code.
        status: u16,
        /// The reason and the remedy.
        why: String,
    },
}

impl RunConnection {
    /// Connects to the daemon and subscribes to the lease of an item. `query` has the present state
    /// of this `flip run`, such as whether its command runs already, so that a new connection can
    /// continue where a lost one ended.
    pub fn open(socket: &Path, item: &str, query: &RunQuery) -> io::Result<Self> {
        let mut socket = connect(socket)?;

        let RunQuery { grace_ms, runs, until_ns, token } = query;
        let mut extra_query = String::new();
        if let Some(until) = until_ns {
            extra_query += &format!("&until_ns={until}");
        }
        if let Some(token) = token {
            extra_query += &format!("&token={token}");
        }

        // HTTP/1.0, so that the response is not chunked. The declared length is more than all
        // reports can add up to, so the body stays open.
        let request = format!(
            "POST /v1/run/{}?grace_ms={grace_ms}&runs={runs}{extra_query} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {MAX_RUN_BODY_BYTES}\r\n\r\n",
            percent_encode(item),
        );
        socket.write_all(request.as_bytes())?;
        Ok(Self { socket, buffer: Vec::new(), status: None })
    }

    /// Returns the events received since the last call.
    ///
    /// # Errors
    ///
    /// When the connection is closed.
    pub fn receive(&mut self) -> io::Result<Vec<RunEvent>> {
        let room = (MAX_RESPONSE_BYTES + 1).saturating_sub(self.buffer.len());
        // The socket does not block, so `WouldBlock` means that it is open and all data has been
        // read.
        let closed = match (&self.socket).take(room as u64).read_to_end(&mut self.buffer) {
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(error) => return Err(error),
        };

        if self.buffer.len() > MAX_RESPONSE_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "the response is too long"));
        }
        let events = self.parse(closed)?;
        if closed && events.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(events) }
    }

    fn parse(&mut self, closed: bool) -> io::Result<Vec<RunEvent>> {
        if self.status.is_none() {
            let Some(head) = self.take_until(b"\r\n\r\n") else { return Ok(Vec::new()) };
            let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
            self.status = Some(status.ok_or_else(protocol_error)?);
        }

        let mut events = Vec::new();
        match self.status {
            Some(200) => {
                while let Some(event) = self.take_until(b"\n\n") {
                    if let Some(event) = parse_event(&event)? {
                        events.push(event);
                    }
                }
            }
            // The body of a refusal is complete only when the daemon has closed the connection.
            Some(status) if closed => {
                let body =
                    serde_json::from_slice::<ErrorBody>(&self.buffer).map_err(|_| protocol_error())?.error;
                let hint = if body.hint.is_empty() { String::new() } else { format!("; {}", body.hint) };
                events.push(RunEvent::Refused { status, why: body.message + &hint });
                self.buffer.clear();
            }
            _ => {}
        }
        Ok(events)
    }

    /// Takes the text before the next `end`.
    fn take_until(&mut self, end: &[u8]) -> Option<String> {
        let at = self.buffer.windows(end.len()).position(|part| part == end)?;
        let text = String::from_utf8_lossy(&self.buffer[..at]).into_owned();
        self.buffer.drain(..at + end.len());
        Some(text)
    }

    /// Reports that a command has failed to start.
    pub fn report(&mut self, line: &str) {
        // If the daemon is gone, the next request carries the state.
        let _ = self.socket.write_all(format!("{line}\n").as_bytes());
    }

    /// Reports that all processes of the command have exited.
    pub fn report_exit(mut self) {
        // If the daemon is gone, the report is not needed.
        let _ = self.socket.write_all(RUN_EXITED_BODY.as_bytes());
    }
}

impl AsFd for RunConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Connects without blocking, even if the daemon is suspended and accepts no connections.
fn connect(path: &Path) -> io::Result<UnixStream> {
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket.into())
}

fn protocol_error() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the daemon is running a different version of flip")
}

/// Parses a server-sent event. Returns `None` if it can be ignored, such as a keepalive.
fn parse_event(event: &str) -> io::Result<Option<RunEvent>> {
    let Some(kind) = event_field(event, "event") else { return Ok(None) };
    // Only `here` (the command may run) and `leaving` (it must stop) carry a lease. `away` means
    // that this server does not hold the item, and `unknown` that there is no such item.
    let lease = parse_data::<RunDeadline>(event).ok();
    let deadline = || lease.map(Deadline::from).ok_or_else(protocol_error);

    let status = match kind {
        "unknown" => LeaseStatus::Unknown,
        "away" => LeaseStatus::Away,
        "here" => LeaseStatus::Here(deadline()?),
        "leaving" => LeaseStatus::Leaving(deadline()?),
        // The daemon says why it ends the stream. That needs no event, because the caller connects
        // again when the connection closes.
        "error" => {
            parse_data::<Value>(event)?;
            return Ok(None);
        }
        _ => return Err(protocol_error()),
    };
    Ok(Some(RunEvent::LeaseStatus(status, lease.and_then(|lease| lease.token))))
}

fn event_field<'a>(event: &'a str, name: &str) -> Option<&'a str> {
    event.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn parse_data<T: DeserializeOwned>(event: &str) -> io::Result<T> {
    event_field(event, "data").and_then(|data| serde_json::from_str(data).ok()).ok_or_else(protocol_error)
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::time::Duration;

    use flip_core::Time;

    use super::*;

    fn line() -> (RunConnection, UnixStream) {
        let (socket, daemon) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        (RunConnection { socket, buffer: Vec::new(), status: None }, daemon)
    }

    #[test]
    fn events_may_come_in_pieces() {
        let (mut line, mut daemon) = line();
        let deadline =
            Deadline { until: Some(Time::from_nanos(12_345_678_901)), lease: Duration::from_millis(4_000) };
        let whole = "HTTP/1.0 200 OK\r\ncontent-type: text/event-stream\r\n\r\nevent: away\ndata: null\n\n: alive\n\n\
                     event: here\ndata: {\"until_ns\":12345678901,\"lease_ms\":4000}\n\n";
        let mut events = Vec::new();
        for byte in whole.as_bytes() {
            daemon.write_all(&[*byte]).unwrap();
            events.extend(line.receive().unwrap());
        }
        assert_eq!(
            events,
            [
                RunEvent::LeaseStatus(LeaseStatus::Away, None),
                RunEvent::LeaseStatus(LeaseStatus::Here(deadline), None)
            ]
        );
        daemon.shutdown(Shutdown::Write).unwrap();
        assert_eq!(line.receive().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_refusal_has_its_reason() {
        let (mut line, mut daemon) = line();
        let body = r#"{"error":{"code":"not_found","message":"there is no item x","hint":"look"}}"#;
        write!(daemon, "HTTP/1.0 404 Not Found\r\n\r\n{body}").unwrap();
        assert_eq!(line.receive().unwrap(), []);
        daemon.shutdown(Shutdown::Write).unwrap();
        let why = "there is no item x; look".to_owned();
        assert_eq!(line.receive().unwrap(), [RunEvent::Refused { status: 404, why }]);
    }

    #[test]
    fn another_version_is_no_permission() {
        for answer in
            ["HTTP/1.0 200 OK\r\n\r\nevent: maybe\n\n", "HTTP/1.0 200 OK\r\n\r\nevent: here\n\n", "x\r\n\r\n"]
        {
            let (mut line, mut daemon) = line();
            daemon.write_all(answer.as_bytes()).unwrap();
            assert_eq!(line.receive().unwrap_err().kind(), ErrorKind::InvalidData, "{answer}");
        }
    }
}
