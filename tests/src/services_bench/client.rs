//! Watches the database from outside: as a client, and by the mounts of the hosts.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::TIMEOUT;
use crate::lab::{Lab, Who, vip};
use crate::machine::Machine;
use crate::postgres;

const LOGIN_INTERVAL: Duration = Duration::from_millis(30);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
const LOGIN_TIMEOUT: Duration = Duration::from_millis(500);
/// A situation is over when the client has had answers for this long.
const SERVED_AFTER: Duration = Duration::from_secs(3);

/// PostgreSQL's startup message: its length, version 3.0, and the user.
const STARTUP: &[u8] = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0";
/// The first byte of the answer if the database takes clients. During a start it sends an error.
const AUTHENTICATION: u8 = b'R';

#[derive(Default)]
pub(super) struct Seen {
    /// The sum of the times in which the client could not log in.
    pub(super) outage: Duration,
    /// The time for which two hosts had the disk mounted.
    pub(super) overlap: Duration,
}

/// Watches during `situation`, and until the database answers again.
pub(super) fn watch(lab: &Lab, machines: &[Machine], situation: impl FnOnce() -> Result<()>) -> Result<Seen> {
    let caused_at = OnceLock::new();
    thread::scope(|scope| {
        let client = scope.spawn(|| lab.enter(Who::Client, || poll(machines, &caused_at))?);
        let result = situation();
        caused_at.get_or_init(Instant::now);

        let seen = client.join().map_err(|_| anyhow!("the client has panicked"))?;
        result.and(seen)
    })
}

fn poll(machines: &[Machine], caused_at: &OnceLock<Instant>) -> Result<Seen> {
    let began = Instant::now();
    let (mut seen, mut last_try, mut last_failure) = (Seen::default(), began, began);

    while caused_at.get().is_none_or(|caused_at| last_failure.max(*caused_at).elapsed() < SERVED_AFTER) {
        ensure!(began.elapsed() < TIMEOUT, "the database does not come back");
        thread::sleep(LOGIN_INTERVAL);

        let is_served = log_in().is_ok();
        let now = Instant::now();
        if !is_served {
            seen.outage += now - last_try;
            last_failure = now;
        }
        if machines.iter().filter(|machine| has_disk(machine)).count() > 1 {
            seen.overlap += now - last_try;
        }
        last_try = now;
    }
    Ok(seen)
}

/// psql would take much more processor time, and cannot wait for less than two seconds.
fn log_in() -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(vip(0), postgres::PORT), CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(LOGIN_TIMEOUT))?;
    stream.write_all(STARTUP)?;

    let mut answer = [0];
    stream.read_exact(&mut answer)?;
    if answer == [AUTHENTICATION] { Ok(()) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
}

/// The disk is the first resource to start, and the last to stop.
pub(super) fn has_disk(machine: &Machine) -> bool {
    fs::read_to_string(format!("/proc/{}/mounts", machine.init()))
        .is_ok_and(|mounts| mounts.contains(" /srv/db "))
}
