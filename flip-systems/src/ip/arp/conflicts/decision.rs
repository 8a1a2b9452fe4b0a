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
//! In a planned move the current holder keeps the address until the new holder has it, so the
//! current holder replies to the probes. It therefore matters who replied, and members send each
//! other their MAC addresses ([`MemberMacs`]). A host with an unknown MAC address is ignored until
//! a *query* has identified it:
//!
//! - All members that are up are asked for their MAC addresses again, because a member may not have
//!   reported yet, or may have replaced a network card.
//! - A member that is down cannot be asked. It is ruled out if the unknown host does not reply for
//!   that member's own IP address.
//!
//! A gateway or a cloud's virtual switch may reply for every address of its network (proxy ARP). So
//! requests are also sent for addresses that are known to belong to other hosts. If the unknown
//! host replies for all of them, it is such a proxy, and its replies for our addresses mean
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;
use flip_core::internal::limits;

use crate::ip::arp::frame_parser::AddressUse;
use crate::linux::interfaces::Mac;

/// The minimum time between two defences (RFC 5227 §2.4), so that two hosts which both defend an
/// address do not flood the network.
pub(super) const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum time between two reports of a conflict for which an item is given up.
const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long after the start an unknown host may be a member that has not sent its MAC addresses. A
/// member that is still silent by then has no running daemon, and its floating addresses have
/// expired (`on_daemon_death` is 60 s by default).
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How long members may take to report whether an unknown MAC address is theirs.
pub(super) const MAC_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an unknown host may take to reply for the addresses of other hosts.
const PROXY_ARP_TEST_TIMEOUT: Duration = Duration::from_millis(100);

/// How long the result of a query is cached.
const MAC_QUERY_TTL: Duration = Duration::from_secs(60);

/// How long a host is remembered as an ARP proxy.
const PROXY_ARP_TTL: Duration = Duration::from_secs(3600);

/// How many unknown hosts may be queried at a time. Further ones count as foreign at once.
const MAX_MAC_QUERIES: usize = 16;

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

/// The owner of a MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MacOwner {
    /// This host.
    ThisHost,
    /// A member.
    Member,
    /// A host that answers for every address, and need not have any of them.
    ArpProxy,
    /// Perhaps a member that has not sent its addresses yet, or a proxy.
    Unknown,
    /// No server of this cluster.
    Foreign,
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
        acted: Option<Time>,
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
            *self = Self::Held { acted: None };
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
            (Self::Held { acted }, MacOwner::Foreign, AddressUse::Claim) => {
                let (pause, action) = match policy {
                    ConflictPolicy::Defend => (DEFEND_INTERVAL, ConflictAction::Defend),
                    ConflictPolicy::Release => (CONFLICT_REPORT_INTERVAL, ConflictAction::GiveUp),
                    ConflictPolicy::Ignore => return ConflictAction::Nothing,
                };
                if acted.is_none_or(|acted| now.since(acted) >= pause) {
                    *self = Self::Held { acted: Some(now) };
                    return action;
                }
            }
            _ => {}
        }
        ConflictAction::Nothing
    }
}

/// The MAC addresses that other members reported as theirs.
#[derive(Debug, Default)]
pub(crate) struct MemberMacs {
    started_at: Time,
    reported: BTreeMap<usize, BTreeSet<[u8; 6]>>,
    /// Servers that may have addresses of this system and have not reported theirs.
    unreported: BTreeSet<usize>,
    /// The queries for unknown MAC addresses.
    queries: BTreeMap<[u8; 6], MacQuery>,
    /// Hosts that answer for every address, with the time of the last proof.
    proxies: BTreeMap<[u8; 6], Time>,
    /// Members that may not know this host's current MAC addresses.
    outdated: BTreeSet<usize>,
}

/// A host that is to be identified.
#[derive(Debug)]
struct MacQuery {
    started_at: Time,
    /// The members that were asked whether it is theirs, and have not answered.
    awaited_members: BTreeSet<usize>,
    /// The addresses of the proxy ARP test for which it has not replied yet.
    proxy_test_addresses: BTreeSet<IpAddr>,
}

/// The progress of identifying a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MacQueryStatus {
    /// The query is new, and the caller has to send its requests.
    Started,
    Pending,
    /// No more replies are expected.
    Finished,
}

impl MacQuery {
    fn is_pending(&self, now: Time) -> bool {
        let age = now.since(self.started_at);
        let may_be_member = !self.awaited_members.is_empty() && age < MAC_QUERY_TIMEOUT;
        let may_be_proxy = !self.proxy_test_addresses.is_empty() && age < PROXY_ARP_TEST_TIMEOUT;
        may_be_member || may_be_proxy
    }
}

/// How many MAC addresses one member can report: as many as fit into one message.
pub(super) const MAX_REPORTED_MACS: usize = (limits::MAX_USER_MESSAGE_LEN - 1) / 6;

impl MemberMacs {
    /// Starts without any reports.
    pub(crate) fn new(others: impl IntoIterator<Item = usize>, now: Time) -> Self {
        Self { started_at: now, unreported: others.into_iter().collect(), ..Self::default() }
    }

    /// Stores a member's report, which replaces its previous one. Invalid reports are ignored.
    /// Returns true if the member asks for this host's MAC addresses in return. `encode_mac_report`
    /// describes the format.
    pub(super) fn receive_report(&mut self, server: usize, report: &[u8]) -> bool {
        let Some((&flag @ (0 | 1), macs)) = report.split_first() else { return false };
        if !macs.len().is_multiple_of(6) || macs.len() > 6 * MAX_REPORTED_MACS {
            return false;
        }

        let macs = macs.chunks_exact(6).filter_map(|mac| mac.try_into().ok()).collect();
        self.reported.insert(server, macs);
        self.unreported.remove(&server);
        for query in self.queries.values_mut() {
            query.awaited_members.remove(&server);
        }

        let wants_reply = flag == 1;
        if !wants_reply {
            // This is the response to our request, which contained our MAC addresses.
            self.outdated.remove(&server);
        }
        wants_reply
    }

    /// Notes members that may not know this host's MAC addresses, because these have changed or the
    /// members have come up again.
    pub(super) fn mark_outdated(&mut self, members: impl IntoIterator<Item = usize>) {
        self.outdated.extend(members);
    }

    /// Returns the members that are up and still have to learn this host's MAC addresses.
    pub(super) fn outdated_members<'a>(&'a self, up: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
        self.outdated.iter().copied().filter(|server| up.contains(server))
    }

    /// Starts to identify an unknown host, unless a query exists. It may be a proxy, or one of the
    /// members that are `up`, with a network card that was not reported yet. `test_addresses`
    /// belong to different hosts, and serve for the proxy ARP test.
    pub(super) fn query_owner(
        &mut self,
        mac: Mac,
        up: &[usize],
        test_addresses: &BTreeSet<IpAddr>,
        now: Time,
    ) -> MacQueryStatus {
        self.queries.retain(|_, query| now.since(query.started_at) < MAC_QUERY_TTL);
        if let Some(query) = self.queries.get(&mac.0) {
            return if query.is_pending(now) { MacQueryStatus::Pending } else { MacQueryStatus::Finished };
        }

        let query = MacQuery {
            started_at: now,
            awaited_members: up.iter().copied().collect(),
            proxy_test_addresses: test_addresses.clone(),
        };
        // A new query that is not pending has no member to ask and no address to test.
        if !query.is_pending(now) || self.queries.len() >= MAX_MAC_QUERIES {
            return MacQueryStatus::Finished;
        }

        self.queries.insert(mac.0, query);
        MacQueryStatus::Started
    }

    /// Records a host's reply for an address. Returns true if this newly identifies it as an ARP
    /// proxy.
    pub(crate) fn record_proxy_test_reply(&mut self, mac: Mac, address: IpAddr, now: Time) -> bool {
        let Some(query) = self.queries.get_mut(&mac.0) else { return false };
        let was_tested = query.proxy_test_addresses.remove(&address);
        if !was_tested || !query.proxy_test_addresses.is_empty() {
            return false;
        }

        self.queries.remove(&mac.0);
        let proven_before = self.proxies.insert(mac.0, now);
        proven_before.is_none()
    }

    /// Returns whether the host with `mac` was asked about one of `addresses` in a finished query,
    /// and did not answer. If so, that host is not the server to which `addresses` belong.
    pub(super) fn did_not_answer_for(&self, mac: Mac, addresses: &[IpAddr], now: Time) -> bool {
        let Some(query) = self.queries.get(&mac.0) else { return false };
        !query.is_pending(now) && addresses.iter().any(|address| query.proxy_test_addresses.contains(address))
    }

    /// Returns whether some host is still being identified.
    pub(crate) fn has_pending_query(&self, now: Time) -> bool {
        self.queries.values().any(|query| query.is_pending(now))
    }

    /// Sets the other servers. New ones have not reported yet.
    pub(crate) fn set_members(&mut self, others: impl IntoIterator<Item = usize>) {
        let others: BTreeSet<_> = others.into_iter().collect();
        self.reported.retain(|server, _| others.contains(server));
        self.outdated.retain(|server| others.contains(server));
        self.unreported = others.into_iter().filter(|server| !self.reported.contains_key(server)).collect();
    }

    /// Returns the servers that have not reported yet.
    pub(super) fn unreported_members(&self) -> impl Iterator<Item = usize> {
        self.unreported.iter().copied()
    }

    /// Returns the number of the member that reported a MAC address.
    pub(super) fn member_with(&self, mac: Mac) -> Option<usize> {
        self.reported.iter().find(|(_, macs)| macs.contains(&mac.0)).map(|(server, _)| *server)
    }

    /// Returns the owner of a MAC address. `own` are this host's.
    pub(super) fn owner_of(&self, mac: Mac, mut own: impl Iterator<Item = Mac>, now: Time) -> MacOwner {
        if own.any(|own| own == mac) {
            MacOwner::ThisHost
        } else if self.reported.values().any(|macs| macs.contains(&mac.0)) {
            MacOwner::Member
        } else if self.proxies.get(&mac.0).is_some_and(|proven| now.since(*proven) < PROXY_ARP_TTL) {
            MacOwner::ArpProxy
        } else if self.unreported.is_empty() || now.since(self.started_at) >= STARTUP_GRACE_PERIOD {
            MacOwner::Foreign
        } else {
            MacOwner::Unknown
        }
    }
}

/// Encodes the report of this node's MAC addresses: one byte that is 1 if it asks for those of the
/// receiver, then six for each. If there are too many, only the first ones are included.
pub(super) fn encode_mac_report(macs: impl Iterator<Item = Mac>, wants_reply: bool) -> Vec<u8> {
    let mut reported = BTreeSet::new();
    for mac in macs.map(|mac| mac.0).filter(|mac| *mac != [0; 6]) {
        if reported.len() == MAX_REPORTED_MACS {
            break;
        }
        reported.insert(mac);
    }

    let mut report = Vec::with_capacity(1 + 6 * reported.len());
    report.push(u8::from(wants_reply));
    report.extend(reported.into_iter().flatten());
    report
}

#[cfg(test)]
mod tests {
    use super::ConflictAction::{Defend, GiveUp, Nothing};
    use super::MacQueryStatus::{Finished, Pending, Started};
    use super::*;

    const FOREIGN: Mac = Mac([2, 0, 0, 0, 0, 9]);

    #[test]
    fn every_state_handles_every_address_use() {
        let now = Time::from_millis(60_000);
        let before = |ms: u64| AcdState::Held { acted: Some(Time::from_millis(60_000 - ms)) };
        let fresh = AcdState::Held { acted: None };
        let acted = AcdState::Held { acted: Some(now) };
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
            (fresh, Claim, D, acted, Defend),
            (fresh, Probe, D, fresh, Nothing),
            (fresh, Claim, R, acted, GiveUp),
            (fresh, Probe, R, fresh, Nothing),
            (before(9_999), Claim, D, before(9_999), Nothing),
            (before(10_000), Claim, D, acted, Defend),
            (before(999), Claim, R, before(999), Nothing),
            (before(1_000), Claim, R, acted, GiveUp),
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
        let held = AcdState::Held { acted: Some(Time::from_millis(5)) };
        let fresh = AcdState::Held { acted: None };
        use AcdState::{Idle, InUse, Probing};
        // Columns: the state, after `start_probe`, after `finish_probe`, after `hold`, after `release`.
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

    #[test]
    fn mac_owners_are_classified() {
        let mac = |n| Mac([2, 0, 0, 0, 0, n]);
        let own = || [mac(1), mac(2)].into_iter();
        let (start, none) = (Time::from_millis(1000), BTreeSet::new());
        let mut members = MemberMacs::new([1, 2], start);
        assert_eq!(members.owner_of(mac(2), own(), start), MacOwner::ThisHost);
        assert_eq!(members.owner_of(mac(3), own(), start), MacOwner::Unknown);
        assert!(
            members.receive_report(1, &encode_mac_report([mac(3), mac(4), Mac([0; 6])].into_iter(), true)),
            "wants to know"
        );
        assert_eq!(members.owner_of(mac(4), own(), start), MacOwner::Member);
        assert_eq!(members.owner_of(FOREIGN, own(), start), MacOwner::Unknown, "it may be the second's");
        assert_eq!(
            members.owner_of(FOREIGN, own(), start + STARTUP_GRACE_PERIOD),
            MacOwner::Foreign,
            "a member would have reported it by now"
        );
        for nonsense in [&[][..], &[1; 5], &[1; 12], &[2; 7], &[1; 6 * (MAX_REPORTED_MACS + 1) + 1]] {
            assert!(!members.receive_report(2, nonsense));
        }
        assert_eq!(members.unreported_members().collect::<Vec<_>>(), [2]);
        assert!(!members.receive_report(2, &encode_mac_report([mac(5)].into_iter(), false)));
        assert_eq!(members.unreported_members().count(), 0);
        assert_eq!(members.owner_of(FOREIGN, own(), start), MacOwner::Foreign);
        // A network card was replaced.
        members.receive_report(1, &encode_mac_report([mac(6)].into_iter(), false));
        let owner = |members: &MemberMacs, n| members.owner_of(mac(n), own(), start);
        assert_eq!((owner(&members, 6), owner(&members, 3)), (MacOwner::Member, MacOwner::Foreign));
        let many = encode_mac_report((0..=u8::MAX).rev().map(mac), false);
        assert_eq!(many.len(), 1 + 6 * MAX_REPORTED_MACS);
        members.receive_report(2, &many);
        assert_eq!((owner(&members, u8::MAX), owner(&members, 7)), (MacOwner::Member, MacOwner::Foreign));
        // A member has another card and could not report it: it is asked before the host counts as
        // foreign.
        assert_eq!(
            members.query_owner(FOREIGN, &[], &none, start),
            Finished,
            "nobody is up who could answer"
        );
        assert_eq!(members.query_owner(FOREIGN, &[1, 2], &none, start), Started);
        assert_eq!(members.query_owner(FOREIGN, &[1, 2], &none, start), Pending, "they are asked once");
        members.receive_report(1, &encode_mac_report([mac(6)].into_iter(), false));
        assert!(members.has_pending_query(start));
        members.receive_report(2, &encode_mac_report([mac(5)].into_iter(), false));
        assert_eq!(
            (members.query_owner(FOREIGN, &[1, 2], &none, start), members.has_pending_query(start)),
            (Finished, false)
        );
        assert_eq!(members.query_owner(mac(99), &[1], &none, start), Started);
        assert_eq!(
            members.query_owner(mac(99), &[1], &none, start + MAC_QUERY_TIMEOUT),
            Finished,
            "it had the time to answer"
        );
        assert_eq!(
            members.query_owner(FOREIGN, &[1], &none, start + MAC_QUERY_TTL),
            Started,
            "cards may have changed since"
        );
        for n in 0..MAX_MAC_QUERIES {
            members.query_owner(mac(u8::try_from(100 + n).unwrap()), &[1], &none, start + MAC_QUERY_TTL);
        }
        assert_eq!(
            members.query_owner(mac(7), &[1], &none, start + MAC_QUERY_TTL),
            Finished,
            "too many to ask for"
        );
        // A member that responds to a request knows the addresses that the request contained.
        members.mark_outdated([1, 2]);
        members.receive_report(1, &encode_mac_report(std::iter::empty(), true));
        members.receive_report(2, &encode_mac_report(std::iter::empty(), false));
        assert_eq!(members.outdated_members(&[1, 2]).collect::<Vec<_>>(), [1]);
        assert_eq!(members.outdated_members(&[2]).count(), 0, "it is not up");
        // A server without any network card reports as well.
        let mut members = MemberMacs::new([1], start);
        members.receive_report(1, &encode_mac_report(std::iter::empty(), false));
        assert_eq!(members.unreported_members().count(), 0);
    }

    /// A gateway answers for every address, another host for its own alone.
    #[test]
    fn a_proxy_is_known_by_its_answers_for_others() {
        let (proxy, other) = (Mac([2, 0, 0, 0, 0, 8]), FOREIGN);
        let now = Time::from_millis(1000);
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let test_addresses = BTreeSet::from([ip(2), ip(3)]);
        let mut members = MemberMacs::new([], now);
        let owner = |members: &MemberMacs, mac, now| members.owner_of(mac, std::iter::empty(), now);
        // Even a server without others has to ask.
        for mac in [proxy, other] {
            assert_eq!(members.query_owner(mac, &[], &test_addresses, now), Started);
            assert!(members.has_pending_query(now));
        }
        assert!(
            !members.record_proxy_test_reply(other, ip(2), now)
                && !members.record_proxy_test_reply(other, ip(7), now)
        );
        assert!(!members.record_proxy_test_reply(proxy, ip(2), now));
        assert_eq!(owner(&members, proxy, now), MacOwner::Foreign, "one host may have two addresses");
        assert!(members.record_proxy_test_reply(proxy, ip(3), now), "new");
        assert_eq!(
            (owner(&members, proxy, now), owner(&members, other, now)),
            (MacOwner::ArpProxy, MacOwner::Foreign)
        );
        assert_eq!(members.query_owner(other, &[], &test_addresses, now + PROXY_ARP_TEST_TIMEOUT), Finished);
        // This is checked again after a while, and reported once.
        let now = now + PROXY_ARP_TTL;
        assert_eq!(owner(&members, proxy, now), MacOwner::Foreign);
        assert_eq!(members.query_owner(proxy, &[], &test_addresses, now), Started);
        assert!(
            !members.record_proxy_test_reply(proxy, ip(2), now)
                && !members.record_proxy_test_reply(proxy, ip(3), now)
        );
        assert_eq!(owner(&members, proxy, now), MacOwner::ArpProxy);
    }
}
