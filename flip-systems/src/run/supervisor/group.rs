//! Runs a command as the leader of a new process group, so that one signal reaches the command and
//! the processes that it starts.
//!
//! This is the weakest containment: a process may leave the group, and only the leader dies with
//! its parent. In return it needs no privileges, and the command sees the processes of the host.

use std::io;

use super::child::{ChildMain, CommandExit, fork_and_run, send_signal, set_parent_death_signal, try_wait};

#[derive(Debug)]
pub(super) struct ProcessGroup {
    leader: libc::pid_t,
}

impl ProcessGroup {
    pub(super) fn start(main: ChildMain<'_>) -> io::Result<Self> {
        let leader = fork_and_run(|| {
            set_parent_death_signal();
            // SAFETY: takes no pointer.
            unsafe { libc::setpgid(0, 0) };
            main()
        })?;
        Ok(Self { leader })
    }

    /// Sends a signal to the whole group, which kill(2) addresses by a negative PID.
    pub(super) fn signal(&self, signal: i32) {
        send_signal(-self.leader, signal);
    }

    /// Returns how the leader ended; `None` if it is still running.
    pub(super) fn try_wait(&self) -> io::Result<Option<CommandExit>> {
        try_wait(self.leader)
    }
}
