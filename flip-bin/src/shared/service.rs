//! Reports the state of the daemon to the service manager (sd_notify(3)).
//! `flip_core::internal::supervise` decides when to send which message; the socket and the format
//! are here.
//!
//! The crate sd-notify is not used: it does not support sockets in the abstract namespace, and its
//! sends block if the manager does not read. The loop must never block.

use std::env;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use anyhow::{Context, bail};
use flip_core::internal::supervise::{Supervisor, SupervisorNotice};
use flip_core::{Node, Time};

/// The most bytes that are buffered while the manager does not read. More would be useless: only
/// the first READY and the last STATUS matter.
const MAX_UNSENT_BYTES: usize = 4096;

/// The connection to the service manager.
pub struct ServiceNotifier {
    socket: UnixDatagram,
    supervisor: Supervisor,
    /// Messages that the manager has not accepted yet.
    unsent: String,
    /// Only the first failure is logged.
    failure_logged: bool,
}

impl ServiceNotifier {
    /// Connects to the service manager that started this process, if it wants messages.
    pub fn from_environment() -> anyhow::Result<Option<Self>> {
        let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
            return Ok(None);
        };

        let number = |name: &str| env::var(name).ok()?.parse::<u64>().ok();
        let is_for_this_process =
            number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watchdog_usec = number("WATCHDOG_USEC").filter(|usec| *usec > 0 && is_for_this_process);
        Self::open(&name, watchdog_usec.map(Duration::from_micros)).map(Some)
    }

    fn open(name: &OsString, watchdog: Option<Duration>) -> anyhow::Result<Self> {
        let shown = name.to_string_lossy();
        let address = match name.as_bytes() {
            [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest),
            [b'/', ..] => SocketAddr::from_pathname(name),
            _ => bail!("NOTIFY_SOCKET is {shown}, expected a path or a name that begins with @"),
        };

        let unreachable = || format!("cannot reach the service manager at {shown} (NOTIFY_SOCKET)");
        let socket = UnixDatagram::unbound().with_context(unreachable)?;
        socket.set_nonblocking(true).with_context(unreachable)?;
        socket.connect_addr(&address.with_context(unreachable)?).with_context(unreachable)?;

        let supervisor = Supervisor::new(watchdog);
        Ok(Self { socket, supervisor, unsent: String::new(), failure_logged: false })
    }

    /// Sends the messages that are due at the end of a turn of the loop.
    pub fn tick(&mut self, node: &Node, now: Time) {
        let notices = self.supervisor.turn(now, node.poll_timeout(), node.is_leaving(), || node.summary(now));
        self.notify(&notices);
    }

    /// Returns when [`Self::tick`] is due at the latest.
    pub fn next_deadline(&self) -> Time {
        self.supervisor.due()
    }

    /// Reports what this process waits for: a daemon that has not joined its cluster, or a
    /// `flip run` without its item. With `is_ready`, also reports that startup is complete.
    pub fn notify_waiting(&mut self, reason: &str, is_ready: bool) {
        let mut notices = vec![SupervisorNotice::Status(reason.to_owned())];
        if is_ready {
            notices.extend([SupervisorNotice::Ready, SupervisorNotice::Watchdog]);
        }
        self.notify(&notices);
    }

    /// Extends the manager's stop timeout.
    pub fn extend_timeout(&mut self, by: Duration) {
        self.notify(&[SupervisorNotice::Extend(by)]);
    }

    /// Makes the unit fail after `timeout`, unless this is called again. Returns whether the
    /// manager has got that.
    pub fn set_watchdog(&self, timeout: Duration) -> bool {
        let notice = format!("READY=1\nWATCHDOG_USEC={}\n", timeout.as_micros());
        self.socket.send(notice.as_bytes()).is_ok()
    }

    fn notify(&mut self, notices: &[SupervisorNotice]) {
        self.unsent.extend(notices.iter().map(format_notice));
        if self.unsent.is_empty() {
            return;
        }

        match self.socket.send(self.unsent.as_bytes()) {
            Ok(_) => self.unsent.clear(),
            // The next turn tries again.
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && self.unsent.len() < MAX_UNSENT_BYTES => {}
            Err(error) => {
                self.unsent.clear();
                if !self.failure_logged {
                    self.failure_logged = true;
                    tracing::warn!(%error, "cannot notify the service manager");
                }
            }
        }
    }
}

fn format_notice(notice: &SupervisorNotice) -> String {
    match notice {
        SupervisorNotice::Ready => "READY=1\n".to_owned(),
        // A line feed would start another message.
        SupervisorNotice::Status(line) => format!("STATUS={}\n", line.replace('\n', " ")),
        SupervisorNotice::Watchdog => "WATCHDOG=1\n".to_owned(),
        SupervisorNotice::Stopping => "STOPPING=1\n".to_owned(),
        SupervisorNotice::Extend(by) => format!("EXTEND_TIMEOUT_USEC={}\n", by.as_micros()),
    }
}

/// Returns whether a text names one unit of systemd, and is no pattern.
pub fn is_unit_name(text: &str) -> bool {
    !text.is_empty()
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || ":_.@\\-".contains(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_reach_a_path_and_an_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let hidden = format!("flip-test-{}", std::process::id());
        let by_path = UnixDatagram::bind(&path).unwrap();
        let by_name = SocketAddr::from_abstract_name(&hidden).and_then(|at| UnixDatagram::bind_addr(&at));
        for (socket, name) in
            [(by_path, path.into_os_string()), (by_name.unwrap(), format!("@{hidden}").into())]
        {
            let mut service = ServiceNotifier::open(&name, None).unwrap();
            service.notify(&[
                SupervisorNotice::Ready,
                SupervisorNotice::Status("holds 1 item\nREADY=0".to_owned()),
                SupervisorNotice::Watchdog,
                SupervisorNotice::Stopping,
                SupervisorNotice::Extend(Duration::from_millis(1500)),
            ]);
            let mut buffer = [0; 256];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(
                std::str::from_utf8(&buffer[..length]).unwrap(),
                "READY=1\nSTATUS=holds 1 item READY=0\nWATCHDOG=1\nSTOPPING=1\nEXTEND_TIMEOUT_USEC=1500000\n"
            );
        }
        let error = ServiceNotifier::open(&"vsock:2:1234".into(), None).err().unwrap().to_string();
        assert!(error.contains("vsock:2:1234"), "{error}");
    }

    #[test]
    fn a_stalled_manager_does_not_block_and_gets_notices_later() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        let mut service = ServiceNotifier::open(&path.into_os_string(), None).unwrap();
        // Its queue is short (net.unix.max_dgram_qlen).
        let mut sent = 0;
        while service.unsent.is_empty() {
            service.notify(&[SupervisorNotice::Watchdog]);
            sent += 1;
            assert!(sent < 100_000, "the queue has no end");
        }
        service.notify(&[SupervisorNotice::Ready]);
        let mut buffer = [0; 256];
        manager.recv(&mut buffer).unwrap();
        service.notify(&[]);
        assert!(service.unsent.is_empty());
        manager.set_nonblocking(true).unwrap();
        let mut last = String::new();
        while let Ok(length) = manager.recv(&mut buffer) {
            last = String::from_utf8(buffer[..length].to_vec()).unwrap();
        }
        assert_eq!(last, "WATCHDOG=1\nREADY=1\n");
    }
}
