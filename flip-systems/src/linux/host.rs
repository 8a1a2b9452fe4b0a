//! Reads the data that [`flip_core::internal::host`] checks: the interfaces of this host, their
//! addresses, and their ARP and IPv6 sysctls.
//!
//! The daemon and the command line call `findings`, to warn the operator about host settings that
//! would break an item. The rules are in `flip-core`, which makes no system calls, so this file
//! only collects their input.

use std::io;

use flip_core::config::Config;
use flip_core::internal::host::{self, DadState, HostFinding, HostNetwork, Nic, NicAddress, ReadOnlySysctls};
use netlink_packet_route::address::{AddressFlags, AddressMessage};
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::linux::firewall;
use crate::linux::interfaces::{KernelLink, address_of, has_flag};
use crate::linux::netlink::Netlink;

/// Reads the interfaces of the calling thread's network namespace. Needs no privilege.
///
/// # Errors
/// When the kernel refuses a netlink socket or does not answer.
pub fn read() -> io::Result<HostNetwork> {
    let mut netlink = Netlink::open()?;
    let links = netlink.links()?;
    let addresses = netlink.addresses()?;

    let fixed = read_only_sysctls();
    let nics = links.into_iter().map(|link| read_nic(link, &addresses)).collect();
    Ok(HostNetwork { nics, fixed })
}

/// Combines a link with its sysctls, and with those of `addresses` that are on it.
fn read_nic(link: KernelLink, addresses: &[AddressMessage]) -> Nic {
    let on_link = addresses.iter().filter(|message| message.header.index == link.index);
    Nic {
        has_neighbours: link.up && link.has_arp(),
        addresses: on_link.filter_map(nic_address).collect(),
        arp_ignore: effective_sysctl(&link.name, "arp_ignore"),
        arp_announce: effective_sysctl(&link.name, "arp_announce"),
        proxy_arp: effective_sysctl(&link.name, "proxy_arp") > 0,
        ipv6_off: ipv6_off(&link.name),
        altnames: link.altnames,
        name: link.name,
    }
}

fn nic_address(message: &AddressMessage) -> Option<NicAddress> {
    Some(NicAddress { net: address_of(message)?, duplicate: dad_state(message) })
}

/// Returns the sysctls that a new link inherits, if `/proc/sys/net` is mounted read-only, as in
/// many containers. flip then cannot adjust them for its macvlans. `None` if the sysctls are
/// writable.
fn read_only_sysctls() -> Option<ReadOnlySysctls> {
    let is_read_only = statvfs("/proc/sys/net").is_ok_and(|fs| fs.f_flag.contains(StatVfsMountFlags::RDONLY));
    if !is_read_only {
        return None;
    }

    Some(ReadOnlySysctls {
        arp_ignore: effective_sysctl("default", "arp_ignore"),
        arp_announce: effective_sysctl("default", "arp_announce"),
        rp_filter: effective_sysctl("default", "rp_filter"),
        ipv6_off: ipv6_off("default"),
    })
}

/// Returns the problems of this host with the items that may come here, as far as this process has
/// the privileges to find them.
#[must_use]
pub fn findings(config: &Config) -> Vec<HostFinding> {
    // Findings are only advice. If the interfaces cannot be read, nothing is known and nothing is
    // reported, so an empty list does not prove that the host is fine.
    let Ok(host) = read() else { return Vec::new() };
    let mut found = host::findings(&host, config);
    // Without nftables, or without the right to read it, nothing is known.
    found.extend(host::check_firewall(&host, config, || firewall::named_interfaces().unwrap_or_default()));
    found
}

/// Returns the IPv4 setting that is in effect on an interface: the larger of its own and that of
/// `all` (ip-sysctl.rst).
fn effective_sysctl(interface: &str, key: &str) -> u8 {
    ipv4_sysctl("all", key).max(ipv4_sysctl(interface, key))
}

/// Returns an IPv4 setting of an interface; 0 if it cannot be read.
fn ipv4_sysctl(interface: &str, key: &str) -> u8 {
    read_sysctl("ipv4", interface, key).unwrap_or_default()
}

fn ipv6_off(interface: &str) -> bool {
    read_sysctl("ipv6", interface, "disable_ipv6") == Some(1_u8)
}

/// Returns a sysctl of an interface for `family`, which is `ipv4` or `ipv6`; `None` if it cannot be
/// read.
pub(crate) fn read_sysctl<T: std::str::FromStr>(family: &str, interface: &str, key: &str) -> Option<T> {
    let path = format!("/proc/sys/net/{family}/conf/{interface}/{key}");
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns the state of IPv6 duplicate address detection (DAD) for an address. An optimistic
/// address is usable while the detection is still running (RFC 4429), so it does not count as
/// tentative.
fn dad_state(message: &AddressMessage) -> DadState {
    if has_flag(message, AddressFlags::Dadfailed) {
        DadState::Failed
    } else if has_flag(message, AddressFlags::Tentative) && !has_flag(message, AddressFlags::Optimistic) {
        DadState::Tentative
    } else {
        DadState::None
    }
}

/// Returns why this host cannot listen on one of its addresses; `None` if it can, or does not have
/// the address.
pub(crate) fn describe_dad_problem(ip: std::net::IpAddr) -> Option<String> {
    let host = read().ok()?;
    let (nic, address) = host.nics.iter().find_map(|nic| {
        let address = nic.addresses.iter().find(|address| address.net.addr() == ip)?;
        Some((nic, address))
    })?;

    let why = match address.duplicate {
        DadState::None => return None,
        DadState::Tentative => "is still running (the address is tentative); retry in a second",
        DadState::Failed => "failed; remove the address from the other host, then add it here again",
    };
    Some(format!("duplicate address detection on {} {why}", nic.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_has_an_address_and_no_neighbours() {
        let host = read().unwrap();
        let lo = host.nic("lo").unwrap();
        assert!(!lo.has_neighbours);
        assert_eq!(describe_dad_problem([127, 0, 0, 1].into()), None);
    }
}
