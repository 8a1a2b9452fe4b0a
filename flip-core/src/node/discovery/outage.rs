//! The evidence that this member collects while its cluster has no quorum.
//! [`recovery`](super::recovery) asks two questions in each round of *greetings*, its TCP queries
//! to other addresses:
//!
//! 1. `find_cause`: are the missing voters gone for good? Either DNS has not listed them for
//!    `recover_after`, or the port of the only voter is closed.
//! 2. `count_agreements`: have the other members found the same, and is this member the one to
//!    bootstrap the cluster anew?
//!
//! A *seed* is an address at which a server looks for its cluster. A *disk* is the random id of a
//! server's state dir, and the *catalog* is the replicated config.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ClusterParts, Period};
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

/// How many addresses are asked for their agreement in a round.
const MAX_POLLED_ADDRESSES: usize = 64;

/// A time in which too few voters answer.
pub(super) struct Outage {
    since: Time,
    /// The id of the bootstrap whose voters are missing, if this node has a voter set.
    pub(super) founding: Option<u64>,
    /// The voters that the log has named.
    reported: Vec<String>,
    /// Since when DNS has listed too few of the voters for a quorum.
    unlisted_since: Option<Time>,
    closed_ports: BTreeMap<SocketAddr, Period>,
    replies: BTreeMap<SocketAddr, Reply>,
    /// The evidence that the last round has found.
    pub(super) cause: Option<RecoveryCause>,
}

/// The last reply from an address.
#[derive(Clone, Copy)]
struct Reply {
    at: Time,
    /// None from a server that waits to get into a cluster.
    member: Option<MemberReply>,
}

#[derive(Clone, Copy)]
struct MemberReply {
    disk: DiskId,
    /// The highest Lamport stamp in its catalog. A higher one means a newer catalog.
    catalog_count: u64,
    /// True if that member takes the missing voters for gone too.
    agrees: bool,
}

/// How far the others have agreed to a recovery by this member.
pub(super) enum Agreement {
    /// These addresses are asked again.
    Awaited(Vec<SocketAddr>),
    Complete,
}

impl Outage {
    pub(super) const fn new(since: Time, founding: Option<u64>) -> Self {
        Self {
            since,
            founding,
            reported: Vec::new(),
            unlisted_since: None,
            closed_ports: BTreeMap::new(),
            replies: BTreeMap::new(),
            cause: None,
        }
    }

    /// Records the reply to a greeting, which also shows that the port at `from` is open.
    pub(super) fn record_reply(&mut self, from: SocketAddr, member: Option<&MemberSummary>, now: Time) {
        let member = member.map(|member| MemberReply {
            disk: member.disk,
            catalog_count: member.catalog_count,
            agrees: member.agrees_to_recover,
        });
        self.replies.insert(from, Reply { at: now, member });
        self.closed_ports.remove(&from);
    }

    pub(super) fn record_closed_port(&mut self, addr: SocketAddr, now: Time) {
        let closed = self.closed_ports.entry(addr).or_insert(Period { first: now, last: now });
        closed.last = now;
    }

    pub(super) fn expire_evidence(&mut self, now: Time) {
        self.closed_ports.retain(|_, closed| now.since(closed.last) <= CLOSED_PORT_TTL);
        self.replies.retain(|_, reply| now.since(reply.at) <= REPLY_TTL);
    }

    /// Reports the missing voters once the outage has lasted a while, and again when they change.
    pub(super) fn report(&mut self, cx: &mut Ctx, missing: &[Voter]) {
        let missing = names(missing);
        if cx.now.since(self.since) >= REPORT_DELAY && missing != self.reported {
            self.reported.clone_from(&missing);
            cx.emit(Alert::NoQuorum { missing });
        }
    }

    /// Records whether DNS lists too few of the voters for a quorum. A DNS answer that lacks even
    /// this member is not trusted.
    pub(super) fn check_dns_listing(&mut self, parts: &ClusterParts<'_>) {
        let cx = &parts.base.cx;
        let seeds = &parts.base.members.seeds;
        let listed = seeds.addresses();

        let is_usable = seeds.is_dns_current() && listed.contains(&cx.local_addr());
        if is_usable
            && !parts.voters.could_agree_if_running(parts.base, |voter| self.may_run(cx, &listed, voter))
        {
            self.unlisted_since.get_or_insert(cx.now);
        } else {
            self.unlisted_since = None;
        }
    }

    /// Returns whether a silent voter may still run: its address is `listed`, and neither this
    /// member nor another server is known to have that address now.
    fn may_run(&self, cx: &Ctx, listed: &[SocketAddr], voter: &Voter) -> bool {
        let addr = address_of(cx, voter);
        if addr == cx.local_addr() || !listed.contains(&addr) {
            return false;
        }

        // Another pod may have got its address.
        match self.replies.get(&addr) {
            Some(reply) => reply.member.is_some_and(|member| Some(member.disk) == voter.disk),
            None => true,
        }
    }

    /// Returns the evidence that the missing voters are gone, if there is any.
    pub(super) fn find_cause(
        &self,
        parts: &ClusterParts<'_>,
        recover_after: Option<Duration>,
    ) -> Option<RecoveryCause> {
        let cx = &parts.base.cx;
        if let Some((since, delay)) = self.unlisted_since.zip(recover_after) {
            // A program without a quorum may be restarted before it has waited for `recover_after`
            // itself. So the word of a member that has waited that long counts too.
            let is_confirmed_by_member = self
                .replies
                .values()
                .any(|reply| reply.at >= since && reply.member.is_some_and(|member| member.agrees));
            if cx.now.since(since) >= delay || is_confirmed_by_member {
                return Some(RecoveryCause::Unlisted);
            }
        }

        // A closed port is evidence only in a set with a single voter.
        let [voter] = &parts.voters.set()?.voters[..] else { return None };
        let closed = self.closed_ports.get(&address_of(cx, voter))?;
        (cx.now.since(closed.first) >= CLOSED_PORT_TIMEOUT).then_some(RecoveryCause::PortClosed)
    }

    /// Returns a seed to ask whether it has seen the voters unlisted for longer. They take turns.
    pub(super) fn next_member_to_consult(&self, parts: &ClusterParts<'_>) -> Option<SocketAddr> {
        let cx = &parts.base.cx;
        let seconds = usize::try_from(cx.now.since(self.unlisted_since?).as_secs()).ok()?;
        let seeds = parts.base.members.seeds.other_addresses(cx);

        let turn = (cx.config.me + seconds).checked_rem(seeds.len())?;
        Some(seeds[turn])
    }

    /// Counts the agreements. Of all members that agree, the one with the newest catalog goes
    /// ahead, and the higher address breaks a tie.
    pub(super) fn count_agreements(&self, parts: &ClusterParts<'_>, cause: RecoveryCause) -> Agreement {
        let LowerLayers { cx, members, .. } = &*parts.base;
        let mut asked = members.seeds.other_addresses(cx);
        // Besides the seeds, all members that respond are asked. An address with a closed port
        // cannot reply, so it is not awaited.
        if cause == RecoveryCause::PortClosed {
            let peers = cx.others().filter(|server| members.is_up_and_responsive(*server));
            asked.extend(peers.map(|server| cx.addr_of(server)));
            asked.retain(|addr| !self.closed_ports.contains_key(addr));
        }

        let own_rank = (parts.replica.catalog_count(), cx.local_addr());
        let mut awaited = Vec::new();
        let mut has_second_member = false;
        for addr in asked {
            let Some(reply) = self.replies.get(&addr) else {
                awaited.push(addr);
                continue;
            };
            // A server that is no member yet will join whichever cluster results, so it is not
            // asked to agree.
            let Some(member) = reply.member else { continue };

            if !member.agrees {
                awaited.push(addr);
            } else if (member.catalog_count, addr) > own_rank {
                // That member outranks this one, so the bootstrap is left to it.
                return Agreement::Awaited(vec![addr]);
            } else {
                has_second_member = true;
            }
        }

        // A closed port needs a second member that agrees. Otherwise this member alone would
        // overrule the only voter, one against one.
        if awaited.is_empty() && (has_second_member || cause != RecoveryCause::PortClosed) {
            return Agreement::Complete;
        }
        awaited.truncate(MAX_POLLED_ADDRESSES);
        Agreement::Awaited(awaited)
    }
}

fn address_of(cx: &Ctx, voter: &Voter) -> SocketAddr {
    cx.config.servers.with_id(&voter.name).map_or(voter.addr, |server| cx.addr_of(server))
}

pub(super) fn names(voters: &[Voter]) -> Vec<String> {
    voters.iter().map(|voter| voter.name.clone()).collect()
}
