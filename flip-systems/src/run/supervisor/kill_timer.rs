//! The timer that enforces the end of a command's lease.
//!
//! `flip run` moves the timer forward at each renewal of the lease. If the timer fires, the kernel
//! sends SIGKILL to `flip run`, whose command dies with it. So the deadline holds even if no
//! program of flip gets CPU time. The clock is `CLOCK_BOOTTIME`, which counts during a suspend.

use std::io;
use std::mem::zeroed;
use std::ptr::null_mut;

use flip_core::Time;

use super::child::check_syscall;

/// A timer of the kernel that kills this process.
#[derive(Debug)]
pub struct KillTimer(libc::timer_t);

impl KillTimer {
    /// Creates a timer that is disarmed until [`KillTimer::set`].
    ///
    /// # Errors
    /// Those of timer_create(2).
    pub fn new() -> io::Result<Self> {
        // SAFETY: all-zero bytes are a valid `sigevent`.
        let mut event: libc::sigevent = unsafe { zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;

        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are to live locals.
        check_syscall(unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer) })?;
        Ok(Self(timer))
    }

    /// Sets when it fires; `None` disarms it. It fires at once for a time in the past.
    ///
    /// # Errors
    /// Those of timer_settime(2).
    pub fn set(&self, at: Option<Time>) -> io::Result<()> {
        // SAFETY: all-zero bytes are a valid `itimerspec`.
        let mut spec: libc::itimerspec = unsafe { zeroed() };
        if let Some(at) = at {
            // Zero would stop the timer.
            let nanos = at.as_nanos().max(1);
            spec.it_value.tv_sec = (nanos / 1_000_000_000) as _;
            spec.it_value.tv_nsec = (nanos % 1_000_000_000) as _;
        }

        // SAFETY: the timer exists as long as this process, and the pointer is to a live local.
        check_syscall(unsafe {
            libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const spec, null_mut())
        })
    }
}
