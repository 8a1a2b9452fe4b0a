//! Stops the command of `flip run` in time: before this server's lease on the item ends.
//!
//! Each renewal moves the lease's deadline, and with it these times of `KillSchedule`:
//!
//! | name | time | effect |
//! | --- | --- | --- |
//! | `begin` | half a lease before the deadline | no command starts after this |
//! | `ask` | a third of a lease before the deadline | SIGTERM |
//! | `kill` | shortly before the deadline | SIGKILL |
//! | `burn` | just after `kill` | the kernel's `KillTimer` kills this process and the command |
//!
//! So the command ends in time even if this process hangs. At the deadline, an `EgressFence` also
//! blocks the command's outgoing traffic.

use std::time::Duration;

use anyhow::{Context as _, Result};
use flip_core::Time;
use flip_core::internal::lease::{Deadline, KillSchedule};
use flip_systems::run::supervisor;

use super::CommandSupervisor;
use super::daemon_link::{DAEMON_RESPONSE_TIMEOUT, RECONNECT_INTERVAL};
use super::remote_holder;

/// How long a command without a lease keeps running while a restarted daemon does not hold its item
/// yet.
const DAEMON_RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl CommandSupervisor<'_> {
    /// Handles expired deadlines, and returns the next time to wake up.
    pub(super) fn handle_timeouts(&mut self, now: Time) -> Time {
        let next_poll = now + self.poll_interval();
        let Some(job) = self.job.as_ref().filter(|job| !job.is_killed) else { return next_poll };
        let schedule = job.deadline.until.map(|until| KillSchedule::new(until, job.deadline.lease));

        // Without a lease, only a daemon that keeps reporting the item as away stops the command.
        let terminate_at = match schedule {
            Some(schedule) => Some(schedule.ask),
            None => job.away_since.map(|since| since + DAEMON_RESTART_GRACE_PERIOD),
        };
        if terminate_at.is_some_and(|terminate_at| terminate_at <= now) {
            self.terminate(now, "this server may no longer hold the item");
        }

        // SIGKILL follows when the lease ends, or `--grace` seconds after SIGTERM if that is
        // sooner.
        let Some(job) = &self.job else { return next_poll };
        let lease_ends = schedule.map(|schedule| schedule.kill);
        let grace_ends = job.stopping_since.map(|since| since + self.args.grace);
        let kill_at = earlier(lease_ends, grace_ends);
        if kill_at.is_some_and(|kill_at| kill_at <= now) {
            self.kill(now);
            return next_poll;
        }

        let due = if job.stopping_since.is_some() { kill_at } else { earlier(terminate_at, kill_at) };
        due.map_or(next_poll, |due| due.min(next_poll))
    }

    /// Returns how long to wait for an event if no deadline comes first. Two things need polling:
    /// reconnecting to the daemon, and checking whether another server holds the item
    /// (`--no-wait`).
    fn poll_interval(&self) -> Duration {
        if self.connection.is_none() {
            RECONNECT_INTERVAL
        } else if self.remote_holder.is_some() {
            remote_holder::POLL_INTERVAL
        } else {
            DAEMON_RESPONSE_TIMEOUT
        }
    }

    /// Sends SIGTERM to the command, once.
    pub(super) fn terminate(&mut self, now: Time, why: &str) {
        let Some(job) = self.job.as_mut().filter(|job| job.stopping_since.is_none()) else { return };
        job.stopping_since = Some(now);
        job.processes.signal(supervisor::SIGTERM);
        self.log(&format!("{why}: stopping the command"));
    }

    fn kill(&mut self, now: Time) {
        let Some(job) = &mut self.job else { return };
        job.is_killed = true;
        job.stopping_since.get_or_insert(now);
        job.processes.kill();
        self.log("the command did not exit in time: killing it");
    }

    /// Sets the kill timer and the egress fence to a new lease deadline.
    pub(super) fn arm_kill_timer(&self, deadline: Deadline) -> Result<()> {
        let fires_at = deadline.until.map(|until| KillSchedule::new(until, deadline.lease).burn);
        self.kill_timer.set(fires_at).context("cannot set a timer")?;

        let Some(fence) = &self.egress_fence else { return Ok(()) };
        fence
            .set(deadline.until)
            .context("cannot set the deadline after which the command's network traffic is blocked")
    }
}

/// Returns whether enough of a lease is left to begin.
pub(super) fn may_start(deadline: Deadline, now: Time) -> bool {
    deadline.until.is_none_or(|until| now <= KillSchedule::new(until, deadline.lease).begin)
}

/// Returns the earlier of two deadlines, either of which may be missing.
fn earlier(one: Option<Time>, other: Option<Time>) -> Option<Time> {
    one.into_iter().chain(other).min()
}
