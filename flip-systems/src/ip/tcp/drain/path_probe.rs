//! Proves the way to a former holder before connections depend on it. Some switches, hypervisors
//! and clouds drop packets whose sender address is not the server's own, and older connections
//! would hang there.
//!
//! ```text
//!  new holder                                        former holder
//!  ──────────                                        ─────────────
//!  knows no way             ◄─────────── Wants ────  listens for a segment from nobody
//!  sends one                ─── TCP, from nobody ──► it comes from another server
//!  knows the way            ◄────────── Arrived ───  names the hardware address that sent it
//! ```
//!
//! The segment looks like one of an open connection, so filters treat it like these. Its sender is
//! an address that no host has.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use flip_core::Time;
use flip_core::limits::HANDOVER_TIMEOUT;

use super::forwarder::{EthernetDevice, ForwardingPath};
use crate::ip::tcp::reset::packet::tickle;
use crate::linux::mac::Mac;

/// The sender: the IPv4 dummy address (RFC 7600 §4.8) and one of the addresses that routers discard
/// (RFC 6666).
pub(crate) const PROBE_SOURCE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub(crate) const PROBE_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8);
/// The port of the service that ignores what it gets.
const DISCARD_PORT: u16 = 9;
/// How long a proof counts.
const VERIFIED_PATH_TTL: Duration = Duration::from_secs(60);
/// How long the answer to a proof may take.
const PATH_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Offsets in a frame.
const SOURCE_MAC_OFFSET: usize = 6;
const ETHER_TYPE_OFFSET: usize = 12;
const IPV4_DESTINATION_OFFSET: usize = 30;
const IPV6_DESTINATION_OFFSET: usize = 38;

/// The wish of a former holder: its older connections, at a hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ForwardRequest {
    pub(super) from: usize,
    pub(super) address: IpAddr,
    pub(super) to: Mac,
    /// How long its connections may take.
    pub(super) drain_timeout: Duration,
}

impl ForwardRequest {
    pub(super) const fn path(&self, device: EthernetDevice) -> ForwardingPath {
        ForwardingPath { address: self.address, device, to: self.to }
    }
}

/// The ways that a server has proven, and what waits for a proof.
#[derive(Default)]
pub(super) struct PathProbes {
    /// By the former holder's number, and whether it is the way for IPv6.
    verified: BTreeMap<(usize, bool), Time>,
    pending: BTreeMap<IpAddr, (ForwardRequest, Time)>,
}

impl PathProbes {
    /// Returns whether the way that a former holder wants is proven. If not, the want is kept for
    /// [`PathProbes::on_acknowledged`].
    pub(super) fn verify_or_enqueue(&mut self, want: ForwardRequest, now: Time) -> bool {
        let proven = self.verified.get(&(want.from, want.address.is_ipv6()));
        if proven.is_some_and(|at| now.since(*at) < VERIFIED_PATH_TTL) {
            return true;
        }
        self.pending.retain(|_, (_, since)| now.since(*since) < HANDOVER_TIMEOUT);
        let since = match self.pending.get(&want.address) {
            Some((known, since)) if known.from == want.from => *since,
            Some(_) | None => now,
        };
        self.pending.insert(want.address, (want, since));
        false
    }

    /// Forgets what waits for a proof because of an earlier move.
    pub(super) fn forget(&mut self, address: IpAddr) {
        self.pending.remove(&address);
    }

    /// Returns whether the proof for an address has failed.
    pub(super) fn has_failed(&self, address: IpAddr, now: Time) -> bool {
        self.pending.contains_key(&address) && self.time_left(address, now).is_zero()
    }

    /// Returns how long the proof for an address may still take; zero if none is awaited.
    pub(super) fn time_left(&self, address: IpAddr, now: Time) -> Duration {
        self.pending
            .get(&address)
            .map_or(Duration::ZERO, |(_, since)| PATH_PROBE_TIMEOUT.saturating_sub(now.since(*since)))
    }

    /// Notes that a segment has arrived at a former holder. Returns what waited for that.
    pub(super) fn on_acknowledged(&mut self, from: usize, v6: bool, now: Time) -> Vec<ForwardRequest> {
        self.verified.insert((from, v6), now);
        let mut arrived = Vec::new();
        self.pending.retain(|address, (want, _)| {
            let waits = want.from != from || address.is_ipv6() != v6;
            if !waits {
                arrived.push(*want);
            }
            waits
        });
        arrived
    }
}

/// Returns the frame that proves the way to the holder of an address.
pub(super) fn probe_frame(address: IpAddr, to: Mac, own: Mac) -> Option<Vec<u8>> {
    let (nobody, kind): (IpAddr, [u8; 2]) = if address.is_ipv4() {
        (PROBE_SOURCE_V4.into(), [0x08, 0])
    } else {
        (PROBE_SOURCE_V6.into(), [0x86, 0xdd])
    };
    let packet = tickle((nobody, DISCARD_PORT), (address, DISCARD_PORT), 0)?;
    Some([&to.0[..], &own.0, &kind, &packet].concat())
}

/// Returns the holder's address and the hardware address of the sender, if a frame is such a proof.
pub(super) fn parse_probe(received: &[u8]) -> Option<(IpAddr, Mac)> {
    let own = Mac(*received.first_chunk()?);
    let sender = Mac(*received.get(SOURCE_MAC_OFFSET..)?.first_chunk()?);
    let address: IpAddr = match received.get(ETHER_TYPE_OFFSET..ETHER_TYPE_OFFSET + 2)? {
        [0x08, 0] => Ipv4Addr::from(*received.get(IPV4_DESTINATION_OFFSET..)?.first_chunk::<4>()?).into(),
        [0x86, 0xdd] => Ipv6Addr::from(*received.get(IPV6_DESTINATION_OFFSET..)?.first_chunk::<16>()?).into(),
        _ => return None,
    };
    // Some interfaces pad short frames.
    received.starts_with(&probe_frame(address, own, sender)?).then_some((address, sender))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const NEW: Mac = Mac([2, 0, 0, 0, 0, 2]);

    fn want(address: &str) -> ForwardRequest {
        ForwardRequest {
            from: 3,
            address: address.parse().unwrap(),
            to: OLD,
            drain_timeout: Duration::from_secs(9),
        }
    }

    #[test]
    fn a_frame_names_the_address_and_its_sender() {
        for address in ["192.0.2.7", "2001:db8::7"] {
            let address = address.parse().unwrap();
            let mut frame = probe_frame(address, OLD, NEW).unwrap();
            assert_eq!(parse_probe(&frame), Some((address, NEW)));
            frame.extend([0; 6]);
            assert_eq!(parse_probe(&frame), Some((address, NEW)));
            // A client with a connection.
            frame[30] ^= 1;
            frame[27] ^= 1;
            assert_eq!(parse_probe(&frame), None);
        }
        assert_eq!(parse_probe(&[0; 10]), None);
    }

    #[test]
    fn a_want_counts_once_its_way_is_proven() {
        let (mut detours, start) = (PathProbes::default(), Time::ZERO + Duration::from_secs(1));
        let (first, second, other) = (want("192.0.2.7"), want("192.0.2.8"), want("2001:db8::7"));
        for want in [first, second, other] {
            assert!(!detours.verify_or_enqueue(want, start));
        }
        assert!(!detours.has_failed(first.address, start));
        // A question that is repeated does not begin anew.
        assert!(!detours.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT));
        assert!(detours.has_failed(first.address, start + PATH_PROBE_TIMEOUT));
        assert_eq!(detours.on_acknowledged(3, false, start + PATH_PROBE_TIMEOUT), [first, second]);
        assert!(
            detours.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT)
                && !detours.has_failed(first.address, start + PATH_PROBE_TIMEOUT)
        );
        assert!(!detours.verify_or_enqueue(other, start + PATH_PROBE_TIMEOUT));
        assert!(!detours.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT + VERIFIED_PATH_TTL));
    }
}
