//! Listens for an existing cluster before this server bootstraps a new one. The seeds may all have
//! lost their state while the other members go on. Those members send a *beacon* to each seed that
//! is not up, so `bootstrap` waits until no beacon has come for a while.
//!
//! ```text
//!  any datagram ─► ask its sender to admit this server ─┬─► admitted: no bootstrap
//!                                                       ├─► no member of this cluster: ignored
//!                                                       └─► not now, or no answer: go on listening
//! ```
//!
//! A beacon is an empty datagram, and proves nothing. Only the answer is authenticated.

use std::net::SocketAddr;
use std::time::Duration;

use super::RETRY_DELAY;
use super::interface::{Context, LifecycleOutput};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;

/// How long there must be no beacon before a seed bootstraps.
const SILENCE_PERIOD: Duration = limits::SEED_BEACON_INTERVAL.saturating_mul(4);
/// How long the datagrams of a sender that is no member are ignored.
const STRANGER_TTL: Duration = Duration::from_secs(30);
/// How many senders are remembered.
const MAX_SENDERS: usize = 64;

pub(super) struct BeaconListener {
    started: Time,
    senders: SortedMap<SocketAddr, Sender>,
}

struct Sender {
    heard_at: Time,
    /// When the sender may be asked again. For a stranger, that is when it is forgotten.
    next_attempt_at: Time,
    /// True if the sender has turned out to be no member of this cluster.
    is_stranger: bool,
}

impl Sender {
    /// Returns when the sender is forgotten.
    fn expires_at(&self) -> Time {
        if self.is_stranger { self.next_attempt_at } else { self.heard_at + SILENCE_PERIOD }
    }

    /// Returns whether the sender may be a member, and may be asked now.
    fn may_be_asked(&self, now: Time) -> bool {
        !self.is_stranger && self.next_attempt_at <= now && now < self.expires_at()
    }
}

impl BeaconListener {
    pub(super) fn start(cx: &mut Context) -> Self {
        cx.emit(LifecycleOutput::ReceiveDatagram);
        Self { started: cx.now, senders: SortedMap::new() }
    }

    pub(super) fn on_datagram(&mut self, cx: &mut Context, from: SocketAddr) {
        cx.emit(LifecycleOutput::ReceiveDatagram);

        let now = cx.now;
        self.senders.retain(|_, sender| now < sender.expires_at());
        if let Some(sender) = self.senders.get_mut(&from) {
            sender.heard_at = now;
        } else if self.senders.len() < MAX_SENDERS {
            self.senders.insert(from, Sender { heard_at: now, next_attempt_at: now, is_stranger: false });
        }
    }

    /// Returns when the listening ends, unless another beacon comes.
    pub(super) fn end(&self) -> Time {
        let members = self.senders.values().filter(|sender| !sender.is_stranger);
        members.map(|sender| sender.heard_at).fold(self.started, Time::max) + SILENCE_PERIOD
    }

    /// Returns the sender to ask now, if there is one.
    pub(super) fn take_due_sender(&mut self, now: Time) -> Option<SocketAddr> {
        let due = self.senders.iter_mut().filter(|(_, sender)| sender.may_be_asked(now));
        let (addr, sender) = due.min_by_key(|(_, sender)| sender.next_attempt_at)?;

        sender.next_attempt_at = now + RETRY_DELAY;
        Some(*addr)
    }

    /// Records that an address has no member of this cluster.
    pub(super) fn mark_as_stranger(&mut self, addr: SocketAddr, now: Time) {
        if let Some(sender) = self.senders.get_mut(&addr) {
            sender.is_stranger = true;
            sender.next_attempt_at = now + STRANGER_TTL;
        }
    }
}
