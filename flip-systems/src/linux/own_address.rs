//! Watches whether the host still has the address from which a node sends: a DHCP lease may expire,
//! or be renewed with another address. The event loop runs `watch` as a task.

use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use tokio::sync::mpsc::UnboundedSender;

use crate::linux::interfaces::{address_of, octets};
use crate::linux::netlink::Netlink;
use crate::linux::netlink_socket::Subscription;

/// Sends `false` each time the address `own` disappears from this host, and `true` when it comes
/// back, until the receiver is closed. An address that is on no interface at the start is not
/// watched: it is local for another reason, such as loopback or a local route.
pub(crate) async fn watch(own: IpAddr, changes: UnboundedSender<bool>) {
    if own.is_loopback() || own.is_unspecified() {
        return;
    }
    if let Err(error) = report_changes(own, &changes).await {
        tracing::warn!(%error, "cannot monitor this host's address {own}");
    }
}

async fn report_changes(own: IpAddr, changes: &UnboundedSender<bool>) -> io::Result<()> {
    let groups = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR, libc::RTNLGRP_LINK];
    let mut subscription = Subscription::open(NETLINK_ROUTE, &groups, &[])?;
    let mut netlink = Netlink::open()?;
    if !has_address(&mut netlink, own)? {
        return Ok(());
    }

    let octets = octets(own);
    let mut present = true;
    loop {
        let received = tokio::select! {
            () = changes.closed() => return Ok(()),
            received = subscription.receive() => received,
        };
        let may_have_changed = match received {
            // Listing all addresses is avoided where possible. A notification that does not contain
            // the bytes of the address cannot be about its removal, so a byte search is enough.
            Ok(notifications) => !present || notifications.windows(octets.len()).any(|bytes| bytes == octets),
            Err(_) => {
                // Notifications were lost.
                subscription = Subscription::open(NETLINK_ROUTE, &groups, &[])?;
                true
            }
        };

        if may_have_changed && has_address(&mut netlink, own)? != present {
            present = !present;
            if changes.send(present).is_err() {
                return Ok(());
            }
        }
    }
}

fn has_address(netlink: &mut Netlink, address: IpAddr) -> io::Result<bool> {
    Ok(netlink.addresses()?.iter().filter_map(address_of).any(|net| net.addr() == address))
}
