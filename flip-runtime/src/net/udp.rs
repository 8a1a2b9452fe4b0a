//! The datagram socket of a node.
//!
//! The socket reports not only datagrams but also ports on which nobody listens: the kernel of a
//! host whose daemon died answers with ICMP "port unreachable", which is evidence within one round
//! trip. Linux keeps such answers in the socket's error queue if IP_RECVERR is set (ip(7)).

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;

use rustix::io::Errno;
use socket2::{SockAddr, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::os::lock;

/// A size for the receive buffer, in bytes. No datagram of flip is longer.
pub const RECV_BUFFER_SIZE: usize = 2048;

/// The requested size of the kernel's buffers, in bytes: enough for a burst of the whole cluster
/// while this process is briefly busy.
const SOCKET_BUFFER_SIZE: usize = 1024 * 1024;

/// CS6, network control (RFC 4594 §3.2), in the upper six bits of the traffic class.
const TRAFFIC_CLASS: u32 = 48 << 2;

/// TC_PRIO_INTERACTIVE, the highest priority that needs no privilege (socket(7), SO_PRIORITY).
#[cfg(target_os = "linux")]
const PRIORITY: u32 = 6;

/// A datagram socket bound to this server's address.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use flip_runtime::net::udp::{RECV_BUFFER_SIZE, UdpEvent, UdpPort};
///
/// let port = UdpPort::bind("192.0.2.1:2200".parse()?)?;
/// let mut buffer = [0; RECV_BUFFER_SIZE];
/// loop {
///     port.readable().await?;
///     while let Some(received) = port.try_recv(&mut buffer) {
///         match received {
///             UdpEvent::Datagram { from, len } => println!("{from}: {:?}", &buffer[..len]),
///             UdpEvent::Unreachable { addr } => println!("nobody listens at {addr}"),
///         }
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct UdpPort {
    /// Registered for reading only: otherwise each datagram that has left would wake the process.
    socket: AsyncFd<Socket>,
    counters: Mutex<UdpCounters>,
}

// It has no state that a panic could leave half changed, but `AsyncFd` does not implement these
// traits.
impl std::panic::UnwindSafe for UdpPort {}
impl std::panic::RefUnwindSafe for UdpPort {}

/// The result of [`UdpPort::try_recv`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UdpEvent {
    /// A datagram; its bytes are at the start of the buffer.
    Datagram {
        /// The sender.
        from: SocketAddr,
        /// The number of bytes. A datagram longer than the buffer is truncated.
        len: usize,
    },
    /// The host of `addr` itself reports that nobody listens there: ICMP type 3 code 3 or ICMPv6
    /// type 1 code 4. Such reports from routers in between are ignored.
    Unreachable {
        /// The destination of the lost datagram.
        addr: SocketAddr,
    },
}

/// The counters of a socket since it was bound, in datagrams unless noted otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UdpCounters {
    /// Passed to the kernel.
    pub sent: u64,
    /// Received.
    pub received: u64,
    /// Not sent because the kernel's buffer or queue is full (EAGAIN, ENOBUFS).
    pub send_full: u64,
    /// Not sent for lack of a route or a neighbour (ENETUNREACH, EHOSTUNREACH, ENETDOWN).
    pub send_unreachable: u64,
    /// Not sent because a packet filter forbids it (EPERM, EACCES).
    pub send_denied: u64,
    /// Not sent for another reason.
    pub send_failed: u64,
    /// Repeated sends, after the first attempt reported the error of an earlier datagram.
    pub send_retried: u64,
    /// ICMP errors reporting that nobody listens.
    pub port_unreachable: u64,
    /// Other entries of the error queue.
    pub other_errors: u64,
}

/// The reason why a socket could not be bound.
#[derive(Debug)]
pub struct BindError {
    /// The address.
    pub addr: SocketAddr,
    /// The kernel's error.
    pub source: io::Error,
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot listen on UDP {}", self.addr)?;
        match self.source.kind() {
            io::ErrorKind::AddrInUse => f.write_str(": the port is in use by another process, possibly another flip daemon"),
            // The address exists, but cannot be used.
            io::ErrorKind::AddrNotAvailable if self.source.get_ref().is_some() => {
                write!(f, ": {}", self.source)
            }
            io::ErrorKind::AddrNotAvailable => f.write_str(
                ": no interface of this machine has this address; add the address, or correct the `ip` of \
                 this server in the config",
            ),
            io::ErrorKind::PermissionDenied if self.addr.port() < 1024 => f.write_str(
                ": a port below 1024 requires CAP_NET_BIND_SERVICE: run flip as root, grant it the capability \
                 (systemd: AmbientCapabilities=CAP_NET_BIND_SERVICE), or configure a higher port",
            ),
            _ => Ok(()),
        }
    }
}

impl std::error::Error for BindError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        // An explanation by this program is already part of the text.
        let is_explained = self.source.get_ref().is_some();
        if is_explained { None } else { Some(&self.source) }
    }
}

impl UdpPort {
    /// Binds a socket. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When the address is in use or does not belong to this machine, or the kernel has no
    /// IP_RECVERR.
    pub fn bind(addr: SocketAddr) -> Result<Self, BindError> {
        Self::open(addr, false).map_err(|source| BindError { addr, source })
    }

    /// Binds a socket with `IP_FREEBIND`, to an address that this machine may only get later.
    ///
    /// # Errors
    /// As [`UdpPort::bind`].
    pub fn bind_freebind(addr: SocketAddr) -> Result<Self, BindError> {
        Self::open(addr, true).map_err(|source| BindError { addr, source })
    }

    fn open(addr: SocketAddr, freebind: bool) -> io::Result<Self> {
        let socket = super::open_socket(addr, Type::DGRAM, freebind)?;

        // Options whose failure is ignored are improvements only.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_SIZE);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_SIZE);
        if addr.is_ipv6() {
            socket.set_only_v6(true)?;
            let _ = socket.set_tclass_v6(TRAFFIC_CLASS);
        } else {
            let _ = socket.set_tos_v4(TRAFFIC_CLASS);
        }

        #[cfg(target_os = "linux")]
        {
            super::error_queue::enable_error_queue(std::os::fd::AsFd::as_fd(&socket), addr.is_ipv6())?;
            // With `CAP_NET_ADMIN`, this gets the size even beyond the system's limit.
            let _ = rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_SIZE);
            // Must follow the traffic class, which sets a priority too.
            let _ = socket.set_priority(PRIORITY);
        }

        socket.bind(&addr.into())?;
        Ok(Self { socket: super::register_readable(socket)?, counters: Mutex::default() })
    }

    /// Returns the address to which the socket is bound.
    ///
    /// # Errors
    /// Those of getsockname(2).
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()?.as_socket().ok_or_else(|| Errno::AFNOSUPPORT.into())
    }

    /// Waits until [`UdpPort::try_recv`] may return something. Cancel safe.
    ///
    /// # Errors
    /// Only when the runtime shuts down.
    pub async fn readable(&self) -> io::Result<()> {
        self.socket.ready(Interest::READABLE | Interest::ERROR).await.map(drop)
    }

    /// Returns the next datagram or unreachable address; `None` if there are no more, after which
    /// [`UdpPort::readable`] waits. Makes one system call per datagram.
    pub fn try_recv(&self, buffer: &mut [u8]) -> Option<UdpEvent> {
        // Errors come first: they are rare and urgent, and asking for them costs nothing while
        // there are none.
        while let Ok(event) = self.socket.try_io(Interest::ERROR, |_| self.take_error()) {
            if event.is_some() {
                return event;
            }
        }

        // A pending ICMP error makes a read fail once, so the read is repeated. The error itself is
        // in the error queue as well. The limit is for a kernel that would report one forever.
        for _ in 0..4 {
            match self.socket.try_io(Interest::READABLE, |socket| recv_from(socket, buffer)) {
                Ok((len, from)) => {
                    lock(&self.counters).received += 1;
                    return Some(UdpEvent::Datagram { from, len });
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(_) => {
                    if let Ok(Some(event)) = self.take_error() {
                        return Some(event);
                    }
                }
            }
        }
        None
    }

    /// Waits for the next datagram or unreachable address. Cancel safe.
    ///
    /// # Errors
    /// Only when the runtime shuts down.
    pub async fn recv(&self, buffer: &mut [u8]) -> io::Result<UdpEvent> {
        loop {
            if let Some(received) = self.try_recv(buffer) {
                return Ok(received);
            }
            self.readable().await?;
        }
    }

    /// Takes one entry from the error queue; `WouldBlock` if it is empty.
    #[cfg(target_os = "linux")]
    fn take_error(&self) -> io::Result<Option<UdpEvent>> {
        let closed = super::error_queue::take_queued_error(std::os::fd::AsFd::as_fd(&self.socket))?;

        let mut counters = lock(&self.counters);
        if closed.is_some() {
            counters.port_unreachable += 1;
        } else {
            counters.other_errors += 1;
        }
        Ok(closed.map(|addr| UdpEvent::Unreachable { addr }))
    }

    #[cfg(not(target_os = "linux"))]
    fn take_error(&self) -> io::Result<Option<UdpEvent>> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Sends a datagram, without waiting and without failing. A datagram that can't be sent is
    /// lost, as any may be, and counted.
    pub fn send_to(&self, data: &[u8], to: SocketAddr) {
        let socket = self.socket.get_ref();
        let address = SockAddr::from(to);

        let mut result = socket.send_to(data, &address);
        if let Err(error) = &result
            && !is_buffer_full(error)
        {
            // This may be the error of an earlier datagram, perhaps to another address (ip(7),
            // IP_RECVERR). Reporting it has cleared it.
            lock(&self.counters).send_retried += 1;
            result = socket.send_to(data, &address);
        }

        let mut counters = lock(&self.counters);
        match result {
            Ok(_) => counters.sent += 1,
            Err(error) if is_buffer_full(&error) => counters.send_full += 1,
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::NETDOWN) => {
                    counters.send_unreachable += 1
                }
                Some(Errno::PERM | Errno::ACCESS) => counters.send_denied += 1,
                Some(_) | None => counters.send_failed += 1,
            },
        }
    }

    /// Returns the counters since the socket was bound.
    #[must_use]
    pub fn counters(&self) -> UdpCounters {
        *lock(&self.counters)
    }
}

fn recv_from(socket: &Socket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let (len, _, from) = rustix::net::recvfrom(socket, buffer, rustix::net::RecvFlags::empty())?;
    Ok((len, from.ok_or(Errno::AFNOSUPPORT)?.try_into()?))
}

fn is_buffer_full(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::AGAIN | Errno::NOBUFS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn on_runtime(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(120), test).await.unwrap() });
    }

    fn v4() -> UdpPort {
        UdpPort::bind("127.0.0.1:0".parse().unwrap()).unwrap()
    }

    #[test]
    fn datagrams_come_in_batches() {
        on_runtime(async {
            let (a, b) = (v4(), v4());
            for i in 0..3u8 {
                a.send_to(&[i; 5], b.local_addr().unwrap());
            }
            let mut buffer = [0; RECV_BUFFER_SIZE];
            for i in 0..3u8 {
                let received = b.recv(&mut buffer).await.unwrap();
                assert_eq!(received, UdpEvent::Datagram { from: a.local_addr().unwrap(), len: 5 });
                assert_eq!(buffer[..5], [i; 5]);
            }
            assert_eq!(b.try_recv(&mut buffer), None);
            assert_eq!((a.counters().sent, b.counters().received), (3, 3));
        });
    }

    #[test]
    #[ignore = "system"]
    fn a_closed_port_is_reported() {
        for bind in ["127.0.0.1:0", "[::1]:0"] {
            on_runtime(async {
                let addr = bind.parse().unwrap();
                let port = UdpPort::bind(addr).unwrap();
                let other = UdpPort::bind(addr).unwrap();
                let gone = UdpPort::bind(addr).unwrap().local_addr().unwrap();
                let mut buffer = [0; RECV_BUFFER_SIZE];
                port.send_to(b"anybody?", gone);
                assert_eq!(port.recv(&mut buffer).await.unwrap(), UdpEvent::Unreachable { addr: gone });

                // The pending error of the first must not prevent the second from being sent.
                port.send_to(b"anybody?", gone);
                port.send_to(b"you?", other.local_addr().unwrap());
                let received = other.recv(&mut buffer).await.unwrap();
                assert_eq!(received, UdpEvent::Datagram { from: port.local_addr().unwrap(), len: 4 });
                assert_eq!(port.recv(&mut buffer).await.unwrap(), UdpEvent::Unreachable { addr: gone });
                let counters = port.counters();
                assert_eq!((counters.sent, counters.send_retried, counters.port_unreachable), (3, 1, 2));

                // A datagram behind an error is not lost either.
                port.send_to(b"anybody?", gone);
                other.send_to(b"me", port.local_addr().unwrap());
                assert_eq!(port.recv(&mut buffer).await.unwrap(), UdpEvent::Unreachable { addr: gone });
                let from = other.local_addr().unwrap();
                assert_eq!(port.recv(&mut buffer).await.unwrap(), UdpEvent::Datagram { from, len: 2 });
            });
        }
    }

    #[test]
    fn a_send_never_fails_the_caller() {
        on_runtime(async {
            let port = v4();
            port.send_to(b"x", "[::1]:9".parse().unwrap());
            port.send_to(&[0; 70_000], port.local_addr().unwrap());
            assert_eq!((port.counters().sent, port.counters().send_failed), (0, 2));
        });
    }

    #[test]
    fn a_taken_address_is_named() {
        on_runtime(async {
            let port = v4();
            let error = UdpPort::bind(port.local_addr().unwrap()).unwrap_err();
            assert!(error.to_string().contains("another process"), "{error}");
        });
    }
}
