//! The priority of threads that measure. `flip_systems::internal::clock::raise_priority` does the same for
//! the daemon, but this package does not depend on that one, so that both are built side by side.

use std::mem::zeroed;

/// From linux/sched.h. The libc crate has it only for some targets.
const RESET_ON_FORK: libc::c_int = 0x4000_0000;

/// Gives the calling thread priority over ordinary ones, if this process may do so: a thread that
/// has to wait for the processor would measure that wait.
pub fn raise() {
    // SAFETY: all-zero bytes are a valid `sched_param`.
    let mut parameters: libc::sched_param = unsafe { zeroed() };
    parameters.sched_priority = 1;
    // SAFETY: pid 0 is the calling thread; the pointer is to a live local.
    let result =
        unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | RESET_ON_FORK, &raw const parameters) };
    if result < 0 {
        // Without the right to real-time priority, this still helps a little.
        let _ = rustix::process::setpriority_process(None, -10);
    }
}
