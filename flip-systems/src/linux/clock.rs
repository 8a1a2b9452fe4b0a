//! The clock that drives a node, and the priority of the thread that runs it.

pub use flip_runtime::clock::*;

/// The result of [`raise_priority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// SCHED_RR at the lowest real-time priority: ahead of every ordinary thread.
    RealTime,
    /// Ordinary scheduling with this nice value.
    Nice(i32),
    /// Not allowed (CAP_SYS_NICE is missing); the thread is unchanged.
    Unchanged,
}

/// Gives the calling thread priority over others, as far as this process is allowed to: SCHED_RR,
/// else nice -10, else nothing.
///
/// A node that probes its peers every few milliseconds needs this on a busy machine. Call it on the
/// thread that runs the loop: other threads are not affected, and neither threads nor processes
/// started later inherit it (SCHED_RESET_ON_FORK), so no hook runs in real time. The kernel
/// reserves 5 % of the time for the rest of the machine whatever a real-time thread does
/// (`sched_rt_runtime_us`).
pub fn raise_priority() -> Priority {
    const NICE: i32 = -10;

    if crate::linux::sys::set_round_robin(1).is_ok() {
        return Priority::RealTime;
    }

    // Without a pid the call affects only the calling thread (setpriority(2), "C library/kernel
    // differences").
    match rustix::process::setpriority_process(None, NICE) {
        Ok(()) => Priority::Nice(NICE),
        Err(_) => Priority::Unchanged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_returned_priority_is_in_effect() {
        // Uses a separate thread, because the priority cannot be restored.
        std::thread::spawn(|| match raise_priority() {
            Priority::Nice(nice) => {
                assert_eq!(rustix::process::getpriority_process(None).unwrap(), nice);
            }
            Priority::RealTime | Priority::Unchanged => {}
        })
        .join()
        .unwrap();
    }
}
