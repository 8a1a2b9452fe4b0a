//! Encoding helpers for the messages that the ip systems of different servers exchange over the
//! bus: IP addresses, fixed-size fields, and packing entries into messages of limited size.

use std::net::IpAddr;

use flip_core::internal::limits;

use crate::linux::interfaces::octets;

/// Encodes an address as its IP version, 4 or 6, and its octets.
pub(crate) fn encode_address(ip: IpAddr) -> Vec<u8> {
    [vec![if ip.is_ipv4() { 4 } else { 6 }], octets(ip)].concat()
}

/// Reads an address in the format of [`encode_address`], and advances `rest`.
pub(crate) fn decode_address(rest: &mut &[u8]) -> Option<IpAddr> {
    let [version] = take(rest)?;
    take_ip(rest, version)
}

/// Takes the octets of an address of this IP version off the start of `rest`.
pub(crate) fn take_ip(rest: &mut &[u8], version: u8) -> Option<IpAddr> {
    match version {
        4 => take::<4>(rest).map(IpAddr::from),
        6 => take::<16>(rest).map(IpAddr::from),
        _ => None,
    }
}

/// Takes `N` bytes off the start of `rest`.
pub(crate) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

/// Packs entries into as few bus messages as possible, each of which begins with `header`.
pub(crate) fn pack_messages(header: &[u8], entries: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    let mut message = header.to_vec();
    for entry in entries {
        if message.len() + entry.len() > limits::MAX_USER_MESSAGE_LEN {
            messages.push(std::mem::replace(&mut message, header.to_vec()));
        }
        message.extend(entry);
    }
    messages.push(message);
    messages
}
