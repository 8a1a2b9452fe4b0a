//! `flip watchdog`: the program of the unit `flip-watchdog`, whose failure makes systemd reset the
//! host (rule R17). It runs while an item with `"fence": "watchdog"` may be up.
//!
//! | at an item's deadline | the host is reset by |
//! | --- | --- |
//! | this process runs | its exit with an error |
//! | it hangs | systemd, which knows the deadline as the unit's `WatchdogSec=` |
//! | systemd or the kernel hangs | the device that systemd no longer feeds |
//!
//! It is a process of its own, so that the daemon and its guard may die, and come back in time.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use flip_core::Time;
use flip_systems::internal::clock;
use flip_systems::internal::watchdog::WatchdogOrder;
use tokio::signal::unix::{SignalKind, signal};

use crate::shared::outcome::Outcome;
use crate::shared::service::ServiceNotifier;

const MAX_ORDER_BYTES: usize = 16 << 10;
/// Timers stand still while the machine is suspended, but the deadlines do not.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ArmedItem {
    server: PathBuf,
    system: String,
    name: String,
}

/// Runs until no item is armed, or one is overdue. systemd passes the socket as standard input.
pub fn run() -> Outcome {
    let usage = "this command is for systemd; run `systemctl enable --now flip-watchdog.socket`";
    let mut service = ServiceNotifier::from_environment()?.context(usage)?;
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    // `killall flip` is a clean stop of the daemon, and must not end this process.
    rustix::thread::set_name(c"flip-watchdog")?;
    let runtime = crate::shared::runtime()?;
    let _ignored = runtime.block_on(async { signal(SignalKind::terminate()) })?;

    let mut deadlines = BTreeMap::new();
    let mut wait = None;
    loop {
        let senders = read_orders(&socket, wait, &mut deadlines)?;
        let Some((item, deadline)) = deadlines.iter().min_by_key(|(_, deadline)| **deadline) else {
            service.notify_waiting("no item needs the watchdog", true);
            return Ok(ExitCode::SUCCESS);
        };

        let left = deadline.since(clock::now());
        if left.is_zero() {
            return Err(anyhow!(
                "{}/{} has not stopped in time: resetting this host",
                item.system,
                item.name
            )
            .into());
        }
        if service.set_watchdog(left.max(Duration::from_millis(1))) {
            // A sender that has given up needs no answer.
            senders.iter().for_each(|sender| drop(socket.send_to_addr(&[], sender)));
        }
        wait = Some(left.min(MAX_WAIT));
    }
}

/// Waits for an order, and applies all that are queued. Returns the senders that expect an answer.
fn read_orders(
    socket: &UnixDatagram,
    wait: Option<Duration>,
    deadlines: &mut BTreeMap<ArmedItem, Time>,
) -> io::Result<Vec<SocketAddr>> {
    socket.set_nonblocking(wait.is_none())?;
    socket.set_read_timeout(wait)?;

    let mut senders = Vec::new();
    let mut buffer = vec![0; MAX_ORDER_BYTES];
    loop {
        let (length, sender) = match socket.recv_from(&mut buffer) {
            Ok(received) => received,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(senders),
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                socket.set_nonblocking(true)?;
                continue;
            }
            Err(error) => return Err(error),
        };
        socket.set_nonblocking(true)?;

        // An error would reset the host.
        let Ok(order) = serde_json::from_slice::<WatchdogOrder>(&buffer[..length]) else { continue };
        let item = ArmedItem { server: order.server, system: order.system, name: order.item };
        match order.deadline {
            Some(nanos) => deadlines.insert(item, Time::from_nanos(nanos)),
            None => deadlines.remove(&item),
        };
        senders.extend((!sender.is_unnamed()).then_some(sender));
    }
}
