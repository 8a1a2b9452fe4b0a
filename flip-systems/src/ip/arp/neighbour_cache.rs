//! The neighbours that this server's interfaces have seen, and those that other servers reported.
//!
//! Every server sends the entries of its ARP and NDP caches to the other servers (the setting
//! `arp_cache`). So the new holder of an address can send a unicast announcement to each host that
//! communicated with the former holder. These reports are bounded and expire. They only decide to
//! whom a frame is sent, so a wrong entry costs no more than that frame.
//!
//! A server reports at most 1,024 neighbours, stores at most 8,192 reported neighbours for three
//! report intervals, and notifies at most 8,192 hosts of one address. Only hosts in the address's
//! subnet are notified: that of the item's prefix, or else the longest network of its interface.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;
use ipnet::IpNet;

use super::pace::{MAX_UNICAST_TARGETS, UnicastTarget};
use crate::ip::wire::{decode_address, encode_address, pack_messages, take};
use crate::linux::interfaces::Mac;

/// How many neighbours one server reports at a time.
pub(crate) const MAX_NEIGHBOURS_PER_REPORT: usize = 1024;
/// How many reported neighbours are kept.
const MAX_STORED_NEIGHBOURS: usize = 8192;
/// How long a report is valid, in intervals of its sender.
const REPORT_VALID_INTERVALS: u32 = 3;
/// The first byte of a message. Servers that do not know it ignore the message.
const FORMAT_VERSION: u8 = 1;

/// The neighbours that other servers reported.
#[derive(Debug, Default)]
pub(crate) struct ReportedNeighbours {
    /// The MAC address of each neighbour, and the time at which the entry expires.
    by_ip: BTreeMap<IpAddr, (Mac, Time)>,
}

impl ReportedNeighbours {
    /// Stores a report from another server. Addresses outside of these subnets are ignored, because
    /// they are not neighbours of anything here.
    pub(crate) fn receive_report(
        &mut self,
        message: &[u8],
        subnets: &[IpNet],
        interval: Duration,
        now: Time,
    ) {
        let until = now + interval.max(Duration::from_secs(1)) * REPORT_VALID_INTERVALS;
        for (ip, mac) in decode(message) {
            if !subnets.iter().any(|subnet| is_host_of(subnet, ip)) {
                continue;
            }

            if self.by_ip.len() >= MAX_STORED_NEIGHBOURS && !self.by_ip.contains_key(&ip) {
                self.by_ip.retain(|_, (_, until)| *until > now);
                if self.by_ip.len() >= MAX_STORED_NEIGHBOURS {
                    return;
                }
            }
            self.by_ip.insert(ip, (mac, until));
        }
    }

    pub(crate) fn unexpired(&self, now: Time) -> impl Iterator<Item = (IpAddr, Mac)> {
        self.by_ip.iter().filter(move |(_, (_, until))| *until > now).map(|(ip, (mac, _))| (*ip, *mac))
    }
}

/// Returns the neighbours that get unicast announcements of an address: the known ones in its
/// subnet, and the hosts of the networks that the config wants to be notified. Hosts outside of the
/// subnet, and addresses for which `is_own_address` is true, are never included.
///
/// `seen_here` are the neighbours that this host has seen on the address's interface, and
/// `configured_nets` are the networks from the config. IPv6 neighbours are often known only by
/// their link-local addresses, which are always on the link.
pub(crate) fn unicast_targets(
    address: IpAddr,
    subnet: IpNet,
    seen_here: impl Iterator<Item = (IpAddr, Mac)>,
    reported: &ReportedNeighbours,
    configured_nets: &[IpNet],
    is_own_address: impl Fn(IpAddr) -> bool,
    now: Time,
) -> Vec<UnicastTarget> {
    let is_eligible = |ip: IpAddr| ip != address && !is_own_address(ip);
    let hosts =
        configured_nets.iter().flat_map(|net| hosts_in_both(*net, subnet)).filter(|ip| is_eligible(*ip));
    let mut found: BTreeMap<_, _> = hosts.take(MAX_UNICAST_TARGETS).map(|host| (host, None)).collect();

    for (ip, mac) in reported.unexpired(now) {
        if is_host_of(&subnet, ip) && is_eligible(ip) {
            found.insert(ip, Some(mac));
        }
    }
    // An entry that this host has seen itself comes last, and so takes precedence.
    for (ip, mac) in seen_here {
        let is_link_local_peer =
            address.is_ipv6() && matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        if (is_host_of(&subnet, ip) || is_link_local_peer) && is_eligible(ip) {
            found.insert(ip, Some(mac));
        }
    }

    let mut targets: Vec<_> = found.into_iter().map(|(ip, mac)| UnicastTarget { ip, mac }).collect();
    // Targets with a known MAC address come first, because their frames reach nobody else.
    targets.sort_by_key(|target| target.mac.is_none());
    targets.truncate(MAX_UNICAST_TARGETS);
    targets
}

/// Returns the hosts of a network that are also in a subnet.
fn hosts_in_both(net: IpNet, subnet: IpNet) -> impl Iterator<Item = IpAddr> {
    let smaller = if subnet.contains(&net) {
        Some(net)
    } else if net.contains(&subnet) {
        Some(subnet)
    } else {
        None
    };

    // The config allows only small networks. Their first and last addresses are ordinary hosts if
    // the subnet is larger.
    let host_nets = smaller.into_iter().filter_map(|net| net.subnets(net.max_prefix_len()).ok()).flatten();
    host_nets.map(|host| host.addr()).filter(move |ip| is_host_of(&subnet, *ip))
}

/// Returns whether a single host of this subnet can have the address.
pub(crate) fn is_host_of(subnet: &IpNet, ip: IpAddr) -> bool {
    let reserved = match subnet {
        // Both addresses of a /31 are hosts (RFC 3021).
        IpNet::V4(net) => net.prefix_len() < 31 && (ip == net.network() || ip == net.broadcast()),
        IpNet::V6(_) => false,
    };
    subnet.contains(&ip) && !reserved
}

/// Returns the messages that report these neighbours, at most [`MAX_NEIGHBOURS_PER_REPORT`] of
/// them. Each message fits on the bus.
pub(crate) fn encode(neighbours: impl Iterator<Item = (IpAddr, Mac)>) -> Vec<Vec<u8>> {
    let entries = neighbours.take(MAX_NEIGHBOURS_PER_REPORT);
    let entries = entries.map(|(ip, mac)| [&encode_address(ip)[..], &mac.0].concat());
    let mut messages = pack_messages(&[FORMAT_VERSION], entries);
    // Without neighbours, nothing is sent.
    messages.retain(|message| message.len() > 1);
    messages
}

/// Parses a report, up to the first part that is not understood.
fn decode(message: &[u8]) -> Vec<(IpAddr, Mac)> {
    let Some((&FORMAT_VERSION, mut rest)) = message.split_first() else { return Vec::new() };

    let mut entries = Vec::new();
    while let Some(ip) = decode_address(&mut rest)
        && let Some(mac) = take(&mut rest).map(Mac)
    {
        if is_unicast_host(ip, mac) {
            entries.push((ip, mac));
        }
    }
    entries
}

/// Returns whether these can be the addresses of a single host.
pub(crate) fn is_unicast_host(ip: IpAddr, mac: Mac) -> bool {
    let is_unicast_ip = !ip.is_multicast() && !ip.is_unspecified() && !ip.is_loopback();
    // The lowest bit of the first byte marks a group address.
    let is_unicast_mac = mac.0 != [0; 6] && mac.0[0] & 1 == 0;
    is_unicast_ip && is_unicast_mac
}

#[cfg(test)]
mod tests {
    use flip_core::internal::limits;

    use super::*;

    const AT: Time = Time::from_millis(1_000_000);
    const MINUTE: Duration = Duration::from_secs(60);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn mac(last: u8) -> Mac {
        Mac([2, 0, 0, 0, 0, last])
    }

    fn reported(entries: &[(&str, u8)], subnets: &[&str]) -> ReportedNeighbours {
        let mut reported = ReportedNeighbours::default();
        let subnets: Vec<_> = subnets.iter().map(|text| net(text)).collect();
        for message in encode(entries.iter().map(|(text, last)| (ip(text), mac(*last)))) {
            reported.receive_report(&message, &subnets, MINUTE, AT);
        }
        reported
    }

    #[test]
    fn reports_fit_the_bus_and_round_trip() {
        let v4 = (0..2000u16).map(|n| (IpAddr::from([10, 0, (n >> 8) as u8, n as u8]), mac(1)));
        let messages = encode(v4.clone());
        assert!(messages.iter().all(|message| message.len() <= limits::MAX_USER_MESSAGE_LEN));
        assert_eq!(messages.len(), 12, "90 to a message");
        let back: Vec<_> = messages.iter().flat_map(|message| decode(message)).collect();
        let first: Vec<_> = v4.take(MAX_NEIGHBOURS_PER_REPORT).collect();
        assert_eq!(back, first);
        let v6 = [(ip("2001:db8::1"), mac(1)), (ip("192.0.2.1"), mac(2))];
        assert_eq!(decode(&encode(v6.into_iter()).concat()), v6);
        assert!(encode(std::iter::empty()).is_empty());
    }

    #[test]
    fn damaged_messages_are_read_as_far_as_they_go() {
        let message = encode([(ip("192.0.2.1"), mac(1)), (ip("2001:db8::1"), mac(2))].into_iter()).concat();
        for end in 0..=message.len() {
            let expected = usize::from(end >= 12) + usize::from(end == message.len());
            assert_eq!(decode(&message[..end]).len(), expected, "cut to {end}");
            for value in [0, 4, 6, 255] {
                let mut damaged = message.clone();
                if let Some(byte) = damaged.get_mut(end) {
                    *byte = value;
                }
                let _ = decode(&damaged);
            }
        }
        let nobody =
            [("224.0.0.1", [2, 0, 0, 0, 0, 1]), ("192.0.2.1", [0; 6]), ("192.0.2.1", [1, 0, 0x5e, 0, 0, 1])];
        for (text, bytes) in nobody {
            assert!(
                decode(&encode([(ip(text), Mac(bytes))].into_iter()).concat()).is_empty(),
                "{text} {bytes:?}"
            );
        }
    }

    #[test]
    fn reports_are_filtered_by_subnet_and_expire() {
        let mut reported =
            reported(&[("192.0.2.1", 1), ("198.51.100.1", 2), ("192.0.2.255", 3)], &["192.0.2.0/24"]);
        assert_eq!(reported.unexpired(AT).collect::<Vec<_>>(), [(ip("192.0.2.1"), mac(1))]);
        assert_eq!(reported.unexpired(AT + MINUTE * 3).count(), 0);
        // A newer report replaces the old one, and extends its validity.
        let message = encode([(ip("192.0.2.1"), mac(9))].into_iter()).concat();
        reported.receive_report(&message, &[net("192.0.2.0/24")], MINUTE, AT + MINUTE);
        assert_eq!(reported.unexpired(AT + MINUTE * 3).collect::<Vec<_>>(), [(ip("192.0.2.1"), mac(9))]);
        // Reports beyond the limit are ignored until older ones expire.
        let subnet = [net("10.0.0.0/8")];
        for n in 0..2 * MAX_STORED_NEIGHBOURS / MAX_NEIGHBOURS_PER_REPORT {
            let address = |k: usize| IpAddr::from([10, n as u8, (k >> 8) as u8, (k & 0xff) as u8]);
            for message in encode((1..=MAX_NEIGHBOURS_PER_REPORT).map(|k| (address(k), mac(1)))) {
                reported.receive_report(&message, &subnet, MINUTE, AT + MINUTE);
            }
        }
        assert!(reported.by_ip.len() == MAX_STORED_NEIGHBOURS);
        let message = encode([(ip("10.9.9.9"), mac(1))].into_iter()).concat();
        reported.receive_report(&message, &subnet, MINUTE, AT + MINUTE);
        assert!(!reported.by_ip.contains_key(&ip("10.9.9.9")));
        reported.receive_report(&message, &subnet, MINUTE, AT + MINUTE * 10);
        assert!(reported.by_ip.contains_key(&ip("10.9.9.9")));
    }

    #[test]
    fn unicast_targets_of_an_address() {
        struct Case {
            address: &'static str,
            subnet: &'static str,
            own: &'static [(&'static str, u8)],
            reported: &'static [(&'static str, u8)],
            nets: &'static [&'static str],
            expected: &'static [(&'static str, u8)],
        }
        let cases = [
            // Only hosts of its subnet; entries of this host take precedence; never the address
            // itself or other own addresses.
            Case {
                address: "192.0.2.7",
                subnet: "192.0.2.0/24",
                own: &[("192.0.2.1", 1), ("198.51.100.1", 2), ("192.0.2.7", 3), ("fe80::1", 4)],
                reported: &[("192.0.2.1", 99), ("192.0.2.9", 5), ("192.0.2.200", 6)],
                nets: &[],
                expected: &[("192.0.2.1", 1), ("192.0.2.9", 5)],
            },
            // The hosts of a network: those with a known MAC address come first, and network and
            // broadcast addresses are left out.
            Case {
                address: "192.0.2.6",
                subnet: "192.0.2.0/29",
                own: &[("192.0.2.3", 1)],
                reported: &[],
                nets: &["192.0.2.0/24", "10.0.0.0/24"],
                expected: &[
                    ("192.0.2.3", 1),
                    ("192.0.2.1", 0),
                    ("192.0.2.2", 0),
                    ("192.0.2.4", 0),
                    ("192.0.2.5", 0),
                ],
            },
            Case {
                address: "192.0.2.7",
                subnet: "192.0.0.0/16",
                own: &[],
                reported: &[],
                nets: &["192.0.2.4/30"],
                expected: &[("192.0.2.4", 0), ("192.0.2.5", 0), ("192.0.2.6", 0)],
            },
            // Routers are known by their link-local addresses.
            Case {
                address: "2001:db8::7",
                subnet: "2001:db8::/64",
                own: &[("fe80::1", 1), ("2001:db8::9", 2), ("2001:db8:1::9", 3), ("192.0.2.1", 4)],
                reported: &[("2001:db8::8", 5)],
                nets: &["2001:db8::/127"],
                expected: &[
                    ("2001:db8::8", 5),
                    ("2001:db8::9", 2),
                    ("fe80::1", 1),
                    ("2001:db8::", 0),
                    ("2001:db8::1", 0),
                ],
            },
        ];
        for case in cases {
            let own = case.own.iter().map(|(text, last)| (ip(text), mac(*last)));
            let reported = reported(case.reported, &[case.subnet]);
            let nets: Vec<_> = case.nets.iter().map(|text| net(text)).collect();
            let mine = |address| address == ip("192.0.2.200");
            let found = unicast_targets(ip(case.address), net(case.subnet), own, &reported, &nets, mine, AT);
            let expected: Vec<_> = case
                .expected
                .iter()
                .map(|(text, last)| UnicastTarget { ip: ip(text), mac: (*last > 0).then(|| mac(*last)) })
                .collect();
            assert_eq!(found, expected, "{} in {}", case.address, case.subnet);
        }
    }

    /// The same behaviour as vippy since its PR 12.
    #[test]
    fn networks_larger_than_a_slash_24_are_notified_completely() {
        let none = std::iter::empty();
        let found = unicast_targets(
            ip("10.0.0.9"),
            net("10.0.0.0/22"),
            none,
            &ReportedNeighbours::default(),
            &[net("10.0.0.0/23")],
            |_| false,
            AT,
        );
        assert_eq!(found.len(), 510, "512 addresses but for the network's and the one that is announced");
        assert!(found.iter().all(|target| target.mac.is_none()));
    }
}
