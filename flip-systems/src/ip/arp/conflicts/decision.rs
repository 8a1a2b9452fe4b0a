//! Decides what to do about a host outside the cluster that uses one of our addresses (RFC 5227,
//! RFC 4862 §5.4).
//!
//! ```text
//!          asked         the wait ends, nobody answered         bound
//!  Idle ───────▶ Probing ───────────────────────────────▶ Idle ───────▶ Held ──▶ let go: Idle
//!                  │                                                     │
//!                  │ a foreign host uses it, or asks for it too          │ a foreign host uses it
//!                  ▼                                                     ▼
//!        Taken: the hook fails, and says by whom          defend: announce, at most once in 10 s
//!                                                         release: give the item up
//! ```
//!
//! In an overlapping move the present holder answers, as it should. So it matters whose answer it
//! is: members send each other their hardware addresses ([`Members`]). As long as some member has
//! not done so, an unknown host may be that member; it is asked for them, and ignored until it is
//! identified. If that member does not run, a host that does not answer for the member's own address
//! is another one. A member may also have changed a network card since, so all members that are up
//! are asked once more before a host counts as foreign.
//!
//! A gateway or the switch of a cloud may answer for every address of its network (proxy ARP). So an
//! unknown host is also asked about addresses that are known to be those of others. If it answers
//! for all of them, its answers say nothing about ours.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::{Time, limits};

use crate::ip::arp::neighbour::AddressUse;
use crate::linux::interfaces::Mac;

/// The minimum time between two defences (RFC 5227 §2.4), so that two hosts which both defend an
/// address do not flood the network.
pub(super) const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum time between two reports of a conflict for which an item is given up.
const TELL_INTERVAL: Duration = Duration::from_secs(1);

/// How long after the start an unknown host may be a member that has not sent its hardware
/// addresses. A member that was not heard by then has no daemon, and none of its addresses are left
/// either (`on_daemon_death`).
const GRACE: Duration = Duration::from_secs(60);

/// How long members may take to say whether an unknown hardware address is theirs.
pub(super) const DOUBT: Duration = Duration::from_secs(1);

/// How long an unknown host may take to answer for the addresses of others.
const CONTROL: Duration = Duration::from_millis(100);

/// How long a host that no member knew is not asked about again.
const CERTAIN: Duration = Duration::from_secs(60);

/// How long a host is known to answer for every address.
const PROXY: Duration = Duration::from_secs(3600);

/// How many unknown hosts may be asked about at a time. Further ones count as foreign at once.
const DOUBTS: usize = 16;

/// The reaction to a foreign host while the address is held: `conflict` in the config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Announce again (RFC 5227 §2.4 (c)).
    #[default]
    Defend,
    /// Give the address up at once (RFC 5227 §2.4 (a)).
    Release,
    /// Leave it to others to decide who has the address.
    Ignore,
}

/// The owner of a hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Who {
    /// This host.
    Own,
    /// A member.
    Member,
    /// A host that answers for every address, and need not have any of them.
    Proxy,
    /// Perhaps a member that has not sent its addresses yet, or a proxy.
    Unknown,
    /// No server of this cluster.
    Foreign,
}

/// The state of one address with regard to foreign hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum AddressGuard {
    /// The address is not here, and no probe is running.
    #[default]
    Idle,
    /// Probes were sent. An unknown host may have answered.
    Probing(Option<Mac>),
    /// Probes were sent, and a foreign host has the address.
    Taken(Mac),
    /// The address is here.
    Held {
        /// When we last reacted to a foreign host.
        acted: Option<Time>,
    },
}

/// The result of a probe so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeAnswer {
    /// Nobody answered, or only members.
    Nobody,
    /// An unknown host answered, which may be a member.
    Unknown(Mac),
    /// A foreign host answered.
    Foreign(Mac),
}

/// The reaction to a sighting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// Nothing.
    Nothing,
    /// Announce the address once, and report the conflict.
    Defend,
    /// Report that the item must leave.
    GiveUp,
}

impl AddressGuard {
    /// Starts a probe, unless the address is here.
    pub(super) fn ask(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Probing(None);
        }
    }

    /// Returns the result of the probe so far.
    pub(super) const fn answer(&self) -> ProbeAnswer {
        match *self {
            Self::Probing(Some(mac)) => ProbeAnswer::Unknown(mac),
            Self::Taken(mac) => ProbeAnswer::Foreign(mac),
            Self::Probing(None) | Self::Idle | Self::Held { .. } => ProbeAnswer::Nobody,
        }
    }

    /// Ends a probe.
    pub(super) fn done(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Idle;
        }
    }

    /// Notes that the address is here.
    pub(super) fn hold(&mut self) {
        if !matches!(self, Self::Held { .. }) {
            *self = Self::Held { acted: None };
        }
    }

    /// Notes that the address has left.
    pub(super) fn let_go(&mut self) {
        if matches!(self, Self::Held { .. }) {
            *self = Self::Idle;
        }
    }

    /// Handles a host that uses the address, or is about to, and returns the reaction.
    pub(super) fn see(&mut self, what: AddressUse, mac: Mac, who: Who, policy: Policy, now: Time) -> Act {
        match (*self, who) {
            (_, Who::Foreign) => {}
            (Self::Probing(_), Who::Unknown) => {
                *self = Self::Probing(Some(mac));
                return Act::Nothing;
            }
            (_, Who::Own | Who::Member | Who::Proxy | Who::Unknown) => return Act::Nothing,
        }
        match (*self, what) {
            // Two hosts that probe at the same time must both give way (RFC 5227 §2.1.1, RFC 4862
            // §5.4.3).
            (Self::Probing(_), AddressUse::Claim | AddressUse::Probe) => {
                *self = Self::Taken(mac);
                Act::Nothing
            }
            // The kernel answers probes.
            (Self::Idle | Self::Taken(_), _) | (Self::Held { .. }, AddressUse::Probe) => Act::Nothing,
            (Self::Held { acted }, AddressUse::Claim) => {
                let (pause, act) = match policy {
                    Policy::Defend => (DEFEND_INTERVAL, Act::Defend),
                    Policy::Release => (TELL_INTERVAL, Act::GiveUp),
                    Policy::Ignore => return Act::Nothing,
                };
                if acted.is_some_and(|acted| now.since(acted) < pause) {
                    return Act::Nothing;
                }
                *self = Self::Held { acted: Some(now) };
                act
            }
        }
    }
}

/// The hardware addresses that other members reported as theirs.
#[derive(Debug)]
pub(crate) struct Members {
    since: Time,
    told: BTreeMap<usize, BTreeSet<[u8; 6]>>,
    /// Servers that may have addresses of this system and have not reported theirs.
    silent: BTreeSet<usize>,
    /// Unknown hardware addresses.
    doubts: BTreeMap<[u8; 6], Doubt>,
    /// Hosts that answer for every address, with the time of the last proof.
    proxies: BTreeMap<[u8; 6], Time>,
    /// Members that may not know this host's current hardware addresses.
    unaware: BTreeSet<usize>,
}

/// A host that is to be identified.
#[derive(Debug)]
struct Doubt {
    since: Time,
    /// The members that were asked whether it is theirs, and have not answered.
    waiting: BTreeSet<usize>,
    /// The addresses of others about which it was asked, and for which it has not answered.
    controls: BTreeSet<IpAddr>,
}

impl Doubt {
    fn may_be_proxy(&self, now: Time) -> bool {
        !self.controls.is_empty() && now.since(self.since) < CONTROL
    }

    fn is_open(&self, now: Time) -> bool {
        !self.waiting.is_empty() && now.since(self.since) < DOUBT || self.may_be_proxy(now)
    }
}

/// How many hardware addresses one member can report: as many as fit into one message.
pub(super) const MACS: usize = (limits::ASIDE - 1) / 6;

impl Members {
    /// Starts without any reports.
    pub(crate) fn new(others: impl IntoIterator<Item = usize>, now: Time) -> Self {
        let (silent, doubts) = (others.into_iter().collect(), BTreeMap::new());
        let (told, proxies) = (BTreeMap::new(), BTreeMap::new());
        Self { since: now, told, silent, doubts, proxies, unaware: BTreeSet::new() }
    }

    /// Takes a member's report, which replaces its previous one. Invalid reports are ignored.
    /// Returns whether the member asks for ours in return.
    pub(super) fn hear(&mut self, server: usize, text: &[u8]) -> bool {
        let Some((wants @ (0 | 1), macs)) = text.split_first() else { return false };
        if !macs.len().is_multiple_of(6) || macs.len() > 6 * MACS {
            return false;
        }
        let macs = macs.chunks_exact(6).filter_map(|mac| mac.try_into().ok()).collect();
        self.told.insert(server, macs);
        self.silent.remove(&server);
        for doubt in self.doubts.values_mut() {
            doubt.waiting.remove(&server);
        }
        if *wants == 0 {
            // It answers a question, which contained ours.
            self.unaware.remove(&server);
        }
        *wants == 1
    }

    /// Notes members that may not know this host's hardware addresses, because these have changed
    /// or the members have come up again.
    pub(super) fn tell(&mut self, members: impl IntoIterator<Item = usize>) {
        self.unaware.extend(members);
    }

    /// Returns the members that are up and still have to learn this host's hardware addresses.
    pub(super) fn unaware<'a>(&'a self, up: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
        self.unaware.iter().copied().filter(|server| up.contains(server))
    }

    /// Returns whether an unknown host may be one of the members that are `up`, with a network card
    /// that it could not report yet, or a proxy. The second value is true if the members have to be
    /// asked, and the host about the addresses `controls`, each of another host.
    pub(super) fn doubt(
        &mut self,
        mac: Mac,
        up: &[usize],
        controls: &BTreeSet<IpAddr>,
        now: Time,
    ) -> (bool, bool) {
        self.doubts.retain(|_, doubt| now.since(doubt.since) < CERTAIN);
        if let Some(doubt) = self.doubts.get(&mac.0) {
            return (doubt.is_open(now), false);
        }
        let doubt = Doubt { since: now, waiting: up.iter().copied().collect(), controls: controls.clone() };
        if !doubt.is_open(now) || self.doubts.len() >= DOUBTS {
            return (false, false);
        }
        self.doubts.insert(mac.0, doubt);
        (true, true)
    }

    /// Takes a host's answer for an address. Returns true if that shows that it answers for every
    /// address, and this was not known before.
    pub(crate) fn answers_for(&mut self, mac: Mac, address: IpAddr, now: Time) -> bool {
        let Some(doubt) = self.doubts.get_mut(&mac.0) else { return false };
        if !doubt.controls.remove(&address) || !doubt.controls.is_empty() {
            return false;
        }
        self.doubts.remove(&mac.0);
        self.proxies.insert(mac.0, now).is_none()
    }

    /// Returns whether a host was asked about one of these addresses, and did not answer for it. Then
    /// it is not the server that has them.
    pub(super) fn denies(&self, mac: Mac, addresses: &[IpAddr], now: Time) -> bool {
        let closed = self.doubts.get(&mac.0).filter(|doubt| !doubt.is_open(now));
        closed.is_some_and(|doubt| addresses.iter().any(|address| doubt.controls.contains(address)))
    }

    /// Returns whether some host is still being identified.
    pub(crate) fn any_doubt(&self, now: Time) -> bool {
        self.doubts.values().any(|doubt| doubt.is_open(now))
    }

    /// Sets the other servers. New ones have not reported yet.
    pub(crate) fn set(&mut self, others: impl IntoIterator<Item = usize>) {
        let others: BTreeSet<_> = others.into_iter().collect();
        self.told.retain(|server, _| others.contains(server));
        self.unaware.retain(|server| others.contains(server));
        self.silent = others.into_iter().filter(|server| !self.told.contains_key(server)).collect();
    }

    /// Returns the servers that have not reported yet.
    pub(super) fn silent(&self) -> impl Iterator<Item = usize> {
        self.silent.iter().copied()
    }

    /// Returns the number of the member that reported a hardware address.
    pub(super) fn find(&self, mac: Mac) -> Option<usize> {
        self.told.iter().find(|(_, macs)| macs.contains(&mac.0)).map(|(server, _)| *server)
    }

    /// Returns the owner of a hardware address; `own` are this host's.
    pub(super) fn who(&self, mac: Mac, mut own: impl Iterator<Item = Mac>, now: Time) -> Who {
        if own.any(|own| own == mac) {
            Who::Own
        } else if self.told.values().any(|macs| macs.contains(&mac.0)) {
            Who::Member
        } else if self.proxies.get(&mac.0).is_some_and(|proven| now.since(*proven) < PROXY) {
            Who::Proxy
        } else if self.silent.is_empty() || now.since(self.since) >= GRACE {
            Who::Foreign
        } else {
            Who::Unknown
        }
    }
}

/// Encodes the report of this node's hardware addresses: one byte that is 1 if it asks for those of
/// the receiver, then six for each. If there are too many, only the first ones are included.
pub(super) fn tell(macs: impl Iterator<Item = Mac>, wants: bool) -> Vec<u8> {
    let mut told = BTreeSet::new();
    for mac in macs.map(|mac| mac.0).filter(|mac| *mac != [0; 6]) {
        if told.len() == MACS {
            break;
        }
        told.insert(mac);
    }
    std::iter::once(u8::from(wants)).chain(told.into_iter().flatten()).collect()
}

#[cfg(test)]
mod tests {
    use super::Act::{Defend, GiveUp, Nothing};
    use super::*;

    const FOREIGN: Mac = Mac([2, 0, 0, 0, 0, 9]);

    #[test]
    fn every_state_meets_every_sighting() {
        let now = Time::from_millis(60_000);
        let before = |ms: u64| AddressGuard::Held { acted: Some(Time::from_millis(60_000 - ms)) };
        let fresh = AddressGuard::Held { acted: None };
        let acted = AddressGuard::Held { acted: Some(now) };
        let other = AddressGuard::Taken(Mac([2, 0, 0, 0, 0, 8]));
        use AddressGuard::{Idle, Taken};
        use Policy::{Defend as D, Release as R};
        let asked = AddressGuard::Probing(None);
        let suspects = AddressGuard::Probing(Some(Mac([2, 0, 0, 0, 0, 7])));
        use AddressUse::{Claim, Probe};
        let table = [
            (Idle, Claim, D, Idle, Nothing),
            (Idle, Probe, D, Idle, Nothing),
            (Idle, Claim, R, Idle, Nothing),
            (asked, Claim, D, Taken(FOREIGN), Nothing),
            (asked, Probe, D, Taken(FOREIGN), Nothing),
            (asked, Claim, R, Taken(FOREIGN), Nothing),
            (suspects, Claim, D, Taken(FOREIGN), Nothing),
            (other, Claim, D, other, Nothing),
            (other, Probe, R, other, Nothing),
            (fresh, Claim, D, acted, Defend),
            (fresh, Probe, D, fresh, Nothing),
            (fresh, Claim, R, acted, GiveUp),
            (fresh, Probe, R, fresh, Nothing),
            (before(9_999), Claim, D, before(9_999), Nothing),
            (before(10_000), Claim, D, acted, Defend),
            (before(999), Claim, R, before(999), Nothing),
            (before(1_000), Claim, R, acted, GiveUp),
        ];
        for (state, what, policy, after, act) in table {
            let mut guard = state;
            let found = guard.see(what, FOREIGN, Who::Foreign, policy, now);
            assert_eq!((guard, found), (after, act), "{state:?} {what:?} {policy:?}");
            for who in [Who::Own, Who::Member, Who::Proxy, Who::Unknown] {
                let mut guard = state;
                assert_eq!(guard.see(what, FOREIGN, who, policy, now), Nothing, "{who:?}");
                let suspected = matches!(state, AddressGuard::Probing(_)) && who == Who::Unknown;
                let expected = if suspected { AddressGuard::Probing(Some(FOREIGN)) } else { state };
                assert_eq!(guard, expected, "{who:?}");
            }
        }
    }

    #[test]
    fn hooks_change_the_state() {
        let held = AddressGuard::Held { acted: Some(Time::from_millis(5)) };
        let fresh = AddressGuard::Held { acted: None };
        use AddressGuard::{Idle, Probing, Taken};
        // Columns: state, after ask, answer, after done, after hold, after let_go.
        let table = [
            (Idle, Probing(None), ProbeAnswer::Nobody, Idle, fresh, Idle),
            (Probing(None), Probing(None), ProbeAnswer::Nobody, Idle, fresh, Probing(None)),
            (
                Probing(Some(FOREIGN)),
                Probing(None),
                ProbeAnswer::Unknown(FOREIGN),
                Idle,
                fresh,
                Probing(Some(FOREIGN)),
            ),
            (Taken(FOREIGN), Probing(None), ProbeAnswer::Foreign(FOREIGN), Idle, fresh, Taken(FOREIGN)),
            (held, held, ProbeAnswer::Nobody, held, held, Idle),
        ];
        for (state, asked, answer, done, hold, gone) in table {
            let (mut a, mut b, mut c, mut d) = (state, state, state, state);
            a.ask();
            b.done();
            c.hold();
            d.let_go();
            assert_eq!((a, state.answer(), b, c, d), (asked, answer, done, hold, gone), "{state:?}");
        }
    }

    #[test]
    fn who_is_who() {
        let mac = |n| Mac([2, 0, 0, 0, 0, n]);
        let own = || [mac(1), mac(2)].into_iter();
        let (start, none) = (Time::from_millis(1000), BTreeSet::new());
        let mut members = Members::new([1, 2], start);
        assert_eq!(members.who(mac(2), own(), start), Who::Own);
        assert_eq!(members.who(mac(3), own(), start), Who::Unknown);
        assert!(members.hear(1, &tell([mac(3), mac(4), Mac([0; 6])].into_iter(), true)), "wants to know");
        assert_eq!(members.who(mac(4), own(), start), Who::Member);
        assert_eq!(members.who(FOREIGN, own(), start), Who::Unknown, "it may be the second's");
        assert_eq!(members.who(FOREIGN, own(), start + GRACE), Who::Foreign, "it would have been heard");
        for nonsense in [&[][..], &[1; 5], &[1; 12], &[2; 7], &[1; 6 * (MACS + 1) + 1]] {
            assert!(!members.hear(2, nonsense));
        }
        assert_eq!(members.silent().collect::<Vec<_>>(), [2]);
        assert!(!members.hear(2, &tell([mac(5)].into_iter(), false)));
        assert_eq!(members.silent().count(), 0);
        assert_eq!(members.who(FOREIGN, own(), start), Who::Foreign);
        // A network card was replaced.
        members.hear(1, &tell([mac(6)].into_iter(), false));
        let who = |members: &Members, n| members.who(mac(n), own(), start);
        assert_eq!((who(&members, 6), who(&members, 3)), (Who::Member, Who::Foreign));
        let many = tell((0..=u8::MAX).rev().map(mac), false);
        assert_eq!(many.len(), 1 + 6 * MACS);
        members.hear(2, &many);
        assert_eq!((who(&members, u8::MAX), who(&members, 7)), (Who::Member, Who::Foreign));
        // A member has another card and could not report it: it is asked before the host counts as
        // foreign.
        assert_eq!(
            members.doubt(FOREIGN, &[], &none, start),
            (false, false),
            "nobody is up who could answer"
        );
        assert_eq!(members.doubt(FOREIGN, &[1, 2], &none, start), (true, true));
        assert_eq!(members.doubt(FOREIGN, &[1, 2], &none, start), (true, false), "they are asked once");
        members.hear(1, &tell([mac(6)].into_iter(), false));
        assert!(members.any_doubt(start));
        members.hear(2, &tell([mac(5)].into_iter(), false));
        assert_eq!(
            (members.doubt(FOREIGN, &[1, 2], &none, start), members.any_doubt(start)),
            ((false, false), false)
        );
        assert_eq!(members.doubt(mac(99), &[1], &none, start), (true, true));
        assert_eq!(
            members.doubt(mac(99), &[1], &none, start + DOUBT),
            (false, false),
            "it had the time to answer"
        );
        assert_eq!(
            members.doubt(FOREIGN, &[1], &none, start + CERTAIN),
            (true, true),
            "cards may have changed since"
        );
        for n in 0..DOUBTS {
            members.doubt(mac(u8::try_from(100 + n).unwrap()), &[1], &none, start + CERTAIN);
        }
        assert_eq!(
            members.doubt(mac(7), &[1], &none, start + CERTAIN),
            (false, false),
            "too many to ask for"
        );
        // A member that answers a question knows the addresses that the question contained.
        members.tell([1, 2]);
        members.hear(1, &tell(std::iter::empty(), true));
        members.hear(2, &tell(std::iter::empty(), false));
        assert_eq!(members.unaware(&[1, 2]).collect::<Vec<_>>(), [1]);
        assert_eq!(members.unaware(&[2]).count(), 0, "it is not up");
        // A server without any network card reports as well.
        let mut members = Members::new([1], start);
        members.hear(1, &tell(std::iter::empty(), false));
        assert_eq!(members.silent().count(), 0);
    }

    /// A gateway answers for every address, another host for its own alone.
    #[test]
    fn a_proxy_is_known_by_its_answers_for_others() {
        let (proxy, other) = (Mac([2, 0, 0, 0, 0, 8]), FOREIGN);
        let now = Time::from_millis(1000);
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let controls = BTreeSet::from([ip(2), ip(3)]);
        let mut members = Members::new([], now);
        let who = |members: &Members, mac, now| members.who(mac, std::iter::empty(), now);
        // Even a server without others has to ask.
        for mac in [proxy, other] {
            assert_eq!(members.doubt(mac, &[], &controls, now), (true, true));
            assert!(members.any_doubt(now));
        }
        assert!(!members.answers_for(other, ip(2), now) && !members.answers_for(other, ip(7), now));
        assert!(!members.answers_for(proxy, ip(2), now));
        assert_eq!(who(&members, proxy, now), Who::Foreign, "one host may have two addresses");
        assert!(members.answers_for(proxy, ip(3), now), "new");
        assert_eq!((who(&members, proxy, now), who(&members, other, now)), (Who::Proxy, Who::Foreign));
        assert_eq!(members.doubt(other, &[], &controls, now + CONTROL), (false, false));
        // This is checked again after a while, and reported once.
        let now = now + PROXY;
        assert_eq!(who(&members, proxy, now), Who::Foreign);
        assert_eq!(members.doubt(proxy, &[], &controls, now), (true, true));
        assert!(!members.answers_for(proxy, ip(2), now) && !members.answers_for(proxy, ip(3), now));
        assert_eq!(who(&members, proxy, now), Who::Proxy);
    }
}
