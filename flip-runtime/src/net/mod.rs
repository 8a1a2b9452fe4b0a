//! The sockets of a node: UDP, TCP and DNS.

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the system calls that no safe crate wraps; each call has its proof")]
mod error_queue;
pub mod lookup;
pub(crate) mod networks;
pub(crate) mod route;
pub mod stream;
pub mod udp;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use socket2::{Domain, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

/// Opens a non-blocking socket for an address. With `freebind`, Linux lets it bind to an address
/// that this host may only get later (`IP_FREEBIND`).
fn open_socket(addr: SocketAddr, kind: Type, freebind: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    socket.set_nonblocking(true)?;

    if freebind {
        #[cfg(target_os = "linux")]
        if addr.is_ipv6() {
            socket.set_freebind_v6(true)?;
        } else {
            socket.set_freebind_v4(true)?;
        }
    }
    Ok(socket)
}

/// Registers a socket or a timer with the tokio runtime, to wait until there is something to read.
///
/// # Errors
/// Those of epoll_ctl(2).
#[expect(unsafe_code, reason = "tokio marks registering a descriptor as unsafe")]
pub fn register_readable<T: AsRawFd + Into<std::os::fd::OwnedFd>>(file: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: `file` owns its descriptor, which stays open and the same until the AsyncFd is
    // dropped.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?)
}
