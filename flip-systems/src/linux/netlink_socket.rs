//! Netlink sockets for any protocol (netlink(7)): synchronous requests, subscriptions to
//! notifications, and the framing of messages and attributes.
//!
//! The kernel handles a request within sendmsg(2): when the call returns, the reply is in the
//! receive queue. So a synchronous request waits for nothing but the kernel's own lock, and saves
//! two turns of the event loop in the middle of a takeover.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use netlink_packet_core::{NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::{AsyncSocket, AsyncSocketExt, Socket, SocketAddr, TokioSocket};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{SockFilter, SockRef};

/// Room for the largest datagram of a dump, which has 32 KiB.
const MAX_DATAGRAM_LEN: usize = 64 * 1024;
/// The size of a subscription's receive buffer, in bytes: enough for several thousand notifications
/// while this process is busy.
const NOTIFICATION_BUFFER_SIZE: usize = 1024 * 1024;
/// A reply is normally there at once. This limit is for a kernel that drops it for lack of memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a dump is started if the list keeps changing while it is read.
const DUMP_ATTEMPTS: usize = 5;

pub(crate) const NLMSG_HDRLEN: usize = 16;
const NLMSG_SEQ_OFFSET: usize = 8;
const NLA_HDRLEN: usize = 4;

/// A socket for requests to the kernel.
pub(crate) struct RequestSocket {
    socket: Socket,
    port: u32,
    next_sequence: u32,
    buffer: Vec<u8>,
}

impl RequestSocket {
    /// Opens a socket for a protocol (`NETLINK_*`), in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2): EPROTONOSUPPORT if the kernel has no such protocol.
    pub(crate) fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        let port = socket.bind_auto()?.port_number();
        // Only the kernel may reply.
        socket.connect(&SocketAddr::new(0, 0))?;
        SockRef::from(&socket).set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self { socket, port, next_sequence: 1, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Returns the port id, which notifications about changes by this socket carry.
    pub(crate) const fn port(&self) -> u32 {
        self.port
    }

    /// Sends one request, which has NLM_F_ACK or NLM_F_DUMP, and returns the replies that `parse`
    /// accepts. A dump whose list changed while it was read is repeated.
    ///
    /// # Errors
    /// The kernel's, or `Interrupted` when the list changed during each attempt.
    pub(crate) fn request<T>(
        &mut self,
        mut request: Vec<u8>,
        mut parse: impl FnMut(RawMessage<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        for _ in 0..DUMP_ATTEMPTS {
            let mut replies = Vec::new();
            let mut is_interrupted = false;
            self.exchange(&mut request, |_, reply| {
                is_interrupted |= reply.flags & NLM_F_DUMP_INTR != 0;
                if let Some(status) = reply.status() {
                    return ControlFlow::Break(status);
                }
                if let Some(parsed) = parse(reply) {
                    replies.push(parsed);
                }
                ControlFlow::Continue(())
            })?;

            if !is_interrupted {
                return Ok(replies);
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "netlink dump was interrupted by concurrent changes"))
    }

    /// Gives the requests in a datagram their sequence numbers, and sends it. Passes each reply to
    /// `handle`, with the index of the request that it answers, until `handle` returns `Break` with
    /// the result.
    ///
    /// # Errors
    /// That of `handle`, those of sendmsg(2) and recvmsg(2), or `TimedOut`.
    pub(crate) fn exchange(
        &mut self,
        requests: &mut [u8],
        mut handle: impl FnMut(usize, RawMessage<'_>) -> ControlFlow<io::Result<()>>,
    ) -> io::Result<()> {
        let first_sequence = self.next_sequence;
        let count = self.assign_sequence_numbers(requests);
        self.socket.send(requests, 0)?;

        loop {
            self.buffer.clear();
            match self.socket.recv(&mut self.buffer, 0) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "netlink request timed out"));
                }
                Err(error) => return Err(error),
            }

            for reply in raw_messages(&self.buffer) {
                // Any other index is a leftover of an earlier exchange that failed or timed out.
                let index = reply.sequence.wrapping_sub(first_sequence) as usize;
                if index < count
                    && let ControlFlow::Break(result) = handle(index, reply)
                {
                    return result;
                }
            }
        }
    }

    /// Numbers the requests in a datagram consecutively, and returns how many there are.
    fn assign_sequence_numbers(&mut self, requests: &mut [u8]) -> usize {
        let lengths: Vec<_> = raw_messages(requests).map(|request| request.bytes.len()).collect();
        let mut start = 0;
        for length in &lengths {
            requests[start + NLMSG_SEQ_OFFSET..][..4].copy_from_slice(&self.next_sequence.to_ne_bytes());
            self.next_sequence = self.next_sequence.wrapping_add(1);
            start += length.next_multiple_of(4);
        }
        lengths.len()
    }
}

/// A subscription to multicast groups. It misses no change after [`Subscription::open`].
pub(crate) struct Subscription {
    socket: TokioSocket,
    buffer: Vec<u8>,
}

impl Subscription {
    /// Subscribes to groups of a protocol (such as `RTNLGRP_*` of `NETLINK_ROUTE`), in the network
    /// namespace of the calling thread and within a tokio runtime. The BPF `filter` may be empty.
    /// It only saves work: callers must cope with notifications that it would have dropped.
    ///
    /// # Errors
    /// Those of socket(2) and bind(2).
    pub(crate) fn open(protocol: isize, groups: &[u32], filter: &[SockFilter]) -> io::Result<Self> {
        let mut socket = TokioSocket::new(protocol)?;
        // This needs CAP_NET_ADMIN. A smaller buffer only overflows sooner.
        let _ = set_socket_recv_buffer_size_force(socket.socket_ref(), NOTIFICATION_BUFFER_SIZE);
        if !filter.is_empty()
            && let Err(error) = SockRef::from(socket.socket_ref()).attach_filter(filter)
        {
            tracing::debug!(%error, "cannot filter netlink notifications");
        }

        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (group - 1));
        socket.socket_mut().bind(&SocketAddr::new(0, mask))?;
        Ok(Self { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Waits for the next datagram of notifications. Cancel safe.
    ///
    /// # Errors
    /// ENOBUFS if notifications were lost. Then open a new subscription, and only afterwards read
    /// the current state: the kernel reports an overflow once, and silently drops further
    /// notifications until the queue is empty (netlink_overrun in net/netlink/af_netlink.c).
    pub(crate) async fn receive(&mut self) -> io::Result<&[u8]> {
        self.buffer.clear();
        self.socket.recv(&mut self.buffer).await?;
        Ok(&self.buffer)
    }
}

/// A message with its header (`nlmsghdr`) parsed.
#[derive(Clone, Copy)]
pub(crate) struct RawMessage<'a> {
    pub(crate) kind: u16,
    flags: u16,
    sequence: u32,
    /// In a notification: the port id of the socket that caused the change.
    pub(crate) port: u32,
    /// The whole message, including the header.
    pub(crate) bytes: &'a [u8],
}

impl<'a> RawMessage<'a> {
    pub(crate) fn payload(&self) -> &'a [u8] {
        &self.bytes[NLMSG_HDRLEN..]
    }

    /// Returns the result of a request, if this is an acknowledgement, an error, or the end of a
    /// dump. A dump that failed halfway also ends with NLMSG_DONE, but with an error code.
    pub(crate) fn status(&self) -> Option<io::Result<()>> {
        let code = self.payload().first_chunk().map(|code| i32::from_ne_bytes(*code));
        let code = match self.kind {
            NLMSG_ERROR => code.unwrap_or(-libc::EBADMSG),
            NLMSG_DONE => code.unwrap_or(0),
            _ => return None,
        };
        Some(if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(()) })
    }
}

/// Returns the messages of a datagram, up to the first truncated one.
pub(crate) fn raw_messages(mut datagram: &[u8]) -> impl Iterator<Item = RawMessage<'_>> {
    std::iter::from_fn(move || {
        let header = datagram.first_chunk::<NLMSG_HDRLEN>()?;
        let length = u32_at(header, 0) as usize;
        if length < NLMSG_HDRLEN {
            return None;
        }

        let bytes = datagram.get(..length)?;
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(RawMessage {
            kind: u16_at(header, 4),
            flags: u16_at(header, 6),
            sequence: u32_at(header, NLMSG_SEQ_OFFSET),
            port: u32_at(header, 12),
            bytes,
        })
    })
}

fn u16_at(header: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([header[at], header[at + 1]])
}

fn u32_at(header: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

/// Returns an error handler for `or_else` that takes these error numbers for success.
pub(crate) fn ignore_errors(codes: &[i32]) -> impl Fn(io::Error) -> io::Result<()> {
    move |error| {
        if error.raw_os_error().is_some_and(|code| codes.contains(&code)) { Ok(()) } else { Err(error) }
    }
}

/// Appends a message, whose payload `fill` appends. Its sequence number and port id are zero.
pub(crate) fn put_message(bytes: &mut Vec<u8>, kind: u16, flags: u16, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = bytes.len();
    // The length is written once the payload is known.
    bytes.extend([0; 4]);
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend([0; 8]);
    fill(bytes);

    let length = u32::try_from(bytes.len() - start).unwrap_or(u32::MAX);
    bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
}

/// Appends an attribute. Its length includes its header, but not the padding.
pub(crate) fn put_attribute(bytes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = u16::try_from(NLA_HDRLEN + value.len()).unwrap_or(u16::MAX);
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

/// Returns the type and the value of each attribute, up to the first truncated one.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let header = bytes.first_chunk::<NLA_HDRLEN>()?;
        let length = usize::from(u16_at(header, 0));
        let kind = u16_at(header, 2) & libc::NLA_TYPE_MASK as u16;

        let value = bytes.get(NLA_HDRLEN..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// Returns the value of the first attribute of this type.
pub(crate) fn find_attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NLMSG_NOOP};

    use super::*;

    #[test]
    fn a_message_byte_by_byte() {
        let mut bytes = Vec::new();
        put_message(&mut bytes, 21, NLM_F_REQUEST | NLM_F_ACK, |payload| put_attribute(payload, 1, &[7]));
        assert_eq!(bytes, [24, 0, 0, 0, 21, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 1, 0, 7, 0, 0, 0]);
        let message = raw_messages(&bytes).next().unwrap();
        assert_eq!((message.kind, find_attribute(message.payload(), 1)), (21, Some(&[7][..])));
        for datagram in [&[][..], &[1, 2], &[0; 16], &[255; 64], &[16, 0, 0, 0, 9]] {
            assert_eq!(raw_messages(datagram).count(), 0, "{datagram:?}");
        }
    }

    #[test]
    fn replies_to_an_earlier_exchange_are_skipped() {
        let mut socket = RequestSocket::open(netlink_sys::protocols::NETLINK_ROUTE).unwrap();
        let mut requests = Vec::new();
        for _ in 0..3 {
            put_message(&mut requests, NLMSG_NOOP, NLM_F_REQUEST | NLM_F_ACK, |_| {});
        }
        // Each round leaves two acknowledgements unread.
        for _ in 0..2 {
            let result = socket.exchange(&mut requests, |index, reply| {
                assert_eq!(index, 0);
                ControlFlow::Break(reply.status().unwrap())
            });
            result.unwrap();
        }
    }
}
