//! Pings a witness with ICMP echo requests, like ping(8).
//!
//! A witness is an address outside of the cluster, such as the default gateway. Its answer shows
//! that this host's own network works. A node whose witness is silent does not vote that other
//! servers are down. The ping health check uses the same socket type.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::checksum::internet_checksum;

/// The message types of an echo request and of its reply.
#[derive(Clone, Copy)]
struct EchoTypes {
    request: u8,
    reply: u8,
}

/// RFC 792, "Echo or Echo Reply Message".
const ICMP_ECHO_TYPES: EchoTypes = EchoTypes { request: 8, reply: 0 };
/// RFC 4443 §4.
const ICMPV6_ECHO_TYPES: EchoTypes = EchoTypes { request: 128, reply: 129 };
/// Type, code, checksum, identifier and sequence number.
const HEADER_LEN: usize = 8;
const COOKIE_LEN: usize = 8;

/// A socket that pings one address and receives its answers.
#[derive(Debug)]
pub struct Witness {
    addr: IpAddr,
    /// Declared as UDP because the runtime has no type for ICMP sockets.
    socket: UdpSocket,
    /// Identifies answers to this socket: other processes on this host ping too, and an off-path
    /// attacker cannot guess it.
    cookie: [u8; COOKIE_LEN],
    /// True if the kernel also passes on the IP header.
    includes_ip_header: bool,
}

impl Witness {
    /// Opens a socket: one of the kernel's ping sockets if they are allowed
    /// (`net.ipv4.ping_group_range`, icmp(7)), else a raw one. Must be called within a tokio
    /// runtime. `addr` need not be reachable yet.
    ///
    /// # Errors
    /// `PermissionDenied` when neither kind is allowed because CAP_NET_RAW is missing. Otherwise
    /// those of socket(2) and getrandom(2).
    pub fn open(addr: IpAddr) -> io::Result<Self> {
        let (domain, protocol) = match addr {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        let open = |kind: Type| Socket::new(domain, kind.nonblocking().cloexec(), Some(protocol));
        let (socket, is_raw) = match open(Type::DGRAM) {
            Ok(socket) => (socket, false),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => (open(Type::RAW)?, true),
            Err(error) => return Err(error),
        };

        let mut cookie = [0; COOKIE_LEN];
        rustix::rand::getrandom(&mut cookie[..], rustix::rand::GetRandomFlags::empty())?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { addr, socket, cookie, includes_ip_header: is_raw && addr.is_ipv4() })
    }

    /// Sends one echo request, without waiting and without failing. A request that cannot be sent
    /// gets no answer. `nonce` is its sequence number, which the answer repeats.
    pub fn ping(&self, nonce: u16) {
        let mut message = [0; HEADER_LEN + COOKIE_LEN];
        message[0] = self.echo_types().request;
        message[4..6].copy_from_slice(&self.cookie[..2]);
        message[6..8].copy_from_slice(&nonce.to_be_bytes());
        message[HEADER_LEN..].copy_from_slice(&self.cookie);
        if self.addr.is_ipv4() {
            // The checksum of IPv6 covers addresses that only the kernel knows, so the kernel
            // computes it.
            let sum = internet_checksum(&[&message]);
            message[2..4].copy_from_slice(&sum.to_be_bytes());
        }

        let to = SocketAddr::new(self.addr, 0).into();
        let socket = SockRef::from(&self.socket);
        // A send may fail with a pending error from an earlier request. The kernel clears that
        // error when it returns it, so the send is tried once more.
        if let Err(error) = socket.send_to(&message, &to).or_else(|_| socket.send_to(&message, &to)) {
            tracing::debug!(witness = %self.addr, %error, "cannot ping the witness");
        }
    }

    /// Waits for the next answer and returns its nonce. Cancel safe.
    ///
    /// # Errors
    /// Only when the runtime shuts down.
    pub async fn answered(&self) -> io::Result<u16> {
        let mut buffer = [0; 256];
        loop {
            self.socket.readable().await?;
            // An error here belongs to an earlier request, and the kernel clears it when it returns
            // it.
            let Ok((length, from)) = self.socket.try_recv_from(&mut buffer) else { continue };
            if from.ip() == self.addr
                && let Some(nonce) = self.parse_reply(&buffer[..length])
            {
                return Ok(nonce);
            }
        }
    }

    const fn echo_types(&self) -> EchoTypes {
        match self.addr {
            IpAddr::V4(_) => ICMP_ECHO_TYPES,
            IpAddr::V6(_) => ICMPV6_ECHO_TYPES,
        }
    }

    /// Returns the nonce of a packet if it answers this socket.
    fn parse_reply(&self, packet: &[u8]) -> Option<u16> {
        let message = if self.includes_ip_header {
            // The low half of the first byte is the header's length in words of four bytes (RFC 791
            // §3.1).
            let header_len = usize::from(packet.first()? & 0xf) * 4;
            packet.get(header_len..)?
        } else {
            packet
        };

        let is_reply =
            message.first() == Some(&self.echo_types().reply) && message.get(HEADER_LEN..)? == self.cookie;

        let nonce = message.get(6..HEADER_LEN)?.try_into().ok()?;
        is_reply.then_some(u16::from_be_bytes(nonce))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    fn on_runtime(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { timeout(Duration::from_secs(10), test).await.unwrap() });
    }

    #[test]
    #[ignore = "system"]
    fn each_socket_gets_only_its_own_replies() {
        for addr in ["127.0.0.1", "::1"] {
            let addr = addr.parse().unwrap();
            on_runtime(async move {
                let one = Witness::open(addr).unwrap();
                let other = Witness::open(addr).unwrap();
                for nonce in [0, 7, u16::MAX] {
                    other.ping(1);
                    one.ping(nonce);
                    assert_eq!(one.answered().await.unwrap(), nonce, "{addr}");
                }
                timeout(Duration::from_millis(50), one.answered()).await.expect_err("the other's answers");
                for _ in 0..3 {
                    assert_eq!(other.answered().await.unwrap(), 1);
                }
            });
        }
    }

    #[test]
    #[ignore = "system"]
    fn other_packets_are_not_taken_for_replies() {
        on_runtime(async {
            let witness = Witness::open("127.0.0.1".parse().unwrap()).unwrap();
            let answer = |kind: u8, cookie: [u8; COOKIE_LEN], more: &[u8]| {
                let mut packet = if witness.includes_ip_header { vec![0x45; 20] } else { Vec::new() };
                packet.extend([kind, 0, 0, 0, 9, 9, 0x12, 0x34]);
                packet.extend(cookie);
                packet.extend(more);
                packet
            };
            let mut wrong = witness.cookie;
            wrong[7] ^= 1;
            assert_eq!(witness.parse_reply(&answer(0, witness.cookie, &[])), Some(0x1234));
            for packet in [
                answer(8, witness.cookie, &[]),
                answer(0, wrong, &[]),
                answer(0, witness.cookie, &[0]),
                Vec::new(),
                vec![0x4f],
                vec![0],
            ] {
                assert_eq!(witness.parse_reply(&packet), None, "{packet:?}");
            }
        });
    }

    #[test]
    fn checksums() {
        assert_eq!(internet_checksum(&[&[8, 0, 0, 0, 0x12, 0x34, 0, 1]]), 0xe5ca);
        assert_eq!(internet_checksum(&[&[0xff; 4]]), 0);
    }
}
