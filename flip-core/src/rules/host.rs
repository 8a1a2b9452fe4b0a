//! Checks of a host's network configuration against the items that it may hold. The checks are pure
//! functions.
//!
//! A program reads the [`HostNetwork`] (`flip_systems::internal::host`) and shows the [`findings`],
//! as `flip check`, the daemon's log and `flip status` do.
//!
//! The checks find addresses outside of their interface's subnets, duplicate IPv6 addresses,
//! disabled IPv6, unsuitable ARP settings, and a server address that is behind NAT. An item with a
//! virtual MAC address (`mac`) gets a *macvlan link* of its own on top of its interface, which
//! needs certain sysctls and firewall rules.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::config::{
    Config, HANDLERS, Interface, IpItemAddress, Item, System, SystemKind, reserved_address_kind,
};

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

/// A [`HostFinding`] without its item.
struct Problem {
    text: String,
    help: String,
}

/// Number of findings that are reported at a time. If one item has a problem, usually all items
/// have it.
const MAX_FINDINGS: usize = 10;

/// Returns the problems of this host with the items that may come here; only the first ones if
/// there are many.
#[must_use]
pub fn findings(host: &HostNetwork, config: &Config) -> Vec<HostFinding> {
    let all_items = config.systems.iter().flat_map(|system| &system.items);
    let item_ips: BTreeSet<IpAddr> = all_items.flat_map(addresses_of).map(|part| part.net.addr()).collect();

    let mut found = Vec::new();
    check_own_address(host, config, &mut found);

    let mut checked_nics = BTreeSet::new();
    let mut has_reported_sysctls = false;
    for ItemAddress { position, system, part } in possible_addresses(config) {
        if !uses_builtin_address_handler(system) {
            continue;
        }
        let ip = part.net.addr();
        let nic = match &part.interface {
            Interface::Name(name) => host.nic(name),
            Interface::Auto => host.nics.iter().find(|nic| is_on_link(nic, ip, &item_ips)),
        };
        let Some(nic) = nic else { continue };

        let mut report = |problem: Option<Problem>| {
            if let Some(Problem { text, help }) = problem {
                found.push(HostFinding { item: Some(position), text, help });
            }
        };
        let is_routed = !part.routes.is_empty() || !part.rules.is_empty() || system.hooks.via.is_some();
        report(check_subnet(host, nic, part.net, &item_ips, system, is_routed));
        report(check_dad(nic, ip));
        report(check_ipv6_enabled(nic, part));

        // The remaining problems are those of the host or of an interface, so each is reported
        // once.
        if part.mac.is_some() && !has_reported_sysctls {
            let lacking = check_macvlan_sysctls(host, nic, ip);
            has_reported_sysctls = lacking.is_some();
            report(lacking);
        }
        if checked_nics.insert(nic.name.as_str()) {
            report(check_arp_flux(host, nic, ip, &item_ips));
            report(check_proxy_arp(nic));
        }
    }

    found.truncate(MAX_FINDINGS);
    found
}

/// One address of an item.
struct ItemAddress<'a> {
    /// As in [`HostFinding::item`].
    position: (usize, usize),
    system: &'a System,
    /// The address with its settings. An item may consist of several such parts.
    part: &'a IpItemAddress,
}

/// Returns whether flip itself adds a system's addresses to an interface, and not a script.
fn uses_builtin_address_handler(system: &System) -> bool {
    let (add_address, _remove_address) = HANDLERS[0];
    system.alive == add_address
}

fn addresses_of(item: &Item) -> impl Iterator<Item = &IpItemAddress> {
    item.ip.iter().flat_map(|ip| &ip.parts)
}

/// Returns the addresses of all items in the systems of this server.
fn possible_addresses(config: &Config) -> impl Iterator<Item = ItemAddress<'_>> {
    let systems = config.my().systems.iter().filter_map(|at| Some((*at, config.systems.get(*at)?)));
    systems.flat_map(|(at, system)| {
        system.items.iter().enumerate().flat_map(move |(place, item)| {
            addresses_of(item).map(move |part| ItemAddress { position: (at, place), system, part })
        })
    })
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
    let ItemAddress { position, part, .. } =
        possible_addresses(config).find(|address| address.part.mac.is_some())?;
    let ip = part.net.addr();
    let parent = match &part.interface {
        Interface::Name(name) => host.nic(name)?,
        Interface::Auto => {
            host.nics.iter().find(|nic| nic.addresses.iter().any(|own| own.net.contains(&ip)))?
        }
    };
    let parent = parent.name.as_str();

    let firewall_interfaces = firewall_interfaces();
    if !firewall_interfaces.contains(parent) || firewall_interfaces.iter().any(|name| matches_macvlan(name)) {
        return None;
    }

    let text = format!(
        "the firewall drops packets for {ip}: they arrive on a macvlan link (\"mac\"), but the rules \
         only match {parent}"
    );
    let help = format!(
        "extend the firewall rules for {parent} to the interfaces named {MACVLAN_NAME_PREFIX}* \
         (docs/addresses.md)"
    );
    Some(HostFinding { item: Some(position), text, help })
}

/// Returns whether an interface name in a firewall rule can match a macvlan link of flip.
fn matches_macvlan(name: &str) -> bool {
    match name.strip_suffix('*') {
        Some(prefix) => MACVLAN_NAME_PREFIX.starts_with(prefix) || prefix.starts_with(MACVLAN_NAME_PREFIX),
        None => name.starts_with(MACVLAN_NAME_PREFIX),
    }
}

/// Name prefix of the macvlan links that flip creates for items with a virtual MAC address.
pub const MACVLAN_NAME_PREFIX: &str = "flip";

/// Returns the networks of an interface. Only the host's own addresses count, and not the
/// `item_ips`, which come and go. A /32 or /128 is no network.
fn own_networks<'a>(nic: &'a Nic, item_ips: &'a BTreeSet<IpAddr>) -> impl Iterator<Item = IpNet> + 'a {
    let own = nic.addresses.iter().map(|address| address.net);
    own.filter(|net| !item_ips.contains(&net.addr()) && net.prefix_len() < net.max_prefix_len())
}

/// Returns whether `ip` is in one of the [`own_networks`] of an interface.
fn is_on_link(nic: &Nic, ip: IpAddr, item_ips: &BTreeSet<IpAddr>) -> bool {
    own_networks(nic, item_ips).any(|net| net.contains(&ip))
}

/// Reports the problems of the addresses at which the other servers reach this one.
fn check_own_address(host: &HostNetwork, config: &Config, found: &mut Vec<HostFinding>) {
    let own = config.my().addr.ip();
    if let Some(help) = nat_hint(host, own) {
        found.push(HostFinding { item: None, text: format!("{own} is not an address of this host"), help });
    }

    for nic in &host.nics {
        for Problem { text, help } in config.my().ips().filter_map(|own| check_dad(nic, own)) {
            let suffix = if config.my().more.is_empty() { "" } else { " at this address" };
            let text = format!("{text}; the other servers cannot reach {}{suffix}", config.my().id);
            found.push(HostFinding { item: None, text, help });
        }
    }
}

/// Returns what to do if this host lacks a public address and has only private ones: most likely,
/// it is behind a cloud's NAT.
#[must_use]
pub fn nat_hint(host: &HostNetwork, own: IpAddr) -> Option<String> {
    let IpAddr::V4(own) = own else { return None };
    if is_unroutable(own) || is_private(own) {
        return None;
    }

    let mut private = None;
    for address in host.nics.iter().flat_map(|nic| &nic.addresses) {
        let IpAddr::V4(ip) = address.net.addr() else { continue };
        if is_unroutable(ip) {
            continue;
        }
        if !is_private(ip) {
            return None;
        }
        private.get_or_insert(ip);
    }

    let private = private?;
    Some(format!(
        "1:1 NAT from {own} to {private} is not supported; connect the servers through a VPN or peering \
         (\"NAT\" in docs/network.md)"
    ))
}

const fn is_unroutable(ip: Ipv4Addr) -> bool {
    ip.is_loopback() || ip.is_link_local() || ip.is_unspecified()
}

const fn is_private(ip: Ipv4Addr) -> bool {
    // 100.64.0.0/10 is for carrier-grade NAT (RFC 6598).
    let [first, second, ..] = ip.octets();
    ip.is_private() || (first == 100 && second & 0xc0 == 64)
}

/// Reports an IPv6 address that is set up but cannot be used.
fn check_dad(nic: &Nic, ip: IpAddr) -> Option<Problem> {
    let NicAddress { net, duplicate } = nic.addresses.iter().find(|address| address.net.addr() == ip)?;
    let name = &nic.name;
    match duplicate {
        DadState::None => None,
        DadState::Tentative => Some(Problem {
            text: format!("{ip} on {name} is tentative: duplicate address detection has not finished"),
            help: format!("if this persists, check that {name} has a carrier: ip -6 addr show dev {name}"),
        }),
        DadState::Failed => Some(Problem {
            text: format!("{ip} on {name} failed duplicate address detection: another host has this address"),
            help: format!(
                "remove the address from the other host, then run: ip addr del {net} dev {name}; \
                 ip addr add {net} dev {name}"
            ),
        }),
    }
}

/// Reports an IPv6 address on an interface with IPv6 disabled. On an item's macvlan link, flip
/// enables IPv6 itself.
fn check_ipv6_enabled(nic: &Nic, part: &IpItemAddress) -> Option<Problem> {
    let ip = part.net.addr();
    if !nic.ipv6_off || !ip.is_ipv6() || part.mac.is_some() {
        return None;
    }

    let name = &nic.name;
    Some(Problem {
        text: format!("IPv6 is disabled on {name}, so this server cannot hold {ip}"),
        help: format!("run: sysctl -w net.ipv6.conf.{}.disable_ipv6=0", name.replace('.', "/")),
    })
}

/// Reports the sysctls that an item with a virtual MAC address needs, if flip cannot set them.
fn check_macvlan_sysctls(host: &HostNetwork, nic: &Nic, ip: IpAddr) -> Option<Problem> {
    let defaults = host.fixed?;
    let mut lacking = Vec::new();
    if ip.is_ipv4() {
        if defaults.arp_ignore.min(nic.arp_ignore) < 1 {
            lacking.push("net.ipv4.conf.all.arp_ignore=1");
        }
        if defaults.arp_announce.min(nic.arp_announce) < 2 {
            lacking.push("net.ipv4.conf.all.arp_announce=2");
        }
        if defaults.rp_filter == 1 {
            lacking.push("net.ipv4.conf.all.rp_filter=2");
        }
    } else if defaults.ipv6_off {
        lacking.push("net.ipv6.conf.default.disable_ipv6=0");
    }
    if lacking.is_empty() {
        return None;
    }

    let text = format!(
        "cannot set the sysctls for the virtual MAC address of {ip} (/proc/sys is read-only): clients \
         may learn the host's MAC address instead, or fail to connect"
    );
    let help = format!("run on the host, outside the container: sysctl -w {}", lacking.join(" "));
    Some(Problem { text, help })
}

/// Reports an address that hosts on the network of its interface cannot find.
fn check_subnet(
    host: &HostNetwork,
    nic: &Nic,
    item: IpNet,
    item_ips: &BTreeSet<IpAddr>,
    system: &System,
    is_routed: bool,
) -> Option<Problem> {
    let ip = item.addr();
    let name = &nic.name;

    if let Some(net) = own_networks(nic, item_ips).find(|net| net.contains(&ip)) {
        // Errors in the address's own prefix were reported when the config was read.
        if item.trunc() == net.trunc() {
            return None;
        }
        let what = reserved_address_kind(ip, net.trunc())?;
        let text = format!("{ip} is {what} {} on {name}, not a host address", net.trunc());
        return Some(Problem { text, help: "choose another address".into() });
    }

    // An item with routes, rules or `via` need not be in a subnet of its interface.
    if is_routed {
        return None;
    }

    let other = host.nics.iter().find(|other| is_on_link(other, ip, item_ips));
    // The address is on an interface without ARP or NDP, such as `lo`, although another interface
    // is in its subnet.
    if let Some(other) = other
        && other.has_neighbours
        && !nic.has_neighbours
    {
        let text = format!(
            "{ip} is on interface {name}, but its clients are on {}: clients will take about 30 s to detect \
             a failover",
            other.name
        );
        return Some(Problem { text, help: format!("set \"interface\": \"{}\"", other.name) });
    }

    let networks: Vec<_> = own_networks(nic, item_ips)
        .filter(|net| net.addr().is_ipv4() == ip.is_ipv4())
        .map(|net| net.trunc().to_string())
        .collect();
    let link_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_host_prefix = item.prefix_len() == item.max_prefix_len();
    let needs_route = is_host_prefix && !link_local && nic.has_neighbours && !networks.is_empty();
    // Only an address that moves between servers (`Shard`) is reported, not one that all have.
    if !needs_route || system.kind != SystemKind::Shard {
        return None;
    }

    let networks = networks.join(", ");
    let text = format!("{ip} is outside the subnets of {name} ({networks}): clients need a route to it");
    let help = match other {
        Some(Nic { name, .. }) => {
            format!("use interface {name}, which is on the matching subnet, or correct the address")
        }
        None => "correct the address, or add its prefix length, as in 10.0.0.9/24; if the servers are in \
                 different networks, see docs/routed.md"
            .into(),
    };
    Some(Problem { text, help })
}

/// Reports ARP flux: another interface is in the same subnet as `nic`, and also answers ARP
/// requests for the items on `nic`.
fn check_arp_flux(host: &HostNetwork, nic: &Nic, ip: IpAddr, item_ips: &BTreeSet<IpAddr>) -> Option<Problem> {
    let uses_arp_in_subnet = |nic: &Nic| nic.has_neighbours && is_on_link(nic, ip, item_ips);
    if !ip.is_ipv4() || !uses_arp_in_subnet(nic) {
        return None;
    }

    let other = host
        .nics
        .iter()
        .find(|other| other.name != nic.name && other.arp_ignore == 0 && uses_arp_in_subnet(other))?;
    let (name, other) = (&nic.name, &other.name);
    let text =
        format!("ARP flux: {other} is in the same subnet as {name}, and answers ARP for its addresses");
    let help = "run: sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2";
    Some(Problem { text, help: help.into() })
}

/// Reports an interface that answers for addresses of other hosts.
fn check_proxy_arp(nic: &Nic) -> Option<Problem> {
    if !nic.proxy_arp {
        return None;
    }

    let name = &nic.name;
    let sysctl_name = name.replace('.', "/");
    Some(Problem {
        text: format!(
            "proxy_arp is enabled on {name}: this host may receive traffic intended for other servers"
        ),
        help: format!("run: sysctl -w net.ipv4.conf.all.proxy_arp=0 net.ipv4.conf.{sysctl_name}.proxy_arp=0"),
    })
}

#[cfg(test)]
mod tests;
