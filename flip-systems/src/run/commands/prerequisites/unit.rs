//! Starts and stops the unit of an item's runner, if its system runs outside the sandbox. So root gives
//! one permission for a system, which covers its scripts and the `first` of all its items.
//!
//! The runner needs a unit of its own, because it outlives the daemon, and because the end of the
//! lease blocks the traffic of its whole cgroup.

use flip_core::Time;

use super::RUNNER_RESTART_TIMEOUT;
use crate::process::external;
use crate::process::launcher::{Launcher, escape_unit_instance};

#[derive(Debug, Default)]
pub(super) struct RunnerUnit {
    pub(super) launcher: Launcher,
    next_start: Time,
}

impl RunnerUnit {
    pub(super) fn start_if_due(&mut self, item: &str, now: Time) {
        if now >= self.next_start {
            self.next_start = now + RUNNER_RESTART_TIMEOUT / 2;
            self.systemctl("start", item);
        }
    }

    pub(super) fn stop(&self, item: &str) {
        self.systemctl("stop", item);
    }

    fn systemctl(&self, verb: &str, item: &str) {
        if !matches!(self.launcher, Launcher::Host(_)) {
            return;
        }

        let args = [verb.to_owned(), "--no-block".to_owned(), format!("{}.service", unit_name(item))];
        tokio::spawn(self.launcher.clone().scope(async move {
            // The status reports a runner that stays away.
            if let Err(fault) = external::run("systemctl", &args, &[], "").await {
                tracing::debug!(error = fault.text(), "cannot control the unit that runs `first`");
            }
        }));
    }
}

pub(super) fn unit_name(item: &str) -> String {
    format!("flip-run@{}", escape_unit_instance(item))
}
