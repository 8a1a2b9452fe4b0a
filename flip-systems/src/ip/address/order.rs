//! Keeps the host's own IPv4 addresses before those of items on each link.
//!
//! `hostname -I`, kubelet and network plugins take the first address of an interface for that of
//! the host, and so does the kernel for routes without a source. Linux appends each new address. So
//! if a program deletes the host's address and adds it again, the host's address ends up behind the
//! floating addresses. `restore_address_order` then deletes each floating address and adds it
//! again, which moves it to the end.
//!
//! An `address_index` is an index into `AddressState::addresses`. The `mark` is the `IFA_PROTO`
//! value by which this daemon recognises the addresses that it has added.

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
    /// Returns whether an entry is one of the host's own IPv4 addresses, on a link that also has an
    /// address of an item. The order needs a check when such an entry is added.
    pub(crate) fn shares_link_with_item(&self, kernel_entry: &InterfaceAddress) -> bool {
        let mut installed = self.addresses.iter().filter_map(|address| address.installed);
        kernel_entry.owner == AddressOwner::Host
            && kernel_entry.net.addr().is_ipv4()
            && installed.any(|installed| installed.ifindex == kernel_entry.ifindex)
    }

    /// Moves addresses of items behind those of the host, on all links.
    pub(crate) fn restore_address_order(&mut self) {
        let Ok(all) = self.netlink.addresses() else { return };
        for kernel_entry in misplaced(&all, self.mark) {
            let address_indexes: Vec<_> =
                self.conflicts.address_indexes_of(kernel_entry.net.addr()).collect();
            for address_index in address_indexes {
                if let Some(installed) = self.addresses[address_index].installed
                    && installed.is_same_as(&kernel_entry)
                    && let Err(error) = self.move_to_end(address_index, installed)
                {
                    tracing::warn!(%error, "cannot reorder the interface's addresses so that {} follows the \
                        host's own addresses", kernel_entry.net);
                }
            }
        }
    }

    /// Deletes an address and adds it again, as the last address of its link. Meanwhile the link
    /// has a temporary copy of the address with the prefix /31, so that no packet is lost. The
    /// kernel treats that copy as a separate entry, because the prefix differs from the /32 of the
    /// original.
    fn move_to_end(&mut self, address_index: usize, installed: InstalledAddress) -> io::Result<()> {
        let seconds = installed.seconds_left();
        let InstalledAddress { net, ifindex, .. } = installed;
        // The lifetime must not become longer, and 0 is invalid, so the address stays where it is.
        if seconds == 0 {
            return Ok(());
        }

        let name = self.links.get(&ifindex).map_or("", |link| &link.name);
        let options = self.effective_options(address_index);
        let temporary_net = IpNet::new(net.addr(), 31).map_err(io::Error::other)?;
        let add_again = address::add_request(net, ifindex, name, self.mark, seconds, options.clone());
        let mut add_temporary =
            address::add_request(temporary_net, ifindex, name, self.mark, seconds, options);
        add_temporary.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));

        self.set_address(add_temporary)?;
        let removed = self.netlink.delete_address(address::delete_request(net, ifindex));
        let moved = removed.and_then(|()| self.set_address(add_again));
        // The temporary entry is deleted even if the move has failed.
        let deleted = self.netlink.delete_address(address::delete_request(temporary_net, ifindex));

        // The new entry has a new creation time, which is recorded so that the next refresh
        // recognises the entry. If the address is gone instead, the notification of its deletion
        // triggers a repair.
        if let Some(kernel_entry) =
            moved?.and_then(|message| InterfaceAddress::from_message(&message, self.mark))
        {
            self.addresses[address_index].installed =
                Some(InstalledAddress { cstamp: kernel_entry.cstamp, ..installed });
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
    let primary: Vec<_> = all
        .iter()
        .filter(|message| is_global_primary(message))
        .filter_map(|message| InterfaceAddress::from_message(message, mark))
        .collect();

    let mut misplaced = Vec::new();
    for (at, address) in primary.iter().enumerate() {
        if address.owner != AddressOwner::ThisDaemon {
            continue;
        }
        let mut later = primary[at + 1..].iter();
        if later.any(|other| other.ifindex == address.ifindex && other.owner == AddressOwner::Host) {
            misplaced.push(*address);
        }
    }
    misplaced
}

/// Returns whether this is a primary IPv4 address of global scope.
fn is_global_primary(message: &AddressMessage) -> bool {
    let header = &message.header;
    header.family == AddressFamily::Inet
        && header.scope == AddressScope::Universe
        && !header.flags.contains(AddressHeaderFlags::Secondary)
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
