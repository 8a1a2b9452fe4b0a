//! The way to the unit `flip-watchdog`, which resets this host if an item with `"fence":
//! "watchdog"` is not down in time (rule R17).
//!
//! Each [`WatchdogOrder`] is a datagram of JSON to a socket of systemd, which starts the unit. The
//! unit answers a sender that has an address, once systemd has the deadline.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::internal::lease::MAX_WATCHDOG_TIMEOUT;
use rustix::net::SocketAddrUnix;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::process::runner::{self, RunError, RunOptions};

const SOCKET: &str = "/run/flip-watchdog";
const DEVICES: &str = "/sys/class/watchdog";
/// How long systemd may take to answer, or to start the unit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Arms or disarms the watchdog for one item, or moves its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogOrder {
    /// The server's directory in the state dir. It tells the daemons of a host apart.
    pub server: PathBuf,
    /// The item's system.
    pub system: String,
    /// The item's name.
    pub item: String,
    /// When the host is reset, in nanoseconds since its boot; none if the item is down.
    pub deadline: Option<u64>,
}

impl WatchdogOrder {
    /// Queues the order. The unit reads its queue before it resets the host.
    ///
    /// # Errors
    /// If the socket is missing, or its queue is full.
    pub fn send(&self) -> io::Result<()> {
        connect()?.send(&serde_json::to_vec(self)?).map(drop)
    }

    /// Like [`Self::send`]. The future completes when the order is in force.
    pub fn send_confirmed(&self) -> impl Future<Output = Result<(), String>> + use<> {
        let sent = connect().and_then(|socket| {
            // The kernel chooses an address for the answer.
            rustix::net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
            socket.send(&serde_json::to_vec(self)?)?;
            tokio::net::UnixDatagram::from_std(socket)
        });

        async move {
            let socket = sent.map_err(|error| describe_socket_error(&error))?;
            match tokio::time::timeout(ANSWER_TIMEOUT, socket.recv(&mut [0])).await {
                Ok(Ok(_)) => Ok(()),
                _ => Err("the watchdog does not answer; see journalctl -u flip-watchdog".to_owned()),
            }
        }
    }
}

fn connect() -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect(SOCKET)?;
    Ok(socket)
}

fn describe_socket_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            "`fence` needs the watchdog; run systemctl enable --now flip-watchdog.socket".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not arm the watchdog; set SocketUser= in flip-watchdog.socket".to_owned()
        }
        _ => format!("cannot reach the watchdog at {SOCKET}: {error}"),
    }
}

/// Checks that this host could reset itself in time, even if its kernel hangs. It arms nothing.
///
/// # Errors
/// If something is missing: one line that tells the operator.
pub async fn check_host() -> Result<(), String> {
    connect().map_err(|error| describe_socket_error(&error))?;
    let properties = tokio::time::timeout(ANSWER_TIMEOUT, manager_properties()).await;
    check_device(&properties.map_err(|_| "systemd does not answer")??, Path::new(DEVICES))
}

async fn manager_properties() -> Result<String, String> {
    let mut command = Command::new("systemctl");
    command.args(["show", "--property=RuntimeWatchdogUSec,ServiceWatchdogs,WatchdogDevice"]);
    let options = RunOptions { input: &[], wants_stdout: true, drain_timeout: ANSWER_TIMEOUT, run_key: None };

    let mut output = Vec::new();
    let collect = |bytes: &[u8]| {
        output.extend_from_slice(bytes);
        Ok(())
    };
    match runner::run(&mut command, options, collect, |_| Ok(())).await {
        Ok(status) if status.success() => Ok(String::from_utf8_lossy(&output).into_owned()),
        Ok(status) => Err(format!("cannot ask systemd for its watchdog: systemctl show ended with {status}")),
        Err(RunError::NotStarted(why) | RunError::Aborted(why)) => Err(why),
    }
}

/// The device has the last word: systemd goes on without one, and a driver may round the timeout
/// up.
fn check_device(properties: &str, devices: &Path) -> Result<(), String> {
    let property =
        |name: &str| properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let longest = MAX_WATCHDOG_TIMEOUT.as_secs();
    if property("RuntimeWatchdogUSec").is_none_or(|timeout| timeout == "0") {
        return Err(format!(
            "`fence` needs systemd's watchdog; set RuntimeWatchdogSec={longest} in system.conf"
        ));
    }
    if property("ServiceWatchdogs") == Some("no") {
        return Err("systemd would not reset this host; run systemctl service-watchdogs yes".to_owned());
    }

    // systemd names its device from version 252 on. /dev/watchdog is the first one.
    let named = property("WatchdogDevice").and_then(|path| path.rsplit('/').next());
    let device = named.filter(|name| !["", "watchdog"].contains(name)).unwrap_or("watchdog0");
    let read = |name: &str| std::fs::read_to_string(devices.join(device).join(name)).unwrap_or_default();

    match read("timeout").trim().parse::<u64>().ok().filter(|_| read("state").trim() == "active") {
        Some(timeout) if timeout <= longest => Ok(()),
        Some(timeout) => Err(format!(
            "{device} resets this host only after {timeout} s; `fence` needs RuntimeWatchdogSec={longest} or less"
        )),
        None => {
            Err(format!("{device} is missing or inactive; load its driver, and run systemctl daemon-reexec"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_device_with_a_short_timeout_fits() {
        let devices = tempfile::tempdir().unwrap();
        for (name, state, timeout) in [("0", "active", 5), ("1", "active", 6), ("2", "inactive", 5)] {
            let device = devices.path().join(format!("watchdog{name}"));
            std::fs::create_dir(&device).unwrap();
            std::fs::write(device.join("state"), format!("{state}\n")).unwrap();
            std::fs::write(device.join("timeout"), format!("{timeout}\n")).unwrap();
        }

        let check = |more: &str| check_device(&format!("{more}\nRuntimeWatchdogUSec=5s\n"), devices.path());
        assert_eq!(check(""), Ok(()));
        assert_eq!(check("WatchdogDevice=/dev/watchdog"), Ok(()));
        for (property, complaint) in [
            ("RuntimeWatchdogUSec=0", "set RuntimeWatchdogSec=5"),
            ("ServiceWatchdogs=no", "service-watchdogs yes"),
            ("WatchdogDevice=/dev/watchdog1", "only after 6 s"),
            ("WatchdogDevice=/dev/watchdog2", "inactive"),
            ("WatchdogDevice=/dev/watchdog3", "missing"),
        ] {
            assert!(check(property).unwrap_err().contains(complaint), "{property}");
        }
    }
}
