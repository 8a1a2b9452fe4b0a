//! Lists and destroys the kernel's TCP connections by address (sock_diag(7)).
//!
//! The ip system uses this when a floating address moves: to reset the address's connections, to
//! count those that are still draining, and to tell other servers which clients are connected.
//!
//! Requests and replies are encoded by hand: linux/inet_diag.h is small and has not changed since
//! Linux 3.3, so a crate would bring nothing.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

use crate::linux::interfaces::octets;
use crate::linux::netlink_socket::{RequestSocket, ignore_errors, put_attribute, put_message};

/// Message types (linux/sock_diag.h).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;

/// The operations of a filter, and the attribute that carries it (linux/inet_diag.h).
const INET_DIAG_BC_JMP: u8 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const INET_DIAG_BC_D_COND: u8 = 8;
const INET_DIAG_REQ_BYTECODE: u16 = 1;

/// The sizes of `inet_diag_sockid`, of a request without filter, and of a reply without attributes.
const SOCKID_LEN: usize = 48;
const REQUEST_LEN: usize = 8 + SOCKID_LEN;
const RESPONSE_LEN: usize = 4 + SOCKID_LEN + 20;

/// The most addresses in one request: offsets within a filter have 16 bits.
pub(crate) const MAX_FILTER_ADDRESSES: usize = 512;

/// The most connections in one listing; the rest is ignored.
const MAX_CONNECTIONS: usize = 100_000;

/// Masks of TCP states (`TCPF_*` in include/net/tcp_states.h).
const TCPF_ESTABLISHED: u32 = 1 << 1;
const TCPF_TIME_WAIT: u32 = 1 << 6;
const TCPF_CLOSE: u32 = 1 << 7;
const TCPF_CLOSE_WAIT: u32 = 1 << 8;
const TCPF_LISTEN: u32 = 1 << 10;
/// All states from TCP_ESTABLISHED (1) to TCP_NEW_SYN_RECV (12).
const ALL_STATES: u32 = 0x1ffe;

/// The states in which a connection may still transfer data.
pub(crate) const OPEN_STATES: u32 = ALL_STATES & !(TCPF_LISTEN | TCPF_TIME_WAIT | TCPF_CLOSE);
/// The states in which a client may be waiting for this host without a timeout, so that it would
/// not notice a failover by itself.
pub(crate) const ESTABLISHED_STATES: u32 = TCPF_ESTABLISHED | TCPF_CLOSE_WAIT;

/// A TCP connection of this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpConnection {
    pub(crate) local: (IpAddr, u16),
    pub(crate) remote: (IpAddr, u16),
    /// AF_INET, or AF_INET6, which is also the family of an IPv6 socket with an IPv4 connection.
    family: u8,
    /// The kernel's id of the connection. It includes a cookie, so it matches no other one.
    id: [u8; SOCKID_LEN],
}

impl TcpConnection {
    /// Returns a connection that no socket of this host has.
    pub(crate) const fn without_socket(local: (IpAddr, u16), remote: (IpAddr, u16)) -> Self {
        Self { local, remote, family: 0, id: [0; SOCKID_LEN] }
    }
}

/// The end of a connection at which to look for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketEnd {
    Local,
    /// Local or remote.
    Any,
}

/// A sock_diag socket.
pub(crate) struct SockDiag(RequestSocket);

impl SockDiag {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2): EPROTONOSUPPORT if the kernel has no sock_diag.
    pub(crate) fn open() -> io::Result<Self> {
        RequestSocket::open(NETLINK_SOCK_DIAG).map(Self)
    }

    /// Lists the connections in these `states` that have one of these addresses, of which there may
    /// be at most [`MAX_FILTER_ADDRESSES`].
    ///
    /// # Errors
    /// The kernel's; ENOENT if it has no inet_diag.
    pub(crate) fn connections(
        &mut self,
        addresses: &[IpAddr],
        end: SocketEnd,
        states: u32,
    ) -> io::Result<Vec<TcpConnection>> {
        debug_assert!(addresses.len() <= MAX_FILTER_ADDRESSES);
        let mut found = Vec::new();
        if addresses.is_empty() {
            return Ok(found);
        }

        // An IPv6 socket may have IPv4 connections, and is listed under its own family.
        let has_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
        let families: &[i32] = if has_ipv4 { &[libc::AF_INET, libc::AF_INET6] } else { &[libc::AF_INET6] };
        let filter = filter_bytecode(addresses, end);
        for family in families {
            // Connections come and go during a dump, but all that stay are in it.
            let mut count = found.len();
            let connections = self.0.request(dump_request(*family as u8, states, &filter), |reply| {
                count += 1;
                if count <= MAX_CONNECTIONS { parse_connection(reply.payload()) } else { None }
            })?;
            found.extend(connections);
        }

        found.retain(|TcpConnection { local, remote, .. }| {
            addresses.contains(&local.0) || (end == SocketEnd::Any && addresses.contains(&remote.0))
        });
        Ok(found)
    }

    /// Destroys a connection: the other end gets a reset, and the process that has the socket gets
    /// ECONNABORTED. Succeeds if the connection is already gone.
    ///
    /// # Errors
    /// EOPNOTSUPP if the kernel was built without CONFIG_INET_DIAG_DESTROY, EPERM without
    /// CAP_NET_ADMIN.
    pub(crate) fn destroy(&mut self, connection: &TcpConnection) -> io::Result<()> {
        let mut body = request_body(connection.family, OPEN_STATES);
        body[8..].copy_from_slice(&connection.id);
        let mut request = Vec::new();
        put_message(&mut request, SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, |payload| payload.extend(body));
        self.0.request(request, |_| Some(())).map(drop).or_else(ignore_errors(&[libc::ENOENT, libc::ESTALE]))
    }
}

/// Builds an `inet_diag_req_v2` with an empty id.
fn request_body(family: u8, states: u32) -> [u8; REQUEST_LEN] {
    let mut body = [0; REQUEST_LEN];
    body[0] = family;
    body[1] = u8::try_from(libc::IPPROTO_TCP).unwrap_or_default();
    body[4..8].copy_from_slice(&states.to_ne_bytes());
    body
}

fn dump_request(family: u8, states: u32, filter: &[u8]) -> Vec<u8> {
    let mut request = Vec::new();
    put_message(&mut request, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, |payload| {
        payload.extend(request_body(family, states));
        put_attribute(payload, INET_DIAG_REQ_BYTECODE, filter);
    });
    request
}

/// Builds a filter that accepts connections with one of these addresses at that end.
///
/// A condition that matches is followed by a jump to the end of the program, which accepts. One
/// that fails skips this jump. If the last one fails, it jumps four bytes past the end, which
/// rejects (`inet_diag_bc_run` in net/ipv4/inet_diag.c). The program is built from its end.
fn filter_bytecode(addresses: &[IpAddr], end: SocketEnd) -> Vec<u8> {
    let ends: &[u8] = match end {
        SocketEnd::Local => &[INET_DIAG_BC_S_COND],
        SocketEnd::Any => &[INET_DIAG_BC_S_COND, INET_DIAG_BC_D_COND],
    };
    let conditions = ends.iter().flat_map(|code| addresses.iter().map(move |address| (code, address)));

    let mut bytes = Vec::new();
    for (code, address) in conditions.rev() {
        let mut condition = address_condition(*code, *address);
        let is_last = bytes.is_empty();

        if !is_last {
            let to_end = u16::try_from(4 + bytes.len()).unwrap_or(u16::MAX);
            condition.extend([INET_DIAG_BC_JMP, 4]);
            condition.extend(to_end.to_ne_bytes());
        }
        bytes = [condition, bytes].concat();
    }
    bytes
}

/// Encodes an `inet_diag_bc_op` with its `inet_diag_hostcond`, for one address and any port.
fn address_condition(code: u8, address: IpAddr) -> Vec<u8> {
    const ANY_PORT: i32 = -1;

    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let octets = octets(address);
    let length = 12 + octets.len();
    // A mismatch continues past the following jump, or past the end.
    let on_failure = u16::try_from(length + 4).unwrap_or(u16::MAX);

    let mut condition = vec![code, u8::try_from(length).unwrap_or(u8::MAX)];
    condition.extend(on_failure.to_ne_bytes());
    condition.extend([family as u8, (octets.len() * 8) as u8, 0, 0]);
    condition.extend(ANY_PORT.to_ne_bytes());
    condition.extend(octets);
    condition
}

/// Parses one `inet_diag_msg`.
fn parse_connection(body: &[u8]) -> Option<TcpConnection> {
    let body = body.get(..RESPONSE_LEN)?;
    let family = body[0];
    let id: [u8; SOCKID_LEN] = body[4..4 + SOCKID_LEN].try_into().ok()?;

    // The id begins with the local and the remote port, followed by their addresses.
    let local = (parse_address(family, &id[4..])?, u16::from_be_bytes([id[0], id[1]]));
    let remote = (parse_address(family, &id[20..])?, u16::from_be_bytes([id[2], id[3]]));
    Some(TcpConnection { local, remote, family, id })
}

fn parse_address(family: u8, bytes: &[u8]) -> Option<IpAddr> {
    match i32::from(family) {
        libc::AF_INET => Some(Ipv4Addr::from(*bytes.first_chunk::<4>()?).into()),
        libc::AF_INET6 => Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn requests_byte_by_byte() {
        // For little-endian machines only; all supported ones are.
        let body =
            dump_request(2, ESTABLISHED_STATES, &filter_bytecode(&[ip("192.0.2.1")], SocketEnd::Local));
        let mut expected = vec![92, 0, 0, 0, 20, 0, 1, 3, 0, 0, 0, 0, 0, 0, 0, 0];
        expected.extend([2, 6, 0, 0, 0x02, 0x01, 0, 0]);
        expected.extend([0; 48]);
        expected.extend([20, 0, 1, 0]);
        expected.extend([7, 16, 20, 0, 2, 32, 0, 0, 255, 255, 255, 255, 192, 0, 2, 1]);
        assert_eq!(body, expected);
        assert_eq!(OPEN_STATES, 0b1_1011_0011_1110);
    }

    #[test]
    fn a_filter_for_several_addresses_jumps_to_its_end() {
        let program = filter_bytecode(&[ip("192.0.2.1"), ip("2001:db8::1")], SocketEnd::Local);
        let mut expected = vec![7, 16, 20, 0, 2, 32, 0, 0, 255, 255, 255, 255, 192, 0, 2, 1];
        expected.extend([1, 4, 32, 0]);
        expected.extend([7, 28, 32, 0, 10, 128, 0, 0, 255, 255, 255, 255, 0x20, 1, 0x0d, 0xb8]);
        expected.extend([0; 11]);
        expected.push(1);
        assert_eq!(program, expected);
        // Runs the program as the kernel does: each path stops at the end, or four bytes beyond.
        for end in [SocketEnd::Local, SocketEnd::Any] {
            let addresses: Vec<_> = (1..=40).map(|n| ip(&format!("192.0.2.{n}"))).collect();
            let program = filter_bytecode(&addresses, end);
            for wanted in 0..addresses.len() * if end == SocketEnd::Any { 2 } else { 1 } {
                assert_eq!(run(&program, |n| n == wanted), 0, "{wanted}");
            }
            assert_eq!(run(&program, |_| false), -4);
        }
    }

    /// Returns how many bytes of a program remain if only its conditions for which `holds` returns
    /// true are met; zero accepts.
    fn run(program: &[u8], holds: impl Fn(usize) -> bool) -> i64 {
        let (mut at, mut left, mut n) = (0, i64::try_from(program.len()).unwrap(), 0);
        while left > 0 {
            let yes = i64::from(program[at + 1]);
            let no = i64::from(u16::from_ne_bytes([program[at + 2], program[at + 3]]));
            let step = match program[at] {
                INET_DIAG_BC_JMP => no,
                _ => {
                    n += 1;
                    if holds(n - 1) { yes } else { no }
                }
            };
            left -= step;
            at += usize::try_from(step).unwrap();
        }
        left
    }

    #[test]
    fn replies_are_parsed_and_damaged_ones_skipped() {
        let mut body = vec![10, 1, 0, 0, 0x1f, 0x90, 0xc0, 0x00];
        body.extend([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 192, 0, 2, 1]);
        body.extend([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 198, 51, 100, 7]);
        body.extend([3, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
        body.extend([0; 20]);
        let found = parse_connection(&body).unwrap();
        assert_eq!(found.local, (ip("192.0.2.1"), 8080));
        assert_eq!(found.remote, (ip("198.51.100.7"), 49_152));
        assert_eq!((found.family, &found.id[..]), (10, &body[4..52]));
        for length in 0..body.len() {
            assert_eq!(parse_connection(&body[..length]), None, "{length}");
        }
        body[0] = 1;
        assert_eq!(parse_connection(&body), None, "another family");
    }

    #[test]
    #[ignore = "system"]
    fn the_kernel_lists_what_is_connected() {
        // Listing needs no privilege. Nobody else uses these loopback addresses.
        for (address, other) in [("127.64.3.1", "127.64.3.2"), ("::1", "::2")] {
            let Ok(listener) = TcpListener::bind((ip(address), 0)) else {
                // IPv6 may be disabled.
                assert_eq!(address, "::1");
                continue;
            };
            let at = listener.local_addr().unwrap();
            let client = TcpStream::connect(at).unwrap();
            let (_server, from) = listener.accept().unwrap();
            let mut diag = SockDiag::open().unwrap();
            let found =
                diag.connections(&[ip(other), at.ip()], SocketEnd::Local, ESTABLISHED_STATES).unwrap();
            let server = |one: &&TcpConnection| one.local == (at.ip(), at.port());
            assert_eq!(found.iter().filter(server).count(), 1, "{found:?}");
            let one = found.iter().find(server).unwrap();
            assert_eq!(one.remote, (from.ip(), from.port()));
            // The client's socket has the address at its other end.
            let found = diag.connections(&[at.ip()], SocketEnd::Any, ESTABLISHED_STATES).unwrap();
            let ends = found.iter().filter(|one| [one.local.1, one.remote.1].contains(&at.port()));
            assert_eq!(ends.count(), 2, "{found:?}");
            // A listening socket is never in the list.
            assert!(found.iter().all(|one| one.remote.1 != 0), "{found:?}");
            assert!(diag.connections(&[ip(other)], SocketEnd::Any, OPEN_STATES).unwrap().is_empty());
            drop(client);
        }
    }
}
