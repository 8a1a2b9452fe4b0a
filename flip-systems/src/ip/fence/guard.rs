//! The guard: a separate process that deletes addresses when their lease expires, in case the
//! daemon was killed, is stopped or hangs.
//!
//! The parent module, which has the fence, starts the guard. Without nftables, the guard deletes
//! the addresses as soon as the deadline has passed.
//!
//! With nftables, the fence blocks such addresses anyway, so the guard acts only if the daemon has
//! also died. The guard then deletes the fence too, so that nothing of flip is left.
//! If a restarted daemon has
//! already built its own fence, the guard deletes nothing.
//!
//! ```text
//!  this process ── deadline, requests in shared memory ──► guard: sleeps until the deadline
//!        │ renews the lease: a later deadline                  │ it has passed: sends the requests
//!        └ exits: no addresses                                 └ none left, parent dead: exits
//! ```
//!
//! The guard is forked and makes only system calls on memory that existed before. So the other
//! threads of this process, and the locks that they held, do not matter. The guard has its own
//! session. A supervisor that kills all processes of a service also kills the guard, and runs
//! `flip release` afterwards (`ExecStopPost` of the shipped unit).

use std::io;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU64, Ordering};

use flip_core::Time;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};

/// Room for the netlink requests that delete all addresses that a config may have, 64 bytes each.
/// Only pages that are written to use memory.
const REQUEST_BUFFER_LEN: usize = 2 * 1024 * 1024;

/// The length of the header of a netlink message.
const NLMSG_HDRLEN: usize = 16;

/// The longest time between two checks of the deadline, in nanoseconds.
const POLL_INTERVAL_NANOS: u64 = 50_000_000;

/// The descriptor of the guard's rtnetlink socket. All higher ones are closed.
const NETLINK_FD: libc::c_int = 3;

/// The memory that both processes share.
#[repr(C)]
struct GuardMemory {
    /// When to delete the addresses, in nanoseconds of CLOCK_BOOTTIME; zero for never.
    deadline: AtomicU64,
    /// How many bytes of the requests are valid; changed only while the deadline is zero.
    length: AtomicU64,
    requests: [u8; REQUEST_BUFFER_LEN],
}

/// The guard of this process.
pub(crate) struct GuardProcess {
    shared: *mut GuardMemory,
    pid: libc::pid_t,
    has_fence: bool,
}

// SAFETY: the memory is reached through atomics, or written while the guard does not read it.
unsafe impl Send for GuardProcess {}

impl GuardProcess {
    /// Starts the guard. `fence_deletions` holds the nftables transactions that delete this
    /// daemon's fence, and that fail on any other fence. It is empty if there is no fence.
    ///
    /// # Errors
    /// Those of mmap(2), socket(2) and fork(2).
    pub(crate) fn start(fence_deletions: &[Vec<u8>]) -> io::Result<Self> {
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        // SAFETY: a new mapping of memory that nobody has; the kernel fills it with zeros, which is
        // a valid `GuardMemory`.
        let shared = unsafe {
            libc::mmap(null_mut(), size_of::<GuardMemory>(), libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0)
        };
        if shared == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let shared = shared.cast::<GuardMemory>();

        let protocol = NETLINK_ROUTE as libc::c_int;
        // SAFETY: takes no pointer.
        let socket = unsafe { libc::socket(libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol) };
        // SAFETY: the child does nothing but `run_guard`.
        let pid = if socket < 0 { -1 } else { unsafe { libc::fork() } };
        if pid == 0 {
            // SAFETY: this is the child, and it owns the mapping and the socket.
            unsafe { run_guard(shared, socket, fence_deletions) };
        }

        // The error of socket(2) or fork(2) is read before close(2) can overwrite it.
        let error = io::Error::last_os_error();
        if socket >= 0 {
            // SAFETY: opened above, and nobody else has it.
            unsafe { libc::close(socket) };
        }
        if pid < 0 {
            // SAFETY: mapped above, and nobody else has it.
            unsafe { libc::munmap(shared.cast(), size_of::<GuardMemory>()) };
            return Err(error);
        }
        Ok(Self { shared, pid, has_fence: !fence_deletions.is_empty() })
    }

    /// Returns whether it was started for a kernel with a fence.
    pub(crate) const fn has_fence(&self) -> bool {
        self.has_fence
    }

    /// Returns whether the guard is still running.
    pub(crate) fn is_running(&self) -> bool {
        // SAFETY: a child of this process; no status is wanted.
        unsafe { libc::waitpid(self.pid, null_mut(), libc::WNOHANG) == 0 }
    }

    /// Gives the guard these netlink requests to send at `deadline`, instead of the previous ones.
    ///
    /// Returns false if the requests do not all fit into the shared memory. Without a fence, the
    /// guard then sends as many as fit. With a fence, the guard is disarmed: it would delete the
    /// fence but only some of the addresses, whereas the fence blocks all of them.
    pub(crate) fn schedule(&mut self, deadline: Time, requests: &[u8]) -> bool {
        // SAFETY: mapped for as long as this lives.
        let shared = unsafe { &*self.shared };
        let length = requests.len().min(REQUEST_BUFFER_LEN);
        // A deadline of zero disarms the guard while the requests are rewritten.
        shared.deadline.store(0, Ordering::SeqCst);

        // SAFETY: the guard reads this only after it has seen a deadline, and discards it if the
        // deadline has changed meanwhile.
        unsafe {
            let to = (&raw mut (*self.shared).requests).cast::<u8>();
            std::ptr::copy_nonoverlapping(requests.as_ptr(), to, length);
        }

        let all_fit = length == requests.len();
        let is_disarmed = length == 0 || (self.has_fence && !all_fit);
        shared.length.store(if is_disarmed { 0 } else { length as u64 }, Ordering::SeqCst);
        shared.deadline.store(if is_disarmed { 0 } else { deadline.as_nanos() }, Ordering::SeqCst);
        all_fit
    }

    /// Moves the deadline of the scheduled requests.
    pub(crate) fn set_deadline(&mut self, deadline: Time) {
        // SAFETY: mapped for as long as this lives.
        let shared = unsafe { &*self.shared };
        if shared.length.load(Ordering::SeqCst) > 0 {
            shared.deadline.store(deadline.as_nanos(), Ordering::SeqCst);
        }
    }
}

impl Drop for GuardProcess {
    fn drop(&mut self) {
        // SAFETY: a child of this process that nobody else waits for; the mapping is not used after
        // this.
        unsafe {
            libc::kill(self.pid, libc::SIGKILL);
            libc::waitpid(self.pid, null_mut(), 0);
            libc::munmap(self.shared.cast(), size_of::<GuardMemory>());
        }
    }
}

/// The guard's main loop. It makes only system calls, and never allocates or locks.
///
/// # Safety
/// Only for a process that was forked a moment ago.
unsafe fn run_guard(shared: *mut GuardMemory, socket: libc::c_int, fence_deletions: &[Vec<u8>]) -> ! {
    // SAFETY: all arguments are numbers, or point to what lives here or in the shared memory.
    unsafe {
        let parent = libc::getppid();
        detach_from_daemon(socket);

        let nftables = match fence_deletions {
            [] => -1,
            _ => libc::socket(libc::AF_NETLINK, libc::SOCK_RAW, NETLINK_NETFILTER as libc::c_int),
        };

        loop {
            let mut clock: libc::timespec = std::mem::zeroed();
            libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut clock);
            let now = clock.tv_sec as u64 * 1_000_000_000 + clock.tv_nsec as u64;
            // Checked before the deadline is read: a dead parent cannot move it afterwards.
            let is_orphan = libc::getppid() != parent;
            let deadline = (*shared).deadline.load(Ordering::SeqCst);
            let is_due = deadline > 0 && deadline <= now;

            // With a fence, the guard acts only after the daemon has died. The transactions that
            // delete the fence fail if a restarted daemon has replaced it, and the addresses then
            // stay.
            let may_delete = is_due && (fence_deletions.is_empty() || is_orphan);
            if may_delete && fence_deletions.iter().all(|deletion| commit_transaction(nftables, deletion)) {
                let length = (*shared).length.load(Ordering::SeqCst) as usize;
                let requests = (&raw const (*shared).requests).cast::<u8>();
                // The daemon may have renewed the lease, or begun to rewrite the requests.
                if (*shared).deadline.load(Ordering::SeqCst) == deadline {
                    send_all(NETLINK_FD, requests, length);
                }
            }

            if is_orphan && (deadline == 0 || is_due) {
                libc::_exit(0);
            }

            let left = if deadline > now { deadline - now } else { POLL_INTERVAL_NANOS };
            let pause = libc::timespec { tv_sec: 0, tv_nsec: left.min(POLL_INTERVAL_NANOS) as libc::c_long };
            libc::nanosleep(&raw const pause, null_mut());
        }
    }
}

/// Gives the guard its own session and name, and closes the daemon's files except for `socket`,
/// which becomes [`NETLINK_FD`].
///
/// # Safety
/// As [`run_guard`].
unsafe fn detach_from_daemon(socket: libc::c_int) {
    // SAFETY: all arguments are numbers or a static string, and no code uses the closed files.
    unsafe {
        libc::setsid();
        libc::prctl(libc::PR_SET_NAME, c"flip-guard".as_ptr());
        libc::dup2(socket, NETLINK_FD);
        // None of the daemon's files may stay open here, least of all its ports.
        if libc::syscall(libc::SYS_close_range, NETLINK_FD + 1, libc::c_uint::MAX, 0) != 0 {
            for fd in NETLINK_FD + 1..4096 {
                libc::close(fd);
            }
        }
    }
}

/// Sends an nftables transaction, and returns whether the kernel has applied it.
fn commit_transaction(socket: libc::c_int, transaction: &[u8]) -> bool {
    let mut answer = [0_u8; 1024];

    // SAFETY: both buffers live here. The kernel answers within the first call.
    let received = unsafe {
        libc::send(socket, transaction.as_ptr().cast(), transaction.len(), 0);
        libc::recv(socket, answer.as_mut_ptr().cast(), answer.len(), libc::MSG_DONTWAIT)
    };

    // Errors come before the acknowledgement, which has the code zero.
    received >= NLMSG_HDRLEN as isize + 4 && answer[NLMSG_HDRLEN..NLMSG_HDRLEN + 4] == [0; 4]
}

/// Sends requests, several in one datagram, as far as the kernel accepts them.
///
/// # Safety
/// `requests` has `length` readable bytes.
unsafe fn send_all(socket: libc::c_int, requests: *const u8, length: usize) {
    const MAX_DATAGRAM_LEN: usize = 32 * 1024;

    let mut start = 0;
    while start < length {
        let mut end = start;
        while end < length {
            // SAFETY: within the requests, each of which begins with its length.
            let request_len = unsafe { requests.add(end).cast::<u32>().read_unaligned() } as usize;
            let padded_len = request_len.next_multiple_of(4);
            let is_valid = padded_len >= NLMSG_HDRLEN && end + padded_len <= length;
            if !is_valid || end + padded_len - start > MAX_DATAGRAM_LEN {
                break;
            }
            end += padded_len;
        }

        if end == start {
            return;
        }
        // SAFETY: as above.
        unsafe { libc::send(socket, requests.add(start).cast(), end - start, 0) };
        start = end;
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use ipnet::IpNet;
    use netlink_packet_route::address::AddressMessage;

    use super::*;
    use crate::linux::clock;
    use crate::linux::interfaces::address_of;
    use crate::linux::netlink::{Netlink, encode_deletions};

    fn net(address: &str) -> Option<IpNet> {
        address.parse().ok()
    }

    fn there() -> Vec<AddressMessage> {
        Netlink::open().unwrap().addresses().unwrap()
    }

    fn is_there(address: &str) -> bool {
        there().iter().any(|message| address_of(message) == net(address))
    }

    /// Runs in a network namespace of its own and needs root, like the other tests of that kind.
    #[test]
    #[ignore = "system"]
    fn it_deletes_addresses_at_the_deadline_and_not_before() {
        let test = std::thread::spawn(|| {
            // SAFETY: unshare concerns the calling thread only, and takes no pointer.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
            let addresses = ["192.0.2.7/32", "2001:db8::7/128"];
            for address in addresses {
                let added =
                    Command::new("ip").args(["address", "add", address, "dev", "lo"]).status().unwrap();
                assert!(added.success());
            }
            let requests =
                encode_deletions(there().into_iter().filter(|m| addresses.map(net).contains(&address_of(m))));
            let mut guard = GuardProcess::start(&[]).unwrap();
            assert!(guard.schedule(clock::now() + Duration::from_millis(100), &requests));
            // The lease is renewed in time.
            let end = clock::now() + Duration::from_millis(700);
            assert!(guard.schedule(end, &requests));
            while clock::now() < end - Duration::from_millis(100) {
                assert!(addresses.iter().all(|address| is_there(address)), "before the deadline");
            }
            let since = Instant::now();
            while addresses.iter().any(|address| is_there(address)) {
                assert!(since.elapsed() < Duration::from_secs(10), "the guard does not delete them");
            }
            assert!(guard.is_running());
        });
        test.join().unwrap();
    }
}
