//! Kills a program together with everything that it started, when its run is cancelled or times
//! out. `runner` holds a `ProcessGroup` guard for as long as the program runs.

use rustix::process::{Pid, Signal, kill_process_group};

use crate::process::children::ChildProcess;
use crate::process::stuck_processes;

/// Kills a whole process group if it is dropped before its leader was waited for. The leader must
/// have been started as one (`process_group(0)`).
pub(crate) struct ProcessGroup {
    leader: Option<Pid>,
    /// If the group is killed, it is recorded under this key in [`stuck_processes`], so that the
    /// same program is not started again before the group has exited.
    key: Option<String>,
}

impl ProcessGroup {
    pub(crate) fn of(leader: &mut ChildProcess, key: Option<String>) -> Self {
        let id = leader.child().and_then(|leader| leader.id());
        let leader = id.and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        Self { leader, key }
    }

    /// Notes that the leader was waited for: its PID may belong to another process from here on.
    pub(crate) const fn mark_reaped(&mut self) {
        self.leader = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            // The whole group may be gone already. The leader is not reaped yet, so the PID is
            // still its own.
            let _ = kill_process_group(leader, Signal::KILL);
            if let Some(key) = self.key.take() {
                stuck_processes::record(key, leader);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ProcessGroup {
        pub(crate) fn led_by(leader: Pid, key: &str) -> Self {
            Self { leader: Some(leader), key: Some(key.to_owned()) }
        }
    }
}
