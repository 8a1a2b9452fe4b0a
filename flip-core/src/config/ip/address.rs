//! Parses the IP addresses in a config: floating IPs (`parse_vip`), and the addresses of single
//! hosts, such as a server or the target of a ping. For a text that is no usable address, the
//! error says how to correct it.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::config::hosts::is_host_name;
use crate::config::problem::Problems;
use crate::config::raw::JsonNode;
use crate::config::source::LocatedValue;

pub(in crate::config) const WITNESS_HELP: &str = "use the gateway or another host that is always reachable";

const PING_PORT_HELP: &str = "specify the address without a port";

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
pub(in crate::config) fn read_server_address(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<LocatedValue<IpAddr>> {
    let help = "specify an address that the other servers can reach";
    read_host_address(node, "use `port` to set the port", help, problems)
}

/// Reads the value of `ping` in `witness`.
pub(in crate::config) fn read_witness_address(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<LocatedValue<IpAddr>> {
    read_host_address(node, PING_PORT_HELP, WITNESS_HELP, problems)
}

/// Reads the value of `ip` in a `ping` check.
pub(in crate::config) fn read_ping_address(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<LocatedValue<IpAddr>> {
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
        return node.invalid_with_help(expected, invalid_address_help(&text.value, port_help), problems);
    };

    let link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let why = unusable_reason(address).or(link_local.then_some("a link-local address"));
    if let Some(why) = why {
        let message = format!("{address} is {why} and cannot be used here");
        problems.error(&node.at, message, help);
        return None;
    }
    Some(node.located(address))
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
