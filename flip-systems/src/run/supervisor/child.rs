//! Thin wrappers of fork(2), waitpid(2) and kill(2), shared by all kinds of containment.
//!
//! The calling process must have a single thread, as `flip run` does. Only then may a forked child
//! run arbitrary code, and the parent-death signal is tied to the thread that forked.

use std::io;

use crate::linux::sys::set_round_robin;

/// The PID that stands for any child in waitpid(2).
pub(super) const ANY_CHILD: libc::pid_t = -1;
/// One above the real-time priority of the daemon, which may be the process that hangs.
const REALTIME_PRIORITY: i32 = 2;

/// The code that a new child runs. The result is the child's exit code.
pub(super) type ChildMain<'a> = &'a dyn Fn() -> i32;

/// A child that has exited and was waited for.
pub(super) struct ReapedChild {
    pub(super) pid: libc::pid_t,
    /// How the child ended, encoded as in wait(2).
    pub(super) wait_status: i32,
}

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandExit {
    /// With this exit code.
    Code(i32),
    /// By this signal.
    Signal(i32),
}

impl CommandExit {
    pub(super) fn from_wait_status(status: i32) -> Self {
        if libc::WIFEXITED(status) {
            Self::Code(libc::WEXITSTATUS(status))
        } else {
            Self::Signal(libc::WTERMSIG(status))
        }
    }
}

impl std::fmt::Display for CommandExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was killed by signal {signal}"),
        }
    }
}

/// Starts a child that calls `main`, and exits with the result.
pub(super) fn fork_and_run(main: impl FnOnce() -> i32) -> io::Result<libc::pid_t> {
    let child = fork()?;
    if child == 0 { exit(main()) } else { Ok(child) }
}

/// Returns 0 in the child, and the PID of the child in the parent.
pub(super) fn fork() -> io::Result<libc::pid_t> {
    // SAFETY: this process has one thread, so the child may do what the parent may.
    let child = unsafe { libc::fork() };
    if child < 0 { Err(io::Error::last_os_error()) } else { Ok(child) }
}

/// Exits without running exit handlers or flushing buffers, which belong to the parent.
pub(super) fn exit(code: i32) -> ! {
    // SAFETY: does not return.
    unsafe { libc::_exit(code) }
}

/// Waits for a child. Returns `None` if `options` has `WNOHANG` and the child is still running.
pub(super) fn wait_for_child(child: libc::pid_t, options: i32) -> io::Result<Option<ReapedChild>> {
    loop {
        let mut wait_status = 0;
        // SAFETY: the pointer is to a live local.
        match unsafe { libc::waitpid(child, &raw mut wait_status, options) } {
            0 => return Ok(None),
            pid @ 1.. => return Ok(Some(ReapedChild { pid, wait_status })),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => {}
                error => return Err(error),
            },
        }
    }
}

/// Returns how a child ended; `None` if it is still running.
pub(super) fn try_wait(child: libc::pid_t) -> io::Result<Option<CommandExit>> {
    let reaped = wait_for_child(child, libc::WNOHANG)?;
    Ok(reaped.map(|reaped| CommandExit::from_wait_status(reaped.wait_status)))
}

/// Calls kill(2), and ignores its errors. A child must not have been reaped yet, or its PID may
/// belong to another process.
pub(super) fn send_signal(target: libc::pid_t, signal: i32) {
    // SAFETY: takes no pointer.
    unsafe { libc::kill(target, signal) };
}

/// Sends a signal, and SIGCONT after a SIGTERM, which a stopped process could not handle.
pub(super) fn forward_signal(target: libc::pid_t, signal: i32) {
    send_signal(target, signal);
    if signal == libc::SIGTERM {
        send_signal(target, libc::SIGCONT);
    }
}

/// Gives this process real-time priority, if it has the right to. Without that priority, a busy
/// machine may kill the command some milliseconds later.
pub(super) fn raise_priority() {
    let _ = set_round_robin(REALTIME_PRIORITY);
}

/// Lets the kernel kill this process when its parent ends. Returns false if it refuses.
pub(super) fn set_parent_death_signal() -> bool {
    // SAFETY: takes no pointer but numbers.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong, 0, 0, 0) == 0 }
}

/// Turns the result of a system call that sets `errno` into a `Result`.
pub(super) fn check_syscall(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
