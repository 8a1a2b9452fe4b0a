//! Systems whose items are floating IPs (`ip` systems): their `config` settings, and the parsers
//! for IP addresses and interface names. `item` reads the entries of `data`, `assignments` resolves
//! them for one server, `group` has the resulting types, `options` reads routes and rules, and
//! `mac` assigns virtual MAC addresses.
//!
//! Settings are written under `config` at three levels: a server's settings override those of a
//! system, which override those of the `cluster`. The loader calls `check_settings` to validate all
//! three levels. `rows.rs` explains the syntax of `settings!`.

pub(super) mod assignments;
mod group;
pub(super) mod item;
pub(super) mod mac;
pub use mac::describe_mac_conflict;
pub(crate) use mac::format_mac;
pub(super) mod options;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;

pub use self::group::{AUTO, Interface, IpItem, IpItemAddress, Ipv4Scope};
pub use self::options::{IpRoute, IpRule};
use super::forms::{Custom, Keyword, Millis, OneOf, Optional, TrueOrFalse, WithHelp};
use super::hosts::is_host_name;
use super::nearest::nearest;
use super::parsed::{ParsedConfig, ParsedServer, ParsedSetting, ParsedSystem};
use super::problem::Problems;
use super::raw::{JsonEntry, JsonNode, abbreviate, format_names};
use super::rows::{Settings, settings};
use super::source::LocatedValue;
use super::{
    AnnounceSchedule, CONFLICT_NAMES, DEFAULT_PROBE_MS, NotifySettings, announce, bounds, finish, reference,
};

pub(super) const WITNESS_HELP: &str = "use the gateway or another host that is always reachable";
const PING_PORT_HELP: &str = "specify the address without a port";
const CONFLICT_HELP: &str = "use \"defend\" to re-announce the address, or \"release\" to release the item";
const PROBE_HELP: &str = "use 0 to disable duplicate address detection";
const FINISH_HELP: &str =
    "for example, 600000 (ms) gives connections ten minutes to drain after a planned move";

settings! {
    /// The keys of a `config` that an `ip` system reads. The rows only check and describe them:
    /// like any handler, the ip handler gets the merged settings as JSON.
    pub(super) struct IpSettings {
        /// The default interface; required, unless each address names its own. `auto` chooses the
        /// interface that is [in the same network](addresses.md#interfaces).
        interface: Option<Interface> = "interface",
            Optional(Custom("the name of an interface, or `\"auto\"`", read_interface)), r#""eth0""#;
        /// When addresses are [announced](#announce).
        announce: AnnounceSchedule = "announce", Custom("an object", announce::read_schedule),
            r#"{"count": 5, "interval": 200}"#, default_json {};
        notify: NotifySettings => flatten(NotifySettings::default());
        /// The response when a host outside the cluster uses [one of its
        /// addresses](network.md#conflicts). `defend`: it announces the address again. `release`: it
        /// gives the item up.
        conflict: &'static str = "conflict", WithHelp(Keyword(&CONFLICT_NAMES), CONFLICT_HELP),
            r#""release""#, default CONFLICT_NAMES[0];
        /// How long a server probes for another host that uses an address, before it takes the
        /// address in a planned move. 0 does not probe.
        probe: Duration = "probe", WithHelp(Millis(bounds::PROBE), PROBE_HELP), "300",
            default Duration::from_millis(DEFAULT_PROBE_MS);
        /// Resets the [TCP connections](network.md#connections) to an address before it leaves in a
        /// planned move.
        kill_connections: bool = "kill_connections", TrueOrFalse, "true";
        /// Lets clients notice that an address has a new holder, so that they [connect
        /// again](network.md#connections) at once.
        tickle: bool = "tickle", TrueOrFalse, "true";
        /// How long the old server keeps serving the open connections of an address after a
        /// [planned move](network.md#moves-that-break-no-connection). 0 drops them with the move.
        finish: Duration = "finish", WithHelp(Millis(bounds::FINISH), FINISH_HELP), "600000";
        /// The scope of IPv4 addresses without a prefix. With `host`, the server never uses them
        /// for its own connections.
        scope: Ipv4Scope = "scope", OneOf(&Ipv4Scope::NAMES), r#""host""#;
        /// Adds no route to the network of an address with a prefix.
        noprefixroute: bool = "noprefixroute", TrueOrFalse, "true";
    }
}

/// Parses an item of an `ip` system: `address` or `address/prefix`, IPv4 or IPv6. An address
/// without a prefix gets /32 or /128. The host part is kept: a server holds the `addr()` of the
/// result.
///
/// # Errors
/// Returns the expectation, as a fragment that fits after "found …, expected ".
pub fn parse_vip(text: &str) -> Result<IpNet, String> {
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(prefix)),
        None => (text, None),
    };

    let example = "an IP address such as 192.168.0.1, 192.168.0.1/24 or fd00::1";
    let address: IpAddr = address.parse().map_err(|_| example.to_owned())?;
    if let Some(why) = unusable_reason(address) {
        return Err(format!("a unicast address, not {why}"));
    }

    let most = if address.is_ipv4() { 32 } else { 128 };
    let length = match prefix {
        None => Some(most),
        Some(digits) if digits.bytes().all(|b| b.is_ascii_digit()) => digits.parse().ok(),
        Some(_) => None,
    };
    let net = length.filter(|length| *length > 0).and_then(|length| IpNet::new(address, length).ok());
    net.ok_or_else(|| format!("a prefix length from 1 to {most}"))
}

/// Reads the address of a server, which is not a host name.
pub(super) fn read_server_address(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<IpAddr>> {
    let help = "specify an address that the other servers can reach";
    read_host_address(node, "use `port` to set the port", help, problems)
}

/// Reads the value of `ping` in `witness`.
pub(super) fn read_witness_address(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<IpAddr>> {
    read_host_address(node, PING_PORT_HELP, WITNESS_HELP, problems)
}

/// Reads the value of `ip` in a `ping` check.
pub(super) fn read_ping_address(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<IpAddr>> {
    read_host_address(node, PING_PORT_HELP, "specify the address of the host to ping", problems)
}

/// Reads the unicast address of a host. `port_help` is the help for an address with a port, and
/// `help` for an address that no host can have.
fn read_host_address(
    node: &JsonNode,
    port_help: &str,
    help: &str,
    problems: &mut Problems,
) -> Option<LocatedValue<IpAddr>> {
    let expected = "an IP address such as 10.0.0.1";
    let text = node.text(expected, problems)?;
    let Ok(address) = text.value.parse::<IpAddr>() else {
        return node.invalid_hint(expected, invalid_address_help(&text.value, port_help), problems);
    };

    let link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let why = unusable_reason(address).or(link_local.then_some("a link-local address"));
    if let Some(why) = why {
        let message = format!("{address} is {why} and cannot be used here");
        problems.error(&node.at, message, help);
        return None;
    }
    Some(node.spanned(address))
}

/// Returns the remedy for a text that is not an IP address.
fn invalid_address_help<'h>(text: &str, port_help: &'h str) -> &'h str {
    if text.parse::<std::net::SocketAddr>().is_ok() {
        port_help
    } else if text.contains('/') {
        "remove the prefix length from the address"
    } else if text.contains('%') {
        "link-local addresses are not supported; use a global or unique local address"
    } else if is_host_name(text) {
        "host names are not supported here; use an IP address"
    } else if text.contains(|c: char| c.is_ascii_alphabetic()) && !text.contains(':') {
        "a host name may contain only letters, digits, hyphens and dots"
    } else {
        "an IPv4 address consists of four numbers from 0 to 255 without leading zeros"
    }
}

/// Returns the reason why no single host can have this address, if there is one.
fn unusable_reason(address: IpAddr) -> Option<&'static str> {
    if address.is_unspecified() {
        Some("the unspecified address")
    } else if address.is_multicast() {
        Some("a multicast address")
    } else if address == IpAddr::V4(Ipv4Addr::BROADCAST) {
        Some("the broadcast address")
    } else {
        None
    }
}

/// Returns true if the system's items are addresses.
pub(super) fn is_ip(system: &ParsedSystem) -> bool {
    super::handlers::alive_name(system) == "ip_up"
}

/// Returns whether a system has its addresses on `lo`, for a routing daemon to announce them.
/// `shared` are the settings of all systems.
pub(super) fn is_routed(shared: &[ParsedSetting], system: &ParsedSystem) -> bool {
    let interface = shared.iter().chain(&system.config).rfind(|setting| setting.key.value == "interface");
    is_ip(system) && interface.is_some_and(|setting| setting.value.value == "lo")
}

/// Checks all settings that an `ip` system reads, and that every server has an interface for it.
pub(super) fn check_settings(root: &JsonNode, parsed: &ParsedConfig, problems: &mut Problems) {
    let systems = &parsed.cluster.systems;
    if systems.iter().any(is_ip) {
        // All systems inherit these settings. So an unknown key is reported only if no system has a
        // script or another handler that might read it. The same holds for a server's settings
        // below.
        check_config(root, &["cluster", "config"], systems.iter().all(is_plain_ip), problems);
    }

    for system in systems.iter().filter(|system| is_ip(system)) {
        let path = ["cluster", "system", &system.name.value, "config"];
        check_config(root, &path, is_plain_ip(system), problems);
        finish::check_system(&parsed.cluster.config, system, problems);
        check_has_interface(parsed, system, problems);
    }

    for server in parsed.servers.iter().filter(|server| !server.config.is_empty()) {
        let mut own_systems = systems.iter().filter(|system| takes_part(server, system));
        if own_systems.clone().any(is_ip) {
            let only_for_ip = own_systems.all(is_plain_ip);
            check_config(root, &["servers", &server.id.value, "config"], only_for_ip, problems);
        }
    }
}

/// Returns whether a system's items are addresses, and no script reads its settings.
fn is_plain_ip(system: &ParsedSystem) -> bool {
    is_ip(system) && !system.has_address_script()
}

pub(super) fn takes_part(server: &ParsedServer, system: &ParsedSystem) -> bool {
    server.member.systems.iter().any(|name| name.value == system.name.value)
}

/// Checks the `config` at a key path. If only `ip` systems read it, it must not have other keys.
fn check_config(root: &JsonNode, path: &[&str], only_for_ip: bool, problems: &mut Problems) {
    let Some(node) = root.descendant(path) else { return };
    let Some(fields) = node.any_fields("an object of settings", problems) else { return };
    // This only reports invalid values, so the result is dropped.
    IpSettings::parse(&fields, problems);
    if !only_for_ip {
        return;
    }

    let known = reference::keys_at(&["settings"]);
    for JsonEntry { key, .. } in fields.all().iter().filter(|entry| !known.contains(&entry.key.value)) {
        // A likely typo of a known key is an error. Any other unknown key is only a warning.
        if let Some(near) = nearest(key.value, known.iter().copied()) {
            problems.error(&key.at, format!("unknown key `{key}`"), format!("did you mean `{near}`?"));
        } else {
            let help = format!("remove this key; ip systems support {}", format_names(known.iter().copied()));
            problems.warning(&key.at, format!("`{key}` has no effect here"), help);
        }
    }
}

fn parse_scope(value: &serde_json::Value) -> Option<Ipv4Scope> {
    let text = value.as_str()?;
    Ipv4Scope::NAMES.iter().find(|(name, _)| *name == text).map(|(_, scope)| *scope)
}

fn read_interface(node: &JsonNode, problems: &mut Problems) -> Option<Interface> {
    const EXPECTED_INTERFACE: &str = "the name of a network interface such as \"eth0\"";
    let name = node.text(EXPECTED_INTERFACE, problems)?;
    if is_interface_name(&name.value) {
        return Some(Interface::of(&name.value));
    }

    let list_help = "run `ip link` to list the interfaces";
    if has_interface_length(&name.value) {
        let alias_help = "use the base interface; aliases such as eth0:1 are not needed";
        let help = if name.value.contains(':') { alias_help } else { list_help };
        return node.invalid_hint(EXPECTED_INTERFACE, help, problems);
    }

    let message = format!("invalid interface name \"{name}\": expected 1 to {} bytes", bounds::INTERFACE);
    problems.error(&name.at, message, list_help);
    None
}

/// Returns whether the kernel accepts this name for an interface (`dev_valid_name`).
fn is_interface_name(name: &str) -> bool {
    has_interface_length(name)
        && !name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control())
}

/// `.` and `..` count as empty.
fn has_interface_length(name: &str) -> bool {
    (1..=bounds::INTERFACE).contains(&name.len()) && ![".", ".."].contains(&name)
}

fn check_has_interface(parsed: &ParsedConfig, system: &ParsedSystem, problems: &mut Problems) {
    let all_addresses_name_one = !system.items.is_empty()
        && system.items.iter().flat_map(|item| &item.addresses).all(|part| part.interface.is_some());
    if all_addresses_name_one || has_interface(&parsed.cluster.config) || has_interface(&system.config) {
        return;
    }

    let without: Vec<_> = parsed
        .servers
        .iter()
        .filter(|server| takes_part(server, system) && !has_interface(&server.config))
        .map(|server| server.id.value.as_str())
        .collect();
    let Some(first) = without.first() else { return };

    let name = &system.name;
    let first = abbreviate(first);
    let message = format!("`interface` is not set in system `{name}` for {}", format_names(without));
    let help = format!("add \"config\": {{\"interface\": \"eth0\"}} to system `{name}` or server `{first}`");
    problems.error(&system.name.at, message, help);
}

/// Returns whether settings have the key `interface`. A misspelt key counts, because it has been
/// reported already.
fn has_interface(settings: &[ParsedSetting]) -> bool {
    let mut keys = settings.iter().map(|setting| setting.key.value.as_str());
    keys.any(|key| key == "interface" || nearest(key, ["interface"]).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_addresses_with_or_without_a_prefix() {
        for (text, expected) in [
            ("192.168.0.1", "192.168.0.1/32"),
            ("192.168.0.1/24", "192.168.0.1/24"),
            ("fd00::1", "fd00::1/128"),
            ("fd00::1/64", "fd00::1/64"),
        ] {
            assert_eq!(parse_vip(text).map(|net| net.to_string()), Ok(expected.into()), "{text}");
        }
        for text in [
            "",
            "/",
            "1.2.3",
            "1.2.3.4/",
            "1.2.3.4/0",
            "1.2.3.4/33",
            "1.2.3.4/+8",
            "fd00::1/129",
            "0.0.0.0",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "ff02::1",
            " 1.2.3.4",
            "1.2.3.4/24/24",
        ] {
            assert!(parse_vip(text).is_err(), "{text}");
        }
    }
}
