//! Finds out whether the program's runtime still runs tasks, for `Builder::deadlock_timeout`.
//!
//! flip renews leases on a thread of its own, so a deadlocked program would keep its items. To
//! notice that, the agent spawns an empty task, the *probe*, on the program's runtime from time to
//! time. The runtime counts as blocked while a probe has been waiting for `limit` or longer.

use std::time::Duration;

use flip_core::Time;
use tokio::task::JoinHandle;

/// How many probes start within the limit, if each runs at once.
const PROBES_PER_LIMIT: u32 = 4;

pub(super) struct Watchdog {
    limit: Duration,
    /// The last probe, and when it was spawned. A heartbeat from the runtime would look late after
    /// the whole process was paused, whereas a probe that has run stays finished.
    probe: Option<(JoinHandle<()>, Time)>,
    is_blocked: bool,
}

impl Watchdog {
    pub(super) const fn new(limit: Duration) -> Self {
        Self { limit, probe: None, is_blocked: false }
    }

    pub(super) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Looks at the last probe, and starts the next if that is due. Returns when to call it again.
    pub(super) fn poll(&mut self, runtime: &tokio::runtime::Handle, now: Time) -> Time {
        let interval = self.limit / PROBES_PER_LIMIT;
        if let Some((task, since)) = &self.probe {
            let has_run = task.is_finished();
            let is_due = has_run && now >= *since + interval;
            self.set_blocked(!has_run && now.since(*since) >= self.limit);

            if !is_due {
                return now + interval;
            }
        }

        self.probe = Some((runtime.spawn(async {}), now));
        now + interval
    }

    fn set_blocked(&mut self, is_blocked: bool) {
        if is_blocked == self.is_blocked {
            return;
        }
        self.is_blocked = is_blocked;

        if is_blocked {
            let limit = self.limit;
            tracing::error!(
                "the runtime has run no new task for {limit:?}, so other members get this one's items; look \
                 for a deadlock or a blocking call, or set a longer `deadlock_timeout`"
            );
        } else {
            tracing::info!("the runtime runs tasks again");
        }
    }
}
