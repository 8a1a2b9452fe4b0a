//! Packet sockets with BPF filters, which wake up only for the frames that matter: conflicts for
//! our addresses, replies to our requests, and path probes (test segments that a new holder sends
//! before it forwards connections to this host).
//!
//! flip has to watch for conflicts itself, because the kernel does not report that an address is
//! used twice. For IPv4 the kernel does not check. For IPv6 flip disables the check
//! (`IFA_F_NODAD`), because it takes a second and would fail against a former holder that is just
//! leaving.
//!
//! In the filters, `jump_if_equal(value, a, b)` skips `a` instructions if the loaded value is
//! equal, and `b` instructions if it is not. Offsets count from the start of the Ethernet frame.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use socket2::{Domain, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::frames::{IPPROTO_ICMPV6, ND_NEIGHBOR_ADVERT, ND_NEIGHBOR_SOLICIT};
use crate::ip::IpManager;
use crate::ip::tcp::drain::path_probe::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use crate::linux::bpf::{accept, instruction, jump_if_equal, load_byte, load_word, reject};
use crate::linux::sys;

/// How many addresses the kernel can compare, since its filters have at most 4,096 instructions.
/// With more addresses, every frame of the protocol wakes us.
const MAX_FILTER_ADDRESSES: usize = 800;

/// How many bytes of a frame are read; the relevant ones are at its start.
const FRAME_BUFFER_LEN: usize = 2048;

/// How long a listener waits before it checks whether it is still needed.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after an error.
const RECEIVE_ERROR_BACKOFF: Duration = Duration::from_secs(1);

/// A socket that receives frames of one protocol on all interfaces.
pub(crate) struct FrameListener {
    socket: AsyncFd<Socket>,
}

impl FrameListener {
    /// Opens a listener for each family among these addresses. Call it within a tokio runtime.
    ///
    /// # Errors
    /// Those of socket(2), setsockopt(2) and epoll_ctl(2).
    pub(crate) fn for_conflicts(addresses: impl Iterator<Item = IpAddr>) -> io::Result<Vec<Self>> {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for address in addresses {
            match address {
                IpAddr::V4(ip) => v4.push(u32::from(ip)),
                // Only the last four bytes are compared here. Frames about other addresses with the
                // same last bytes are ignored later.
                IpAddr::V6(ip) => v6.push(u32::try_from(u128::from(ip) & 0xffff_ffff).unwrap_or(0)),
            }
        }

        let mut listeners = Vec::new();
        if !v4.is_empty() {
            listeners.push(Self::bind(libc::ETH_P_ARP, &arp_filter(&v4))?);
        }
        if !v6.is_empty() {
            listeners.push(Self::bind(libc::ETH_P_IPV6, &nd_filter(&v6))?);
        }
        Ok(listeners)
    }

    fn bind(protocol: i32, filter: &[SockFilter]) -> io::Result<Self> {
        // With protocol 0 the socket receives nothing until the filter is attached (packet(7)).
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
        socket.attach_filter(filter)?;
        let protocol = u16::try_from(protocol).map_err(|_| io::ErrorKind::InvalidInput)?;
        sys::bind_packet(&socket, protocol)?;
        Ok(Self { socket: flip_runtime::net::register_readable(socket)? })
    }

    /// Opens a listener for replies: unicast ARP packets, or unicast neighbour advertisements. Call
    /// it within a tokio runtime.
    ///
    /// # Errors
    /// As [`FrameListener::for_conflicts`].
    pub(crate) fn for_replies(v6: bool) -> io::Result<Self> {
        if v6 {
            return Self::bind(libc::ETH_P_IPV6, &unicast_advertisement_filter());
        }
        let unicast_filter = [load_packet_type(), jump_if_equal(PACKET_HOST, 0, 1), accept(), reject()];
        Self::bind(libc::ETH_P_ARP, &unicast_filter)
    }

    /// Opens a listener for the TCP segments that verify the forwarding path to this host
    /// ([`crate::ip::tcp::drain::path_probe`]). Call it within a tokio runtime.
    ///
    /// # Errors
    /// As [`FrameListener::for_conflicts`].
    pub(crate) fn for_path_probes(v6: bool) -> io::Result<Self> {
        const IPV4_SOURCE_OFFSET: u32 = 26;
        const IPV6_SOURCE_OFFSET: u32 = 22;

        let source = PROBE_SOURCE_V6.to_bits();
        let first_word = (source >> 96) as u32;
        let last_word = source as u32;

        // Each failed comparison jumps to the last instruction, which drops the frame.
        if v6 {
            let filter = [
                load_packet_type(),
                jump_if_equal(PACKET_HOST, 0, 5),
                load_word(IPV6_SOURCE_OFFSET),
                jump_if_equal(first_word, 0, 3),
                load_word(IPV6_SOURCE_OFFSET + 12),
                jump_if_equal(last_word, 0, 1),
                accept(),
                reject(),
            ];
            Self::bind(libc::ETH_P_IPV6, &filter)
        } else {
            let filter = [
                load_packet_type(),
                jump_if_equal(PACKET_HOST, 0, 3),
                load_word(IPV4_SOURCE_OFFSET),
                jump_if_equal(PROBE_SOURCE_V4.to_bits(), 0, 1),
                accept(),
                reject(),
            ];
            Self::bind(libc::ETH_P_IP, &filter)
        }
    }

    /// Waits for a frame. Returns the index of the interface on which it arrived, and its length in
    /// `buffer`; `None` after a spurious wakeup. May be aborted at any time.
    ///
    /// # Errors
    /// Those of recvfrom(2).
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(u32, usize)>> {
        // A flood of frames must not delay hooks.
        tokio::task::yield_now().await;
        let mut ready = self.socket.readable().await?;
        match ready.try_io(|socket| sys::receive_frame(socket.get_ref(), buffer)) {
            // An interface that goes down reports this on every packet socket.
            Ok(Err(error)) if error.raw_os_error() == Some(libc::ENETDOWN) => Ok(None),
            Ok(received) => received.map(Some),
            Err(_would_block) => Ok(None),
        }
    }

    /// Passes frames to `on_frame` for as long as `should_continue` returns true and the manager
    /// exists. `what` names the frames in the log.
    pub(crate) async fn run_while(
        self,
        what: &str,
        manager: Weak<IpManager>,
        on_frame: impl Fn(&Arc<IpManager>, u32, &[u8]) + Send,
        should_continue: impl Fn(&IpManager) -> bool + Send,
    ) {
        let mut buffer = [0; 256];
        loop {
            let frame = tokio::time::timeout(IDLE_CHECK_INTERVAL, self.receive(&mut buffer)).await;
            let Some(manager) = manager.upgrade() else { return };
            match frame {
                Ok(Ok(Some((ifindex, length)))) => on_frame(&manager, ifindex, &buffer[..length]),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot listen for {what}");
                    tokio::time::sleep(RECEIVE_ERROR_BACKOFF).await;
                }
                Ok(Ok(None)) | Err(_) => {}
            }
            if !should_continue(&manager) {
                return;
            }
        }
    }

    /// Passes all frames to conflict detection until the manager is dropped. May be aborted at any
    /// time.
    pub(crate) async fn run_conflict_detection(self, manager: Weak<IpManager>) {
        let mut buffer = [0; FRAME_BUFFER_LEN];
        loop {
            match self.receive(&mut buffer).await {
                Ok(None) => {}
                Ok(Some((ifindex, length))) => {
                    let Some(manager) = manager.upgrade() else { return };
                    manager.handle_conflict_frame(ifindex, &buffer[..length]);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot listen for address conflicts");
                    tokio::time::sleep(RECEIVE_ERROR_BACKOFF).await;
                }
            }
        }
    }
}

/// Accepts the frame if the loaded value is one of our addresses, and continues otherwise.
fn accept_if_any_of(addresses: &[u32]) -> Vec<SockFilter> {
    addresses.iter().flat_map(|address| [jump_if_equal(*address, 0, 1), accept()]).collect()
}

/// Accepts ARP packets from one of our addresses, and probes for one of them.
fn arp_filter(addresses: &[u32]) -> Vec<SockFilter> {
    const SENDER_IP_OFFSET: u32 = 28;
    const TARGET_IP_OFFSET: u32 = 38;

    if addresses.len() > MAX_FILTER_ADDRESSES {
        return vec![accept()];
    }

    let mut filter = vec![load_word(SENDER_IP_OFFSET)];
    filter.extend(accept_if_any_of(addresses));

    // A probe has the sender address 0.0.0.0, and is about its target.
    filter.extend([jump_if_equal(0, 1, 0), reject(), load_word(TARGET_IP_OFFSET)]);
    filter.extend(accept_if_any_of(addresses));
    filter.push(reject());
    filter
}

/// Accepts the neighbour advertisements that are unicast to this host.
fn unicast_advertisement_filter() -> [SockFilter; 8] {
    [
        load_packet_type(),
        jump_if_equal(PACKET_HOST, 0, 5),
        load_byte(NEXT_HEADER_OFFSET),
        jump_if_equal(IPPROTO_ICMPV6.into(), 0, 3),
        load_byte(ICMPV6_TYPE_OFFSET),
        jump_if_equal(ND_NEIGHBOR_ADVERT.into(), 0, 1),
        accept(),
        reject(),
    ]
}

/// The frame is addressed to the MAC address of the interface.
const PACKET_HOST: u32 = 0;

/// Loads the packet type (packet(7), `sll_pkttype`).
fn load_packet_type() -> SockFilter {
    // Offsets from SKF_AD_OFF up select metadata of the frame.
    load_byte((libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32)
}

/// Offsets in an ICMPv6 frame.
const NEXT_HEADER_OFFSET: u32 = 20;
const ICMPV6_TYPE_OFFSET: u32 = 54;

/// Accepts advertisements of one of our addresses, solicitations from one of them, and probes for
/// one of them.
fn nd_filter(addresses: &[u32]) -> Vec<SockFilter> {
    const SOURCE_TAIL_OFFSET: u32 = 34;
    const TARGET_TAIL_OFFSET: u32 = 74;

    let mut filter = vec![
        load_byte(NEXT_HEADER_OFFSET),
        jump_if_equal(IPPROTO_ICMPV6.into(), 1, 0),
        reject(),
        load_byte(ICMPV6_TYPE_OFFSET),
        jump_if_equal(ND_NEIGHBOR_ADVERT.into(), 3, 0),
        jump_if_equal(ND_NEIGHBOR_SOLICIT.into(), 1, 0),
        reject(),
    ];
    // A solicitation continues with the next instruction, an advertisement with the one after it.
    if addresses.len() > MAX_FILTER_ADDRESSES {
        filter.extend([accept(), accept()]);
        return filter;
    }

    // The number of instructions that check the source address: one load, two for each address, and
    // two that reject everything but a probe.
    let source_check_len = 1 + 2 * addresses.len() + 2;
    // Advertisements may come from any address of the host, so only their target counts. The first
    // jump takes a solicitation to the source check, and the second takes an advertisement past
    // that check. Only unconditional jumps can skip more than 255 instructions.
    filter.push(instruction(libc::BPF_JMP | libc::BPF_JA, 0, 0, 1));
    filter.push(instruction(
        libc::BPF_JMP | libc::BPF_JA,
        0,
        0,
        u32::try_from(source_check_len).unwrap_or(0),
    ));

    filter.push(load_word(SOURCE_TAIL_OFFSET));
    filter.extend(accept_if_any_of(addresses));

    // A probe comes from the unspecified address, and is about its target.
    filter.extend([jump_if_equal(0, 1, 0), reject(), load_word(TARGET_TAIL_OFFSET)]);
    filter.extend(accept_if_any_of(addresses));
    filter.push(reject());
    filter
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::super::frames::announcement;
    use super::super::probe::NeighbourRequest;
    use super::*;
    use crate::linux::interfaces::Mac;

    const MAC: Mac = Mac([2, 0, 0x5e, 1, 2, 3]);

    fn conflict_probe(address: IpAddr, mac: Mac) -> Vec<u8> {
        NeighbourRequest::conflict_probe(3, mac, address).frame().unwrap()
    }

    /// Returns whether the kernel lets a frame through.
    fn passes(filter: &[SockFilter], frame: &[u8]) -> bool {
        let (sender, mut receiver) = Socket::pair(Domain::UNIX, Type::DGRAM.nonblocking(), None).unwrap();
        receiver.attach_filter(filter).unwrap();
        sender.send(frame).unwrap();
        let mut buffer = [0; FRAME_BUFFER_LEN];
        match receiver.read(&mut buffer) {
            Ok(length) => length == frame.len(),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                false
            }
        }
    }

    fn v4(address: &str) -> u32 {
        u32::from(address.parse::<std::net::Ipv4Addr>().unwrap())
    }

    #[test]
    fn the_arp_filter_accepts_only_our_addresses() {
        let ours: Vec<u32> = (1..=MAX_FILTER_ADDRESSES as u32).map(|n| v4("192.0.2.0") + n).collect();
        let few = arp_filter(&[v4("192.0.2.7"), v4("192.0.2.8")]);
        let many = arp_filter(&ours);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        for (address, wanted) in [("192.0.2.7", true), ("192.0.2.8", true), ("198.51.100.7", false)] {
            for frame in
                announcement(ip(address), MAC, false).iter().chain([&conflict_probe(ip(address), MAC)])
            {
                assert_eq!(passes(&few, frame), wanted, "{address}");
                assert_eq!(passes(&many, frame), wanted, "{address}");
            }
        }
        // Another host asks for our address: the kernel answers, and the listener ignores it.
        let mut request = conflict_probe(ip("192.0.2.7"), MAC);
        request[28..32].copy_from_slice(&[192, 0, 3, 99]);
        assert!(!passes(&few, &request));
        let all = arp_filter(&vec![1; MAX_FILTER_ADDRESSES + 1]);
        assert!(passes(&all, &request));
    }

    #[test]
    fn the_ndp_filter_accepts_only_our_addresses() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let few = nd_filter(&[5, 6]);
        let many = nd_filter(&(1..=MAX_FILTER_ADDRESSES as u32).collect::<Vec<_>>());
        for (address, wanted) in [("2001:db8::5", true), ("2001:db8::6", true), ("2001:db8::1:5", false)] {
            for frame in
                announcement(ip(address), MAC, false).iter().chain([&conflict_probe(ip(address), MAC)])
            {
                assert_eq!(passes(&few, frame), wanted, "{address}");
                assert_eq!(passes(&many, frame), wanted, "{address}");
            }
        }
        // A neighbour resolves our address.
        let mut solicitation = conflict_probe(ip("2001:db8::5"), MAC);
        solicitation[22..38].copy_from_slice(&[0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 99]);
        assert!(!passes(&few, &solicitation));
        // A host resolves another address, and uses ours as its own.
        solicitation[37] = 5;
        solicitation[77] = 99;
        assert!(passes(&few, &solicitation));
        let mut other = conflict_probe(ip("2001:db8::5"), MAC);
        for (at, byte) in [(20, 6), (54, 128)] {
            let before = std::mem::replace(&mut other[at], byte);
            assert!(!passes(&few, &other), "byte {at}");
            other[at] = before;
        }
        let all = nd_filter(&vec![1; MAX_FILTER_ADDRESSES + 1]);
        assert!(passes(&all, &conflict_probe(ip("2001:db8::99"), MAC)));
    }
}
