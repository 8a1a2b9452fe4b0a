//! Lists the TCP connections to an address of this host that the kernel's connection tracking leads
//! elsewhere (DNAT), such as those of containers with published ports. No socket of this host has
//! the address, so `sockdiag` does not see them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::linux::nftables::{Nftables, attributes};
use crate::linux::sockdiag::TcpConnection;

/// `NFNL_SUBSYS_CTNETLINK` with `IPCTNL_MSG_CT_GET`.
const CTNETLINK_MSG_CT_GET: u16 = 1 << 8 | 1;

/// `IPS_DST_NAT`: the receiver's address is translated.
const IPS_DST_NAT: u32 = 1 << 5;
/// `TCP_CONNTRACK_ESTABLISHED`.
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const IPPROTO_TCP: u8 = 6;

/// Returns the open connections that lead elsewhere, of all addresses of one family. The list may
/// be long on a router.
///
/// # Errors
/// Those of the kernel; it may have no connection tracking.
pub(crate) fn dnat_connections(netfilter: &mut Nftables, v6: bool) -> io::Result<Vec<TcpConnection>> {
    let family = if v6 { libc::AF_INET6 } else { libc::AF_INET };
    let mut found = Vec::new();
    netfilter.dump_subsystem(
        CTNETLINK_MSG_CT_GET,
        u8::try_from(family).unwrap_or(0),
        |_| {},
        |_, message| {
            found.extend(parse_entry(message));
        },
    )?;
    Ok(found)
}

/// Reads an entry; `None` unless it is an open TCP connection that leads elsewhere.
fn parse_entry(message: &[u8]) -> Option<TcpConnection> {
    let status = u32::from_be_bytes(*find_attribute(message, 3)?.first_chunk()?);
    let state = find_attribute(find_attribute(find_attribute(message, 4)?, 1)?, 1)?;
    if status & IPS_DST_NAT == 0 || state != [TCP_CONNTRACK_ESTABLISHED] {
        return None;
    }
    // As the client sees it.
    let original = find_attribute(message, 1)?;
    let (addresses, ports) = (find_attribute(original, 1)?, find_attribute(original, 2)?);
    let address = |v4, v6| match (find_attribute(addresses, v4), find_attribute(addresses, v6)) {
        (Some(ip), _) => Some(IpAddr::from(Ipv4Addr::from(*ip.first_chunk::<4>()?))),
        (None, Some(ip)) => Some(IpAddr::from(Ipv6Addr::from(*ip.first_chunk::<16>()?))),
        (None, None) => None,
    };
    let port = |kind| Some(u16::from_be_bytes(*find_attribute(ports, kind)?.first_chunk()?));
    let is_tcp = find_attribute(ports, 1)? == [IPPROTO_TCP];
    is_tcp.then_some(TcpConnection::without_socket((address(2, 4)?, port(3)?), (address(1, 3)?, port(2)?)))
}

fn find_attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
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
    fn only_open_connections_that_lead_elsewhere_are_found() {
        let found = parse_entry(&entry(IPS_DST_NAT | 2, TCP_CONNTRACK_ESTABLISHED)).unwrap();
        assert_eq!(found.local, ("192.0.2.1".parse().unwrap(), 80));
        assert_eq!(found.remote, ("192.0.2.7".parse().unwrap(), 40_000));
        assert_eq!(parse_entry(&entry(2, TCP_CONNTRACK_ESTABLISHED)), None);
        assert_eq!(parse_entry(&entry(IPS_DST_NAT, 7)), None);
        assert_eq!(parse_entry(&[]), None);
    }
}
