//! Virtual addresses in the kernel. This module builds the netlink requests for them, and
//! recognises them by their marks.
//!
//! A *mark* is a number that flip stores with each address (in IFA_PROTO; on older kernels in the
//! metric and the label). Each daemon on a host has its own mark, so the daemon can tell its
//! addresses from those of the host and of other flip daemons (*siblings*).
//!
//! A *hidden address* is a copy that stays for a while after its item has moved away, to accept
//! packets that still arrive here. It has a special metric, and never counts as the item's address.
//!
//! Among the submodules, `plan` decides which steps an item needs, and `install`, `refresh` and
//! `removal` carry them out.

pub(crate) mod host_items;
pub(crate) mod inspection;
mod install;
pub(crate) mod ipv6_ready;
pub(crate) mod lifetime;
pub(crate) mod link_state;
pub(crate) mod loopback_copy;
pub(crate) mod macvlan;
pub(crate) mod macvlan_sysctls;
pub(crate) mod multicast;
pub(crate) mod nonlocal_bind;
pub(crate) mod order;
pub(crate) mod plan;
pub(crate) mod prefix_route;
mod refresh;
pub(crate) mod release;
pub(crate) mod removal;
pub(crate) mod route_message;
mod route_repair;
pub(crate) mod route_withdrawal;
pub(crate) mod routes;
pub(crate) mod script_addresses;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use flip_core::config::Ipv4Scope;
use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol, AddressScope, CacheInfo,
};

use crate::linux::interfaces::{HIDDEN_METRIC_BASE, address_of, has_flag, hidden_address_owner};
use crate::linux::mark::MAX_MARKS;

/// The IFA_PROTO of flip's addresses, which identifies who added them. Linux keeps it since 5.18,
/// and uses the values 1 to 3 itself.
pub const PROTOCOL: u8 = 0x66;

/// The metric of addresses of the first daemon on a host, for kernels without IFA_PROTO. The kernel
/// keeps and shows it for both families, and it has no effect on an address without a network.
/// Further daemons count up from it.
const MARK_METRIC_BASE: u32 = 102_000_000;

/// Returns whether this kernel keeps IFA_PROTO (Linux 5.18).
fn supports_ifa_proto() -> bool {
    static SUPPORTED: OnceLock<bool> = OnceLock::new();
    *SUPPORTED.get_or_init(|| is_since_5_18(&rustix::system::uname().release().to_string_lossy()))
}

fn is_since_5_18(release: &str) -> bool {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    let major = numbers.next().unwrap_or(u32::MAX);
    let minor = numbers.next().unwrap_or(0);
    (major, minor) >= (5, 18)
}

/// Returns the address as it is installed on its link. An IPv4 address is installed as a /32. With
/// its prefix, it could become the primary address of the network: it would then be the source of
/// the host's own connections, and deleting it would delete the host's secondary addresses. Its
/// network gets a separate route (the module `prefix_route`).
pub(crate) fn installed_form(net: IpNet) -> IpNet {
    match net {
        IpNet::V4(_) => IpNet::from(net.addr()),
        IpNet::V6(_) => net,
    }
}

/// The origin of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    /// This daemon, in this run or an earlier one.
    ThisDaemon,
    /// Another daemon of flip on this host.
    SiblingDaemon,
    /// A person or a program other than flip.
    Host,
}

/// Returns the IFA_PROTO of the daemon that has `siblings` others before it on its host.
pub(crate) fn mark(siblings: usize) -> u8 {
    PROTOCOL + u8::try_from(siblings).unwrap_or(MAX_MARKS).min(MAX_MARKS - 1)
}

/// Returns a range of marks: only that of one daemon, as `mark` computes it, or those of all
/// daemons if `siblings` is `None`.
pub(crate) fn marks(siblings: Option<usize>) -> RangeInclusive<u8> {
    match siblings {
        Some(siblings) => mark(siblings)..=mark(siblings),
        None => PROTOCOL..=PROTOCOL + (MAX_MARKS - 1),
    }
}

/// The suffix of the label of flip's IPv4 addresses, on kernels without IFA_PROTO.
const LABEL_SUFFIX: &str = ":flip";

/// The longest label, in bytes: IFNAMSIZ without its terminating zero.
const MAX_LABEL_LEN: usize = 15;

/// Returns the label that marks an IPv4 address on `interface`, if it fits. Only kernels without
/// IFA_PROTO need it: programs such as dnsmasq take the label for the name of another interface.
fn label(interface: &str) -> Option<String> {
    (interface.len() + LABEL_SUFFIX.len() <= MAX_LABEL_LEN).then(|| format!("{interface}{LABEL_SUFFIX}"))
}

/// Options for adding an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressOptions {
    pub(crate) scope: Ipv4Scope,
    pub(crate) noprefixroute: bool,
    pub(crate) label: Option<Arc<str>>,
}

/// Returns the request that adds `net` to an interface for `seconds` (or `Lifetime::FOREVER`), or
/// gives an existing address that lifetime.
pub(crate) fn add_request(
    net: IpNet,
    ifindex: u32,
    interface: &str,
    mark: u8,
    seconds: u32,
    options: AddressOptions,
) -> AddressMessage {
    let mut message = delete_request(net, ifindex);
    message.attributes.push(AddressAttribute::Protocol(AddressProtocol::Other(mark)));
    if !supports_ifa_proto() {
        let metric = MARK_METRIC_BASE + u32::from(mark - PROTOCOL);
        message.attributes.push(AddressAttribute::RoutePriority(metric));
    }

    // Deprecated from the start: an address that may leave at any time must not become the source
    // of the host's own connections (RFC 6724 §5 rule 3). For IPv4 the kernel displays the
    // deprecation but ignores it; there, the /32 prefix keeps the address from being chosen as the
    // source for other destinations.
    let mut cache_info = CacheInfo::default();
    cache_info.ifa_preferred = 0;
    cache_info.ifa_valid = seconds;
    message.attributes.push(AddressAttribute::CacheInfo(cache_info));

    match net {
        IpNet::V4(_) => {
            // The config's label replaces the one that marks the address. The metric still does.
            let mark_label = || label(interface).filter(|_| !supports_ifa_proto());
            if let Some(label) = options.label.as_deref().map(str::to_owned).or_else(mark_label) {
                message.attributes.push(AddressAttribute::Label(label));
            }
            message.header.scope = match options.scope {
                Ipv4Scope::Global => AddressScope::Universe,
                Ipv4Scope::Site => AddressScope::Site,
                Ipv4Scope::Link => AddressScope::Link,
                Ipv4Scope::Host => AddressScope::Host,
            };
            if options.noprefixroute {
                message.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));
            }
        }
        IpNet::V6(_) => {
            // Duplicate address detection would keep the address unusable for a second, and would
            // lose against a former holder that is just leaving.
            let mut flags = AddressFlags::Nodad;
            if options.noprefixroute || net.prefix_len() == net.max_prefix_len() {
                flags |= AddressFlags::Noprefixroute;
            }
            message.attributes.push(AddressAttribute::Flags(flags));
        }
    }
    message
}

/// Returns the request that adds a hidden address for `seconds`. It only accepts packets that still
/// arrive here after its item has moved away.
pub(crate) fn hidden_request(ip: IpAddr, ifindex: u32, link: &str, mark: u8, seconds: u32) -> AddressMessage {
    let options = AddressOptions { noprefixroute: true, ..AddressOptions::default() };
    let mut message = add_request(IpNet::from(ip), ifindex, link, mark, seconds, options);
    message.attributes.retain(|attribute| !matches!(attribute, AddressAttribute::RoutePriority(_)));
    message.attributes.push(AddressAttribute::RoutePriority(HIDDEN_METRIC_BASE + u32::from(mark - PROTOCOL)));
    message
}

/// Returns whether an address is a hidden one of the daemon with this mark.
pub(crate) fn is_hidden(message: &AddressMessage, mark: u8) -> bool {
    hidden_address_owner(message) == Some(u32::from(mark - PROTOCOL))
}

/// Returns the request that deletes `net` from an interface.
pub(crate) fn delete_request(net: IpNet, ifindex: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = route_message::family(net.addr());
    message.header.prefix_len = net.prefix_len();
    message.header.index = ifindex;
    message.attributes = vec![AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())];
    message
}

/// An address that the kernel has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InterfaceAddress {
    pub(crate) net: IpNet,
    pub(crate) ifindex: u32,
    pub(crate) owner: AddressOwner,
    /// When the kernel created it, in hundredths of a second on the kernel's own clock. A new
    /// lifetime does not change it, but an address that was removed and added again has another
    /// one.
    pub(crate) cstamp: u32,
    /// True if it failed the kernel's duplicate address detection, and is useless.
    pub(crate) dad_failed: bool,
}

impl InterfaceAddress {
    /// Parses an address from the view of the daemon with this mark; `None` for a hidden address.
    pub(crate) fn from_message(message: &AddressMessage, mark: u8) -> Option<Self> {
        if hidden_address_owner(message).is_some() {
            return None;
        }

        let mut protocol = None;
        let mut has_flip_label = false;
        let mut daemon_number = None;
        let mut cstamp = 0;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Protocol(found) => protocol = Some(u8::from(*found)),
                // Only the suffix is compared, because the label stays when the interface is
                // renamed.
                AddressAttribute::Label(label) => has_flip_label = label.ends_with(LABEL_SUFFIX),
                AddressAttribute::RoutePriority(found) => daemon_number = found.checked_sub(MARK_METRIC_BASE),
                AddressAttribute::CacheInfo(info) => cstamp = info.cstamp,
                _ => {}
            }
        }

        // A kernel without IFA_PROTO has the mark in the metric, as the number of the daemon.
        let mark_in_metric =
            daemon_number.and_then(|nth| u8::try_from(nth).ok()).map(|nth| PROTOCOL.saturating_add(nth));
        let protocol = protocol.filter(|protocol| *protocol > 0).or(mark_in_metric);
        let owner = match protocol {
            Some(found) if found == mark => AddressOwner::ThisDaemon,
            Some(found) if (PROTOCOL..PROTOCOL + MAX_MARKS).contains(&found) => AddressOwner::SiblingDaemon,
            // No mark of flip was found, but the label is flip's: the kernel has no IFA_PROTO.
            Some(_) | None if has_flip_label => AddressOwner::ThisDaemon,
            Some(_) | None => AddressOwner::Host,
        };

        let net = address_of(message)?;
        let dad_failed = has_flag(message, AddressFlags::Dadfailed);
        Some(Self { net, ifindex: message.header.index, owner, cstamp, dad_failed })
    }
}

#[cfg(test)]
mod tests {
    use flip_core::config::parse_vip;

    use super::*;

    #[test]
    fn items() {
        let cases = [
            ("192.168.0.2", Some("192.168.0.2/32")),
            ("192.168.0.2/24", Some("192.168.0.2/24")),
            ("2001:db8::5", Some("2001:db8::5/128")),
            ("fe80::1/64", Some("fe80::1/64")),
            ("192.168.0.256", None),
            ("192.168.0.2/33", None),
            ("web", None),
            ("", None),
            ("0.0.0.0", None),
            ("224.0.0.1", None),
            ("ff02::1", None),
            ("255.255.255.255", None),
        ];
        for (item, expected) in cases {
            assert_eq!(parse_vip(item).ok().map(|n| n.to_string()).as_deref(), expected, "{item}");
        }
    }

    #[test]
    fn labels_fit() {
        let cases = [
            ("lo", Some("lo:flip")),
            ("eth0", Some("eth0:flip")),
            ("enp0s31f60", Some("enp0s31f60:flip")),
            ("enp0s31f6-1", None),
            ("wlx0123456789ab", None),
        ];
        for (interface, expected) in cases {
            assert_eq!(label(interface).as_deref(), expected, "{interface}");
        }
    }

    #[test]
    fn own_addresses_are_recognised() {
        for net in ["192.0.2.7/32", "2001:db8::7/128"] {
            let net: IpNet = net.parse().unwrap();
            for (siblings, owner) in [
                (0, AddressOwner::ThisDaemon),
                (1, AddressOwner::SiblingDaemon),
                (99, AddressOwner::SiblingDaemon),
            ] {
                let message =
                    add_request(net, 3, "a-very-long-one", mark(siblings), 2, AddressOptions::default());
                assert_eq!(
                    InterfaceAddress::from_message(&message, PROTOCOL),
                    Some(InterfaceAddress { net, ifindex: 3, owner, cstamp: 0, dad_failed: false })
                );
            }
            let foreign = InterfaceAddress::from_message(&delete_request(net, 3), PROTOCOL);
            assert_eq!(
                foreign,
                Some(InterfaceAddress {
                    net,
                    ifindex: 3,
                    owner: AddressOwner::Host,
                    cstamp: 0,
                    dad_failed: false
                })
            );
        }
        // Kernels without IFA_PROTO keep the metric.
        for (nth, owner) in
            [(0, AddressOwner::ThisDaemon), (3, AddressOwner::SiblingDaemon), (99, AddressOwner::Host)]
        {
            let mut message = delete_request("2001:db8::7/128".parse().unwrap(), 3);
            message.attributes.push(AddressAttribute::RoutePriority(MARK_METRIC_BASE + nth));
            assert_eq!(InterfaceAddress::from_message(&message, PROTOCOL).unwrap().owner, owner, "{nth}");
        }
        for (release, keeps) in [
            ("5.10.0-46-cloud-amd64", false),
            ("5.17", false),
            ("5.18.0", true),
            ("6.1.0", true),
            ("?", true),
        ] {
            assert_eq!(is_since_5_18(release), keeps, "{release}");
        }
        // On such a kernel, an address has only the label.
        let mut message = delete_request("192.0.2.7/32".parse().unwrap(), 3);
        message.attributes.push(AddressAttribute::Label("eth0:flip".to_owned()));
        assert_eq!(
            InterfaceAddress::from_message(&message, PROTOCOL).unwrap().owner,
            AddressOwner::ThisDaemon
        );
    }
}
