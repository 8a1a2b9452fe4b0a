//! The hook guard: a process that runs `down` for the `drop` items of scripts and programs when the
//! daemon cannot (rule R10).
//!
//! | the daemon | the guard |
//! | --- | --- |
//! | begins the first hook of such an item | is started |
//! | renews its leases, or at least runs | gets a later deadline with each heartbeat |
//! | hangs until that deadline | kills it, and goes on as below |
//! | has ended | kills its running hooks, takes down the items that have a record, and exits |
//!
//! systemd kills the guard together with the daemon. `flip release` then starts another one, which
//! is why the records are files. The daemon's side is `daemon::guard`.

pub mod files;
mod release;

use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum as _;
use flip_core::Time;
use flip_core::config::privileges::PrivilegePlan;
use flip_core::config::{Capability, LogLevel};
use flip_systems::internal::{clock, privileges};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use self::files::{GuardFiles, LeaseFile};
use crate::cli::{GuardArgs, LogFormat};
use crate::log;
use crate::shared::outcome::Outcome;

const PROCESS_NAME: &std::ffi::CStr = c"flip-hook-guard";

/// A guard that wakes this late was paused with the whole machine, so the daemon gets as long again.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(250);

/// A heartbeat: the nanoseconds of the time at which the daemon counts as hung, or zero for never.
pub type Heartbeat = [u8; 8];

pub fn encode_heartbeat(deadline: Option<Time>) -> Heartbeat {
    deadline.map_or(0, Time::as_nanos).to_le_bytes()
}

/// Starts a guard for this process. Returns the socket for its heartbeats.
pub fn spawn_for_daemon(files: &GuardFiles, lease: &LeaseFile, log: LogFormat) -> io::Result<UnixStream> {
    if rustix::process::getpid().is_init() {
        // The kernel kills all other processes with it, and ignores their SIGKILL.
        tracing::warn!(
            "flip is PID 1, so nothing runs `down` if it dies or hangs: a `drop` service outside of this container \
             may then run twice; for such a service, run flip on the host"
        );
    }

    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;

    let mut command = command(files, lease)?;
    command.arg(format!("--daemon={}", std::process::id()));
    command.args(log.to_possible_value().map(|format| format!("--log={}", format.get_name())));
    // In a group of its own, it gets no signal from the daemon's terminal. The daemon reaps it like
    // any orphan.
    command.stdin(OwnedFd::from(theirs)).process_group(0).spawn()?;
    Ok(ours)
}

/// Starts a guard for a daemon that has ended. It exits with 0 if all items are down.
pub fn spawn_for_release(files: &GuardFiles, lease: &LeaseFile, restart_follows: bool) -> io::Result<Child> {
    command(files, lease)?.args(restart_follows.then_some("--restart-follows")).stdin(Stdio::null()).spawn()
}

fn command(files: &GuardFiles, lease: &LeaseFile) -> io::Result<Command> {
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(&*PROCESS_NAME.to_string_lossy()).arg("guard").arg(files.dir());
    // The guard prints nothing. It inherits the lock in this way, and does not pass it on to hooks.
    command.stdout(lease.share_lock()?);
    Ok(command)
}

/// Runs `flip guard`.
pub fn run(args: &GuardArgs) -> Outcome {
    rustix::thread::set_name(PROCESS_NAME)?;
    let files = GuardFiles::new(&args.dir);
    if args.daemon.is_none() {
        become_writer_of(&files)?;
    }
    let _log = log::start(args.log, LogLevel::Info);

    if let Some(daemon) = args.daemon.and_then(Pid::from_raw) {
        let mut heartbeats = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        if watch(&mut heartbeats)? == DaemonEnd::Hangs {
            tracing::error!("the daemon hangs, and a lease is about to end: killing it");
            kill_process(daemon, Signal::KILL)?;
        }
    }

    let are_all_down =
        crate::shared::runtime()?.block_on(release::release_all(files, args.restart_follows))?;
    Ok(if are_all_down { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The records name programs, so they must not run with more rights than their writer has.
fn become_writer_of(files: &GuardFiles) -> anyhow::Result<()> {
    let owner = files.writer().context("cannot read the saved scripts of the daemon")?;
    if owner == 0 || !geteuid().is_root() {
        return Ok(());
    }

    let identity = privileges::find_user(&owner.to_string())?;
    let of_scripts = vec![Capability::NetAdmin, Capability::NetRaw];
    let plan = PrivilegePlan {
        user: Some(identity.name.clone()),
        keep: Some(of_scripts.clone()),
        vital: Vec::new(),
        pass_on: of_scripts,
        no_new_privileges: false,
        programs: None,
    };
    Ok(privileges::drop_privileges(&plan, Some(&identity))?)
}

#[derive(Debug, PartialEq, Eq)]
enum DaemonEnd {
    Exited,
    Hangs,
}

/// Reads heartbeats until the daemon has exited, or has missed its deadline.
fn watch(heartbeats: &mut UnixStream) -> io::Result<DaemonEnd> {
    let mut deadline: Option<Time> = None;
    loop {
        // The kernel rounds a long timeout of a socket up, so the deadline is approached in halves.
        let left = deadline.map(|deadline| deadline.since(clock::now()));
        heartbeats.set_read_timeout(left.map(|left| (left / 2).max(Duration::from_millis(1))))?;

        let mut heartbeat = Heartbeat::default();
        match heartbeats.read_exact(&mut heartbeat) {
            Ok(()) => {
                deadline = Some(Time::from_nanos(u64::from_le_bytes(heartbeat))).filter(|at| *at > Time::ZERO)
            }
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(DaemonEnd::Exited),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                let now = clock::now();
                match deadline {
                    Some(due) if now.since(due) > PAUSE_THRESHOLD => deadline = Some(now + PAUSE_THRESHOLD),
                    Some(due) if now >= due => return Ok(DaemonEnd::Hangs),
                    _ => {}
                }
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn only_the_last_deadline_counts() {
        let (mut daemon, mut guard) = UnixStream::pair().unwrap();
        let last = clock::now() + Duration::from_millis(100);
        for deadline in [Some(clock::now()), None, Some(last)] {
            daemon.write_all(&encode_heartbeat(deadline)).unwrap();
        }
        assert_eq!(watch(&mut guard).unwrap(), DaemonEnd::Hangs);
        assert!(clock::now() >= last);

        drop(daemon);
        assert_eq!(watch(&mut guard).unwrap(), DaemonEnd::Exited);
    }
}
