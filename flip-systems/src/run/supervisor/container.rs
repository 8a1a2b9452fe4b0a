//! Runs a command when `flip run` is itself PID 1 of a container.
//!
//! Every other process of the container then belongs to the command, and the kernel kills them all
//! when `flip run` exits. As PID 1, `flip run` also inherits the command's orphans and reaps them.
//!
//! This containment has a gap: the kernel ignores the SIGKILL that the kill timer of a PID 1 sends
//! to that process. So nothing kills the command while the container is frozen.

use std::io;

use super::child::{
    ANY_CHILD, ChildMain, CommandExit, fork_and_run, forward_signal, send_signal, wait_for_child,
};

/// The target of kill(2) that means every process but the caller and PID 1.
const ALL_OTHER_PROCESSES: libc::pid_t = -1;

/// The processes of the container, other than `flip run`.
#[derive(Debug)]
pub(super) struct Container {
    command: libc::pid_t,
    /// How the command ended, once it was reaped. Other processes may still be left.
    exit: Option<CommandExit>,
}

impl Container {
    pub(super) fn start(main: ChildMain<'_>) -> io::Result<Self> {
        Ok(Self { command: fork_and_run(main)?, exit: None })
    }

    pub(super) fn signal(&self, signal: i32) {
        forward_signal(self.command, signal);
    }

    pub(super) fn kill(&self) {
        send_signal(ALL_OTHER_PROCESSES, libc::SIGKILL);
    }

    /// Reaps the processes that have exited. Returns how the command ended; `None` while any child
    /// is left.
    pub(super) fn try_wait(&mut self) -> io::Result<Option<CommandExit>> {
        loop {
            match wait_for_child(ANY_CHILD, libc::WNOHANG) {
                Ok(None) => return Ok(None),
                Ok(Some(reaped)) if reaped.pid == self.command => {
                    self.exit = Some(CommandExit::from_wait_status(reaped.wait_status));
                    // Processes that the command left in the background are killed too.
                    self.kill();
                }
                Ok(Some(_orphan)) => {}
                Err(error) if error.raw_os_error() == Some(libc::ECHILD) => {
                    return Ok(Some(self.exit.unwrap_or(CommandExit::Signal(libc::SIGKILL))));
                }
                Err(error) => return Err(error),
            }
        }
    }
}
