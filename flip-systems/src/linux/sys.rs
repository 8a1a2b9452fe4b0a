//! The few system calls that need `unsafe`, each in a safe function.

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::AsRawFd;

use socket2::{SockAddr, Socket};

/// Sends one whole Ethernet frame out of the interface `index`.
///
/// # Errors
/// Those of sendto(2): ENETDOWN, ENXIO (no such interface), EAGAIN and ENOBUFS (full queue).
pub(crate) fn send_frame(socket: &Socket, index: u32, frame: &[u8]) -> io::Result<()> {
    socket.send_to(frame, &packet_address(index, 0)?).map(drop)
}

/// Returns the address of an interface and a protocol for a packet socket. Either may be zero.
fn packet_address(index: u32, protocol: u16) -> io::Result<SockAddr> {
    // SAFETY: `storage` is a zeroed `sockaddr_storage`, at least as large and as aligned as every
    // other socket address, and all bit patterns of `sockaddr_ll` are valid.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, len| {
            let ll = &mut *storage.cast::<libc::sockaddr_ll>();
            ll.sll_family = libc::AF_PACKET as u16;
            ll.sll_protocol = protocol.to_be();
            ll.sll_ifindex = i32::try_from(index).map_err(|_| io::ErrorKind::InvalidInput)?;
            *len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    Ok(address)
}

/// Returns the pid of a child that has exited, without reaping it. `None` if no child has exited,
/// or there is none.
///
/// # Errors
/// Those of waitid(2).
pub(crate) fn peek_exited_child() -> io::Result<Option<u32>> {
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: `info` is a zeroed `siginfo_t`, which is a valid one, and the kernel writes no more
    // than that. `si_pid` reads a field that waitid(2) sets for every child that it reports, and
    // which is zero if it reports none.
    let (result, pid) = unsafe {
        let mut info: libc::siginfo_t = zeroed();
        let result = libc::waitid(libc::P_ALL, 0, &raw mut info, options);
        (result, info.si_pid())
    };

    if result == 0 {
        return Ok(u32::try_from(pid).ok().filter(|pid| *pid > 0));
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::ECHILD) => Ok(None),
        error => Err(error),
    }
}

/// Makes a packet socket receive the frames of one protocol (`ETH_P_*`) on all interfaces.
///
/// # Errors
/// Those of bind(2).
pub(crate) fn bind_packet(socket: &Socket, protocol: u16) -> io::Result<()> {
    socket.bind(&packet_address(0, protocol)?)
}

/// Receives a frame from a packet socket. Returns the index of the interface on which it arrived,
/// and its length in `buffer`.
///
/// # Errors
/// Those of recvfrom(2): `WouldBlock`, and ENETDOWN when an interface went down.
pub(crate) fn receive_frame(socket: &Socket, buffer: &mut [u8]) -> io::Result<(u32, usize)> {
    // SAFETY: all-zero bytes are a valid `sockaddr_ll`.
    let mut from: libc::sockaddr_ll = unsafe { zeroed() };
    let mut length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: both pointers are to live locals, with their lengths.
    let received = unsafe {
        libc::recvfrom(
            socket.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            libc::MSG_DONTWAIT,
            (&raw mut from).cast(),
            &raw mut length,
        )
    };

    let received = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;
    Ok((u32::try_from(from.sll_ifindex).unwrap_or(0), received))
}

/// Schedules the calling thread by SCHED_RR. Its children do not inherit that.
///
/// # Errors
/// EPERM without CAP_SYS_NICE or a real-time budget.
pub(crate) fn set_round_robin(priority: i32) -> io::Result<()> {
    // SAFETY: all-zero bytes are a valid `sched_param`.
    let mut parameters: libc::sched_param = unsafe { zeroed() };
    parameters.sched_priority = priority;
    let policy = libc::SCHED_RR | SCHED_RESET_ON_FORK;

    // A raw system call, because the packages are built with musl, whose wrapper always fails.
    // SAFETY: pid 0 is the calling thread; the pointer is to a live local.
    let result = unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const parameters) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// From linux/sched.h; the libc crate has it for some targets only.
const SCHED_RESET_ON_FORK: libc::c_int = 0x4000_0000;

/// Returns freed memory to the kernel. Startup needs some that the daemon never uses again.
pub fn return_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes no pointer, and any thread may call it at any time.
    let _ = unsafe { libc::malloc_trim(0) };
}
