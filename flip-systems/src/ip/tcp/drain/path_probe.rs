//! Tests whether forwarded packets reach the former holder of an address, before the new holder
//! promises to forward its old TCP connections. A forwarded packet keeps the client's source
//! address. Some switches, hypervisors and clouds drop packets whose source address is not the
//! server's own, and forwarded connections would hang there.
//!
//! ```text
//!  new holder                                      former holder
//!  ──────────                                      ─────────────
//!  path unverified   ◄─── ForwardRequest ────────  listens for a probe
//!  sends a probe     ──── TCP, foreign source ──►  receives it
//!  path verified     ◄─── ProbeAck ──────────────  names the MAC address that sent it
//! ```
//!
//! The probe looks like a segment of an open connection, so filters treat it like one. Its source
//! is an address that no host has.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use flip_core::Time;
use flip_core::internal::limits::HANDOVER_TIMEOUT;

use super::forwarder::{EthernetDevice, ForwardingPath};
use crate::ip::tcp::reset::packet::tickle;
use crate::linux::mac::Mac;

/// The source of probes: the IPv4 dummy address (RFC 7600 §4.8), and one from the IPv6 discard
/// prefix (RFC 6666).
pub(crate) const PROBE_SOURCE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub(crate) const PROBE_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8);
/// RFC 863.
const DISCARD_PORT: u16 = 9;
/// How long a path counts as verified.
const VERIFIED_PATH_TTL: Duration = Duration::from_secs(60);
/// How long to wait for `ProbeAck`.
const PATH_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Offsets in a frame.
const SOURCE_MAC_OFFSET: usize = 6;
const ETHER_TYPE_OFFSET: usize = 12;
const IPV4_DESTINATION_OFFSET: usize = 30;
const IPV6_DESTINATION_OFFSET: usize = 38;

/// The request of server `from` to forward its connections of `address` to the MAC address `to`.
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

/// The verified paths, and the requests that wait for a probe.
#[derive(Default)]
pub(super) struct PathProbes {
    /// When a path was verified, by the former holder's number and whether it is for IPv6.
    verified: BTreeMap<(usize, bool), Time>,
    /// The requests that wait for the acknowledgement of a probe, each with the time at which the
    /// wait began.
    pending: BTreeMap<IpAddr, (ForwardRequest, Time)>,
}

impl PathProbes {
    /// Returns whether the path of a request is verified. If not, keeps the request for
    /// [`PathProbes::on_acknowledged`].
    pub(super) fn verify_or_enqueue(&mut self, request: ForwardRequest, now: Time) -> bool {
        let verified_at = self.verified.get(&(request.from, request.address.is_ipv6()));
        if verified_at.is_some_and(|at| now.since(*at) < VERIFIED_PATH_TTL) {
            return true;
        }

        // Drop the requests of earlier moves. A request outlasts the timeout of its probe, because
        // `has_failed` has to find it.
        self.pending.retain(|_, (_, since)| now.since(*since) < HANDOVER_TIMEOUT);
        // A repeated request does not restart the timeout of its probe.
        let since = match self.pending.get(&request.address) {
            Some((known, since)) if known.from == request.from => *since,
            Some(_) | None => now,
        };
        self.pending.insert(request.address, (request, since));
        false
    }

    /// Forgets the waiting request of an earlier move.
    pub(super) fn forget(&mut self, address: IpAddr) {
        self.pending.remove(&address);
    }

    /// Returns whether the probe for an address has timed out.
    pub(super) fn has_failed(&self, address: IpAddr, now: Time) -> bool {
        self.pending.contains_key(&address) && self.time_left(address, now).is_zero()
    }

    /// Returns how long the probe for an address may still take; zero if none is under way.
    pub(super) fn time_left(&self, address: IpAddr, now: Time) -> Duration {
        let Some((_, since)) = self.pending.get(&address) else { return Duration::ZERO };
        PATH_PROBE_TIMEOUT.saturating_sub(now.since(*since))
    }

    /// Records that a probe has reached a former holder. Returns the requests that waited for it.
    pub(super) fn on_acknowledged(&mut self, from: usize, v6: bool, now: Time) -> Vec<ForwardRequest> {
        self.verified.insert((from, v6), now);

        let waiting = self.pending.values().map(|(request, _)| *request);
        let verified: Vec<_> =
            waiting.filter(|request| request.from == from && request.address.is_ipv6() == v6).collect();
        for request in &verified {
            self.pending.remove(&request.address);
        }
        verified
    }
}

/// Returns the probe frame for an address, from the MAC address `own` to the MAC address `to`.
pub(super) fn probe_frame(address: IpAddr, to: Mac, own: Mac) -> Option<Vec<u8>> {
    let (source, ether_type): (IpAddr, [u8; 2]) = if address.is_ipv4() {
        (PROBE_SOURCE_V4.into(), [0x08, 0])
    } else {
        (PROBE_SOURCE_V6.into(), [0x86, 0xdd])
    };

    // `tickle` builds an IP packet with an empty TCP acknowledgement.
    let packet = tickle((source, DISCARD_PORT), (address, DISCARD_PORT), 0)?;
    Some([&to.0[..], &own.0, &ether_type, &packet].concat())
}

/// Returns the probed address and the source MAC address, if a frame is a probe.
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

    fn request(address: &str) -> ForwardRequest {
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
    fn a_request_is_accepted_once_its_path_is_verified() {
        let (mut probes, start) = (PathProbes::default(), Time::ZERO + Duration::from_secs(1));
        let (first, second, other) = (request("192.0.2.7"), request("192.0.2.8"), request("2001:db8::7"));
        for request in [first, second, other] {
            assert!(!probes.verify_or_enqueue(request, start));
        }
        assert!(!probes.has_failed(first.address, start));
        // A repeated request does not restart the timeout.
        assert!(!probes.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT));
        assert!(probes.has_failed(first.address, start + PATH_PROBE_TIMEOUT));
        assert_eq!(probes.on_acknowledged(3, false, start + PATH_PROBE_TIMEOUT), [first, second]);
        assert!(
            probes.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT)
                && !probes.has_failed(first.address, start + PATH_PROBE_TIMEOUT)
        );
        assert!(!probes.verify_or_enqueue(other, start + PATH_PROBE_TIMEOUT));
        assert!(!probes.verify_or_enqueue(first, start + PATH_PROBE_TIMEOUT + VERIFIED_PATH_TTL));
    }
}
