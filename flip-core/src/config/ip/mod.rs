//! The config of systems whose items are floating IPs (`ip` systems). This file has the questions
//! about such a system that the rest of the loader asks, and the rules for names of interfaces.
//!
//! | module | job |
//! | --- | --- |
//! | `system_settings` | validates the settings under `config` |
//! | `item`, `options` | parse the entries of `data`, with their routes and rules |
//! | `address` | parses single IP addresses |
//! | `assignments`, `mac` | give each address its interface and its virtual MAC address |
//! | `group` | has the resulting types |

mod address;
pub(super) mod assignments;
mod group;
pub(super) mod item;
mod label;
pub(super) mod mac;
pub use mac::describe_mac_conflict;
pub(crate) use mac::format_mac;
pub(super) mod options;
mod system_settings;

pub use self::address::parse_vip;
pub(super) use self::address::{WITNESS_HELP, read_ping_address, read_server_address, read_witness_address};
pub use self::group::{AUTO, Interface, IpItem, IpItemAddress, Ipv4Scope};
pub(super) use self::group::{addresses, has_address, has_neighbours, has_own_mac};
pub use self::options::{IpRoute, IpRule};
pub(super) use self::system_settings::{IpSettings, check_settings};
use super::parsed::{ParsedServer, ParsedSetting, ParsedSystem};
use super::problem::Problems;
use super::raw::JsonNode;
use super::{IP_UP, bounds};

/// Returns true if the system's items are addresses.
pub(super) fn is_ip(system: &ParsedSystem) -> bool {
    super::handlers::alive_name(system) == IP_UP
}

/// Returns true if the system's items are addresses, or services that may have some.
pub(super) fn has_addresses(system: &ParsedSystem) -> bool {
    is_ip(system) || system.is_services
}

/// Returns whether a system has its addresses on `lo`, for a routing daemon to announce them.
/// `shared` are the settings of all systems.
pub(super) fn is_routed(shared: &[ParsedSetting], system: &ParsedSystem) -> bool {
    let interface = shared.iter().chain(&system.config).rfind(|setting| setting.key.value == "interface");
    has_addresses(system) && interface.is_some_and(|setting| setting.value.expose() == "lo")
}

/// Returns whether a server lists a system in its `systems`, and so may hold its items.
pub(super) fn takes_part(server: &ParsedServer, system: &ParsedSystem) -> bool {
    server.member.systems.iter().any(|name| name.value == system.name.value)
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
        let alias_help = "use the base interface; an alias such as eth0:1 is the `label` of an address";
        let help = if name.value.contains(':') { alias_help } else { list_help };
        return node.invalid_with_help(EXPECTED_INTERFACE, help, problems);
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
