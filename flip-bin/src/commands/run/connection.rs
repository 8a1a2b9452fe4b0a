//! The connection to the daemon, which says when the command may run (`daemon/api/run.rs`).
//!
//! Nothing here waits: a daemon may be stopped, and a command must end in time all the same.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use flip_core::config::StartStopCommands;
use flip_core::lease::{Deadline, LeaseStatus};
use serde_json::Value;

use crate::client::percent_encode;
use crate::shared::api::{ErrorBody, MAX_RUN_BODY_BYTES, RUN_EXITED_BODY, RunDeadline, RunQuery};

/// More than any answer of a daemon.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// An open request.
#[derive(Debug)]
pub struct RunConnection {
    socket: UnixStream,
    buffer: Vec<u8>,
    /// The status of the answer, once its head has arrived.
    status: Option<u16>,
}

/// A word of the daemon.
#[derive(Debug, PartialEq, Eq)]
pub enum RunEvent {
    /// Whether the command may run.
    LeaseStatus(LeaseStatus),
    /// What has to run before the address comes.
    First(Vec<StartStopCommands>),
    /// The daemon refuses the request.
    Refused {
        /// The status of HTTP.
        status: u16,
        /// The reason and the remedy.
        why: String,
    },
}

impl RunConnection {
    /// Asks the daemon at a socket about an item.
    pub fn open(socket: &Path, item: &str, running: &RunQuery) -> io::Result<Self> {
        let mut socket = connect(socket)?;
        let RunQuery { grace_ms, runs, until_ns, first, ready } = running;
        let mut more = until_ns.map(|until| format!("&until_ns={until}")).unwrap_or_default();
        if *first {
            // Older daemons refuse these two.
            more += &format!("&first=true&ready={ready}");
        }
        // HTTP/1.0, so that the answer comes as it is.
        let request = format!(
            "POST /v1/run/{}?grace_ms={grace_ms}&runs={runs}{more} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            percent_encode(item),
            if *first { MAX_RUN_BODY_BYTES } else { RUN_EXITED_BODY.len() },
        );
        socket.write_all(request.as_bytes())?;
        Ok(Self { socket, buffer: Vec::new(), status: None })
    }

    /// Returns what the daemon has said since the last call.
    ///
    /// # Errors
    /// When the connection has ended.
    pub fn receive(&mut self) -> io::Result<Vec<RunEvent>> {
        let mut ended = false;
        let mut chunk = [0; 4096];
        loop {
            match self.socket.read(&mut chunk) {
                Ok(0) => {
                    ended = true;
                    break;
                }
                Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            if self.buffer.len() > MAX_RESPONSE_BYTES {
                return Err(io::Error::new(ErrorKind::InvalidData, "the answer has no end"));
            }
        }
        let said = self.parse(ended)?;
        if ended && said.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(said) }
    }

    fn parse(&mut self, ended: bool) -> io::Result<Vec<RunEvent>> {
        let strange = || io::Error::new(ErrorKind::InvalidData, "the daemon runs another version of flip");
        if self.status.is_none() {
            let Some(head) = self.take_until(b"\r\n\r\n") else { return Ok(Vec::new()) };
            let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
            self.status = Some(status.ok_or_else(strange)?);
        }
        let mut said = Vec::new();
        match self.status {
            Some(200) => {
                while let Some(event) = self.take_until(b"\n\n") {
                    said.extend(parse_event(&event).ok_or_else(strange)?);
                }
            }
            Some(status) if ended => {
                let body = serde_json::from_slice::<ErrorBody>(&self.buffer).map_err(|_| strange())?.error;
                let hint = if body.hint.is_empty() { String::new() } else { format!("; {}", body.hint) };
                said.push(RunEvent::Refused { status, why: body.message + &hint });
                self.buffer.clear();
            }
            _ => {}
        }
        Ok(said)
    }

    /// Takes the text before the next `end`.
    fn take_until(&mut self, end: &[u8]) -> Option<String> {
        let at = self.buffer.windows(end.len()).position(|part| part == end)?;
        let text = String::from_utf8_lossy(&self.buffer[..at]).into_owned();
        self.buffer.drain(..at + end.len());
        Some(text)
    }

    /// Says how far the commands of `first` are.
    pub fn report(&mut self, line: &str) {
        // A daemon that is gone hears it from the next request, or needs it no more.
        let _ = self.socket.write_all(format!("{line}\n").as_bytes());
    }

    /// Says that nothing of the command is left.
    pub fn report_exit(mut self) {
        // Without a daemon, nobody has to know.
        let _ = self.socket.write_all(RUN_EXITED_BODY.as_bytes());
    }
}

impl AsFd for RunConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Connects without waiting, even if the daemon is stopped and accepts nobody.
fn connect(path: &Path) -> io::Result<UnixStream> {
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket.into())
}

/// Returns what an event says; none for one that only shows that the daemon lives.
#[expect(clippy::option_option, reason = "the outer one is a mistake of the daemon")]
fn parse_event(event: &str) -> Option<Option<RunEvent>> {
    let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let term = || {
        let until: RunDeadline = serde_json::from_str(field("data")?).ok()?;
        Some(Deadline::from(until))
    };
    Some(Some(RunEvent::LeaseStatus(match field("event") {
        None => return Some(None),
        Some("first") => return Some(Some(RunEvent::First(serde_json::from_str(field("data")?).ok()?))),
        Some("unknown") => LeaseStatus::Unknown,
        Some("away") => LeaseStatus::Away,
        Some("here") => LeaseStatus::Here(term()?),
        Some("leaving") => LeaseStatus::Leaving(term()?),
        // The reason why the stream ends; the connection is opened again.
        Some("error") => {
            serde_json::from_str::<Value>(field("data")?).ok()?;
            return Some(None);
        }
        Some(_) => return None,
    })))
}

#[cfg(test)]
mod tests {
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
        let term =
            Deadline { until: Some(Time::from_nanos(12_345_678_901)), lease: Duration::from_millis(4_000) };
        let whole = "HTTP/1.0 200 OK\r\ncontent-type: text/event-stream\r\n\r\nevent: away\ndata: null\n\n: alive\n\n\
                     event: here\ndata: {\"until_ns\":12345678901,\"lease_ms\":4000}\n\n";
        let mut said = Vec::new();
        for byte in whole.as_bytes() {
            daemon.write_all(&[*byte]).unwrap();
            said.extend(line.receive().unwrap());
        }
        assert_eq!(
            said,
            [RunEvent::LeaseStatus(LeaseStatus::Away), RunEvent::LeaseStatus(LeaseStatus::Here(term))]
        );
        drop(daemon);
        assert_eq!(line.receive().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_refusal_has_its_reason() {
        let (mut line, mut daemon) = line();
        let body = r#"{"error":{"code":"not_found","message":"there is no item x","hint":"look"}}"#;
        write!(daemon, "HTTP/1.0 404 Not Found\r\n\r\n{body}").unwrap();
        assert_eq!(line.receive().unwrap(), []);
        drop(daemon);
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
