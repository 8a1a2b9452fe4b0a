//! Checks of a host's network configuration against the items that it may hold. They are pure
//! functions.
//!
//! A program reads the [`HostNetwork`] (`flip_systems::host`) and shows the [`findings`], as
//! `flip check`, the daemon's log and `flip status` do.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::config::{Config, HANDLERS, Interface, IpItemAddress, System, SystemKind, reserved_address_kind};

/// An interface, as far as it matters to items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// Its name.
    pub name: String,
    /// Its alternative names (`altname`).
    pub altnames: Vec<String>,
    /// True if it is up and uses ARP or NDP.
    pub has_neighbours: bool,
    /// Its addresses.
    pub addresses: Vec<NicAddress>,
    /// The effective value of `arp_ignore`. With 0, the interface answers for the addresses of all
    /// interfaces.
    pub arp_ignore: u8,
    /// The effective value of `arp_announce`. With less than 2, the host may use any of its
    /// addresses as the sender of an ARP request.
    pub arp_announce: u8,
    /// True if it answers for addresses to which this host only has a route (`proxy_arp`).
    pub proxy_arp: bool,
    /// True if the kernel accepts no IPv6 address there (`disable_ipv6`).
    pub ipv6_off: bool,
}

/// The settings that a new link gets on a host where flip cannot change them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOnlySysctls {
    /// As in [`Nic`].
    pub arp_ignore: u8,
    /// As in [`Nic`].
    pub arp_announce: u8,
    /// With 1 (strict reverse path filtering), the kernel drops packets whose replies would leave
    /// by another interface.
    pub rp_filter: u8,
    /// As in [`Nic`].
    pub ipv6_off: bool,
}

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NicAddress {
    /// The address with its network.
    pub net: IpNet,
    /// Its state in duplicate address detection.
    pub duplicate: DadState,
}

/// The state of IPv6 duplicate address detection (RFC 4862 §5.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DadState {
    /// No other host has it.
    #[default]
    None,
    /// Detection is in progress. The address cannot be used yet.
    Tentative,
    /// Another host has it. The address cannot be used.
    Failed,
}

/// The interfaces of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// All interfaces.
    pub nics: Vec<Nic>,
    /// Set if `/proc/sys` is read-only, as in a container.
    pub fixed: Option<ReadOnlySysctls>,
}

impl HostNetwork {
    /// Returns the interface with this name or alternative name.
    #[must_use]
    pub fn nic(&self, name: &str) -> Option<&Nic> {
        self.nics.iter().find(|nic| nic.name == name || nic.altnames.iter().any(|other| other == name))
    }
}

/// A problem that makes an item, or the server itself, unreachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFinding {
    /// Position of the system and position of the item in its list; none if the problem is the
    /// server's own address.
    pub item: Option<(usize, usize)>,
    /// The problem.
    pub text: String,
    /// The remedy.
    pub help: String,
}

/// Number of findings that are reported at a time. If one item has a problem, usually all items
/// have it.
const MAX_FINDINGS: usize = 10;

/// Returns the problems of this host with the items that may come here; only the first ones if
/// there are many.
#[must_use]
pub fn findings(host: &HostNetwork, config: &Config) -> Vec<HostFinding> {
    let items: BTreeSet<IpAddr> = (config.systems.iter().flat_map(|system| &system.items))
        .flat_map(|item| item.ip.iter().flat_map(|ip| &ip.parts))
        .map(|part| part.net.addr())
        .collect();
    let mut found = Vec::new();
    check_own_address(host, config, &mut found);
    let mut nics = BTreeSet::new();
    let mut reported_sysctls = false;
    for at in config.my().systems.iter().copied() {
        let Some(system) = config.systems.get(at).filter(|system| system.alive == HANDLERS[0].0) else {
            continue;
        };
        for (place, item) in system.items.iter().enumerate() {
            for part in item.ip.iter().flat_map(|ip| &ip.parts) {
                let named = match &part.interface {
                    Interface::Name(name) => host.nic(name),
                    Interface::Auto => host
                        .nics
                        .iter()
                        .find(|nic| own_networks(nic, &items).any(|net| net.contains(&part.net.addr()))),
                };
                let Some(nic) = named else { continue };
                let mut report = |problem: Option<(String, String)>| {
                    found.extend(problem.map(|(text, help)| HostFinding {
                        item: Some((at, place)),
                        text,
                        help,
                    }));
                };
                let is_routed = !part.routes.is_empty() || !part.rules.is_empty();
                report(check_subnet(host, nic, part.net, &items, system, is_routed));
                report(check_dad(nic, part.net.addr()));
                report(check_ipv6_enabled(nic, part));
                if part.mac.is_some() && !reported_sysctls {
                    let lacking = check_macvlan_sysctls(host, nic, part.net.addr());
                    reported_sysctls = lacking.is_some();
                    report(lacking);
                }
                if nics.insert(nic.name.as_str()) {
                    report(check_arp_flux(host, nic, part.net.addr(), &items));
                    report(check_proxy_arp(nic));
                }
            }
        }
    }
    found.truncate(MAX_FINDINGS);
    found
}

/// Reports the first item with a macvlan link if the firewall has rules for the parent interface
/// but none for that link. `firewall_interfaces` returns the interfaces in the rules, and is called
/// only if there is such an item. A trailing `*` in a name is a wildcard.
#[must_use]
pub fn check_firewall(
    host: &HostNetwork,
    config: &Config,
    firewall_interfaces: impl FnOnce() -> BTreeSet<String>,
) -> Option<HostFinding> {
    let systems = config.my().systems.iter().filter_map(|at| Some((*at, config.systems.get(*at)?)));
    let items = systems.flat_map(|(at, system)| {
        system.items.iter().enumerate().map(move |(place, item)| ((at, place), item))
    });
    let mut parts =
        items.flat_map(|(at, item)| item.ip.iter().flat_map(|ip| &ip.parts).map(move |part| (at, part)));
    let (at, part) = parts.find(|(_, part)| part.mac.is_some())?;
    let parent = match &part.interface {
        Interface::Name(name) => host.nic(name)?,
        Interface::Auto => {
            let fits =
                |nic: &&Nic| nic.addresses.iter().any(|address| address.net.contains(&part.net.addr()));
            host.nics.iter().find(fits)?
        }
    };
    let parent = parent.name.as_str();
    let matches_macvlan = |name: &String| match name.strip_suffix('*') {
        Some(prefix) => MACVLAN_NAME_PREFIX.starts_with(prefix) || prefix.starts_with(MACVLAN_NAME_PREFIX),
        None => name.starts_with(MACVLAN_NAME_PREFIX),
    };
    let firewall_interfaces = firewall_interfaces();
    (firewall_interfaces.contains(parent) && !firewall_interfaces.iter().any(matches_macvlan)).then(|| HostFinding {
        item: Some(at),
        text: format!(
            "the firewall of this host has rules for {parent}, but packets for {} arrive on a macvlan link \
             (\"mac\"), so it drops them",
            part.net.addr()
        ),
        help: format!("repeat the rules of {parent} for the links {MACVLAN_NAME_PREFIX}* (docs/addresses.md)"),
    })
}

/// Name prefix of the macvlan links that flip creates for items with a virtual MAC address.
pub const MACVLAN_NAME_PREFIX: &str = "flip";

/// Returns the networks of an interface. Only the host's own addresses count, because items come
/// and go.
fn own_networks<'a>(nic: &'a Nic, items: &'a BTreeSet<IpAddr>) -> impl Iterator<Item = IpNet> + 'a {
    let own = nic.addresses.iter().map(|address| address.net);
    own.filter(|net| !items.contains(&net.addr()) && net.prefix_len() < net.max_prefix_len())
}

fn check_own_address(host: &HostNetwork, config: &Config, found: &mut Vec<HostFinding>) {
    let own = config.my().addr.ip();
    found.extend(nat_hint(host, own).map(|help| HostFinding {
        item: None,
        text: format!("{own} is not an address of this host"),
        help,
    }));
    for nic in &host.nics {
        for (text, help) in config.my().ips().filter_map(|own| check_dad(nic, own)) {
            let there = if config.my().more.is_empty() { "" } else { " there" };
            let text = format!("{text}; the other servers cannot reach {}{there}", config.my().id);
            found.push(HostFinding { item: None, text, help });
        }
    }
}

/// Returns what to do if this host lacks a public address and has only private ones: most likely,
/// it is behind a cloud's NAT.
#[must_use]
pub fn nat_hint(host: &HostNetwork, own: IpAddr) -> Option<String> {
    let is_local = |ip: &Ipv4Addr| ip.is_loopback() || ip.is_link_local() || ip.is_unspecified();
    // 100.64.0.0/10 is for carrier-grade NAT (RFC 6598).
    let is_private =
        |ip: &Ipv4Addr| ip.is_private() || (ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64);
    let v4 = |ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None };
    let here = host.nics.iter().flat_map(|nic| &nic.addresses).filter_map(|address| v4(address.net.addr()));
    let here: Vec<_> = here.filter(|ip| !is_local(ip)).collect();
    let own = v4(own).filter(|own| !is_local(own) && !is_private(own))?;
    if !here.iter().all(is_private) {
        return None;
    }
    let private = here.first()?;
    Some(format!(
        "if a cloud translates {own} to {private}, flip cannot use it: give the servers addresses that need no \
         NAT, by a VPN or peering (\"NAT\" in docs/network.md)"
    ))
}

/// Reports an IPv6 address that is set up but cannot be used.
fn check_dad(nic: &Nic, ip: IpAddr) -> Option<(String, String)> {
    let NicAddress { net, duplicate } = nic.addresses.iter().find(|address| address.net.addr() == ip)?;
    let name = &nic.name;
    match duplicate {
        DadState::None => None,
        DadState::Tentative => Some((
            format!("{ip} on {name} is tentative: duplicate address detection has not finished"),
            format!(
                "wait a second; if it stays tentative, check whether {name} has a carrier: ip -6 addr show dev {name}"
            ),
        )),
        DadState::Failed => Some((
            format!("{ip} on {name} failed duplicate address detection: another host has this address"),
            format!(
                "remove it from the other host, then run: ip addr del {net} dev {name}; ip addr add {net} dev {name}"
            ),
        )),
    }
}

/// Reports an IPv6 address on an interface with IPv6 disabled. On an item's macvlan link, flip
/// enables IPv6 itself.
fn check_ipv6_enabled(nic: &Nic, part: &IpItemAddress) -> Option<(String, String)> {
    let ip = part.net.addr();
    let name = &nic.name;
    (nic.ipv6_off && ip.is_ipv6() && part.mac.is_none()).then(|| {
        (
            format!("IPv6 is disabled on {name}, so this server cannot have {ip}"),
            format!("run: sysctl -w net.ipv6.conf.{}.disable_ipv6=0", name.replace('.', "/")),
        )
    })
}

/// Reports the sysctls that an item with a virtual MAC address needs, if flip cannot set them.
fn check_macvlan_sysctls(host: &HostNetwork, nic: &Nic, ip: IpAddr) -> Option<(String, String)> {
    let defaults = host.fixed?;
    let ipv4 = [
        ("ipv4.conf.all.arp_ignore=1", defaults.arp_ignore.min(nic.arp_ignore) < 1),
        ("ipv4.conf.all.arp_announce=2", defaults.arp_announce.min(nic.arp_announce) < 2),
        ("ipv4.conf.all.rp_filter=2", defaults.rp_filter == 1),
    ];
    let ipv6 = [("ipv6.conf.default.disable_ipv6=0", defaults.ipv6_off)];
    let needed = if ip.is_ipv4() { &ipv4[..] } else { &ipv6[..] };
    let lacking = needed.iter().filter(|(_, lacks)| *lacks).map(|(setting, _)| format!(" net.{setting}"));
    let lacking: String = lacking.collect();
    (!lacking.is_empty()).then(|| {
        (
            format!(
                "flip may not change the settings that {ip} needs for its own MAC address (/proc/sys is \
                 read-only): clients may learn this host's MAC address instead, or not reach it"
            ),
            format!("run on the host, outside of the container: sysctl -w{lacking}"),
        )
    })
}

/// Reports an address that hosts on the network of its interface cannot find.
fn check_subnet(
    host: &HostNetwork,
    nic: &Nic,
    item: IpNet,
    items: &BTreeSet<IpAddr>,
    system: &System,
    is_routed: bool,
) -> Option<(String, String)> {
    let ip = item.addr();
    let name = &nic.name;
    let same_family = |net: &IpNet| net.addr().is_ipv4() == ip.is_ipv4();
    if let Some(net) = own_networks(nic, items).find(|net| net.contains(&ip)) {
        // Errors in the address's own prefix were reported when the config was read.
        if item.trunc() == net.trunc() {
            return None;
        }
        return reserved_address_kind(ip, net.trunc()).map(|what| {
            (
                format!("{ip} is {what} {} on {name}, not the address of a host", net.trunc()),
                "choose another address".into(),
            )
        });
    }
    let other = host.nics.iter().find(|other| own_networks(other, items).any(|net| net.contains(&ip)));
    if is_routed {
        return None;
    }
    if let Some(other) = other
        && other.has_neighbours
        && !nic.has_neighbours
    {
        let text = format!(
            "{ip} is on {name}, and its clients are on {}: they learn of a move only after half a minute",
            other.name
        );
        return Some((text, format!("set \"interface\": \"{}\"", other.name)));
    }
    let networks: Vec<_> =
        own_networks(nic, items).filter(same_family).map(|net| net.trunc().to_string()).collect();
    let link_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_host_prefix = item.prefix_len() == item.max_prefix_len();
    let needs_route = is_host_prefix && !link_local && nic.has_neighbours && !networks.is_empty();
    if !needs_route || system.kind != SystemKind::Shard {
        return None;
    }
    let text = format!(
        "{ip} is in no network of {name} ({}): hosts there reach it only through a route",
        networks.join(", ")
    );
    let help = match other {
        Some(other) => {
            format!("it fits the network of {}: name that interface, or correct the address", other.name)
        }
        None => "correct the address, or write it with the prefix of its network, as in 10.0.0.9/24; if the servers \
                 are in different networks, see docs/routed.md"
            .into(),
    };
    Some((text, help))
}

/// Reports ARP flux: another interface in the same subnet also answers for the items of the first
/// one.
fn check_arp_flux(
    host: &HostNetwork,
    nic: &Nic,
    ip: IpAddr,
    items: &BTreeSet<IpAddr>,
) -> Option<(String, String)> {
    let holds = |nic: &Nic| nic.has_neighbours && own_networks(nic, items).any(|net| net.contains(&ip));
    if !ip.is_ipv4() || !holds(nic) {
        return None;
    }
    let other =
        host.nics.iter().find(|other| other.name != nic.name && other.arp_ignore == 0 && holds(other))?;
    let text = format!(
        "{} and {} are in the same network, and {} also answers for the addresses of {}: clients may send to either",
        nic.name, other.name, other.name, nic.name
    );
    let help = "run: sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2";
    Some((text, help.into()))
}

/// Reports an interface that answers for addresses of other hosts.
fn check_proxy_arp(nic: &Nic) -> Option<(String, String)> {
    let name = &nic.name;
    nic.proxy_arp.then(|| {
        (
            format!("{name} has proxy_arp: this host may answer for items that another server holds, and attract their traffic"),
            format!("run: sysctl -w net.ipv4.conf.all.proxy_arp=0 net.ipv4.conf.{}.proxy_arp=0", name.replace('.', "/")),
        )
    })
}

#[cfg(test)]
mod tests;
