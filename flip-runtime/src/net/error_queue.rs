//! The error queue of a UDP socket, in which Linux keeps ICMP errors (ip(7), IP_RECVERR).

use std::io;
use std::mem::{size_of, zeroed};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use socket2::{SockAddr, SockAddrStorage};

/// Asks the kernel to keep ICMP errors of `socket` in its error queue (ip(7), IP_RECVERR).
///
/// # Errors
/// Those of setsockopt(2).
pub(super) fn enable_error_queue(socket: BorrowedFd<'_>, v6: bool) -> io::Result<()> {
    let (level, name) =
        if v6 { (libc::IPPROTO_IPV6, libc::IPV6_RECVERR) } else { (libc::IPPROTO_IP, libc::IP_RECVERR) };
    let on: libc::c_int = 1;

    // SAFETY: the descriptor is open for as long as it is borrowed; value and length belong to a
    // live `c_int`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const on).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Takes one entry from the error queue of `socket`. Returns the destination of the datagram that
/// failed, if its own host reports that nobody listens there.
///
/// # Errors
/// `WouldBlock` when the queue is empty.
pub(super) fn take_queued_error(socket: BorrowedFd<'_>) -> io::Result<Option<SocketAddr>> {
    // The kernel stores `sock_extended_err` and the offender's address: 16 + 28 bytes and a header.
    // u64 gives the alignment that `cmsghdr` needs.
    let mut control = [0u64; 32];
    // The start of the lost datagram comes as data, and is not needed.
    let mut data = [0u8; 1];
    let mut name = SockAddrStorage::zeroed();
    let mut iov = libc::iovec { iov_base: data.as_mut_ptr().cast(), iov_len: data.len() };

    // SAFETY: all-zero bytes are a valid `msghdr`.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_name = (&raw mut name).cast();
    message.msg_namelen = name.size_of();
    message.msg_iov = &raw mut iov;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    message.msg_controllen = size_of_val(&control) as _;

    loop {
        // SAFETY: every pointer in `message` is to a live local with the length given next to it.
        let result = unsafe {
            libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_ERRQUEUE | libc::MSG_DONTWAIT)
        };
        if result >= 0 {
            break;
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }

    // SAFETY: the kernel has written an address of this length, or left the zeros.
    let to = unsafe { SockAddr::new(name, message.msg_namelen) }.as_socket();

    // SAFETY: the kernel filled `message`; CMSG_FIRSTHDR and CMSG_NXTHDR stay within
    // msg_controllen.
    let mut header = unsafe { libc::CMSG_FIRSTHDR(&raw const message) };
    while !header.is_null() {
        // SAFETY: CMSG_FIRSTHDR and CMSG_NXTHDR give null or a complete header.
        let cmsg = unsafe { header.read_unaligned() };

        let is_error = matches!(
            (cmsg.cmsg_level, cmsg.cmsg_type),
            (libc::IPPROTO_IP, libc::IP_RECVERR) | (libc::IPPROTO_IPV6, libc::IPV6_RECVERR)
        );
        // SAFETY: CMSG_LEN only computes.
        let start = unsafe { libc::CMSG_LEN(0) } as usize;
        let length = (cmsg.cmsg_len as usize).saturating_sub(start);
        let extended = size_of::<libc::sock_extended_err>();
        if is_error && length >= extended {
            // SAFETY: `length` bytes follow the header, enough for a `sock_extended_err`.
            let payload = unsafe { libc::CMSG_DATA(header) };
            // SAFETY: as above.
            let error = unsafe { payload.cast::<libc::sock_extended_err>().read_unaligned() };
            // These are the types and codes of "port unreachable" (RFC 792, RFC 4443).
            let is_port_unreachable = matches!(
                (error.ee_origin, error.ee_type, error.ee_code),
                (libc::SO_EE_ORIGIN_ICMP, 3, 3) | (libc::SO_EE_ORIGIN_ICMP6, 1, 4)
            );

            // The sender of the ICMP error follows as a socket address (SO_EE_OFFENDER).
            let mut offender = SockAddrStorage::zeroed();
            let rest = (length - extended).min(size_of::<SockAddrStorage>());
            // SAFETY: `rest` bytes are readable behind the error and writable in `offender`.
            unsafe {
                std::ptr::copy_nonoverlapping(payload.add(extended), (&raw mut offender).cast::<u8>(), rest);
            }
            // SAFETY: as for the destination.
            let offender = unsafe { SockAddr::new(offender, rest as libc::socklen_t) }.as_socket();

            // Only the destination's own host knows that nobody listens; a router does not.
            let is_from_destination = offender.map(|addr| addr.ip()) == to.map(|addr| addr.ip());
            return Ok(if is_port_unreachable && is_from_destination { to } else { None });
        }
        // SAFETY: `header` came from this `message`.
        header = unsafe { libc::CMSG_NXTHDR(&raw const message, header) };
    }
    Ok(None)
}
