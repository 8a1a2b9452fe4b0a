//! A process group: a process with everything that it started.

use rustix::process::{Pid, Signal, kill_process_group};

use crate::process::children::Started;
use crate::process::unkilled;

/// Kills a whole process group if it is dropped before its leader was waited for. The leader must
/// have been started as one (`process_group(0)`).
pub(crate) struct Group {
    leader: Option<Pid>,
    /// The name under which it is [noted](unkilled) when it is killed.
    what: Option<String>,
}

impl Group {
    pub(crate) fn of(leader: &mut Started) -> Self {
        let id = leader.child().and_then(|leader| leader.id());
        let leader = id.and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        Self { leader, what: None }
    }

    #[cfg(test)]
    pub(crate) const fn led_by(leader: Pid) -> Self {
        Self { leader: Some(leader), what: None }
    }

    /// Lets the same program start again only if nothing is left of this group.
    pub(crate) fn known_as(mut self, what: String) -> Self {
        self.what = Some(what);
        self
    }

    /// Notes that the leader was waited for: its number may belong to another process from here on.
    pub(crate) const fn reaped(&mut self) {
        self.leader = None;
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            // The whole group may be gone already. The leader is not reaped yet, so the number is
            // still its own.
            let _ = kill_process_group(leader, Signal::KILL);
            if let Some(what) = self.what.take() {
                unkilled::note(what, leader);
            }
        }
    }
}
