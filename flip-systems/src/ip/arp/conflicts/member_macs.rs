//! Finds out whose a MAC address is: this host's, another member's, an ARP proxy's, or that of a
//! *foreign* host. Only a foreign host causes an address conflict. Pure logic: time is an argument,
//! and members are identified by their number.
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

use crate::linux::interfaces::Mac;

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
/// How many MAC addresses one member can report: as many as fit into one message.
pub(super) const MAX_REPORTED_MACS: usize = (limits::MAX_USER_MESSAGE_LEN - 1) / 6;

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

    /// Returns the owner of a MAC address, by the reports and proxy tests so far. `own` are this
    /// host's MAC addresses. The results `Foreign` and `Unknown` are provisional: the caller
    /// (`identify_mac`) then runs a query, and treats the host as unknown until that has finished.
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

/// Whether a report asks its receiver for a report in return.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyWanted {
    Yes,
    No,
}

/// Encodes the report of this node's MAC addresses: one byte that is 1 if it asks for those of the
/// receiver, then six for each. If there are too many, only the first ones are included.
pub(super) fn encode_mac_report(macs: impl Iterator<Item = Mac>, reply_wanted: ReplyWanted) -> Vec<u8> {
    let mut reported = BTreeSet::new();
    for mac in macs.map(|mac| mac.0).filter(|mac| *mac != [0; 6]) {
        if reported.len() == MAX_REPORTED_MACS {
            break;
        }
        reported.insert(mac);
    }

    let mut report = Vec::with_capacity(1 + 6 * reported.len());
    report.push(u8::from(reply_wanted == ReplyWanted::Yes));
    report.extend(reported.into_iter().flatten());
    report
}

#[cfg(test)]
mod tests {
    use super::MacQueryStatus::{Finished, Pending, Started};
    use super::*;

    const FOREIGN: Mac = Mac([2, 0, 0, 0, 0, 9]);

    #[test]
    fn mac_owners_are_classified() {
        let mac = |n| Mac([2, 0, 0, 0, 0, n]);
        let own = || [mac(1), mac(2)].into_iter();
        let (start, none) = (Time::from_millis(1000), BTreeSet::new());
        let mut members = MemberMacs::new([1, 2], start);
        assert_eq!(members.owner_of(mac(2), own(), start), MacOwner::ThisHost);
        assert_eq!(members.owner_of(mac(3), own(), start), MacOwner::Unknown);
        assert!(
            members.receive_report(
                1,
                &encode_mac_report([mac(3), mac(4), Mac([0; 6])].into_iter(), ReplyWanted::Yes)
            ),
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
        assert!(!members.receive_report(2, &encode_mac_report([mac(5)].into_iter(), ReplyWanted::No)));
        assert_eq!(members.unreported_members().count(), 0);
        assert_eq!(members.owner_of(FOREIGN, own(), start), MacOwner::Foreign);
        // A network card was replaced.
        members.receive_report(1, &encode_mac_report([mac(6)].into_iter(), ReplyWanted::No));
        let owner = |members: &MemberMacs, n| members.owner_of(mac(n), own(), start);
        assert_eq!((owner(&members, 6), owner(&members, 3)), (MacOwner::Member, MacOwner::Foreign));
        let many = encode_mac_report((0..=u8::MAX).rev().map(mac), ReplyWanted::No);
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
        members.receive_report(1, &encode_mac_report([mac(6)].into_iter(), ReplyWanted::No));
        assert!(members.has_pending_query(start));
        members.receive_report(2, &encode_mac_report([mac(5)].into_iter(), ReplyWanted::No));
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
        members.receive_report(1, &encode_mac_report(std::iter::empty(), ReplyWanted::Yes));
        members.receive_report(2, &encode_mac_report(std::iter::empty(), ReplyWanted::No));
        assert_eq!(members.outdated_members(&[1, 2]).collect::<Vec<_>>(), [1]);
        assert_eq!(members.outdated_members(&[2]).count(), 0, "it is not up");
        // A server without any network card reports as well.
        let mut members = MemberMacs::new([1], start);
        members.receive_report(1, &encode_mac_report(std::iter::empty(), ReplyWanted::No));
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
