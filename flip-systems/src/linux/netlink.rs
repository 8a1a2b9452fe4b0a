//! A synchronous route netlink socket.
//!
//! The kernel handles a route request within sendmsg(2): when the call returns, the answer is in
//! the receive queue. So a synchronous request waits for nothing but the kernel's own lock, and
//! saves two turns of the event loop, in the middle of a takeover.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_ECHO, NLM_F_EXCL, NLM_F_REPLACE,
    NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoMacVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, MacVlanMode,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::RuleMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};

use crate::linux::mac::Mac;

/// The largest datagram that the kernel sends in a dump (NLMSG_GOODSIZE and its growth, 32 KiB).
pub(crate) const MAX_DATAGRAM_LEN: usize = 64 * 1024;

/// How long the kernel may take to answer. The answer is normally there at once; the limit is for a
/// kernel that drops it for lack of memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often an interrupted dump is retried.
const DUMP_TRIES: usize = 5;

/// How many addresses [`Netlink::set_addresses`] takes. Their answers fit into the socket's queue
/// many times over.
pub(crate) const MAX_ADDRESS_BATCH: usize = 64;

/// A socket for requests.
pub(crate) struct Netlink {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

/// Opens a socket for requests of a protocol (`NETLINK_*`), in the network namespace of the calling
/// thread.
///
/// # Errors
/// Those of socket(2): EPROTONOSUPPORT if the kernel has no such protocol.
pub(crate) fn connect(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    // Only the kernel may answer.
    socket.connect(&SocketAddr::new(0, 0))?;
    socket2::SockRef::from(&socket).set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

impl Netlink {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2).
    pub(crate) fn open() -> io::Result<Self> {
        let socket = connect(NETLINK_ROUTE)?;
        Ok(Self { socket, sequence: 0, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Adds addresses, or changes existing ones to match `wanted`: at most [`MAX_ADDRESS_BATCH`], in one system
    /// call. Returns for each how the kernel has it afterwards, or why it was not changed;
    /// `Ok(None)` if the kernel does not report it.
    ///
    /// IPv4 answers with the address itself (NLM_F_ECHO). IPv6 does not (inet6_ifa_notify in
    /// net/ipv6/addrconf.c names no receiver), so each request is followed by a query.
    ///
    /// # Errors
    /// Those of sendmsg(2) and recvmsg(2); in this case it is unknown which addresses were changed.
    pub(crate) fn set_addresses(
        &mut self,
        wanted: Vec<AddressMessage>,
    ) -> io::Result<Vec<io::Result<Option<AddressMessage>>>> {
        debug_assert!(wanted.len() <= MAX_ADDRESS_BATCH);
        let mut answers: Vec<_> = wanted.iter().map(|_| Ok(None)).collect();
        let mut bytes = Vec::with_capacity(wanted.len() * 160 + 16);
        let first = self.sequence.wrapping_add(1);
        for message in wanted {
            let question = (message.header.family == AddressFamily::Inet6).then(|| address_query(&message));
            let set = RouteNetlinkMessage::NewAddress(message);
            let flags = NLM_F_REQUEST | NLM_F_ECHO | NLM_F_CREATE | NLM_F_REPLACE;
            self.push(NetlinkPayload::InnerMessage(set), flags, &mut bytes);
            match question {
                Some(question) => {
                    let get = RouteNetlinkMessage::GetAddress(question);
                    self.push(NetlinkPayload::InnerMessage(get), NLM_F_REQUEST, &mut bytes);
                }
                // Each address uses two numbers, so that an answer shows which one it is about.
                None => self.sequence = self.sequence.wrapping_add(1),
            }
        }
        // The kernel handles a datagram in order, so this request is answered last.
        self.push(NetlinkPayload::Noop, NLM_F_REQUEST | NLM_F_ACK, &mut bytes);
        let last = self.sequence;
        self.socket.send(&bytes, 0)?;
        loop {
            self.receive()?;
            for message in messages(&self.buffer) {
                let sequence = message.header.sequence_number;
                // An error stays an error, whatever the query after it returns.
                let answer = answers
                    .get_mut(sequence.wrapping_sub(first) as usize / 2)
                    .filter(|answer| answer.is_ok());
                match message.payload {
                    NetlinkPayload::Error(_) if sequence == last => return Ok(answers),
                    NetlinkPayload::Error(error) => {
                        if let Some(answer) = answer {
                            *answer = Err(error.to_io());
                        }
                    }
                    NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(address)) => {
                        if let Some(answer) = answer {
                            *answer = Ok(Some(address));
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Deletes an address.
    ///
    /// # Errors
    /// The kernel's; EADDRNOTAVAIL when there is no such address.
    pub(crate) fn delete_address(&mut self, message: AddressMessage) -> io::Result<()> {
        self.request(&RouteNetlinkMessage::DelAddress(message), NLM_F_REQUEST | NLM_F_ACK).map(drop)
    }

    /// Lists all addresses of this network namespace.
    ///
    /// # Errors
    /// The kernel's, or `Interrupted` when the list changed during each of several tries.
    pub(crate) fn addresses(&mut self) -> io::Result<Vec<AddressMessage>> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let answers = self.dump(&request)?;
        Ok(answers
            .into_iter()
            .filter_map(|m| if let RouteNetlinkMessage::NewAddress(a) = m { Some(a) } else { None })
            .collect())
    }

    /// Lists all links of this network namespace.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn links(&mut self) -> io::Result<Vec<LinkMessage>> {
        let answers = self.dump(&RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
        Ok(answers
            .into_iter()
            .filter_map(|m| if let RouteNetlinkMessage::NewLink(l) = m { Some(l) } else { None })
            .collect())
    }

    /// Creates a macvlan in bridge mode on the link `parent`, switched off.
    ///
    /// # Errors
    /// The kernel's; EOPNOTSUPP when it has no macvlan.
    pub(crate) fn add_macvlan(&mut self, name: &str, parent: u32, mac: Mac, alias: &str) -> io::Result<()> {
        let mut message = LinkMessage::default();
        let data = InfoData::MacVlan(vec![InfoMacVlan::Mode(MacVlanMode::Bridge)]);
        message.attributes = vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::Link(parent),
            LinkAttribute::Address(mac.0.to_vec()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::MacVlan), LinkInfo::Data(data)]),
        ];
        self.change(&RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)?;
        // The kernel ignores an alias in the request that creates a link.
        let mut message = LinkMessage::default();
        message.attributes =
            vec![LinkAttribute::IfName(name.to_owned()), LinkAttribute::IfAlias(alias.to_owned())];
        self.change(&RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Switches a link on.
    ///
    /// # Errors
    /// The kernel's; EADDRINUSE for a macvlan whose hardware address is already used on its parent.
    pub(crate) fn set_up(&mut self, name: &str) -> io::Result<()> {
        let mut message = LinkMessage::default();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes = vec![LinkAttribute::IfName(name.to_owned())];
        self.change(&RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Deletes a link. It is no error if the link does not exist.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn delete_link(&mut self, index: u32) -> io::Result<()> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        match self.change(&RouteNetlinkMessage::DelLink(message), 0) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
            result => result,
        }
    }

    /// Adds a route. An existing one with the same destination and metric stays.
    ///
    /// # Errors
    /// The kernel's; EEXIST if there is one.
    pub(crate) fn add_route(&mut self, message: RouteMessage) -> io::Result<()> {
        self.change(&RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a route.
    ///
    /// # Errors
    /// The kernel's; ESRCH if there is no such route.
    pub(crate) fn delete_route(&mut self, message: RouteMessage) -> io::Result<()> {
        self.change(&RouteNetlinkMessage::DelRoute(message), 0)
    }

    /// Lists all routes of this network namespace, of both families and all tables.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn routes(&mut self) -> io::Result<Vec<RouteMessage>> {
        let answers = self.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))?;
        Ok(answers
            .into_iter()
            .filter_map(|m| if let RouteNetlinkMessage::NewRoute(r) = m { Some(r) } else { None })
            .collect())
    }

    /// Returns the route that a packet to `ip` would take if it arrived on this link.
    ///
    /// # Errors
    /// The kernel's; ENETUNREACH if there is none.
    pub(crate) fn input_route(&mut self, ip: Ipv6Addr, index: u32) -> io::Result<Option<RouteMessage>> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet6;
        message.header.destination_prefix_length = 128;
        message.attributes =
            vec![RouteAttribute::Destination(RouteAddress::Inet6(ip)), RouteAttribute::Iif(index)];
        let answers = self.request(&RouteNetlinkMessage::GetRoute(message), NLM_F_REQUEST | NLM_F_ACK)?;
        Ok(answers
            .into_iter()
            .find_map(|m| if let RouteNetlinkMessage::NewRoute(r) = m { Some(r) } else { None }))
    }

    /// Returns whether the host takes packets to `ip` for its own, without a list of its addresses.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn is_local(&mut self, ip: IpAddr) -> io::Result<bool> {
        let mut message = RouteMessage::default();
        message.header.address_family = if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        message.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        message.attributes = vec![RouteAttribute::Destination(ip.into())];
        match self.request(&RouteNetlinkMessage::GetRoute(message), NLM_F_REQUEST | NLM_F_ACK) {
            Ok(answers) => Ok(answers.iter().any(
                |answer| matches!(answer, RouteNetlinkMessage::NewRoute(r) if r.header.kind == RouteType::Local),
            )),
            Err(error) => match error.raw_os_error() {
                Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL | libc::EACCES) => Ok(false),
                _ => Err(error),
            },
        }
    }

    /// Adds a rule.
    ///
    /// # Errors
    /// The kernel's; EEXIST if there is an equal one.
    pub(crate) fn add_rule(&mut self, message: RuleMessage) -> io::Result<()> {
        self.change(&RouteNetlinkMessage::NewRule(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a rule.
    ///
    /// # Errors
    /// The kernel's; ENOENT if there is no such rule.
    pub(crate) fn delete_rule(&mut self, message: RuleMessage) -> io::Result<()> {
        self.change(&RouteNetlinkMessage::DelRule(message), 0)
    }

    /// Lists all rules of this network namespace, of both families.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn rules(&mut self) -> io::Result<Vec<RuleMessage>> {
        let answers = self.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default()))?;
        Ok(answers
            .into_iter()
            .filter_map(|m| if let RouteNetlinkMessage::NewRule(r) = m { Some(r) } else { None })
            .collect())
    }

    fn change(&mut self, request: &RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.request(request, NLM_F_REQUEST | NLM_F_ACK | flags).map(drop)
    }

    /// Lists the neighbour caches of this network namespace: all entries that have a hardware
    /// address, in use or not.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn neighbours(&mut self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        let mut found = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = NeighbourMessage::default();
            request.header.family = family;
            let answers = self.dump(&RouteNetlinkMessage::GetNeighbour(request))?;
            found.extend(answers.iter().filter_map(|answer| match answer {
                RouteNetlinkMessage::NewNeighbour(message) => neighbour_of(message),
                _ => None,
            }));
        }
        Ok(found)
    }

    fn dump(&mut self, request: &RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
        let mut tries = 1;
        loop {
            match self.request(request, NLM_F_REQUEST | NLM_F_DUMP) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted && tries < DUMP_TRIES => {
                    tries += 1;
                }
                result => return result,
            }
        }
    }

    fn request(&mut self, request: &RouteNetlinkMessage, flags: u16) -> io::Result<Vec<RouteNetlinkMessage>> {
        let mut bytes = Vec::new();
        self.push(NetlinkPayload::InnerMessage(request.clone()), flags, &mut bytes);
        self.socket.send(&bytes, 0)?;

        let mut answers = Vec::new();
        let mut interrupted = false;
        loop {
            self.receive()?;
            for message in messages(&self.buffer) {
                // The answer to an earlier request that timed out.
                if message.header.sequence_number != self.sequence {
                    continue;
                }
                interrupted |= message.header.flags & NLM_F_DUMP_INTR != 0;
                match message.payload {
                    NetlinkPayload::Error(error) => {
                        return if error.code.is_some() { Err(error.to_io()) } else { Ok(answers) };
                    }
                    NetlinkPayload::Done(done) if done.code < 0 => {
                        return Err(io::Error::from_raw_os_error(-done.code));
                    }
                    NetlinkPayload::Done(_) if interrupted => {
                        return Err(io::Error::new(
                            io::ErrorKind::Interrupted,
                            "the list changed while it was read",
                        ));
                    }
                    NetlinkPayload::Done(_) => return Ok(answers),
                    NetlinkPayload::InnerMessage(inner) => answers.push(inner),
                    // Noop and Overrun carry nothing, and the enum is non-exhaustive.
                    _ => {}
                }
            }
        }
    }

    /// Appends a request with the next sequence number.
    fn push(&mut self, payload: NetlinkPayload<RouteNetlinkMessage>, flags: u16, bytes: &mut Vec<u8>) {
        self.sequence = self.sequence.wrapping_add(1);
        append(payload, flags, self.sequence, bytes);
    }

    /// Receives the next datagram into the buffer.
    fn receive(&mut self) -> io::Result<()> {
        loop {
            self.buffer.clear();
            match self.socket.recv(&mut self.buffer, 0) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the kernel did not answer"));
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns the requests that delete addresses, one after the other, for a sender that expects no
/// answers.
pub(crate) fn encode_deletions(addresses: impl Iterator<Item = AddressMessage>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for address in addresses {
        let payload = NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelAddress(address));
        append(payload, NLM_F_REQUEST, 0, &mut bytes);
    }
    bytes
}

fn append(payload: NetlinkPayload<RouteNetlinkMessage>, flags: u16, sequence: u32, bytes: &mut Vec<u8>) {
    let mut header = NetlinkHeader::default();
    header.flags = flags;
    header.sequence_number = sequence;
    let mut message = NetlinkMessage::new(header, payload);
    message.finalize();
    let start = bytes.len();
    bytes.resize((start + message.buffer_len()).next_multiple_of(4), 0);
    message.serialize(&mut bytes[start..]);
}

/// Returns the place of a neighbour, if the kernel knows it.
fn neighbour_of(message: &NeighbourMessage) -> Option<(u32, IpAddr, Mac)> {
    let known = matches!(
        message.header.state,
        NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe
            | NeighbourState::Permanent
    );
    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    })?;
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => <[u8; 6]>::try_from(mac.as_slice()).ok(),
        _ => None,
    })?;
    known.then_some((message.header.ifindex, ip, Mac(mac)))
}

/// Returns the request for one single address.
fn address_query(set: &AddressMessage) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header = set.header.clone();
    let named =
        |a: &&AddressAttribute| matches!(a, AddressAttribute::Local(_) | AddressAttribute::Address(_));
    message.attributes = set.attributes.iter().filter(named).cloned().collect();
    message
}

/// Returns the messages of a datagram, without those that cannot be parsed.
pub(crate) fn messages(datagram: &[u8]) -> impl Iterator<Item = NetlinkMessage<RouteNetlinkMessage>> {
    const NLMSG_HDRLEN: usize = 16;
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let length = rest.first_chunk().map(|l| u32::from_ne_bytes(*l) as usize)?;
        let message = rest.get(..length).filter(|_| length >= NLMSG_HDRLEN)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
    .filter_map(|message| match NetlinkMessage::<RouteNetlinkMessage>::deserialize(message) {
        Ok(message) => Some(message),
        Err(error) => {
            tracing::debug!(%error, "netlink message not understood");
            parse_minimal_link(message)
        }
    })
}

/// Parses a message about a link with only the attributes that this program reads. Others, such as
/// an alias (`ip link set dev eth0 alias …`), may not be valid UTF-8, and must not hide the link.
fn parse_minimal_link(message: &[u8]) -> Option<NetlinkMessage<RouteNetlinkMessage>> {
    /// The headers of a message and of a link.
    const HEADERS_LEN: usize = 16 + 16;
    /// RTM_NEWLINK and RTM_DELLINK.
    const LINK_MESSAGE_TYPES: [u16; 2] = [16, 17];
    /// IFLA_ADDRESS, IFLA_IFNAME, IFLA_LINK.
    const USED_ATTRIBUTES: [u16; 3] = [1, 3, 5];
    /// IFLA_PROP_LIST: other names of the link, which may be invalid UTF-8 too.
    const IFLA_PROP_LIST: u16 = 52;
    let kind = u16::from_ne_bytes(*message.get(4..)?.first_chunk()?);
    if !LINK_MESSAGE_TYPES.contains(&kind) {
        return None;
    }
    let with = |names: bool| {
        let mut bytes = message.get(..HEADERS_LEN)?.to_vec();
        let mut rest = &message[HEADERS_LEN..];
        while let Some([a, b, c, d]) = rest.first_chunk() {
            let (length, kind) =
                (usize::from(u16::from_ne_bytes([*a, *b])), u16::from_ne_bytes([*c, *d]) & 0x3fff);
            let Some(attribute) = rest.get(..length).filter(|_| length >= 4) else { break };
            if USED_ATTRIBUTES.contains(&kind) || names && kind == IFLA_PROP_LIST {
                bytes.extend_from_slice(attribute);
                bytes.resize(bytes.len().next_multiple_of(4), 0);
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        let length = u32::try_from(bytes.len()).ok()?;
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        NetlinkMessage::deserialize(&bytes).ok()
    };
    with(true).or_else(|| with(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_datagrams_end_quietly() {
        for datagram in [&[][..], &[1, 2], &[0; 16], &[255; 64], &[16, 0, 0, 0, 9]] {
            assert_eq!(messages(datagram).count(), 0, "{datagram:?}");
        }
    }

    /// Builds a message about a link as the kernel sends it, with attributes by number.
    fn link(attributes: &[(u16, &[u8])]) -> Vec<u8> {
        let mut bytes = vec![0; 32];
        bytes[4] = 16;
        bytes[20] = 7;
        for (kind, value) in attributes {
            let length = u16::try_from(value.len() + 4).unwrap();
            bytes.extend_from_slice(&length.to_ne_bytes());
            bytes.extend_from_slice(&kind.to_ne_bytes());
            bytes.extend_from_slice(value);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        let length = u32::try_from(bytes.len()).unwrap();
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        bytes
    }

    #[test]
    fn a_link_is_there_whatever_somebody_wrote_on_it() {
        const ALTNAME: &[u8] = b"\x0b\0\x35\0enp0s3\0";
        let (name, mac, names) = ((3, &b"eth0\0"[..]), (1, &[2, 0, 0, 0, 0, 1][..]), (52 | 0x8000, ALTNAME));
        // Columns: the attributes of the link, and how many alternative names are read. Its name
        // and hardware address are always read.
        type Said<'a> = &'a [(u16, &'a [u8])];
        let table: [(Said<'_>, usize); 4] = [
            (&[name, mac, names, (20, b"office\0")], 1),
            (&[name, mac, names, (20, b"B\xfcro\0")], 1),
            (&[name, (20, b"B\xfcro\0"), mac], 0),
            (&[name, mac, (52 | 0x8000, b"\x08\0\x35\0B\xfcr\0")], 0),
        ];
        for (attributes, others) in table {
            let datagram = link(attributes);
            let found: Vec<_> = messages(&datagram).collect();
            let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(message)) = &found[0].payload
            else {
                panic!("{found:?}")
            };
            let link = crate::linux::interfaces::KernelLink::from_message(message).expect("a link");
            assert_eq!(
                (link.index, link.name.as_str(), link.mac),
                (7, "eth0", Some(Mac([2, 0, 0, 0, 0, 1])))
            );
            assert_eq!(link.altnames.len(), others, "{attributes:?}");
            assert!(others == 0 || link.has_name("enp0s3") && link.has_name("eth0"));
        }
    }

    #[test]
    fn loopback_is_listed() {
        // Listing needs no privilege.
        let mut netlink = Netlink::open().unwrap();
        assert!(!netlink.links().unwrap().is_empty());
        netlink.addresses().unwrap();
        netlink.neighbours().unwrap();
        assert!(netlink.is_local([127, 0, 0, 1].into()).unwrap());
        assert!(!netlink.is_local([192, 0, 2, 1].into()).unwrap());
    }
}
