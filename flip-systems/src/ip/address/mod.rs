//! The form of flip's addresses in the kernel, by which they are also recognised.

pub(crate) mod binding;
pub(crate) mod both;
pub(crate) mod groups;
pub(crate) mod host_items;
pub(crate) mod ipv6_ready;
pub(crate) mod lifetime;
pub(crate) mod link_state;
pub(crate) mod macvlan;
pub(crate) mod network;
pub(crate) mod order;
pub(crate) mod plan;
pub(crate) mod release;
pub(crate) mod routed;
pub(crate) mod routes;
pub(crate) mod script_addresses;

use flip_core::config::Scope;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::OnceLock;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol, AddressScope, CacheInfo,
};

use crate::linux::interfaces::address_of;

/// The IFA_PROTO of flip's addresses, which tells who added them. Linux keeps it since 5.18, and
/// uses the values 1 to 3 itself.
pub const PROTOCOL: u8 = 0x66;

/// How many values from [`PROTOCOL`] on are used, one for each daemon on a host.
const MARKS: u8 = 16;

/// The metric of addresses of the first daemon on a host, for kernels without IFA_PROTO. The kernel
/// keeps and shows it for both families, and it has no effect on an address without a network.
/// Further daemons count up from it.
const METRIC: u32 = 102_000_000;

/// The metric of addresses that are unseen and only serve older connections (the module `older`).
/// Older releases know these by IFA_PROTO or the label, and remove them.
const UNSEEN: u32 = 103_000_000;

/// Returns whether this kernel keeps IFA_PROTO (Linux 5.18).
fn keeps_protocol() -> bool {
    static KEEPS: OnceLock<bool> = OnceLock::new();
    *KEEPS.get_or_init(|| is_since_5_18(&rustix::system::uname().release().to_string_lossy()))
}

fn is_since_5_18(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or(u32::MAX), numbers.next().unwrap_or(0));
    version >= (5, 18)
}

/// Returns the address in the form in which it is put on its link. An IPv4 address gets no network
/// there. With it, the address could become the first one of the network, and then be the source of
/// the host's own connections, and take the host's addresses along when it leaves. Its network is a
/// separate route (the module `network`).
pub(crate) fn on_link(net: IpNet) -> IpNet {
    match net {
        IpNet::V4(_) => IpNet::from(net.addr()),
        IpNet::V6(_) => net,
    }
}

/// The origin of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Maker {
    /// This daemon, in this life or an earlier one.
    Us,
    /// Another daemon of flip on this host.
    Sibling,
    /// A person or a program other than flip.
    Other,
}

/// Returns the IFA_PROTO of the daemon that has `siblings` others before it on its host.
pub(crate) fn mark(siblings: usize) -> u8 {
    PROTOCOL + u8::try_from(siblings).unwrap_or(MARKS).min(MARKS - 1)
}

/// Returns the IFA_PROTO of the daemon that has this many others before it on its host, or those of
/// all daemons.
pub(crate) fn marks(siblings: Option<usize>) -> RangeInclusive<u8> {
    match siblings {
        Some(siblings) => mark(siblings)..=mark(siblings),
        None => PROTOCOL..=PROTOCOL + (MARKS - 1),
    }
}

/// The end of the label of flip's IPv4 addresses, on kernels without IFA_PROTO, and of those that
/// older releases have left.
const LABEL: &str = ":flip";

/// The longest label, in bytes: IFNAMSIZ without its terminating zero.
const LABEL_MAX: usize = 15;

/// Returns the label that marks an IPv4 address on `interface`, if it fits. Only kernels without
/// IFA_PROTO need it: programs such as dnsmasq take the label for the name of another interface.
fn label(interface: &str) -> Option<String> {
    (interface.len() + LABEL.len() <= LABEL_MAX).then(|| format!("{interface}{LABEL}"))
}

/// Options for adding an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manner {
    pub(crate) scope: Scope,
    pub(crate) noprefixroute: bool,
}

/// Returns the request that adds `net` to an interface for `seconds` (`Lifetime::FOREVER` for no
/// end), or gives an existing address that lifetime.
pub(crate) fn add(
    net: IpNet,
    index: u32,
    interface: &str,
    mark: u8,
    seconds: u32,
    manner: Manner,
) -> AddressMessage {
    let mut message = delete(net, index);
    message.attributes.push(AddressAttribute::Protocol(AddressProtocol::Other(mark)));
    if !keeps_protocol() {
        let metric = METRIC + u32::from(mark - PROTOCOL);
        message.attributes.push(AddressAttribute::RoutePriority(metric));
    }
    // Deprecated from the start: an address that may leave at any time must not become the source
    // of the host's own connections (RFC 6724 §5 rule 3). For IPv4 the kernel only shows this;
    // there the /32 prevents it from being chosen for other destinations.
    let mut lifetime = CacheInfo::default();
    lifetime.ifa_preferred = 0;
    lifetime.ifa_valid = seconds;
    message.attributes.push(AddressAttribute::CacheInfo(lifetime));
    match net {
        IpNet::V4(_) => {
            let label = label(interface).filter(|_| !keeps_protocol());
            message.attributes.extend(label.map(AddressAttribute::Label));
            message.header.scope = match manner.scope {
                Scope::Global => AddressScope::Universe,
                Scope::Site => AddressScope::Site,
                Scope::Link => AddressScope::Link,
                Scope::Host => AddressScope::Host,
            };
            if manner.noprefixroute {
                message.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));
            }
        }
        IpNet::V6(_) => {
            // Duplicate address detection would keep the address unusable for a second, and would
            // lose against a former holder that is just leaving.
            let mut flags = AddressFlags::Nodad;
            if manner.noprefixroute || net.prefix_len() == net.max_prefix_len() {
                flags |= AddressFlags::Noprefixroute;
            }
            message.attributes.push(AddressAttribute::Flags(flags));
        }
    }
    message
}

/// Returns the request that adds an address to an interface for `seconds`, after its item has left:
/// it only serves packets that still come here.
pub(crate) fn unseen(ip: IpAddr, (index, interface): (u32, &str), mark: u8, seconds: u32) -> AddressMessage {
    let manner = Manner { noprefixroute: true, ..Manner::default() };
    let mut message = add(IpNet::from(ip), index, interface, mark, seconds, manner);
    message.attributes.retain(|attribute| !matches!(attribute, AddressAttribute::RoutePriority(_)));
    message.attributes.push(AddressAttribute::RoutePriority(UNSEEN + u32::from(mark - PROTOCOL)));
    message
}

/// Returns whether an address only serves packets that still come to the daemon with this mark.
pub(crate) fn is_unseen(message: &AddressMessage, mark: u8) -> bool {
    unseen_by(message) == Some(u32::from(mark - PROTOCOL))
}

/// Returns the number of the daemon on this host that keeps an address unseen.
fn unseen_by(message: &AddressMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::RoutePriority(metric) => {
            metric.checked_sub(UNSEEN).filter(|nth| *nth < MARKS.into())
        }
        _ => None,
    })
}

/// Returns the request that deletes `net` from an interface.
pub(crate) fn delete(net: IpNet, index: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = match net {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.prefix_len = net.prefix_len();
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())];
    message
}

/// An address that the kernel has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bound {
    pub(crate) net: IpNet,
    pub(crate) index: u32,
    pub(crate) maker: Maker,
    /// When the kernel created it, in hundredths of a second on the kernel's own clock. A new
    /// lifetime does not change it, but an address that was removed and added again has another
    /// one.
    pub(crate) born: u32,
    /// True if it failed the kernel's duplicate address detection, and is useless.
    pub(crate) failed: bool,
}

/// Returns whether the kernel has found that another host has this address (RFC 4862 §5.4.5).
pub(crate) fn failed(message: &AddressMessage) -> bool {
    message.attributes.iter().any(|attribute| match attribute {
        AddressAttribute::Flags(flags) => flags.contains(AddressFlags::Dadfailed),
        _ => false,
    })
}

impl Bound {
    /// Parses an address from the view of the daemon with this mark; `None` if its item has left,
    /// and it only serves packets that still come here.
    pub(crate) fn from_message(message: &AddressMessage, mark: u8) -> Option<Self> {
        if unseen_by(message).is_some() {
            return None;
        }
        let protocol = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Protocol(protocol) => Some(u8::from(*protocol)),
            _ => None,
        });
        let labelled = message.attributes.iter().any(|attribute| match attribute {
            // Only the end is compared, because the label stays when the interface is renamed.
            AddressAttribute::Label(label) => label.ends_with(LABEL),
            _ => false,
        });
        let metric = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::RoutePriority(metric) => metric.checked_sub(METRIC),
            _ => None,
        });
        let by_metric = metric.and_then(|nth| u8::try_from(nth).ok()).map(|nth| PROTOCOL.saturating_add(nth));
        let protocol = protocol.filter(|protocol| *protocol > 0).or(by_metric);
        let maker = match protocol {
            Some(found) if found == mark => Maker::Us,
            Some(found) if (PROTOCOL..PROTOCOL + MARKS).contains(&found) => Maker::Sibling,
            // The kernel has no IFA_PROTO.
            Some(_) | None if labelled => Maker::Us,
            Some(_) | None => Maker::Other,
        };
        let born = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::CacheInfo(info) => Some(info.cstamp),
            _ => None,
        });
        let (net, index) = (address_of(message)?, message.header.index);
        Some(Self { net, index, maker, born: born.unwrap_or(0), failed: failed(message) })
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
    fn own_addresses_are_known_again() {
        for net in ["192.0.2.7/32", "2001:db8::7/128"] {
            let net: IpNet = net.parse().unwrap();
            for (siblings, maker) in [(0, Maker::Us), (1, Maker::Sibling), (99, Maker::Sibling)] {
                let message = add(net, 3, "a-very-long-one", mark(siblings), 2, Manner::default());
                assert_eq!(
                    Bound::from_message(&message, PROTOCOL),
                    Some(Bound { net, index: 3, maker, born: 0, failed: false })
                );
            }
            let foreign = Bound::from_message(&delete(net, 3), PROTOCOL);
            assert_eq!(foreign, Some(Bound { net, index: 3, maker: Maker::Other, born: 0, failed: false }));
        }
        // Kernels without IFA_PROTO keep the metric.
        for (nth, maker) in [(0, Maker::Us), (3, Maker::Sibling), (99, Maker::Other)] {
            let mut message = delete("2001:db8::7/128".parse().unwrap(), 3);
            message.attributes.push(AddressAttribute::RoutePriority(METRIC + nth));
            assert_eq!(Bound::from_message(&message, PROTOCOL).unwrap().maker, maker, "{nth}");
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
        // An address of an earlier release has only the label.
        let mut message = delete("192.0.2.7/32".parse().unwrap(), 3);
        message.attributes.push(AddressAttribute::Label("eth0:flip".to_owned()));
        assert_eq!(Bound::from_message(&message, PROTOCOL).unwrap().maker, Maker::Us);
    }
}
