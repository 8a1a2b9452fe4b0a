//! The error queue of a socket, in which Linux keeps ICMP errors (ip(7), IP_RECVERR). `UdpPort`
//! reads it for "port unreachable", which shows within one round trip that a peer's daemon has
//! died. For a TCP connection, it tells a firewall from a closed port.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use socket2::{SockAddr, SockAddrStorage};

/// A second descriptor of a TCP socket, which outlives a failed attempt to connect.
pub(super) struct WatchedConnection(OwnedFd);

/// Makes a TCP socket keep the ICMP errors of its attempt to connect.
///
/// # Errors
/// Those of setsockopt(2) and dup(2).
pub(super) fn watch_connection(socket: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<WatchedConnection> {
    enable_error_queue(socket, is_ipv6)?;
    socket.try_clone_to_owned().map(WatchedConnection)
}

impl WatchedConnection {
    /// Corrects the error of a connection that a firewall has rejected. The kernel reports both the
    /// firewall's "port unreachable" and a host's reset as `ECONNREFUSED`, but only the former
    /// leaves an entry in the queue.
    pub(super) fn explain<T>(self, connected: io::Result<T>) -> io::Result<T> {
        connected.map_err(|error| {
            let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
            if is_refused && take_queued_error(self.0.as_fd()).is_ok() {
                io::Error::new(io::ErrorKind::HostUnreachable, "a firewall has rejected the connection")
            } else {
                error
            }
        })
    }
}

/// Asks the kernel to keep ICMP errors of `socket` in its error queue (ip(7), IP_RECVERR).
///
/// # Errors
/// Those of setsockopt(2).
pub(super) fn enable_error_queue(socket: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<()> {
    let (level, name) =
        if is_ipv6 { (libc::IPPROTO_IPV6, libc::IPV6_RECVERR) } else { (libc::IPPROTO_IP, libc::IP_RECVERR) };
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
    let mut destination = SockAddrStorage::zeroed();
    let mut iov = libc::iovec { iov_base: data.as_mut_ptr().cast(), iov_len: data.len() };

    // SAFETY: all-zero bytes are a valid `msghdr`.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_name = (&raw mut destination).cast();
    message.msg_namelen = destination.size_of();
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
    let to = unsafe { SockAddr::new(destination, message.msg_namelen) }.as_socket();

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
        let header_len = unsafe { libc::CMSG_LEN(0) } as usize;
        let payload_len = (cmsg.cmsg_len as usize).saturating_sub(header_len);
        if is_error && payload_len >= size_of::<libc::sock_extended_err>() {
            // SAFETY: `payload_len` bytes follow the header, enough for a `sock_extended_err`.
            let error = unsafe { IcmpError::read(libc::CMSG_DATA(header), payload_len) };

            // Only the destination's own host knows that nobody listens; a router does not.
            let is_from_destination = error.sender == to.map(|addr| addr.ip());
            return Ok(if error.is_port_unreachable && is_from_destination { to } else { None });
        }
        // SAFETY: `header` came from this `message`.
        header = unsafe { libc::CMSG_NXTHDR(&raw const message, header) };
    }
    Ok(None)
}

/// The parts of an entry of the error queue that matter here.
struct IcmpError {
    is_port_unreachable: bool,
    /// The host or router that sent the ICMP message.
    sender: Option<IpAddr>,
}

impl IcmpError {
    /// Reads the payload of a control message: a `sock_extended_err`, followed by the socket
    /// address of the sender (SO_EE_OFFENDER).
    ///
    /// # Safety
    /// `len` bytes must be readable at `payload`, and be enough for a `sock_extended_err`.
    unsafe fn read(payload: *const u8, len: usize) -> Self {
        // SAFETY: the caller guarantees that many bytes.
        let error = unsafe { payload.cast::<libc::sock_extended_err>().read_unaligned() };
        // These are the types and codes of "port unreachable" (RFC 792, RFC 4443).
        let is_port_unreachable = matches!(
            (error.ee_origin, error.ee_type, error.ee_code),
            (libc::SO_EE_ORIGIN_ICMP, 3, 3) | (libc::SO_EE_ORIGIN_ICMP6, 1, 4)
        );

        let error_len = size_of::<libc::sock_extended_err>();
        let sender_len = (len - error_len).min(size_of::<SockAddrStorage>());
        let mut sender = SockAddrStorage::zeroed();
        // SAFETY: `sender_len` bytes are readable behind the error and writable in `sender`.
        unsafe {
            std::ptr::copy_nonoverlapping(payload.add(error_len), (&raw mut sender).cast::<u8>(), sender_len);
        }
        // SAFETY: the kernel has written an address of this length, or the zeros are left.
        let sender = unsafe { SockAddr::new(sender, sender_len as libc::socklen_t) }.as_socket();

        Self { is_port_unreachable, sender: sender.map(|addr| addr.ip()) }
    }
}
