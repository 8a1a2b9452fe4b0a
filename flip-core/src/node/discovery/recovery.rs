//! Recovers a lost quorum without an operator, for programs that embed flip as a library (rule V19
//! in `rules::voters`). One member *founds* (bootstraps) the cluster anew with itself as the only
//! voter, once it has reason to take the missing voters for gone:
//!
//! | cause | evidence | who must agree |
//! | --- | --- | --- |
//! | `force_quorum` | the program's word | nobody |
//! | `recover_after` | DNS lists too few of the voters, and some member has seen that for that long | all addresses that it lists |
//! | a closed port | the others had left their seats to one voter, whose host says that it does not run | all seeds and peers |
//!
//! If the evidence is wrong, there are two clusters until they meet (V18).
//!
//! `advance` runs in each round of greetings, the TCP queries of the parent module:
//!
//! 1. It opens an `Outage` when too few voters answer.
//! 2. `find_cause` looks for the evidence in the table.
//! 3. `poll` names the addresses to greet, until all replies say that their senders agree.
//! 4. The member with the newest catalog (the replicated config) goes ahead, so that as few edits
//!    as possible are lost.
//!
//! A *seed* is an address at which a server looks for its cluster. A *witness* here is another
//! member that has already found the evidence.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ClusterParts, Period};
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, Voter};
use crate::interface::{Alert, RecoveryCause};
use crate::node::channel::ctx::{Ctx, NodeTimer};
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
/// How often a forced recovery looks whether the quorum is lost.
const FORCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct QuorumRecovery {
    /// None while the voters can agree.
    outage: Option<Outage>,
    /// The waiting calls of `force_quorum`: the request id, and a deadline. A call that finds no
    /// lost quorum until its deadline succeeds without doing anything.
    forced: Vec<(u64, Time)>,
}

struct Outage {
    since: Time,
    /// The founding whose voters are missing, if this node has a set.
    founding: Option<u64>,
    /// The voters that the log has named.
    reported: Vec<String>,
    /// Since when DNS has listed too few of the voters.
    unlisted_since: Option<Time>,
    closed_ports: BTreeMap<SocketAddr, Period>,
    replies: BTreeMap<SocketAddr, Reply>,
    /// The evidence that the last round has found.
    cause: Option<RecoveryCause>,
}

/// The last reply from an address.
#[derive(Clone, Copy)]
struct Reply {
    at: Time,
    /// None from a server that waits to get into a cluster.
    member: Option<RepliedMember>,
}

#[derive(Clone, Copy)]
struct RepliedMember {
    disk: DiskId,
    /// The highest Lamport stamp in its catalog. A higher one means a newer catalog.
    catalog_count: u64,
    /// True if that member takes the missing voters for gone too.
    agrees: bool,
}

impl QuorumRecovery {
    pub(super) const fn is_under_way(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns whether this member takes the missing voters for gone.
    pub(super) fn is_due(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.cause.is_some())
    }

    pub(super) fn on_reply(&mut self, from: SocketAddr, member: Option<&MemberSummary>, now: Time) {
        let Some(outage) = &mut self.outage else { return };
        let member = member.map(|member| RepliedMember {
            disk: member.disk,
            catalog_count: member.catalog_count,
            agrees: member.agrees_to_recover,
        });
        outage.replies.insert(from, Reply { at: now, member });
        outage.closed_ports.remove(&from);
    }

    pub(super) fn on_port_closed(&mut self, addr: SocketAddr, now: Time) {
        if let Some(outage) = &mut self.outage {
            let closed = outage.closed_ports.entry(addr).or_insert(Period { first: now, last: now });
            closed.last = now;
        }
    }

    pub(super) fn on_force_quorum(&mut self, parts: &mut ClusterParts<'_>, request: u64) {
        // The voters may have fallen silent only a moment ago, so the call waits for this node to
        // notice.
        let cx = &parts.base.cx;
        self.forced.push((request, cx.now + 2 * cx.startup_grace()));
        self.answer_forced(parts);
    }

    /// Carries out the calls of `force_quorum`, or answers that there is nothing to do.
    pub(super) fn answer_forced(&mut self, parts: &mut ClusterParts<'_>) {
        if self.forced.is_empty() {
            return;
        }

        let now = parts.base.cx.now;
        let is_leaving = parts.base.members.leaving.is_some();
        let missing = if is_leaving { None } else { missing_voters(parts) };
        if let Some(missing) = &missing {
            self.recover(parts, missing, RecoveryCause::Forced);
        }

        let cx = &mut parts.base.cx;
        let ends_all = missing.is_some() || is_leaving;
        for (request, _) in self.forced.extract_if(.., |(_, deadline)| ends_all || *deadline <= now) {
            let result =
                if is_leaving { Err("this member is leaving".to_owned()) } else { Ok(String::new()) };
            cx.complete_command(request, result);
        }
        cx.timers.set_earlier(NodeTimer::Discovery, now + FORCE_POLL_INTERVAL);
    }

    /// Takes a step in each round of greetings. Returns the addresses whose agreement is missing.
    pub(super) fn advance(&mut self, parts: &mut ClusterParts<'_>) -> Vec<SocketAddr> {
        // Only members of the library recover.
        let settings = parts.replica.library_settings();
        let missing = if settings.is_some() { missing_voters(parts) } else { None };
        let recover_after = settings.and_then(|settings| settings.recover_after);
        parts.base.members.seeds.is_needed_for_recovery = missing.is_some() && recover_after.is_some();
        let Some(missing) = missing else {
            self.outage = None;
            return Vec::new();
        };

        let now = parts.base.cx.now;
        let founding = parts.voters.set().map(|set| set.founding.id);
        if self.outage.as_ref().is_some_and(|outage| outage.founding != founding) {
            self.outage = None;
        }
        let outage = self.outage.get_or_insert_with(|| Outage::new(now, founding));
        outage.closed_ports.retain(|_, closed| now.since(closed.last) <= CLOSED_PORT_TTL);
        outage.replies.retain(|_, reply| now.since(reply.at) <= REPLY_TTL);
        outage.report(&mut parts.base.cx, &missing);

        outage.watch_dns(parts);
        outage.cause = outage.find_cause(parts, recover_after);
        let Some(cause) = outage.cause else {
            if recover_after.is_some()
                && let Some(witness) = outage.next_witness(parts)
            {
                return vec![witness];
            }
            return Vec::new();
        };

        match outage.poll(parts, cause) {
            Poll::Awaits(addresses) => addresses,
            Poll::Agreed => {
                self.recover(parts, &missing, cause);
                Vec::new()
            }
        }
    }

    fn recover(&mut self, parts: &mut ClusterParts<'_>, missing: &[Voter], cause: RecoveryCause) {
        self.outage = None;
        parts.base.cx.emit(Alert::Recovered { missing: names(missing), cause });
        parts.voters.found_alone(parts.base, parts.replica);
    }
}

/// How far the others have agreed to a recovery by this member.
enum Poll {
    /// These addresses are asked again.
    Awaits(Vec<SocketAddr>),
    Agreed,
}

impl Outage {
    const fn new(since: Time, founding: Option<u64>) -> Self {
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

    /// Reports the missing voters once the outage has lasted a while, and again when they change.
    fn report(&mut self, cx: &mut Ctx, missing: &[Voter]) {
        let missing = names(missing);
        if cx.now.since(self.since) >= REPORT_DELAY && missing != self.reported {
            self.reported.clone_from(&missing);
            cx.emit(Alert::NoQuorum { missing });
        }
    }

    /// Records whether DNS lists too few of the voters for a quorum. A DNS answer that lacks even
    /// this member is not trusted.
    fn watch_dns(&mut self, parts: &ClusterParts<'_>) {
        let cx = &parts.base.cx;
        let seeds = &parts.base.members.seeds;
        let listed = seeds.addresses();

        let is_usable = seeds.is_dns_current() && listed.contains(&cx.local_addr());
        if is_usable && !parts.voters.could_agree_with(parts.base, |voter| self.may_run(cx, &listed, voter)) {
            self.unlisted_since.get_or_insert(cx.now);
        } else {
            self.unlisted_since = None;
        }
    }

    /// Returns whether a voter may still run: its address is `listed`, and no other server is known
    /// to have it.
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
    fn find_cause(&self, parts: &ClusterParts<'_>, recover_after: Option<Duration>) -> Option<RecoveryCause> {
        let cx = &parts.base.cx;
        if let Some((since, delay)) = self.unlisted_since.zip(recover_after) {
            // A program without a quorum may be restarted before it has waited for `recover_after`
            // itself. So the word of a member that has waited that long counts too.
            let has_witness = self
                .replies
                .values()
                .any(|reply| reply.at >= since && reply.member.is_some_and(|member| member.agrees));
            if cx.now.since(since) >= delay || has_witness {
                return Some(RecoveryCause::Unlisted);
            }
        }

        // A closed port is evidence only in a set with a single voter.
        let [voter] = &parts.voters.set()?.voters[..] else { return None };
        let closed = self.closed_ports.get(&address_of(cx, voter))?;
        (cx.now.since(closed.first) >= CLOSED_PORT_TIMEOUT).then_some(RecoveryCause::PortClosed)
    }

    /// Returns a seed to ask whether it has seen the voters unlisted for longer. They take turns.
    fn next_witness(&self, parts: &ClusterParts<'_>) -> Option<SocketAddr> {
        let cx = &parts.base.cx;
        let seconds = usize::try_from(cx.now.since(self.unlisted_since?).as_secs()).ok()?;
        let seeds = parts.base.members.seeds.other_addresses(cx);

        let turn = (cx.config.me + seconds).checked_rem(seeds.len())?;
        Some(seeds[turn])
    }

    /// Counts the agreements. Of all members that agree, the one with the newest catalog goes
    /// ahead, and the higher address breaks a tie.
    fn poll(&self, parts: &ClusterParts<'_>, cause: RecoveryCause) -> Poll {
        let LowerLayers { cx, members, .. } = &*parts.base;
        let mut asked = members.seeds.other_addresses(cx);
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
                return Poll::Awaits(vec![addr]);
            } else {
                has_second_member = true;
            }
        }

        // A closed port needs a second member that agrees. Otherwise this member alone would
        // overrule the only voter, one against one.
        if awaited.is_empty() && (has_second_member || cause != RecoveryCause::PortClosed) {
            return Poll::Agreed;
        }
        awaited.truncate(MAX_POLLED_ADDRESSES);
        Poll::Awaits(awaited)
    }
}

/// Returns the voters without which there is no quorum, once this node has had the time to hear
/// them.
fn missing_voters(parts: &ClusterParts<'_>) -> Option<Vec<Voter>> {
    let cx = &parts.base.cx;
    if cx.now.since(cx.started) < cx.startup_grace() {
        return None;
    }
    parts.voters.missing_voters(parts.base)
}

fn address_of(cx: &Ctx, voter: &Voter) -> SocketAddr {
    cx.config.servers.with_id(&voter.name).map_or(voter.addr, |server| cx.addr_of(server))
}

fn names(voters: &[Voter]) -> Vec<String> {
    voters.iter().map(|voter| voter.name.clone()).collect()
}
