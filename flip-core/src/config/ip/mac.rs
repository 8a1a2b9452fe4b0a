//! MAC addresses that move with a floating IP: `"mac": "virtual"`.
//!
//! Such an item lives on a macvlan link, so the ARP caches of its neighbours stay valid when the
//! item moves to another server. Its MAC address has to be the same on every server and different
//! for every item. So `assign` computes it from the config alone, while it is loaded:
//! 00:00:5e:00:01:XX, the block of VRRP (RFC 9568 §7.3), with XX derived from the item's id. If two
//! items get the same number, the later item takes the next free number.

use std::net::IpAddr;

use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::config::Item;
use crate::config::problem::Problems;
use crate::config::raw::JsonNode;
use crate::config::source::{LocatedValue, SourceLocation};

/// The first five bytes of an IPv4 virtual router's address.
const VRRP_MAC_PREFIX: [u8; 5] = [0x00, 0x00, 0x5e, 0x00, 0x01];

/// The value of `mac` in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) enum ParsedMac {
    /// flip chooses the number.
    Virtual,
    /// This address.
    Explicit([u8; 6]),
}

/// Reads the value of `mac`.
pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<ParsedMac> {
    let expected = "\"virtual\", \"virtual:NUMBER\" (1 to 255), or a MAC address such as 02:00:5e:00:00:07";
    let text = node.text(expected, problems)?;
    let Some(mac) = parse(&text.value) else { return node.invalid(expected, problems) };
    // The lowest bit of the first byte marks a multicast address.
    if let ParsedMac::Explicit(given) = mac
        && (given[0] & 1 != 0 || given == [0; 6])
    {
        let message = format!("\"{text}\" is not a unicast MAC address");
        let help = "the first byte must be even, for example 02 (locally administered)";
        problems.error(&node.at, message, help);
        return None;
    }
    Some(mac)
}

fn parse(text: &str) -> Option<ParsedMac> {
    if text == "virtual" {
        return Some(ParsedMac::Virtual);
    }
    if let Some(number) = text.strip_prefix("virtual:") {
        let number = number.parse::<u8>().ok().filter(|number| *number > 0)?;
        return Some(ParsedMac::Explicit(vrrp_mac(number)));
    }

    let mut pairs = text.split(':');
    let mut mac = [0; 6];
    for byte in &mut mac {
        *byte = parse_hex_byte(pairs.next()?)?;
    }
    pairs.next().is_none().then_some(ParsedMac::Explicit(mac))
}

fn parse_hex_byte(text: &str) -> Option<u8> {
    if text.len() != 2 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    u8::from_str_radix(text, 16).ok()
}

/// Returns the message for another host that uses the MAC address of an item.
#[must_use]
pub fn describe_mac_conflict(mac: [u8; 6], by: IpAddr) -> String {
    let (value, remedy) = match mac {
        [.., number] if mac == vrrp_mac(number) => {
            (format!("virtual:{number}"), "choose another virtual MAC number")
        }
        _ => (format_mac(mac), "choose another MAC address"),
    };
    format!("host {by} uses the same MAC address (\"mac\": \"{value}\"): {remedy}")
}

fn vrrp_mac(number: u8) -> [u8; 6] {
    let [a, b, c, d, e] = VRRP_MAC_PREFIX;
    [a, b, c, d, e, number]
}

/// Assigns a MAC address to every item that has the key `mac`. Both slices are indexed by system
/// and then by item, and `parsed` has the value of that key for each entry of `items`.
pub(in crate::config) fn assign(
    items: &mut [Vec<Item>],
    parsed: &[Vec<Option<LocatedValue<ParsedMac>>>],
    problems: &mut Problems,
) {
    // Explicit addresses come first, so that the automatic ones can avoid them.
    let mut taken: SortedMap<[u8; 6], &SourceLocation> = SortedMap::new();
    let mut automatic = Vec::new();
    for (system, macs) in parsed.iter().enumerate() {
        for (item, mac) in macs.iter().enumerate() {
            let Some(mac) = mac else { continue };
            let ParsedMac::Explicit(given) = mac.value else {
                automatic.push((ItemRef { system, item }, &mac.at));
                continue;
            };
            if let Some(first) = taken.get(&given) {
                let first = problems.describe_location(first);
                let message = format!("MAC address {} is already used by {first}", format_mac(given));
                let help = "use a unique MAC address for each item, or merge the items into one group";
                problems.error(&mac.at, message, help);
                continue;
            }
            taken.insert(given, &mac.at);
            set_mac(&mut items[system][item], given);
        }
    }

    for (ItemRef { system, item }, at) in automatic {
        let id = items[system][item].id.0;
        let Some(mac) = virtual_mac_candidates(id).find(|mac| !taken.contains_key(mac)) else {
            let message = "found more than 255 items with virtual MAC addresses";
            let help = "set explicit MAC addresses for the remaining items: \"mac\": \"02:…\"";
            problems.error(at, message, help);
            return;
        };
        taken.insert(mac, at);
        set_mac(&mut items[system][item], mac);
    }
}

/// Returns all virtual MAC addresses, in the order in which the item with this id tries them.
fn virtual_mac_candidates(id: u64) -> impl Iterator<Item = [u8; 6]> {
    // The numbers are 1 to 255, because 0 is not a valid VRID.
    let numbers = (0..255).filter_map(move |step| u8::try_from((id % 255 + step) % 255 + 1).ok());
    numbers.map(vrrp_mac)
}

fn set_mac(item: &mut Item, mac: [u8; 6]) {
    for part in item.ip.iter_mut().flat_map(|ip| &mut ip.parts) {
        part.mac = Some(mac);
    }
}

/// Formats a MAC address: `02:00:00:00:00:01`.
pub(crate) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts() {
        let given = ParsedMac::Explicit;
        for (text, expected) in [
            ("virtual", Some(ParsedMac::Virtual)),
            ("virtual:1", Some(given([0, 0, 0x5e, 0, 1, 1]))),
            ("virtual:255", Some(given([0, 0, 0x5e, 0, 1, 255]))),
            ("02:00:5E:00:00:0a", Some(given([2, 0, 0x5e, 0, 0, 10]))),
            ("virtual:0", None),
            ("virtual:256", None),
            ("virtual:", None),
            ("Virtual", None),
            ("02:00:5e:00:00", None),
            ("02:00:5e:00:00:0a:0b", None),
            ("2:0:5e:0:0:a", None),
            ("02:00:5e:00:00:+a", None),
            ("", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }
}
