//! The processes that this one has started, and those that it inherited.
//!
//! The first process of a container inherits the processes that checks and hooks leave behind, and
//! so does one that replaced a shell. A process that has ended stays in the process table until its
//! parent waits for it. [`reap`] does so for the inherited ones. The exit codes of the others
//! belong to the code that started them.
//!
//! ```text
//!  start: read lock on STARTING ─► fork ─► number into OWN
//!  wait:  ended ─► number out of OWN ─► CHANGED
//!  reap:  write lock on STARTING ─► look, do not take ─► in OWN? stop, look again after CHANGED
//! ```

use std::collections::BTreeMap;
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

/// Held for reading while a process is started, so that [`reap`] does not look at it before its
/// number is known.
static SPAWN_LOCK: RwLock<()> = RwLock::new(());
/// The numbers of processes for which code in this program waits. A number may be there twice for a
/// moment: the kernel reuses it as soon as it is free.
static OWN_PIDS: Mutex<BTreeMap<u32, usize>> = Mutex::new(BTreeMap::new());
/// Notified after each start, and after each wait for such a process.
static OWN_PIDS_CHANGED: Notify = Notify::const_new();

/// A process that was started here. Dropping it ends the process, and waits for it.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    child: Option<Child>,
    pid: Option<RegisteredPid>,
}

/// The number of a process, registered from its start until it was waited for.
#[derive(Debug)]
struct RegisteredPid(u32);

impl RegisteredPid {
    fn new(number: u32) -> Self {
        *OWN_PIDS.lock().unwrap_or_else(PoisonError::into_inner).entry(number).or_default() += 1;
        Self(number)
    }
}

impl Drop for RegisteredPid {
    fn drop(&mut self) {
        let mut own = OWN_PIDS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = own.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                own.remove(&self.0);
            }
        }
        drop(own);
        OWN_PIDS_CHANGED.notify_one();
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
    // A name without a path is looked up in directories of the operating system.
    let program = Path::new(command.as_std().get_program());
    if program.components().count() > 1
        && let Some(why) = trust::refusal(program)
    {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    for name in SERVICE_MANAGER_VARIABLES {
        let given = command.as_std().get_envs().any(|(given, _)| given == name);
        if !given {
            command.env_remove(name);
        }
    }
    let starting = SPAWN_LOCK.read().unwrap_or_else(PoisonError::into_inner);
    let child = command.spawn()?;
    let number = child.id().map(RegisteredPid::new);
    drop(starting);
    OWN_PIDS_CHANGED.notify_one();
    Ok(ChildProcess { child: Some(child), pid: number })
}

impl ChildProcess {
    /// Returns the process, for its number and its pipes.
    pub(crate) const fn child(&mut self) -> Option<&mut Child> {
        self.child.as_mut()
    }

    /// Waits until the process ends. The future may be dropped, and this called again.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let Some(child) = &mut self.child else { return Err(io::ErrorKind::NotFound.into()) };
        let status = child.wait().await;
        self.pid = None;
        status
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let (Some(mut child), Some(number)) = (self.child.take(), self.pid.take()) else { return };
        // The process may have ended by itself.
        let _ = child.start_kill();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                // Its exit status does not matter.
                let _ = child.wait().await;
                drop(number);
            });
        }
    }
}

/// Waits for inherited processes for as long as the future is polled. Run it in parallel with
/// everything else in a program that may be the first process of a container.
///
/// # Errors
/// When the kernel does not report processes that end.
pub async fn reap() -> io::Result<Infallible> {
    let mut ended = signal(SignalKind::child())?;
    loop {
        reap_zombies();
        tokio::select! {
            _ = ended.recv() => {}
            () = OWN_PIDS_CHANGED.notified() => {}
        }
    }
}

/// Waits for inherited processes that have ended. If one of our own is first in the queue and its
/// starter has not waited for it yet, those behind it stay until then.
fn reap_zombies() {
    // A start in progress notifies `OWN_PIDS_CHANGED` when it is done.
    let Ok(_nobody_starts) = SPAWN_LOCK.try_write() else { return };
    while let Ok(Some(number)) = sys::peek_exited_child() {
        let own = OWN_PIDS.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&number);
        let pid = i32::try_from(number).ok().and_then(Pid::from_raw);
        let Some(pid) = pid.filter(|_| !own) else { return };
        if let Err(error) = waitpid(Some(pid), WaitOptions::NOHANG) {
            tracing::debug!(%error, number, "cannot wait for a process that was handed to this one");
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
    async fn exit_codes_are_those_who_started_the_process() {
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
