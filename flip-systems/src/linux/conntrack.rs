//! Lists the TCP connections that conntrack translates to another destination (DNAT), such as those
//! to containers with published ports. No socket of this host has their address, so `sockdiag` does
//! not see them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::linux::netfilter_attributes::*;
use crate::linux::netlink_socket::find_attribute;
use crate::linux::nftables::{Nftables, message_type};
use crate::linux::sockdiag::TcpConnection;

/// From linux/netfilter/nfnetlink_conntrack.h, nf_conntrack_common.h and nf_conntrack_tcp.h.
const IPCTNL_MSG_CT_GET: libc::c_int = 1;
const IPS_DST_NAT: u32 = 1 << 5;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const IPPROTO_TCP: u8 = libc::IPPROTO_TCP as u8;

/// Returns the established DNAT connections of one address family. The list may be long on a
/// router.
///
/// # Errors
/// Those of the kernel; it may have no connection tracking.
pub(crate) fn dnat_connections(netfilter: &mut Nftables, v6: bool) -> io::Result<Vec<TcpConnection>> {
    let family = if v6 { libc::AF_INET6 } else { libc::AF_INET };
    let kind = message_type(libc::NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_GET);
    netfilter.dump(kind, family as u8, |_| {}, |_, entry| parse_entry(entry))
}

/// Returns `None` unless the entry is an established TCP connection with DNAT.
fn parse_entry(entry: &[u8]) -> Option<TcpConnection> {
    let status = u32::from_be_bytes(*find_attribute(entry, CTA_STATUS)?.first_chunk()?);
    let tcp = find_attribute(find_attribute(entry, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
    if status & IPS_DST_NAT == 0
        || find_attribute(tcp, CTA_PROTOINFO_TCP_STATE)? != [TCP_CONNTRACK_ESTABLISHED]
    {
        return None;
    }

    // The connection as the client sees it.
    let original = find_attribute(entry, CTA_TUPLE_ORIG)?;
    let addresses = find_attribute(original, CTA_TUPLE_IP)?;
    let ports = find_attribute(original, CTA_TUPLE_PROTO)?;
    let local =
        (parse_address(addresses, CTA_IP_V4_DST, CTA_IP_V6_DST)?, parse_port(ports, CTA_PROTO_DST_PORT)?);
    let remote =
        (parse_address(addresses, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?, parse_port(ports, CTA_PROTO_SRC_PORT)?);

    let is_tcp = find_attribute(ports, CTA_PROTO_NUM)? == [IPPROTO_TCP];
    is_tcp.then_some(TcpConnection::without_socket(local, remote))
}

/// Reads the address in the attribute of type `v4`, or else in that of type `v6`.
fn parse_address(addresses: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    if let Some(octets) = find_attribute(addresses, v4) {
        return Some(Ipv4Addr::from(*octets.first_chunk::<4>()?).into());
    }
    let octets = find_attribute(addresses, v6)?;
    Some(Ipv6Addr::from(*octets.first_chunk::<16>()?).into())
}

fn parse_port(ports: &[u8], kind: u16) -> Option<u16> {
    Some(u16::from_be_bytes(*find_attribute(ports, kind)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(value.len() + 4).unwrap();
        let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn entry(status: u32, state: u8) -> Vec<u8> {
        let ip = [attribute(1, &[192, 0, 2, 7]), attribute(2, &[192, 0, 2, 1])].concat();
        let ports =
            [attribute(1, &[IPPROTO_TCP]), attribute(2, &[0x9c, 0x40]), attribute(3, &[0, 80])].concat();
        [
            attribute(1, &[attribute(1, &ip), attribute(2, &ports)].concat()),
            attribute(3, &status.to_be_bytes()),
            attribute(4, &attribute(1, &attribute(1, &[state]))),
        ]
        .concat()
    }

    #[test]
    fn only_established_dnat_connections_are_found() {
        let found = parse_entry(&entry(IPS_DST_NAT | 2, TCP_CONNTRACK_ESTABLISHED)).unwrap();
        assert_eq!(found.local, ("192.0.2.1".parse().unwrap(), 80));
        assert_eq!(found.remote, ("192.0.2.7".parse().unwrap(), 40_000));
        assert_eq!(parse_entry(&entry(2, TCP_CONNTRACK_ESTABLISHED)), None);
        assert_eq!(parse_entry(&entry(IPS_DST_NAT, 7)), None);
        assert_eq!(parse_entry(&[]), None);
    }
}
