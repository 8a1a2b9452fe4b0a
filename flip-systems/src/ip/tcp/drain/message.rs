//! The wire format of connection draining. With these messages, the former holder of an address
//! arranges that the new holder forwards the packets of its open TCP connections. The module
//! `protocol` shows their sequence. A datagram has one or more messages.
//!
//! ```text
//!  0        1      2        3          3 + address
//! ┌────────┬──────┬────────┬──────────┬──────────────────────────────────────┬─ ─ ─
//! │ format │ kind │ family │ address  │ body, depending on kind              │ kind …
//! └────────┴──────┴────────┴──────────┴──────────────────────────────────────┴─ ─ ─
//! ```
//!
//! Numbers are big-endian. Addresses have 4 or 16 bytes, depending on the family (4 or 6).

use std::net::IpAddr;
use std::time::Duration;

use crate::ip::wire::{decode_address, encode_address, pack_messages, take};
use crate::linux::mac::Mac;

/// The only format so far. Messages in another one are ignored.
const FORMAT_VERSION: u8 = 1;

/// A message about one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DrainMessage {
    pub(super) address: IpAddr,
    pub(super) body: DrainMessageBody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrainMessageBody {
    /// The sender is about to take the address: who holds it now?
    HolderQuery,
    /// The sender holds the address, and asks for its connections to be forwarded to this MAC.
    ForwardRequest(Mac),
    /// The answer to `HolderQuery` from a server that does not have the address.
    NotHolder,
    /// The sender forwards older connections to the receiver, from this MAC address.
    ForwardConfirmed(Mac),
    /// The connections that the sender is still draining.
    Report(DrainReport),
    /// The receiver has to reset the connections that it is draining.
    Terminate,
    /// A path probe for the address has reached the sender from this MAC address. A *path probe* is
    /// a test segment from the new holder, which shows whether forwarded packets get through.
    ProbeAck(Mac),
    /// The sender has the address, and cannot forward to the receiver.
    ForwardRefused,
}

impl DrainMessageBody {
    /// Returns whether the receiver may react with a path probe.
    pub(super) const fn invites_path_probe(&self) -> bool {
        matches!(self, Self::ForwardRequest(_) | Self::Report(DrainReport { connections: 1.., .. }))
    }
}

/// The draining connections of an address on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DrainReport {
    /// How many are open; zero means that draining has finished.
    pub(super) connections: u32,
    /// The time until their deadline.
    pub(super) time_left: Duration,
    /// How long the sender may be silent before its connections count as gone.
    pub(super) report_timeout: Duration,
    /// The MAC address to which their packets have to be forwarded.
    pub(super) mac: Mac,
    /// The MAC address to which the sender itself forwards; zero if it does not. After two moves in
    /// a row, a former holder forwards to the holder before it.
    pub(super) next_hop: Mac,
}

impl DrainReport {
    /// The report of a server that has nothing to drain.
    pub(super) const NONE: Self = Self {
        connections: 0,
        time_left: Duration::ZERO,
        report_timeout: Duration::ZERO,
        mac: Mac([0; 6]),
        next_hop: Mac([0; 6]),
    };
}

impl DrainMessage {
    fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self.body {
            DrainMessageBody::HolderQuery => (1, Vec::new()),
            DrainMessageBody::ForwardRequest(mac) => (2, mac.0.to_vec()),
            DrainMessageBody::ForwardConfirmed(mac) => (3, mac.0.to_vec()),
            DrainMessageBody::Report(report) => {
                let mut body =
                    [&report.mac.0[..], &report.next_hop.0, &report.connections.to_be_bytes()].concat();
                for time in [report.time_left, report.report_timeout] {
                    body.extend(u32::try_from(time.as_millis()).unwrap_or(u32::MAX).to_be_bytes());
                }
                (4, body)
            }
            DrainMessageBody::Terminate => (5, Vec::new()),
            DrainMessageBody::NotHolder => (6, Vec::new()),
            DrainMessageBody::ProbeAck(mac) => (7, mac.0.to_vec()),
            DrainMessageBody::ForwardRefused => (8, Vec::new()),
        };
        [vec![kind], encode_address(self.address), body].concat()
    }

    /// Takes a message off the start of `rest`.
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let [kind] = take(rest)?;
        let address = decode_address(rest)?;
        let body = match kind {
            1 => DrainMessageBody::HolderQuery,
            2 => DrainMessageBody::ForwardRequest(Mac(take(rest)?)),
            3 => DrainMessageBody::ForwardConfirmed(Mac(take(rest)?)),
            4 => DrainMessageBody::Report(DrainReport {
                mac: Mac(take(rest)?),
                next_hop: Mac(take(rest)?),
                connections: u32::from_be_bytes(take(rest)?),
                time_left: Duration::from_millis(u32::from_be_bytes(take(rest)?).into()),
                report_timeout: Duration::from_millis(u32::from_be_bytes(take(rest)?).into()),
            }),
            5 => DrainMessageBody::Terminate,
            6 => DrainMessageBody::NotHolder,
            7 => DrainMessageBody::ProbeAck(Mac(take(rest)?)),
            8 => DrainMessageBody::ForwardRefused,
            _ => return None,
        };
        Some(Self { address, body })
    }
}

/// Packs messages into as few datagrams as possible.
pub(super) fn pack(messages: &[DrainMessage]) -> Vec<Vec<u8>> {
    let mut datagrams = pack_messages(&[FORMAT_VERSION], messages.iter().map(DrainMessage::encode));
    // Without messages, nothing is sent.
    datagrams.retain(|datagram| datagram.len() > 1);
    datagrams
}

/// Returns the messages of a datagram, up to the first one that is not understood.
pub(super) fn unpack(datagram: &[u8]) -> Vec<DrainMessage> {
    let Some((&FORMAT_VERSION, mut rest)) = datagram.split_first() else { return Vec::new() };
    std::iter::from_fn(|| DrainMessage::decode(&mut rest)).collect()
}

#[cfg(test)]
mod tests {
    use flip_core::internal::limits;

    use super::*;

    const MAC: Mac = Mac([2, 0, 0x5e, 10, 11, 12]);

    fn all(address: &str) -> Vec<DrainMessage> {
        let report = DrainReport {
            connections: 23,
            time_left: Duration::from_secs(600),
            report_timeout: Duration::from_secs(10),
            mac: MAC,
            next_hop: Mac([2, 0, 0x5e, 10, 11, 13]),
        };
        let bodies = [
            DrainMessageBody::HolderQuery,
            DrainMessageBody::ForwardRequest(MAC),
            DrainMessageBody::ForwardConfirmed(MAC),
            DrainMessageBody::Report(report),
            DrainMessageBody::Terminate,
            DrainMessageBody::NotHolder,
            DrainMessageBody::ProbeAck(MAC),
            DrainMessageBody::ForwardRefused,
        ];
        bodies.into_iter().map(|body| DrainMessage { address: address.parse().unwrap(), body }).collect()
    }

    #[test]
    fn messages_come_back_whole_and_in_datagrams_that_fit() {
        let both = [all("192.0.2.1"), all("2001:db8::1")].concat();
        assert_eq!(pack(&both).len(), 1);
        let many: Vec<_> = std::iter::repeat_n(both, 40).flatten().collect();
        let datagrams = pack(&many);
        assert!(datagrams.len() > 1 && datagrams.iter().all(|one| one.len() <= limits::MAX_USER_MESSAGE_LEN));
        assert_eq!(datagrams.iter().flat_map(|one| unpack(one)).collect::<Vec<_>>(), many);
        assert!(pack(&[]).is_empty());
    }

    #[test]
    fn a_message_byte_by_byte() {
        assert_eq!(pack(&all("192.0.2.1")[1..2]), [[1, 2, 4, 192, 0, 2, 1, 2, 0, 0x5e, 10, 11, 12]]);
    }

    #[test]
    fn parsing_stops_at_a_damaged_message() {
        let whole = pack(&all("192.0.2.1")).remove(0);
        for end in 0..whole.len() {
            let read = unpack(&whole[..end]);
            assert!(read.len() < 8 && read == all("192.0.2.1")[..read.len()], "{end} bytes");
        }
        assert!(unpack(&[2, 1, 4, 192, 0, 2, 1]).is_empty(), "another format");
        assert!(unpack(&[1, 9, 4, 192, 0, 2, 1]).is_empty(), "another kind");
    }
}
