//! The processes that this one has started, and those that it inherited.
//!
//! PID 1 of a container inherits the orphans that checks and hooks leave behind, and a process that
//! replaced a shell inherits its children. They stay as zombies until their parent waits for them.
//! [`reap`] does so for the inherited ones only: the exit status of a process that flip started
//! belongs to the code that started it.
//!
//! ```text
//!  spawn: read lock on SPAWN_LOCK ─► fork ─► add the PID to SPAWNED_PIDS
//!  wait:  exited ─► remove the PID from SPAWNED_PIDS ─► SPAWNED_PIDS_CHANGED
//!  reap:  write lock on SPAWN_LOCK ─► peek at a zombie ─► in SPAWNED_PIDS? leave it, retry later
//! ```

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::{Mutex, PoisonError, RwLock};

use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use crate::linux::sys;
use crate::process::trust;
use flip_runtime::os::lock;

/// Held for reading while a process is started, so that [`reap`] does not look at it before its PID
/// is registered.
static SPAWN_LOCK: RwLock<()> = RwLock::new(());
/// The PIDs for which code in this program waits. A PID may be registered twice for a
/// moment, because the kernel reuses it as soon as it is free.
static SPAWNED_PIDS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
/// Notified after each start, and after each wait for such a process.
static SPAWNED_PIDS_CHANGED: Notify = Notify::const_new();

/// A process that was started here. Dropping it kills and reaps the process.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    child: Option<Child>,
    pid: Option<RegisteredPid>,
}

/// An entry in [`SPAWNED_PIDS`], from the start of a process until it is reaped.
#[derive(Debug)]
struct RegisteredPid(u32);

impl RegisteredPid {
    fn new(pid: u32) -> Self {
        lock(&SPAWNED_PIDS).push(pid);
        Self(pid)
    }
}

impl Drop for RegisteredPid {
    fn drop(&mut self) {
        let mut pids = lock(&SPAWNED_PIDS);
        if let Some(at) = pids.iter().position(|pid| *pid == self.0) {
            pids.swap_remove(at);
        }
        drop(pids);
        SPAWNED_PIDS_CHANGED.notify_one();
    }
}

/// Variables through which a service manager talks to this process alone. A program that has them
/// could send messages in the daemon's name.
const SERVICE_MANAGER_VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC"];

/// Starts a process. Needs a runtime.
///
/// # Errors
/// Those of [`Command::spawn`], and `PermissionDenied` if other users may change the program.
pub(crate) fn spawn(command: &mut Command) -> io::Result<ChildProcess> {
    // Only a program with a path is checked. A bare name is looked up in `PATH`, whose directories
    // belong to the operating system.
    let program = Path::new(command.as_std().get_program());
    if program.components().count() > 1
        && let Some(why) = trust::refusal(program)
    {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }

    for name in SERVICE_MANAGER_VARIABLES {
        let is_set_by_caller = command.as_std().get_envs().any(|(given, _)| given == name);
        if !is_set_by_caller {
            command.env_remove(name);
        }
    }

    let starting = SPAWN_LOCK.read().unwrap_or_else(PoisonError::into_inner);
    let child = command.spawn()?;
    let pid = child.id().map(RegisteredPid::new);
    drop(starting);

    SPAWNED_PIDS_CHANGED.notify_one();
    Ok(ChildProcess { child: Some(child), pid })
}

impl ChildProcess {
    /// Returns the process, for its PID and its pipes.
    pub(crate) const fn child(&mut self) -> Option<&mut Child> {
        self.child.as_mut()
    }

    /// Waits until the process exits. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let Some(child) = &mut self.child else { return Err(io::ErrorKind::NotFound.into()) };
        let status = child.wait().await;
        self.pid = None;
        status
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let (Some(mut child), Some(pid)) = (self.child.take(), self.pid.take()) else { return };

        // The process may have ended by itself.
        let _ = child.start_kill();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                // Its exit status does not matter.
                let _ = child.wait().await;
                drop(pid);
            });
        }
    }
}

/// Reaps inherited processes for as long as the future is polled. Run it in parallel with
/// everything else in a program that may be PID 1 of a container.
///
/// # Errors
/// When no handler for SIGCHLD can be installed.
pub async fn reap() -> io::Result<Infallible> {
    let mut sigchld = signal(SignalKind::child())?;
    loop {
        reap_zombies();
        tokio::select! {
            _ = sigchld.recv() => {}
            () = SPAWNED_PIDS_CHANGED.notified() => {}
        }
    }
}

/// Reaps inherited processes that have exited.
///
/// The kernel shows only one zombie at a time. If that zombie is a process that flip started, it
/// must be left to its starter, and it hides the other zombies until the starter has waited for it.
/// `SPAWNED_PIDS_CHANGED` then causes another call.
fn reap_zombies() {
    // A start in progress notifies `SPAWNED_PIDS_CHANGED` when it is done.
    let Ok(_no_spawns) = SPAWN_LOCK.try_write() else { return };

    while let Ok(Some(raw_pid)) = sys::peek_exited_child() {
        if lock(&SPAWNED_PIDS).contains(&raw_pid) {
            return;
        }
        let Some(pid) = i32::try_from(raw_pid).ok().and_then(Pid::from_raw) else { return };
        if let Err(error) = waitpid(Some(pid), WaitOptions::NOHANG) {
            tracing::debug!(%error, number = raw_pid, "cannot reap an orphaned process");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;
    use std::time::Duration;

    use super::*;

    /// Returns whether a child has ended and nobody has waited for it, according to `/proc`.
    fn is_defunct(number: u32) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{number}/status")).unwrap_or_default();
        status.lines().any(|line| line.starts_with("State:\tZ"))
    }

    #[tokio::test]
    #[ignore = "system"]
    async fn the_reaper_leaves_exit_codes_to_their_owners() {
        let reaper = tokio::spawn(reap());
        // This one is not registered, as if it were inherited.
        let foreign = std::process::Command::new("true").spawn().unwrap().id();
        for code in 0..50 {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("exit {code}")]).stdin(Stdio::null());
            let mut started = spawn(&mut command).unwrap();
            tokio::task::yield_now().await;
            assert_eq!(started.wait().await.unwrap().code(), Some(code));
        }
        let dropped = spawn(Command::new("sleep").arg("60")).unwrap();
        let number = dropped.pid.as_ref().unwrap().0;
        drop(dropped);
        let gone = async {
            while is_defunct(foreign) || std::fs::exists(format!("/proc/{number}")).unwrap() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), gone).await.expect("both were waited for");
        reaper.abort();
    }
}
