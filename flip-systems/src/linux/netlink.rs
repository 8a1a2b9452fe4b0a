//! Synchronous rtnetlink requests: addresses, links, routes, rules and neighbours.
//!
//! [`Netlink`] has one method for each request. The module `netlink_socket` has the socket and the
//! framing.

use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;

use libc::{IFLA_ADDRESS, IFLA_IFNAME, IFLA_LINK, IFLA_PROP_LIST};
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_ECHO, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NLMSG_NOOP,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoMacVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, MacVlanMode,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::RuleMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::protocols::NETLINK_ROUTE;

use crate::linux::interfaces::KernelLink;
use crate::linux::mac::Mac;
use crate::linux::netlink_socket::{
    NLMSG_HDRLEN, RawMessage, RequestSocket, attributes, ignore_errors, put_attribute, put_message,
    raw_messages,
};

/// How many addresses [`Netlink::set_addresses`] takes. Their replies fit into the socket's queue
/// many times over.
pub(crate) const MAX_ADDRESS_BATCH: usize = 64;

/// The errors of a deletion which show that the object did not exist.
pub(crate) const NOT_FOUND: &[i32] = &[libc::ESRCH, libc::ENOENT, libc::ENODEV, libc::ENETUNREACH];

/// A neighbour of an interface.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeighbourEntry {
    pub(crate) ifindex: u32,
    pub(crate) ip: IpAddr,
    pub(crate) mac: Mac,
}

/// An rtnetlink socket.
pub(crate) struct Netlink(RequestSocket);

impl Netlink {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2).
    pub(crate) fn open() -> io::Result<Self> {
        RequestSocket::open(NETLINK_ROUTE).map(Self)
    }

    /// Adds addresses, or changes existing ones to match `wanted`: at most [`MAX_ADDRESS_BATCH`],
    /// in one system call. Returns one result for each address, in order: the kernel's entry after
    /// the change, `Ok(None)` if the kernel reported no entry, or the error for that address.
    ///
    /// IPv4 echoes the address (NLM_F_ECHO). IPv6 does not (inet6_ifa_notify in
    /// net/ipv6/addrconf.c names no receiver), so each request is followed by a query.
    ///
    /// # Errors
    /// Those of sendmsg(2) and recvmsg(2); in this case it is unknown which addresses were changed.
    pub(crate) fn set_addresses(
        &mut self,
        wanted: Vec<AddressMessage>,
    ) -> io::Result<Vec<io::Result<Option<AddressMessage>>>> {
        debug_assert!(wanted.len() <= MAX_ADDRESS_BATCH);
        let mut results: Vec<_> = wanted.iter().map(|_| Ok(None)).collect();

        let mut requests = Vec::with_capacity(wanted.len() * 160 + NLMSG_HDRLEN);
        // For each request, the index of its address.
        let mut address_indexes = Vec::new();
        for (index, message) in wanted.into_iter().enumerate() {
            let query = (message.header.family == AddressFamily::Inet6).then(|| address_query(&message));
            let flags = NLM_F_ECHO | NLM_F_CREATE | NLM_F_REPLACE;
            put_request(&mut requests, RouteNetlinkMessage::NewAddress(message), flags);
            address_indexes.push(index);
            if let Some(query) = query {
                put_request(&mut requests, RouteNetlinkMessage::GetAddress(query), 0);
                address_indexes.push(index);
            }
        }
        // A no-op request marks the end of the batch. The kernel handles a datagram in order, so
        // the acknowledgement of the no-op is the last reply. The no-op has no entry in
        // `address_indexes`, which ends the exchange below.
        put_message(&mut requests, NLMSG_NOOP, NLM_F_REQUEST | NLM_F_ACK, |_| {});

        self.0.exchange(&mut requests, |request, reply| {
            let Some(&index) = address_indexes.get(request) else { return ControlFlow::Break(Ok(())) };
            // An error stays an error, whatever the query after it returns.
            if results[index].is_ok() {
                if let Some(Err(error)) = reply.status() {
                    results[index] = Err(error);
                } else if let Some(RouteNetlinkMessage::NewAddress(address)) = parse_message(reply) {
                    results[index] = Ok(Some(address));
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(results)
    }

    /// Deletes an address.
    ///
    /// # Errors
    /// The kernel's; EADDRNOTAVAIL when there is no such address.
    pub(crate) fn delete_address(&mut self, message: AddressMessage) -> io::Result<()> {
        self.request_with_ack(RouteNetlinkMessage::DelAddress(message), 0)
    }

    /// Lists all addresses of this network namespace.
    ///
    /// # Errors
    /// The kernel's, or `Interrupted` when the list changed during each of several tries.
    pub(crate) fn addresses(&mut self) -> io::Result<Vec<AddressMessage>> {
        self.request(RouteNetlinkMessage::GetAddress(AddressMessage::default()), NLM_F_DUMP, |reply| {
            if let RouteNetlinkMessage::NewAddress(address) = reply { Some(address) } else { None }
        })
    }

    /// Lists all links of this network namespace.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn links(&mut self) -> io::Result<Vec<KernelLink>> {
        self.request(RouteNetlinkMessage::GetLink(LinkMessage::default()), NLM_F_DUMP, |reply| {
            let RouteNetlinkMessage::NewLink(link) = reply else { return None };
            KernelLink::from_message(&link)
        })
    }

    /// Creates a macvlan in bridge mode on the link `parent`. It starts down.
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
        self.request_with_ack(RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)?;

        // The kernel ignores an alias in the request that creates a link.
        let mut message = LinkMessage::default();
        message.attributes =
            vec![LinkAttribute::IfName(name.to_owned()), LinkAttribute::IfAlias(alias.to_owned())];
        self.request_with_ack(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Sets a link up.
    ///
    /// # Errors
    /// The kernel's; EADDRINUSE for a macvlan whose MAC address is already used on its parent.
    pub(crate) fn set_up(&mut self, name: &str) -> io::Result<()> {
        let mut message = LinkMessage::default();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes = vec![LinkAttribute::IfName(name.to_owned())];
        self.request_with_ack(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Deletes a link. It is no error if the link does not exist.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn delete_link(&mut self, index: u32) -> io::Result<()> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        self.request_with_ack(RouteNetlinkMessage::DelLink(message), 0)
            .or_else(ignore_errors(&[libc::ENODEV]))
    }

    /// Adds a route. An existing one with the same destination and metric stays.
    ///
    /// # Errors
    /// The kernel's; EEXIST if there is one.
    pub(crate) fn add_route(&mut self, message: RouteMessage) -> io::Result<()> {
        self.request_with_ack(RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a route. It is no error if the route does not exist.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn delete_route(&mut self, message: RouteMessage) -> io::Result<()> {
        self.request_with_ack(RouteNetlinkMessage::DelRoute(message), 0).or_else(ignore_errors(NOT_FOUND))
    }

    /// Lists all routes of this network namespace, of both families and all tables.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn routes(&mut self) -> io::Result<Vec<RouteMessage>> {
        self.request(RouteNetlinkMessage::GetRoute(RouteMessage::default()), NLM_F_DUMP, as_route)
    }

    /// Looks up the route to `ip`, for a packet that arrives on the link `input`, or that this host
    /// sends.
    ///
    /// # Errors
    /// The kernel's; ENETUNREACH if there is none.
    pub(crate) fn route_to(&mut self, ip: IpAddr, input: Option<u32>) -> io::Result<Vec<RouteMessage>> {
        let mut message = RouteMessage::default();
        message.header.address_family = if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        message.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        message.attributes = vec![RouteAttribute::Destination(ip.into())];
        if let Some(input) = input {
            message.attributes.push(RouteAttribute::Iif(input));
        }
        self.request(RouteNetlinkMessage::GetRoute(message), NLM_F_ACK, as_route)
    }

    /// Returns whether `ip` is local to this host, by one route lookup instead of a dump.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn is_local(&mut self, ip: IpAddr) -> io::Result<bool> {
        // The errors for a missing route, and for routes of the types unreachable, blackhole and
        // prohibit. In all these cases the address is not local.
        const NO_ROUTE: [i32; 4] = [libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EINVAL, libc::EACCES];

        match self.route_to(ip, None) {
            Ok(routes) => Ok(routes.iter().any(|route| route.header.kind == RouteType::Local)),
            Err(error) if error.raw_os_error().is_some_and(|code| NO_ROUTE.contains(&code)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Adds a rule.
    ///
    /// # Errors
    /// The kernel's; EEXIST if there is an equal one.
    pub(crate) fn add_rule(&mut self, message: RuleMessage) -> io::Result<()> {
        self.request_with_ack(RouteNetlinkMessage::NewRule(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a rule. It is no error if the rule does not exist.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn delete_rule(&mut self, message: RuleMessage) -> io::Result<()> {
        self.request_with_ack(RouteNetlinkMessage::DelRule(message), 0).or_else(ignore_errors(NOT_FOUND))
    }

    /// Lists all rules of this network namespace, of both families.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn rules(&mut self) -> io::Result<Vec<RuleMessage>> {
        self.request(RouteNetlinkMessage::GetRule(RuleMessage::default()), NLM_F_DUMP, |reply| {
            if let RouteNetlinkMessage::NewRule(rule) = reply { Some(rule) } else { None }
        })
    }

    /// Lists the neighbour caches of this network namespace: the link index, IP address and MAC
    /// address of each resolved entry, in use or not.
    ///
    /// # Errors
    /// As [`Netlink::addresses`].
    pub(crate) fn neighbours(&mut self) -> io::Result<Vec<NeighbourEntry>> {
        let mut found = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = NeighbourMessage::default();
            request.header.family = family;
            let entries = self.request(RouteNetlinkMessage::GetNeighbour(request), NLM_F_DUMP, |reply| {
                if let RouteNetlinkMessage::NewNeighbour(entry) = reply { neighbour_of(&entry) } else { None }
            })?;
            found.extend(entries);
        }
        Ok(found)
    }

    /// Sends a request that changes something, and waits for the acknowledgement.
    fn request_with_ack(&mut self, request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.request(request, NLM_F_ACK | flags, Some).map(drop)
    }

    /// Sends a request, and returns the replies that `select` accepts.
    fn request<T>(
        &mut self,
        request: RouteNetlinkMessage,
        flags: u16,
        select: impl Fn(RouteNetlinkMessage) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut bytes = Vec::new();
        put_request(&mut bytes, request, flags);
        self.0.request(bytes, |reply| select(parse_message(reply)?))
    }
}

/// Returns the requests that delete these addresses, for a sender that reads no replies.
pub(crate) fn encode_deletions(addresses: impl Iterator<Item = AddressMessage>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for address in addresses {
        put_request(&mut bytes, RouteNetlinkMessage::DelAddress(address), 0);
    }
    bytes
}

fn put_request(bytes: &mut Vec<u8>, request: RouteNetlinkMessage, flags: u16) {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(request));
    message.finalize();

    let start = bytes.len();
    bytes.resize((start + message.buffer_len()).next_multiple_of(4), 0);
    message.serialize(&mut bytes[start..]);
}

fn as_route(reply: RouteNetlinkMessage) -> Option<RouteMessage> {
    if let RouteNetlinkMessage::NewRoute(route) = reply { Some(route) } else { None }
}

/// Returns the link index, IP address and MAC address of an entry; `None` unless it is resolved.
fn neighbour_of(message: &NeighbourMessage) -> Option<NeighbourEntry> {
    use NeighbourState::{Delay, Permanent, Probe, Reachable, Stale};
    let is_resolved = matches!(message.header.state, Reachable | Stale | Delay | Probe | Permanent);

    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    })?;
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => <[u8; 6]>::try_from(mac.as_slice()).ok(),
        _ => None,
    })?;
    is_resolved.then_some(NeighbourEntry { ifindex: message.header.ifindex, ip, mac: Mac(mac) })
}

/// Returns the query for the address that `set` adds.
fn address_query(set: &AddressMessage) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header = set.header.clone();
    message.attributes = set.attributes.clone();
    message.attributes.retain(|a| matches!(a, AddressAttribute::Local(_) | AddressAttribute::Address(_)));
    message
}

/// Returns the messages of a datagram, without those that cannot be parsed.
pub(crate) fn messages(datagram: &[u8]) -> impl Iterator<Item = RouteNetlinkMessage> {
    raw_messages(datagram).filter_map(parse_message)
}

/// Parses a message. A link message that cannot be parsed is tried again with only its essential
/// attributes, first with the alternative names and then without them.
fn parse_message(raw: RawMessage<'_>) -> Option<RouteNetlinkMessage> {
    let message = match NetlinkMessage::deserialize(raw.bytes) {
        Ok(message) => message,
        Err(error) => {
            tracing::debug!(%error, "cannot parse a netlink message");
            parse_minimal_link(raw, &[IFLA_ADDRESS, IFLA_IFNAME, IFLA_LINK, IFLA_PROP_LIST])
                .or_else(|| parse_minimal_link(raw, &[IFLA_ADDRESS, IFLA_IFNAME, IFLA_LINK]))?
        }
    };
    if let NetlinkPayload::InnerMessage(inner) = message.payload { Some(inner) } else { None }
}

/// Parses a message about a link with only these attributes. Its alias (`ip link set dev eth0 alias
/// …`) or its alternative names (IFLA_PROP_LIST) may be invalid UTF-8, and must not hide the link.
fn parse_minimal_link(raw: RawMessage<'_>, wanted: &[u16]) -> Option<NetlinkMessage<RouteNetlinkMessage>> {
    const IFINFOMSG_LEN: usize = 16;
    if !matches!(raw.kind, libc::RTM_NEWLINK | libc::RTM_DELLINK) {
        return None;
    }
    let (header, rest) = raw.payload().split_at_checked(IFINFOMSG_LEN)?;

    let mut bytes = Vec::new();
    put_message(&mut bytes, raw.kind, 0, |payload| {
        payload.extend(header);
        for (kind, value) in attributes(rest).filter(|(kind, _)| wanted.contains(kind)) {
            put_attribute(payload, kind, value);
        }
    });
    NetlinkMessage::deserialize(&bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_datagrams_yield_no_message() {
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
    fn a_link_is_listed_even_with_names_that_are_not_utf8() {
        const ALTNAME: &[u8] = b"\x0b\0\x35\0enp0s3\0";
        let (name, mac, names) = ((3, &b"eth0\0"[..]), (1, &[2, 0, 0, 0, 0, 1][..]), (52 | 0x8000, ALTNAME));
        // Columns: the attributes of the link, and how many alternative names are read. Its name
        // and MAC address are always read.
        type Attributes<'a> = &'a [(u16, &'a [u8])];
        let table: [(Attributes<'_>, usize); 4] = [
            (&[name, mac, names, (20, b"office\0")], 1),
            (&[name, mac, names, (20, b"B\xfcro\0")], 1),
            (&[name, (20, b"B\xfcro\0"), mac], 0),
            (&[name, mac, (52 | 0x8000, b"\x08\0\x35\0B\xfcr\0")], 0),
        ];
        for (attributes, others) in table {
            let datagram = link(attributes);
            let found: Vec<_> = messages(&datagram).collect();
            let RouteNetlinkMessage::NewLink(message) = &found[0] else { panic!("{found:?}") };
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
