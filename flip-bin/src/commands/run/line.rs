//! The connection to the daemon, which says when the command may run (`daemon/api/run.rs`).
//!
//! Nothing here waits: a daemon may be stopped, and a command must end in time all the same.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use flip_core::config::StartStop;
use flip_core::lease::{Tenure, Term};
use serde_json::Value;

use crate::client::encoded;
use crate::shared::api::{ErrorBody, GONE, LINES, Running, Until};

/// More than any answer of a daemon.
const LONGEST: usize = 64 * 1024;

/// An open request.
#[derive(Debug)]
pub struct Line {
    socket: UnixStream,
    unread: Vec<u8>,
    /// The status of the answer, once its head has arrived.
    status: Option<u16>,
}

/// A word of the daemon.
#[derive(Debug, PartialEq, Eq)]
pub enum Said {
    /// Whether the command may run.
    Tenure(Tenure),
    /// What has to run before the address comes.
    First(Vec<StartStop>),
    /// The daemon refuses the request.
    Refused {
        /// The status of HTTP.
        status: u16,
        /// The reason and the remedy.
        why: String,
    },
}

impl Line {
    /// Asks the daemon at a socket about an item.
    pub fn open(socket: &Path, item: &str, running: &Running) -> io::Result<Self> {
        let mut socket = connect(socket)?;
        let Running { grace_ms, runs, until_ns, first, ready } = running;
        let mut more = until_ns.map(|until| format!("&until_ns={until}")).unwrap_or_default();
        if *first {
            // Older daemons refuse these two.
            more += &format!("&first=true&ready={ready}");
        }
        // HTTP/1.0, so that the answer comes as it is.
        let request = format!(
            "POST /v1/run/{}?grace_ms={grace_ms}&runs={runs}{more} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            encoded(item),
            if *first { LINES } else { GONE.len() },
        );
        socket.write_all(request.as_bytes())?;
        Ok(Self { socket, unread: Vec::new(), status: None })
    }

    /// Returns what the daemon has said since the last call.
    ///
    /// # Errors
    /// When the connection has ended.
    pub fn said(&mut self) -> io::Result<Vec<Said>> {
        let mut ended = false;
        let mut chunk = [0; 4096];
        loop {
            match self.socket.read(&mut chunk) {
                Ok(0) => {
                    ended = true;
                    break;
                }
                Ok(read) => self.unread.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            if self.unread.len() > LONGEST {
                return Err(io::Error::new(ErrorKind::InvalidData, "the answer has no end"));
            }
        }
        let said = self.parse(ended)?;
        if ended && said.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(said) }
    }

    fn parse(&mut self, ended: bool) -> io::Result<Vec<Said>> {
        let strange = || io::Error::new(ErrorKind::InvalidData, "the daemon runs another version of flip");
        if self.status.is_none() {
            let Some(head) = self.take(b"\r\n\r\n") else { return Ok(Vec::new()) };
            let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
            self.status = Some(status.ok_or_else(strange)?);
        }
        let mut said = Vec::new();
        match self.status {
            Some(200) => {
                while let Some(event) = self.take(b"\n\n") {
                    said.extend(heard(&event).ok_or_else(strange)?);
                }
            }
            Some(status) if ended => {
                let body = serde_json::from_slice::<ErrorBody>(&self.unread).map_err(|_| strange())?.error;
                let hint = if body.hint.is_empty() { String::new() } else { format!("; {}", body.hint) };
                said.push(Said::Refused { status, why: body.message + &hint });
                self.unread.clear();
            }
            _ => {}
        }
        Ok(said)
    }

    /// Takes the text before the next `end`.
    fn take(&mut self, end: &[u8]) -> Option<String> {
        let at = self.unread.windows(end.len()).position(|part| part == end)?;
        let text = String::from_utf8_lossy(&self.unread[..at]).into_owned();
        self.unread.drain(..at + end.len());
        Some(text)
    }

    /// Says how far the commands of `first` are.
    pub fn report(&mut self, line: &str) {
        // A daemon that is gone hears it from the next request, or needs it no more.
        let _ = self.socket.write_all(format!("{line}\n").as_bytes());
    }

    /// Says that nothing of the command is left.
    pub fn gone(mut self) {
        // Without a daemon, nobody has to know.
        let _ = self.socket.write_all(GONE.as_bytes());
    }
}

impl AsFd for Line {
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
fn heard(event: &str) -> Option<Option<Said>> {
    let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let term = || {
        let until: Until = serde_json::from_str(field("data")?).ok()?;
        Some(Term::from(until))
    };
    Some(Some(Said::Tenure(match field("event") {
        None => return Some(None),
        Some("first") => return Some(Some(Said::First(serde_json::from_str(field("data")?).ok()?))),
        Some("unknown") => Tenure::Unknown,
        Some("away") => Tenure::Away,
        Some("here") => Tenure::Here(term()?),
        Some("leaving") => Tenure::Leaving(term()?),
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

    fn line() -> (Line, UnixStream) {
        let (socket, daemon) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        (Line { socket, unread: Vec::new(), status: None }, daemon)
    }

    #[test]
    fn events_may_come_in_pieces() {
        let (mut line, mut daemon) = line();
        let term =
            Term { until: Some(Time::from_nanos(12_345_678_901)), lease: Duration::from_millis(4_000) };
        let whole = "HTTP/1.0 200 OK\r\ncontent-type: text/event-stream\r\n\r\nevent: away\ndata: null\n\n: alive\n\n\
                     event: here\ndata: {\"until_ns\":12345678901,\"lease_ms\":4000}\n\n";
        let mut said = Vec::new();
        for byte in whole.as_bytes() {
            daemon.write_all(&[*byte]).unwrap();
            said.extend(line.said().unwrap());
        }
        assert_eq!(said, [Said::Tenure(Tenure::Away), Said::Tenure(Tenure::Here(term))]);
        drop(daemon);
        assert_eq!(line.said().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_refusal_has_its_reason() {
        let (mut line, mut daemon) = line();
        let body = r#"{"error":{"code":"not_found","message":"there is no item x","hint":"look"}}"#;
        write!(daemon, "HTTP/1.0 404 Not Found\r\n\r\n{body}").unwrap();
        assert_eq!(line.said().unwrap(), []);
        drop(daemon);
        let why = "there is no item x; look".to_owned();
        assert_eq!(line.said().unwrap(), [Said::Refused { status: 404, why }]);
    }

    #[test]
    fn another_version_is_no_permission() {
        for answer in
            ["HTTP/1.0 200 OK\r\n\r\nevent: maybe\n\n", "HTTP/1.0 200 OK\r\n\r\nevent: here\n\n", "x\r\n\r\n"]
        {
            let (mut line, mut daemon) = line();
            daemon.write_all(answer.as_bytes()).unwrap();
            assert_eq!(line.said().unwrap_err().kind(), ErrorKind::InvalidData, "{answer}");
        }
    }
}
