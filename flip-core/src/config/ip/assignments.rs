//! Resolves the floating IPs of `ip` items for the server that loads the config: fills in the
//! settings that they inherit (such as the interface), and rejects an address that belongs to
//! another item or to a server.
//!
//! `resolve` passes all items of all `ip` systems through one `AddressAssignments`, so duplicates
//! are found across systems. The same address may be listed twice if it is on different interfaces.

use std::net::IpAddr;

use ipnet::IpNet;

use super::group::{Interface, IpItem, IpItemAddress, Ipv4Scope};
use super::item::ParsedAddress;
use super::{parse_scope, takes_part};
use crate::base::sorted_map::SortedMap;
use crate::config::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use crate::config::problem::Problems;
use crate::config::source::SourceLocation;
use crate::config::{SystemKind, bounds};

/// The interface that each address of the cluster gets on this server, to detect duplicates.
#[derive(Default)]
pub(in crate::config) struct AddressAssignments<'p> {
    /// For each address, the interface and the location in the file of each use.
    uses: SortedMap<IpAddr, Vec<(Option<Interface>, &'p SourceLocation)>>,
    /// The number of addresses so far, including duplicates.
    count: usize,
}

impl<'p> AddressAssignments<'p> {
    /// Returns the item as server `me` has it; `None` if one of its addresses belongs to another
    /// item.
    pub(in crate::config) fn resolve(
        &mut self,
        item: &'p ParsedItem,
        system: &ParsedSystem,
        me: Option<usize>,
        parsed: &ParsedConfig,
        problems: &mut Problems,
    ) -> Option<IpItem> {
        if let Some(mac) = &item.ip_keys.mac
            && system.kind == SystemKind::Replicate
        {
            let message = format!(
                "`mac` is not allowed in replicated system `{}`: all servers would have the same MAC address",
                system.name,
            );
            problems.error(&mac.at, message, "remove this key, or set `type` to \"shard\"");
        }

        let setting = |key| effective_setting(key, system, me, parsed);
        let default_interface = setting("interface").and_then(serde_json::Value::as_str).map(Interface::of);
        let default_scope = setting("scope").and_then(parse_scope).unwrap_or_default();
        let noprefixroute = setting("noprefixroute").and_then(serde_json::Value::as_bool).unwrap_or_default();

        let mut parts = Vec::new();
        let mut is_unique = true;
        for address in &item.addresses {
            let interface = address.interface.clone().or_else(|| default_interface.clone());
            is_unique &= self.record_if_unique(address, interface.as_ref(), problems);
            reject_server_address(address.net.addr(), &address.text.at, parsed, problems);

            parts.push(IpItemAddress {
                scope: scope_of(address, default_scope),
                noprefixroute: address.noprefixroute.unwrap_or(noprefixroute),
                label: address.label.as_ref().map(|label| label.value.as_str().into()),
                routes: address.routes.clone(),
                rules: address.rules.clone(),
                // A server that takes no part in the system adds no addresses, and needs no
                // interface.
                ..IpItemAddress::new(address.net, interface.unwrap_or(Interface::Auto))
            });
        }
        is_unique.then_some(IpItem { parts })
    }

    /// Records an address on an interface. Reports an error and returns false if an earlier use of
    /// the address may be on the same interface.
    fn record_if_unique(
        &mut self,
        address: &'p ParsedAddress,
        interface: Option<&Interface>,
        problems: &mut Problems,
    ) -> bool {
        self.count += 1;
        // `auto` chooses the interface by the address's network, and all interfaces share the
        // link-local network.
        if interface == Some(&Interface::Auto)
            && let IpAddr::V6(v6) = address.net.addr()
            && v6.is_unicast_link_local()
        {
            let message = format!("interface `auto` cannot be used with link-local address {v6}");
            problems.error(&address.text.at, message, "name the interface");
        }

        let earlier = self.uses.entry(address.net.addr().to_canonical()).or_default();
        if let Some((_, first_at)) =
            earlier.iter().find(|(other, _)| may_be_same_interface(other.as_ref(), interface))
        {
            let on = interface.map(|interface| format!(" on `{interface}`")).unwrap_or_default();
            let first = problems.describe_location(first_at);
            let message = format!("{} is listed twice{on} (first at {first})", address.net.addr());
            let help = "remove the duplicate: an address can belong to only one item";
            problems.error(&address.text.at, message, help);
            return false;
        }

        earlier.push((interface.cloned(), &address.text.at));
        true
    }

    /// Reports an error if there are more addresses than a daemon handles.
    pub(in crate::config) fn check_count(&self, at: &SourceLocation, problems: &mut Problems) {
        if self.count > bounds::ADDRESSES {
            let message = format!(
                "found {} addresses in all ip systems, expected at most {}",
                self.count,
                bounds::ADDRESSES
            );
            problems.error(at, message, "split the cluster into smaller clusters");
        }
    }
}

/// Returns the scope of an address: its own, else the `inherited` one. `scope` is only for IPv4.
fn scope_of(address: &ParsedAddress, inherited: Ipv4Scope) -> Ipv4Scope {
    let IpNet::V4(net) = address.net else { return Ipv4Scope::default() };
    match &address.scope {
        Some(own) => own.value,
        // An address with a prefix does not inherit, because the kernel rejects different scopes
        // in one subnet.
        None if net.prefix_len() == 32 => inherited,
        None => Ipv4Scope::default(),
    }
}

/// Returns whether two addresses may end up on the same interface. `auto` can be any interface.
fn may_be_same_interface(a: Option<&Interface>, b: Option<&Interface>) -> bool {
    a == b || [a, b].contains(&Some(&Interface::Auto))
}

/// Returns the value of a system's setting on a server: the server's own, else the system's, else
/// the cluster's.
fn effective_setting<'p>(
    key: &str,
    system: &'p ParsedSystem,
    me: Option<usize>,
    parsed: &'p ParsedConfig,
) -> Option<&'p serde_json::Value> {
    let server = me.map(|me| &parsed.servers[me]).filter(|server| takes_part(server, system));
    let of_server = server.map_or(&[][..], |server| &server.config);

    let mut settings = of_server.iter().chain(&system.config).chain(&parsed.cluster.config);
    settings.find(|setting| setting.key.value == key).map(|setting| setting.value.expose())
}

/// Reports a floating IP that is also the fixed address of a server, because the server's daemon
/// would remove that address from its own host.
fn reject_server_address(
    address: IpAddr,
    at: &SourceLocation,
    parsed: &ParsedConfig,
    problems: &mut Problems,
) {
    let canonical = address.to_canonical();
    let owner = parsed.servers.iter().find(|server| server.address.ips().any(|ip| ip.value == canonical));
    let Some(server) = owner else { return };

    let id = &server.id;
    let message = format!("{address} cannot be a floating IP: it is the address of server `{id}`");
    let help = format!("remove the address from `data`, or correct the `ip` of `{id}`");
    let is_in_first_network = server.address.ip.as_ref().is_some_and(|ip| ip.value == canonical);
    if is_in_first_network {
        problems.error(at, message, help);
    } else {
        // An address in a further network is only a warning, so that a config which an earlier
        // release accepted stays valid. This kind of warning still makes the cluster refuse an edit
        // that adds such an address.
        problems.warn_dangling(at, message, help);
    }
}
