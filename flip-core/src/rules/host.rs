//! Checks of a host's network configuration against the items that it may hold. They are pure
//! functions.
//!
//! A program reads the [`HostNetwork`] (`flip_systems::internal::host`) and shows the [`findings`], as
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

/// The `text` and the `help` of a [`HostFinding`].
type Problem = (String, String);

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
                let ip = part.net.addr();
                let named = match &part.interface {
                    Interface::Name(name) => host.nic(name),
                    Interface::Auto => host.nics.iter().find(|nic| is_on_link(nic, ip, &items)),
                };
                let Some(nic) = named else { continue };
                let finding = |(text, help)| HostFinding { item: Some((at, place)), text, help };
                let mut report = |problem: Option<Problem>| found.extend(problem.map(finding));
                let is_routed =
                    !part.routes.is_empty() || !part.rules.is_empty() || system.hooks.via.is_some();
                report(check_subnet(host, nic, part.net, &items, system, is_routed));
                report(check_dad(nic, ip));
                report(check_ipv6_enabled(nic, part));
                if part.mac.is_some() && !reported_sysctls {
                    let lacking = check_macvlan_sysctls(host, nic, ip);
                    reported_sysctls = lacking.is_some();
                    report(lacking);
                }
                if nics.insert(nic.name.as_str()) {
                    report(check_arp_flux(host, nic, ip, &items));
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
    let ip = part.net.addr();
    let parent = match &part.interface {
        Interface::Name(name) => host.nic(name)?,
        Interface::Auto => {
            host.nics.iter().find(|nic| nic.addresses.iter().any(|own| own.net.contains(&ip)))?
        }
    };
    let parent = parent.name.as_str();
    let matches_macvlan = |name: &String| match name.strip_suffix('*') {
        Some(prefix) => MACVLAN_NAME_PREFIX.starts_with(prefix) || prefix.starts_with(MACVLAN_NAME_PREFIX),
        None => name.starts_with(MACVLAN_NAME_PREFIX),
    };
    let firewall_interfaces = firewall_interfaces();
    if !firewall_interfaces.contains(parent) || firewall_interfaces.iter().any(matches_macvlan) {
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
    Some(HostFinding { item: Some(at), text, help })
}

/// Name prefix of the macvlan links that flip creates for items with a virtual MAC address.
pub const MACVLAN_NAME_PREFIX: &str = "flip";

/// Returns the networks of an interface. Only the host's own addresses count, because items come
/// and go.
fn own_networks<'a>(nic: &'a Nic, items: &'a BTreeSet<IpAddr>) -> impl Iterator<Item = IpNet> + 'a {
    let own = nic.addresses.iter().map(|address| address.net);
    own.filter(|net| !items.contains(&net.addr()) && net.prefix_len() < net.max_prefix_len())
}

/// Returns whether `ip` is in one of the [`own_networks`] of an interface.
fn is_on_link(nic: &Nic, ip: IpAddr, items: &BTreeSet<IpAddr>) -> bool {
    own_networks(nic, items).any(|net| net.contains(&ip))
}

fn check_own_address(host: &HostNetwork, config: &Config, found: &mut Vec<HostFinding>) {
    let own = config.my().addr.ip();
    if let Some(help) = nat_hint(host, own) {
        found.push(HostFinding { item: None, text: format!("{own} is not an address of this host"), help });
    }
    for nic in &host.nics {
        for (text, help) in config.my().ips().filter_map(|own| check_dad(nic, own)) {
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
        "1:1 NAT from {own} to {private} is not supported; connect the servers through a VPN or peering \
         (\"NAT\" in docs/network.md)"
    ))
}

/// Reports an IPv6 address that is set up but cannot be used.
fn check_dad(nic: &Nic, ip: IpAddr) -> Option<Problem> {
    let NicAddress { net, duplicate } = nic.addresses.iter().find(|address| address.net.addr() == ip)?;
    let name = &nic.name;
    match duplicate {
        DadState::None => None,
        DadState::Tentative => Some((
            format!("{ip} on {name} is tentative: duplicate address detection has not finished"),
            format!("if this persists, check that {name} has a carrier: ip -6 addr show dev {name}"),
        )),
        DadState::Failed => Some((
            format!("{ip} on {name} failed duplicate address detection: another host has this address"),
            format!(
                "remove the address from the other host, then run: ip addr del {net} dev {name}; \
                 ip addr add {net} dev {name}"
            ),
        )),
    }
}

/// Reports an IPv6 address on an interface with IPv6 disabled. On an item's macvlan link, flip
/// enables IPv6 itself.
fn check_ipv6_enabled(nic: &Nic, part: &IpItemAddress) -> Option<Problem> {
    let ip = part.net.addr();
    let name = &nic.name;
    (nic.ipv6_off && ip.is_ipv6() && part.mac.is_none()).then(|| {
        let help = format!("run: sysctl -w net.ipv6.conf.{}.disable_ipv6=0", name.replace('.', "/"));
        (format!("IPv6 is disabled on {name}, so this server cannot hold {ip}"), help)
    })
}

/// Reports the sysctls that an item with a virtual MAC address needs, if flip cannot set them.
fn check_macvlan_sysctls(host: &HostNetwork, nic: &Nic, ip: IpAddr) -> Option<Problem> {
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
        let text = format!(
            "cannot set the sysctls for the virtual MAC address of {ip} (/proc/sys is read-only): clients \
             may learn the host's MAC address instead, or fail to connect"
        );
        (text, format!("run on the host, outside the container: sysctl -w{lacking}"))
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
) -> Option<Problem> {
    let ip = item.addr();
    let name = &nic.name;
    let same_family = |net: &IpNet| net.addr().is_ipv4() == ip.is_ipv4();
    if let Some(net) = own_networks(nic, items).find(|net| net.contains(&ip)) {
        // Errors in the address's own prefix were reported when the config was read.
        if item.trunc() == net.trunc() {
            return None;
        }
        let what = reserved_address_kind(ip, net.trunc())?;
        let text = format!("{ip} is {what} {} on {name}, not a host address", net.trunc());
        return Some((text, "choose another address".into()));
    }
    let other = host.nics.iter().find(|other| is_on_link(other, ip, items));
    if is_routed {
        return None;
    }
    if let Some(other) = other
        && other.has_neighbours
        && !nic.has_neighbours
    {
        let text = format!(
            "{ip} is on interface {name}, but its clients are on {}: clients will take about 30 s to detect \
             a failover",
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
    Some((text, help))
}

/// Reports ARP flux: another interface in the same subnet also answers for the items of the first
/// one.
fn check_arp_flux(host: &HostNetwork, nic: &Nic, ip: IpAddr, items: &BTreeSet<IpAddr>) -> Option<Problem> {
    let holds = |nic: &Nic| nic.has_neighbours && is_on_link(nic, ip, items);
    if !ip.is_ipv4() || !holds(nic) {
        return None;
    }
    let other =
        host.nics.iter().find(|other| other.name != nic.name && other.arp_ignore == 0 && holds(other))?;
    let (name, other) = (&nic.name, &other.name);
    let text =
        format!("ARP flux: {other} is in the same subnet as {name}, and answers ARP for its addresses");
    let help = "run: sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2";
    Some((text, help.into()))
}

/// Reports an interface that answers for addresses of other hosts.
fn check_proxy_arp(nic: &Nic) -> Option<Problem> {
    let name = &nic.name;
    nic.proxy_arp.then(|| {
        let text = format!(
            "proxy_arp is enabled on {name}: this host may receive traffic intended for \
             other servers"
        );
        let name = name.replace('.', "/");
        (text, format!("run: sysctl -w net.ipv4.conf.all.proxy_arp=0 net.ipv4.conf.{name}.proxy_arp=0"))
    })
}

#[cfg(test)]
mod tests;
