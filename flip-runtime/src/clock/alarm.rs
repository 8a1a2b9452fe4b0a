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
        let part = |nanos: u64| i64::try_from(nanos).unwrap_or(i64::MAX);
        let value = Timespec { tv_sec: part(nanos / 1_000_000_000), tv_nsec: part(nanos % 1_000_000_000) };
        let spec = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
        timerfd_settime(self.fd.get_ref(), TimerfdTimerFlags::ABSTIME, &spec)?;
        self.deadline = at;
        Ok(())
    }

    /// Waits until `deadline`. It may also return for an earlier one. Cancel safe.
    pub async fn wait(&mut self, deadline: Option<Time>) -> io::Result<()> {
        self.set(deadline)?;
        // The timer need not be read: each expiry is an edge for epoll, and setting it clears it.
        self.fd.readable().await?.clear_ready();
        self.deadline = None;
        Ok(())
    }
}
