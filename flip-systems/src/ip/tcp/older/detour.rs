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
use flip_core::limits::HANDOVER;

use super::super::connections::packet::tickle;
use crate::linux::mac::Mac;

/// The sender: the IPv4 dummy address (RFC 7600 §4.8) and one of the addresses that routers discard
/// (RFC 6666).
pub(crate) const NOBODY4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub(crate) const NOBODY6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8);
/// The port of the service that ignores what it gets.
const DISCARD: u16 = 9;
/// How long a proof counts.
const PROVEN: Duration = Duration::from_secs(60);
/// How long the answer to a proof may take.
const ANSWER: Duration = Duration::from_millis(200);

/// Offsets in a frame.
const SENDER: usize = 6;
const TYPE: usize = 12;
const TO4: usize = 30;
const TO6: usize = 38;

/// The wish of a former holder: its older connections, at a hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Want {
    pub(super) from: usize,
    pub(super) address: IpAddr,
    pub(super) to: Mac,
    /// How long its connections may take.
    pub(super) lasts: Duration,
}

/// The ways that a server has proven, and what waits for a proof.
#[derive(Default)]
pub(super) struct Detours {
    /// By the former holder's number, and whether it is the way for IPv6.
    proven: BTreeMap<(usize, bool), Time>,
    waiting: BTreeMap<IpAddr, (Want, Time)>,
}

impl Detours {
    /// Returns whether the way that a former holder wants is proven. If not, the want is kept for
    /// [`Detours::arrived`].
    pub(super) fn is_proven(&mut self, want: Want, now: Time) -> bool {
        let proven = self.proven.get(&(want.from, want.address.is_ipv6()));
        if proven.is_some_and(|at| now.since(*at) < PROVEN) {
            return true;
        }
        self.waiting.retain(|_, (_, since)| now.since(*since) < HANDOVER);
        let since = match self.waiting.get(&want.address) {
            Some((known, since)) if known.from == want.from => *since,
            Some(_) | None => now,
        };
        self.waiting.insert(want.address, (want, since));
        false
    }

    /// Forgets what waits for a proof because of an earlier move.
    pub(super) fn forget(&mut self, address: IpAddr) {
        self.waiting.remove(&address);
    }

    /// Returns whether the proof for an address has failed.
    pub(super) fn has_failed(&self, address: IpAddr, now: Time) -> bool {
        self.waiting.contains_key(&address) && self.left(address, now).is_zero()
    }

    /// Returns how long the proof for an address may still take; zero if none is awaited.
    pub(super) fn left(&self, address: IpAddr, now: Time) -> Duration {
        self.waiting
            .get(&address)
            .map_or(Duration::ZERO, |(_, since)| ANSWER.saturating_sub(now.since(*since)))
    }

    /// Notes that a segment has arrived at a former holder. Returns what waited for that.
    pub(super) fn arrived(&mut self, from: usize, v6: bool, now: Time) -> Vec<Want> {
        self.proven.insert((from, v6), now);
        let mut arrived = Vec::new();
        self.waiting.retain(|address, (want, _)| {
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
pub(super) fn frame(address: IpAddr, to: Mac, own: Mac) -> Option<Vec<u8>> {
    let (nobody, kind): (IpAddr, [u8; 2]) =
        if address.is_ipv4() { (NOBODY4.into(), [0x08, 0]) } else { (NOBODY6.into(), [0x86, 0xdd]) };
    let packet = tickle((nobody, DISCARD), (address, DISCARD), 0)?;
    Some([&to.0[..], &own.0, &kind, &packet].concat())
}

/// Returns the holder's address and the hardware address of the sender, if a frame is such a proof.
pub(super) fn read(received: &[u8]) -> Option<(IpAddr, Mac)> {
    let own = Mac(*received.first_chunk()?);
    let sender = Mac(*received.get(SENDER..)?.first_chunk()?);
    let address: IpAddr = match received.get(TYPE..TYPE + 2)? {
        [0x08, 0] => Ipv4Addr::from(*received.get(TO4..)?.first_chunk::<4>()?).into(),
        [0x86, 0xdd] => Ipv6Addr::from(*received.get(TO6..)?.first_chunk::<16>()?).into(),
        _ => return None,
    };
    // Some interfaces pad short frames.
    received.starts_with(&frame(address, own, sender)?).then_some((address, sender))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const NEW: Mac = Mac([2, 0, 0, 0, 0, 2]);

    fn want(address: &str) -> Want {
        Want { from: 3, address: address.parse().unwrap(), to: OLD, lasts: Duration::from_secs(9) }
    }

    #[test]
    fn a_frame_names_the_address_and_its_sender() {
        for address in ["192.0.2.7", "2001:db8::7"] {
            let address = address.parse().unwrap();
            let mut frame = frame(address, OLD, NEW).unwrap();
            assert_eq!(read(&frame), Some((address, NEW)));
            frame.extend([0; 6]);
            assert_eq!(read(&frame), Some((address, NEW)));
            // A client with a connection.
            frame[30] ^= 1;
            frame[27] ^= 1;
            assert_eq!(read(&frame), None);
        }
        assert_eq!(read(&[0; 10]), None);
    }

    #[test]
    fn a_want_counts_once_its_way_is_proven() {
        let (mut detours, start) = (Detours::default(), Time::ZERO + Duration::from_secs(1));
        let (first, second, other) = (want("192.0.2.7"), want("192.0.2.8"), want("2001:db8::7"));
        for want in [first, second, other] {
            assert!(!detours.is_proven(want, start));
        }
        assert!(!detours.has_failed(first.address, start));
        // A question that is repeated does not begin anew.
        assert!(!detours.is_proven(first, start + ANSWER));
        assert!(detours.has_failed(first.address, start + ANSWER));
        assert_eq!(detours.arrived(3, false, start + ANSWER), [first, second]);
        assert!(
            detours.is_proven(first, start + ANSWER) && !detours.has_failed(first.address, start + ANSWER)
        );
        assert!(!detours.is_proven(other, start + ANSWER));
        assert!(!detours.is_proven(first, start + ANSWER + PROVEN));
    }
}
