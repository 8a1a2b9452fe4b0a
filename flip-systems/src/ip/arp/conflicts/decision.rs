//! Decides what to do about a host outside the cluster that uses one of our addresses (RFC 5227,
//! RFC 4862 §5.4).
//!
//! Such a host is called *foreign*. This file is pure logic: the parent module passes in the frames
//! that it has seen and the time, and carries out the result. Each address has an `AcdState`
//! (address conflict detection):
//!
//! ```text
//!       start_probe         timeout without a reply             hold        release
//!  Idle ───────▶ Probing ───────────────────────────────▶ Idle ───────▶ Held ──────▶ Idle
//!                  │                                                     │
//!                  │ a foreign host uses it, or probes for it too        │ a foreign host uses it
//!                  ▼                                                     ▼
//!        InUse: the hook fails, and names the host        defend: announce, at most once in 10 s
//!                                                         release: give the item up
//! ```
//!
//! Not every host that answers is foreign: in a planned move, the current holder does. The caller
//! identifies the sender first (the module `member_macs`), and passes the result as a [`MacOwner`].

use std::time::Duration;

use flip_core::Time;

use super::member_macs::MacOwner;
use crate::ip::arp::frame_parser::AddressUse;
use crate::linux::interfaces::Mac;

/// The minimum time between two defences (RFC 5227 §2.4), so that two hosts which both defend an
/// address do not flood the network.
pub(super) const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum time between two reports of a conflict for which an item is given up.
const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The reaction to a foreign host while the address is held: `conflict` in the config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ConflictPolicy {
    /// Announce again (RFC 5227 §2.4 (c)).
    #[default]
    Defend,
    /// Give the address up at once (RFC 5227 §2.4 (a)).
    Release,
    /// Leave it to others to decide who has the address.
    Ignore,
}

/// The state of address conflict detection (ACD) for one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AcdState {
    /// The address is not here, and no probe is running.
    #[default]
    Idle,
    /// Probes were sent. Contains the MAC address of a host that has answered and is not identified
    /// yet, if there is such a host.
    Probing(Option<Mac>),
    /// Probes were sent, and a foreign host has the address.
    InUse(Mac),
    /// The address is here.
    Held {
        /// When we last reacted to a foreign host.
        last_reaction: Option<Time>,
    },
}

/// The reaction to a frame about one of our addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConflictAction {
    Nothing,
    /// Announce the address once, and report the conflict.
    Defend,
    /// Report that the item must leave.
    GiveUp,
}

impl AcdState {
    /// Starts a probe, unless the address is here.
    pub(super) fn start_probe(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Probing(None);
        }
    }

    pub(super) fn finish_probe(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Idle;
        }
    }

    /// Notes that the address is here.
    pub(super) fn hold(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Held { last_reaction: None };
        }
    }

    /// Notes that the address has left.
    pub(super) fn release(&mut self) {
        if matches!(self, Self::Held { .. }) {
            *self = Self::Idle;
        }
    }

    /// Handles a host that uses the address, or is about to, and returns the reaction.
    pub(super) fn on_address_use(
        &mut self,
        usage: AddressUse,
        mac: Mac,
        owner: MacOwner,
        policy: ConflictPolicy,
        now: Time,
    ) -> ConflictAction {
        match (*self, owner, usage) {
            (Self::Probing(_), MacOwner::Unknown, _) => *self = Self::Probing(Some(mac)),
            // Two hosts that probe at the same time must both give way (RFC 5227 §2.1.1, RFC 4862
            // §5.4.3).
            (Self::Probing(_), MacOwner::Foreign, _) => *self = Self::InUse(mac),
            // Probes for an address that is here need no reaction: the kernel answers them.
            (Self::Held { last_reaction }, MacOwner::Foreign, AddressUse::Claim) => {
                let (pause, action) = match policy {
                    ConflictPolicy::Defend => (DEFEND_INTERVAL, ConflictAction::Defend),
                    ConflictPolicy::Release => (CONFLICT_REPORT_INTERVAL, ConflictAction::GiveUp),
                    ConflictPolicy::Ignore => return ConflictAction::Nothing,
                };
                if last_reaction.is_none_or(|last_reaction| now.since(last_reaction) >= pause) {
                    *self = Self::Held { last_reaction: Some(now) };
                    return action;
                }
            }
            _ => {}
        }
        ConflictAction::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::ConflictAction::{Defend, GiveUp, Nothing};
    use super::*;

    const FOREIGN: Mac = Mac([2, 0, 0, 0, 0, 9]);

    #[test]
    fn every_state_handles_every_address_use() {
        let now = Time::from_millis(60_000);
        let before = |ms: u64| AcdState::Held { last_reaction: Some(Time::from_millis(60_000 - ms)) };
        let fresh = AcdState::Held { last_reaction: None };
        let last_reaction = AcdState::Held { last_reaction: Some(now) };
        let other = AcdState::InUse(Mac([2, 0, 0, 0, 0, 8]));
        use AcdState::{Idle, InUse};
        use ConflictPolicy::{Defend as D, Release as R};
        let asked = AcdState::Probing(None);
        let suspects = AcdState::Probing(Some(Mac([2, 0, 0, 0, 0, 7])));
        use AddressUse::{Claim, Probe};
        let table = [
            (Idle, Claim, D, Idle, Nothing),
            (Idle, Probe, D, Idle, Nothing),
            (Idle, Claim, R, Idle, Nothing),
            (asked, Claim, D, InUse(FOREIGN), Nothing),
            (asked, Probe, D, InUse(FOREIGN), Nothing),
            (asked, Claim, R, InUse(FOREIGN), Nothing),
            (suspects, Claim, D, InUse(FOREIGN), Nothing),
            (other, Claim, D, other, Nothing),
            (other, Probe, R, other, Nothing),
            (fresh, Claim, D, last_reaction, Defend),
            (fresh, Probe, D, fresh, Nothing),
            (fresh, Claim, R, last_reaction, GiveUp),
            (fresh, Probe, R, fresh, Nothing),
            (before(9_999), Claim, D, before(9_999), Nothing),
            (before(10_000), Claim, D, last_reaction, Defend),
            (before(999), Claim, R, before(999), Nothing),
            (before(1_000), Claim, R, last_reaction, GiveUp),
        ];
        for (state, usage, policy, after, action) in table {
            let mut acd = state;
            let found = acd.on_address_use(usage, FOREIGN, MacOwner::Foreign, policy, now);
            assert_eq!((acd, found), (after, action), "{state:?} {usage:?} {policy:?}");
            for owner in [MacOwner::ThisHost, MacOwner::Member, MacOwner::ArpProxy, MacOwner::Unknown] {
                let mut acd = state;
                assert_eq!(acd.on_address_use(usage, FOREIGN, owner, policy, now), Nothing, "{owner:?}");
                let suspected = matches!(state, AcdState::Probing(_)) && owner == MacOwner::Unknown;
                let expected = if suspected { AcdState::Probing(Some(FOREIGN)) } else { state };
                assert_eq!(acd, expected, "{owner:?}");
            }
        }
    }

    #[test]
    fn hooks_change_the_state() {
        let held = AcdState::Held { last_reaction: Some(Time::from_millis(5)) };
        let fresh = AcdState::Held { last_reaction: None };
        use AcdState::{Idle, InUse, Probing};
        // Columns: the state, after `start_probe`, after `finish_probe`, after `hold`, after
        // `release`.
        let table = [
            (Idle, Probing(None), Idle, fresh, Idle),
            (Probing(None), Probing(None), Idle, fresh, Probing(None)),
            (Probing(Some(FOREIGN)), Probing(None), Idle, fresh, Probing(Some(FOREIGN))),
            (InUse(FOREIGN), Probing(None), Idle, fresh, InUse(FOREIGN)),
            (held, held, held, held, Idle),
        ];
        for (state, asked, done, hold, gone) in table {
            let (mut a, mut b, mut c, mut d) = (state, state, state, state);
            a.start_probe();
            b.finish_probe();
            c.hold();
            d.release();
            assert_eq!((a, b, c, d), (asked, done, hold, gone), "{state:?}");
        }
    }
}
