//! A one-shot timer (timerfd) on the node's clock, `CLOCK_BOOTTIME`, precise to microseconds. The
//! runtime's timers count whole milliseconds, on a clock that stops while the machine is suspended.

use std::io;
use std::os::fd::OwnedFd;

use flip_core::Time;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;

pub(crate) struct Alarm {
    fd: AsyncFd<OwnedFd>,
    deadline: Option<Time>,
}

impl Alarm {
    pub fn new() -> io::Result<Self> {
        let fd = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        Ok(Self { fd: crate::net::register_readable(fd)?, deadline: None })
    }

    /// Sets the alarm to `at`; it goes off at once if that has passed, and never for `None`.
    fn set(&mut self, at: Option<Time>) -> io::Result<()> {
        if at == self.deadline {
            return Ok(());
        }

        // A value of zero would disable the timer.
        let nanos = at.map_or(0, |at| at.as_nanos().max(1));
        let spec = Itimerspec { it_interval: timespec(0), it_value: timespec(nanos) };
        timerfd_settime(self.fd.get_ref(), TimerfdTimerFlags::ABSTIME, &spec)?;
        self.deadline = at;
        Ok(())
    }

    /// Waits until `deadline`, or for ever without one. It may return early, if a deadline of an
    /// earlier call has expired unnoticed. Cancel safe.
    pub async fn wait(&mut self, deadline: Option<Time>) -> io::Result<()> {
        self.set(deadline)?;
        // The timer need not be read: each expiry is an edge for epoll, and setting it clears it.
        self.fd.readable().await?.clear_ready();
        self.deadline = None;
        Ok(())
    }
}

const fn timespec(nanos: u64) -> Timespec {
    // Both parts are far below `i64::MAX`.
    Timespec { tv_sec: (nanos / 1_000_000_000) as i64, tv_nsec: (nanos % 1_000_000_000) as i64 }
}
