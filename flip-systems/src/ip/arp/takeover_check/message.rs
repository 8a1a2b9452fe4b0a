//! The messages with which one server asks another to resolve addresses by ARP or NDP, and gets the
//! results.
//!
//! ```text
//! request    format (1), request id (4), then for each address: IP version (1), IP address
//! response   format (1), request id (4), then for each address: IP version (1), IP address,
//!            number of MAC addresses (1), MAC addresses (6 each)
//! ```

use std::net::IpAddr;

use crate::ip::wire::{decode_address, encode_address, pack_messages, take};
use crate::linux::interfaces::Mac;

/// The first byte of messages.
const FORMAT_VERSION: u8 = 1;
/// Stands for [`ResolveResult::NotOnLink`] in place of the number of MAC addresses.
const NOT_ON_LINK: u8 = u8::MAX;
/// How many MAC addresses one result contains; more would give no further information.
pub(crate) const MAX_RESPONDERS: usize = 3;

/// A member's result for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResolveResult {
    /// The member has no interface on that network.
    NotOnLink,
    /// The MAC addresses that answered; empty if there were none.
    Responders(Vec<Mac>),
}

/// Encodes a request to resolve these addresses, in as many messages as needed.
pub(crate) fn encode_request(request_id: u32, addresses: &[IpAddr]) -> Vec<Vec<u8>> {
    pack_messages(&encode_header(request_id), addresses.iter().map(|ip| encode_address(*ip)))
}

/// Returns the id and the addresses of a request.
pub(crate) fn decode_request(message: &[u8]) -> Option<(u32, Vec<IpAddr>)> {
    decode_entries(message, decode_address)
}

/// Encodes a response, in as many messages as needed.
pub(super) fn encode_response(request_id: u32, results: &[(IpAddr, ResolveResult)]) -> Vec<Vec<u8>> {
    let entries = results.iter().map(|(ip, result)| encode_result(*ip, result));
    pack_messages(&encode_header(request_id), entries)
}

/// Encodes the address, the number of MAC addresses or [`NOT_ON_LINK`], and the MAC addresses.
fn encode_result(ip: IpAddr, result: &ResolveResult) -> Vec<u8> {
    let mut bytes = encode_address(ip);
    match result {
        ResolveResult::NotOnLink => bytes.push(NOT_ON_LINK),
        ResolveResult::Responders(seen) => {
            let seen = &seen[..seen.len().min(MAX_RESPONDERS)];
            bytes.push(seen.len() as u8);
            bytes.extend(seen.iter().flat_map(|mac| mac.0));
        }
    }
    bytes
}

/// Returns the request id and the results of a response.
pub(crate) fn decode_response(message: &[u8]) -> Option<(u32, Vec<(IpAddr, ResolveResult)>)> {
    decode_entries(message, decode_result)
}

fn decode_result(rest: &mut &[u8]) -> Option<(IpAddr, ResolveResult)> {
    let ip = decode_address(rest)?;
    let [count] = take(rest)?;
    if count == NOT_ON_LINK {
        return Some((ip, ResolveResult::NotOnLink));
    }

    let (macs, _) = rest.split_off(..usize::from(count) * 6)?.as_chunks::<6>();
    Some((ip, ResolveResult::Responders(macs.iter().copied().map(Mac).collect())))
}

fn encode_header(request_id: u32) -> Vec<u8> {
    [&[FORMAT_VERSION][..], &request_id.to_be_bytes()].concat()
}

fn decode_entries<T>(message: &[u8], decode: fn(&mut &[u8]) -> Option<T>) -> Option<(u32, Vec<T>)> {
    let (request_id, mut rest) = message.strip_prefix(&[FORMAT_VERSION])?.split_first_chunk::<4>()?;
    let mut entries = Vec::new();
    while !rest.is_empty() {
        entries.push(decode(&mut rest)?);
    }
    Some((u32::from_be_bytes(*request_id), entries))
}

#[cfg(test)]
mod tests {
    use flip_core::internal::limits;

    use super::*;

    const OURS: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const OTHER: Mac = Mac([2, 0, 0, 0, 0, 2]);

    fn seen(macs: &[Mac]) -> ResolveResult {
        ResolveResult::Responders(macs.to_vec())
    }

    #[test]
    fn messages_round_trip_and_damage_is_detected() {
        let mut addresses: Vec<IpAddr> = (0..250u8).map(|n| [192, 0, 2, n].into()).collect();
        addresses.push("2001:db8::1".parse().unwrap());
        let messages = encode_request(77, &addresses);
        assert!(
            messages.len() == 2
                && messages.iter().all(|message| message.len() <= limits::MAX_USER_MESSAGE_LEN)
        );
        let back: Vec<_> = messages.iter().flat_map(|m| decode_request(m).unwrap().1).collect();
        assert_eq!(back, addresses);
        let results = vec![
            (addresses[0], ResolveResult::NotOnLink),
            (addresses[1], seen(&[])),
            (addresses[250], seen(&[OURS, OTHER])),
        ];
        let message = encode_response(78, &results).concat();
        assert_eq!(decode_response(&message), Some((78, results.clone())));
        for end in 0..message.len() {
            if let Some((_, found)) = decode_response(&message[..end]) {
                assert!(found.len() < results.len() && found[..] == results[..found.len()], "cut to {end}");
            }
            for value in [0, 1, 4, 6, 254, 255] {
                let mut damaged = message.clone();
                damaged[end] = value;
                let _ = (decode_response(&damaged), decode_request(&damaged));
            }
        }
        let many: Vec<_> = addresses.iter().map(|ip| (*ip, seen(&[OURS; 9]))).collect();
        let messages = encode_response(1, &many);
        assert!(messages.iter().all(|message| message.len() <= limits::MAX_USER_MESSAGE_LEN));
        assert_eq!(decode_response(&messages[0]).unwrap().1[0].1, seen(&[OURS; MAX_RESPONDERS]));
    }
}
