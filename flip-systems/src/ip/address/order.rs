//! Keeps the host's own IPv4 addresses before those of items on each link.
//!
//! `hostname -I`, kubelet and network plugins take the first address of an interface for that of
//! the host, and so does the kernel for routes without a source. Linux appends each new address. So
//! after a program has deleted all of them and added its own again, that one comes last.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's addresses
//! in `AddressState::addresses`.

use std::io;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};

use super::lifetime::InstalledAddress;
use super::{AddressOwner, InterfaceAddress};
use crate::ip::{AddressState, address};

impl AddressState {
    /// Returns whether an address of the host is on the link of an item.
    pub(crate) fn shares_link_with_item(&self, actual: &InterfaceAddress) -> bool {
        let on_link = |installed: InstalledAddress| installed.ifindex == actual.ifindex;
        actual.owner == AddressOwner::Host
            && actual.net.addr().is_ipv4()
            && self.addresses.iter().any(|part| part.installed.is_some_and(on_link))
    }

    /// Moves addresses of items behind those of the host, on all links.
    pub(crate) fn restore_address_order(&mut self) {
        let Ok(all) = self.netlink.addresses() else { return };
        for actual in misplaced(&all, self.mark) {
            let parts: Vec<_> = self.conflicts.indexes_of(actual.net.addr()).collect();
            for part in parts {
                if let Some(installed) = self.addresses[part].installed
                    && installed.is_same_as(&actual)
                    && let Err(error) = self.move_to_end(part, installed)
                {
                    tracing::warn!(%error, "cannot reorder the interface's addresses so that {} follows the \
                        host's own addresses", actual.net);
                }
            }
        }
    }

    /// Deletes an address and adds it again, as the last one of its link. Meanwhile the link has it
    /// with another prefix, so that no packet is lost.
    fn move_to_end(&mut self, part: usize, installed: InstalledAddress) -> io::Result<()> {
        let seconds = installed.seconds_left();
        let (net, index) = (installed.net, installed.ifindex);
        // The lifetime must not become longer, and 0 is invalid, so the address stays where it is.
        if seconds == 0 {
            return Ok(());
        }
        let name = self.links.get(&index).map_or("", |link| &link.name);
        let add =
            |net| address::add_request(net, index, name, self.mark, seconds, self.effective_options(part));
        let other = IpNet::new(net.addr(), 31).map_err(io::Error::other)?;
        let again = add(net);
        let mut temporary = add(other);
        temporary.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));
        self.set_address(temporary)?;
        let removed = self.netlink.delete_address(address::delete_request(net, index));
        let moved = removed.and_then(|()| self.set_address(again));
        let deleted = self.netlink.delete_address(address::delete_request(other, index));
        // If the address is gone now, the notification of its deletion triggers a repair.
        if let Some(actual) = moved?.and_then(|message| InterfaceAddress::from_message(&message, self.mark)) {
            self.addresses[part].installed = Some(InstalledAddress { cstamp: actual.cstamp, ..installed });
        }
        deleted
    }

    fn set_address(&mut self, message: AddressMessage) -> io::Result<Option<AddressMessage>> {
        self.netlink.set_addresses(vec![message])?.pop().unwrap_or(Ok(None))
    }
}

/// Returns the addresses with this mark that precede one of the host's own on their link, in the
/// kernel's order. The kernel sorts secondary addresses and those of other scopes separately, so
/// these are ignored.
fn misplaced(all: &[AddressMessage], mark: u8) -> Vec<InterfaceAddress> {
    let is_primary = |message: &&AddressMessage| {
        let header = &message.header;
        header.family == AddressFamily::Inet
            && header.scope == AddressScope::Universe
            && !header.flags.contains(AddressHeaderFlags::Secondary)
    };
    let primary =
        all.iter().filter(is_primary).filter_map(|message| InterfaceAddress::from_message(message, mark));
    let primary: Vec<_> = primary.collect();
    let of_host = |one: &InterfaceAddress, other: &InterfaceAddress| {
        other.ifindex == one.ifindex && other.owner == AddressOwner::Host
    };
    let is_misplaced = |(at, one): &(usize, &InterfaceAddress)| {
        one.owner == AddressOwner::ThisDaemon && primary[at + 1..].iter().any(|other| of_host(one, other))
    };
    primary.iter().enumerate().filter(is_misplaced).map(|(_, one)| *one).collect()
}

#[cfg(test)]
mod tests {
    use flip_core::Lifetime;

    use super::*;
    use crate::ip::address::AddressOptions;

    #[test]
    fn addresses_of_the_host_come_first_on_each_link() {
        const MARK: u8 = address::PROTOCOL;
        let own = |net: &str, index| address::delete_request(net.parse().unwrap(), index);
        let item = |net: &str, index| {
            address::add_request(
                net.parse().unwrap(),
                index,
                "eth0",
                MARK,
                Lifetime::FOREVER,
                AddressOptions::default(),
            )
        };
        let second = |net: &str, index| {
            let mut message = own(net, index);
            message.header.flags = AddressHeaderFlags::Secondary;
            message
        };
        let (a, b) = ("10.0.0.7/32", "10.0.0.8/32");
        // The addresses in the order of the kernel, and those to move.
        let table = [
            (vec![own("10.0.0.1/24", 2), item(a, 2), item(b, 2)], vec![]),
            (vec![item(a, 2), own("10.0.0.1/24", 2), item(b, 2)], vec![a]),
            (vec![item(a, 2), item(b, 2), own("10.0.0.1/24", 2)], vec![a, b]),
            (vec![item(a, 2), own("10.0.0.1/24", 3)], vec![]),
            (vec![own("10.0.0.1/24", 2), item(a, 2), second("10.0.0.2/24", 2)], vec![]),
            (vec![item("fd00::7/64", 2), own("fd00::1/64", 2)], vec![]),
        ];
        for (all, expected) in table {
            let found: Vec<_> = misplaced(&all, MARK).iter().map(|actual| actual.net.to_string()).collect();
            assert_eq!(found, expected, "{all:?}");
        }
    }
}
