//! Watches whether the host still has the address from which a node sends: a DHCP lease may end, or
//! bring another address.

use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use tokio::sync::mpsc::UnboundedSender;

use crate::linux::interfaces::address_of;
use crate::linux::netlink::{MAX_DATAGRAM_LEN, Netlink};

/// Reports each time an address disappears from this host or comes back, until the receiver is
/// closed. An address that is on no interface at the start is not watched: the kernel handles it by
/// itself (loopback, a local route).
pub(crate) async fn watch(own: IpAddr, changes: UnboundedSender<bool>) {
    if own.is_loopback() || own.is_unspecified() {
        return;
    }
    if let Err(error) = follow(own, &changes).await {
        tracing::warn!(%error, "cannot see whether this host keeps its address {own}");
    }
}

async fn follow(own: IpAddr, changes: &UnboundedSender<bool>) -> io::Result<()> {
    let groups = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR, libc::RTNLGRP_LINK];
    let groups = groups.iter().fold(0, |all, group| all | 1 << (group - 1));
    let subscribe = || -> io::Result<TokioSocket> {
        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
        Ok(socket)
    };
    let mut socket = subscribe()?;
    let mut netlink = Netlink::open()?;
    let mut is_there = || {
        Ok::<_, io::Error>(
            netlink.addresses()?.iter().any(|m| address_of(m).is_some_and(|n| n.addr() == own)),
        )
    };
    if !is_there()? {
        return Ok(());
    }
    let mut present = true;
    let mut buffer = Vec::with_capacity(MAX_DATAGRAM_LEN);
    loop {
        buffer.clear();
        tokio::select! {
            () = changes.closed() => return Ok(()),
            // More notices arrived than the socket holds. The list shows the result.
            result = socket.recv(&mut buffer) => if result.is_err() { socket = subscribe()? },
        }
        let names = octets(own);
        let concerns =
            buffer.is_empty() || buffer.windows(names.len()).any(|bytes| bytes == names) || !present;
        if concerns && is_there()? != present {
            present = !present;
            if changes.send(present).is_err() {
                return Ok(());
            }
        }
    }
}

/// Returns an address in the form that netlink uses.
fn octets(own: IpAddr) -> Vec<u8> {
    match own {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
