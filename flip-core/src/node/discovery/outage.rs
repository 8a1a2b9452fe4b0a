//! The evidence that a member collects while its cluster has no quorum: what DNS lists, and what
//! the seeds reply. A member of the library may conclude from it that the missing voters are gone
//! for good (rule V19 in `rules::voters`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ClusterParts, Period};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, Voter};
use crate::interface::{Alert, RecoveryCause};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::wire::greeting::MemberSummary;

/// How long the quorum is lost before that is logged.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// How long the port of the only voter must be closed. That is more than a restart of its process
/// takes.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a report of a closed port counts. Missing servers are pinged about every two seconds.
const CLOSED_PORT_TTL: Duration = Duration::from_secs(6);

/// How long a reply counts.
const REPLY_TTL: Duration = Duration::from_secs(30);

/// A time in which too few voters answer.
pub(super) struct Outage {
    pub(super) since: Time,
    /// The id of the founding whose voters are missing, if this node has a voter set.
    pub(super) founding: Option<u64>,
    /// The last alert that the log has got.
    reported: Option<Alert>,
    /// Since when DNS has listed too few of the voters for a quorum.
    unlisted_since: Option<Time>,
    /// The listed addresses to which the voters may have handed their seats behind a partition.
    /// None until the first lookup if this node has missed the beginning of the outage.
    heirs: Option<BTreeSet<SocketAddr>>,
    /// The last reply from each address, and for how long it has replied like that.
    replies: SortedMap<SocketAddr, (Reply, Period)>,
    /// The addresses that have been asked without a reply, and since when.
    silent_since: SortedMap<SocketAddr, Time>,
    /// When ICMP last reported a closed UDP port at an address.
    unreachable_at: SortedMap<SocketAddr, Time>,
    cause: Option<RecoveryCause>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    /// The host has reset the connection.
    PortClosed,
    /// A server that waits to get into a cluster.
    Starting,
    Member(MemberReply),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberReply {
    disk: DiskId,
    pub(super) has_majority: bool,
    /// The highest Lamport stamp in its catalog. A higher one means a newer catalog.
    pub(super) catalog_count: u64,
    /// True if that member takes the missing voters for gone too.
    pub(super) has_cause: bool,
}

impl Reply {
    pub(super) fn of(member: Option<&MemberSummary>) -> Self {
        member.map_or(Self::Starting, |member| {
            Self::Member(MemberReply {
                disk: member.disk,
                has_majority: member.has_majority,
                catalog_count: member.catalog_count,
                has_cause: member.agrees_to_recover,
            })
        })
    }

    const fn ttl(self) -> Duration {
        match self {
            Self::PortClosed => CLOSED_PORT_TTL,
            Self::Starting | Self::Member(_) => REPLY_TTL,
        }
    }
}

impl Outage {
    pub(super) fn new(parts: &ClusterParts<'_>, founding: Option<u64>) -> Self {
        let LowerLayers { cx, members, .. } = &*parts.base;
        Self {
            since: cx.now,
            founding,
            reported: None,
            unlisted_since: None,
            heirs: members.ever_had_quorum.then(BTreeSet::new),
            replies: SortedMap::new(),
            silent_since: SortedMap::new(),
            unreachable_at: SortedMap::new(),
            cause: None,
        }
    }

    pub(super) fn record_question(&mut self, to: SocketAddr, now: Time) {
        self.silent_since.entry(to).or_insert(now);
    }

    pub(super) fn record_reply(&mut self, from: SocketAddr, reply: Reply, now: Time) {
        let same = self.replies.get(&from).filter(|(last, _)| *last == reply);
        let first = same.map_or(now, |(_, period)| period.first);
        self.replies.insert(from, (reply, Period { first, last: now }));
        self.silent_since.remove(&from);
    }

    pub(super) fn record_unreachable(&mut self, addr: SocketAddr, now: Time) {
        self.unreachable_at.insert(addr, now);
    }

    /// Returns the last reply from an address, unless that came before `since`.
    pub(super) fn reply_since(&self, addr: SocketAddr, since: Time) -> Option<Reply> {
        self.replies.get(&addr).filter(|(_, period)| period.last >= since).map(|(reply, _)| *reply)
    }

    /// Returns for how long an address has been asked without a reply.
    pub(super) fn silence_of(&self, addr: SocketAddr, now: Time) -> Duration {
        self.silent_since.get(&addr).map_or(Duration::ZERO, |since| now.since(*since))
    }

    /// Returns whether the server at an address may be a voter of a set that this node has missed.
    pub(super) fn may_have_a_seat(&self, addr: SocketAddr) -> bool {
        self.heirs.as_ref().is_none_or(|heirs| heirs.contains(&addr))
    }

    /// Returns the evidence that the missing voters are gone, as of the last update.
    pub(super) const fn cause(&self) -> Option<RecoveryCause> {
        self.cause
    }

    /// Drops the evidence that has expired, and judges the rest.
    pub(super) fn update(&mut self, parts: &ClusterParts<'_>, recover_after: Option<Duration>) {
        let LowerLayers { cx, members, .. } = &*parts.base;
        let listed = members.seeds.addresses();
        self.replies.retain(|_, (reply, period)| cx.now.since(period.last) <= reply.ttl());
        self.unreachable_at.retain(|_, at| cx.now.since(*at) <= CLOSED_PORT_TTL);
        self.silent_since.retain(|addr, _| listed.contains(addr));

        // A DNS answer that lacks even this member is not trusted.
        let is_usable = members.seeds.is_dns_current() && listed.contains(&cx.local_addr());
        let may_have_quorum =
            parts.voters.could_agree_if_running(parts.base, |voter| self.may_run(cx, &listed, voter));
        if is_usable && !may_have_quorum {
            self.unlisted_since.get_or_insert(cx.now);
        } else {
            self.unlisted_since = None;
        }

        if is_usable && members.seeds.is_resolved_since(self.since) {
            self.track_heirs(parts.base, &listed, may_have_quorum);
        }
        self.cause = self.find_cause(parts, recover_after);
    }

    /// Notes who may have got a seat. While the voters may run behind a partition, as in a rolling
    /// update, they may hand their seats to any listed address. And so may those that got them.
    fn track_heirs(&mut self, base: &LowerLayers, listed: &[SocketAddr], may_have_quorum: bool) {
        let LowerLayers { cx, members, .. } = base;
        let is_silent = |addr: &SocketAddr| {
            let is_peer = cx.server_at(*addr).is_some_and(|server| members.is_up_and_responsive(server));
            *addr != cx.local_addr() && !is_peer && !self.replies.contains_key(addr)
        };
        let may_hand_over =
            may_have_quorum || listed.iter().any(|addr| self.may_have_a_seat(*addr) && is_silent(addr));

        let heirs = self.heirs.get_or_insert_default();
        heirs.retain(|addr| listed.contains(addr));
        if may_hand_over {
            heirs.extend(listed);
        }
    }

    /// Returns whether a silent voter may still run: its address is `listed`, and neither this
    /// member nor another server is known to have that address now.
    fn may_run(&self, cx: &Ctx, listed: &[SocketAddr], voter: &Voter) -> bool {
        let addr = address_of(cx, voter);
        if addr == cx.local_addr() || !listed.contains(&addr) {
            return false;
        }

        match self.replies.get(&addr) {
            // Its pod is still there, and may start it again with its disk.
            None | Some((Reply::PortClosed, _)) => true,
            // Another pod may have got its address.
            Some((Reply::Starting, _)) => false,
            Some((Reply::Member(member), _)) => Some(member.disk) == voter.disk,
        }
    }

    /// Returns the addresses of the missing voters that keep `recover_after` from counting.
    pub(super) fn listed_voters(&self, parts: &ClusterParts<'_>, missing: &[Voter]) -> Vec<SocketAddr> {
        if self.unlisted_since.is_some() {
            return Vec::new();
        }

        let LowerLayers { cx, members, .. } = &*parts.base;
        let listed = members.seeds.addresses();
        let running = missing.iter().filter(|voter| self.may_run(cx, &listed, voter));
        running.map(|voter| address_of(cx, voter)).collect()
    }

    /// Reports the outage once it has lasted a while, and again when it changes.
    pub(super) fn report(&mut self, base: &mut LowerLayers, missing: &[Voter], listed: Vec<SocketAddr>) {
        let LowerLayers { cx, members, .. } = base;
        // Under a CPU limit, each round may come right after a stall, and so miss the quorum that
        // this node has had in between.
        let since = members.last_quorum_change().map_or(self.since, |at| at.max(self.since));

        let alert = Alert::NoQuorum { missing: names(missing), listed };
        if cx.now.since(since) >= REPORT_DELAY && self.reported.as_ref() != Some(&alert) {
            self.reported = Some(alert.clone());
            cx.emit(alert);
        }
    }

    /// Returns the evidence that the missing voters are gone, if there is any.
    fn find_cause(&self, parts: &ClusterParts<'_>, recover_after: Option<Duration>) -> Option<RecoveryCause> {
        let now = parts.base.cx.now;
        if let Some((since, delay)) = self.unlisted_since.zip(recover_after) {
            // A program without a quorum may be restarted before it has waited for `recover_after`
            // itself. So the word of a member that has waited that long counts too.
            let is_confirmed_by_member = self.replies.values().any(|(reply, period)| {
                period.last >= since && matches!(reply, Reply::Member(member) if member.has_cause)
            });
            if now.since(since) >= delay || is_confirmed_by_member {
                return Some(RecoveryCause::Unlisted);
            }
        }

        // Both ports must be closed. A firewall can pretend that of either, and does so for UDP by
        // default.
        let addr = sole_voter(parts)?;
        let Some((Reply::PortClosed, closed)) = self.replies.get(&addr) else { return None };
        let is_closed =
            now.since(closed.first) >= CLOSED_PORT_TIMEOUT && self.unreachable_at.contains_key(&addr);
        is_closed.then_some(RecoveryCause::PortClosed)
    }

    /// Returns the addresses whose reply may show a cause: that of a sole voter, and a seed that
    /// may have seen the voters unlisted for longer. The seeds take turns.
    pub(super) fn addresses_to_watch(
        &self,
        parts: &ClusterParts<'_>,
        recover_after: Option<Duration>,
    ) -> Vec<SocketAddr> {
        let LowerLayers { cx, members, .. } = &*parts.base;
        let mut addresses = Vec::from_iter(sole_voter(parts));

        if let Some(since) = self.unlisted_since.filter(|_| recover_after.is_some()) {
            let seeds = members.seeds.other_addresses(cx);
            let turn = cx.config.me + cx.now.since(since).as_secs() as usize;
            addresses.extend(turn.checked_rem(seeds.len()).map(|turn| seeds[turn]));
        }
        addresses
    }
}

fn sole_voter(parts: &ClusterParts<'_>) -> Option<SocketAddr> {
    let [voter] = &parts.voters.set()?.voters[..] else { return None };
    Some(address_of(&parts.base.cx, voter))
}

pub(super) fn address_of(cx: &Ctx, voter: &Voter) -> SocketAddr {
    cx.config.servers.with_id(&voter.name).map_or(voter.addr, |server| cx.addr_of(server))
}

pub(super) fn names(voters: &[Voter]) -> Vec<String> {
    voters.iter().map(|voter| voter.name.clone()).collect()
}
