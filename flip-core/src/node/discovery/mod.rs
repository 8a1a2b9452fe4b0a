//! Finds a cluster that has gone on without this member, or a second cluster with the same name and
//! key (a split brain).
//!
//! Members of different clusters refuse each other's datagrams. So once a second, `advance` sends a
//! *greeting* by TCP to addresses at which no peer answers:
//!
//! - seeds
//! - members that are silent, or were removed for that
//! - servers that have greeted this node with other voters, or sent datagrams under an unknown id
//!
//! The reply shows the other side's voter set. The module `merge` compares that with this node's
//! set. If the other cluster wins, this node *yields*: it adopts that cluster's set, and must then
//! *rejoin* to get its catalog. If the voters are gone for good, the module `gate` may bootstrap
//! the cluster anew without them.
//!
//! While the cluster has its quorum, only three members (the *greeters*) greet, so the cost does
//! not grow with its size. Numbers such as V17 are the rules in `rules::voters`. A node is
//! *listening* right after its start: it looks for an existing cluster, and grants no lease yet.

mod gate;
mod merge;
mod outage;
#[cfg(test)]
mod tests;
mod vote;

use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use self::gate::Gate;
use self::outage::Reply;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::{SetId, VoterSet};
use crate::interface::ChangeOptions;
use crate::interface::Output;
use crate::io::Command;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::join;
use crate::node::voters::VoterAgreement;
use crate::rules::voters::split_brain::{Encounter, Side};
use crate::wire::greeting::{Greeting, GreetingReply, MemberSummary};

/// The shortest time between two rounds of greetings.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The time until the first round. By then, the peers that run have answered.
const FIRST_ROUND_DELAY: Duration = Duration::from_millis(400);
/// How many addresses of one kind are greeted in a round.
const MAX_GREETINGS: usize = 16;
/// For how long an address is greeted at which another cluster may be.
const SUSPECTED_CLUSTER_TTL: Duration = Duration::from_secs(4);
/// How long a member must hear no majority before it believes that the others have removed it. A
/// reply that does not know it is not enough, because a member that has just joined is unknown to
/// some, too.
const REJOIN_DELAY: Duration = Duration::from_secs(2);
/// An upper bound for the length of a greeting.
const MAX_GREETING_LEN: usize = 256;

/// The parts of a node that discovery works on.
pub(crate) struct ClusterParts<'a> {
    pub(crate) base: &'a mut LowerLayers,
    pub(crate) replica: &'a mut ReplicaManager,
    pub(crate) voters: &'a mut VoterAgreement,
}

/// The state of the greetings, and of what their replies have shown.
pub(crate) struct Discovery {
    rng: StdRng,
    next_round: Time,
    /// The greetings without a reply, by nonce.
    pending: SortedMap<u64, PendingGreeting>,
    /// Addresses at which another cluster may be, and until when each is greeted.
    suspected_clusters: SortedMap<SocketAddr, Time>,
    /// The comparisons with other clusters that wait for their confirmation (see `merge`), by this
    /// node's set, the other cluster's set and the outcome.
    encounters: SortedMap<(Option<SetId>, SetId, Encounter), Period>,
    /// The bytes that unknown senders have sent since one of them was last greeted. They pay for
    /// the next greeting (see `on_unknown_sender`).
    unknown_sender_credit: usize,
    unknown_sender_greeted_at: Option<Time>,
    /// From when this node believes a reply which says that it was removed ([`REJOIN_DELAY`]).
    believes_removal_from: Time,
    gate: Gate,
}

struct PendingGreeting {
    to: SocketAddr,
    sent_at: Time,
}

/// The first and the last time at which something was observed.
#[derive(Clone, Copy)]
struct Period {
    first: Time,
    last: Time,
}

impl Discovery {
    /// Creates the state. Its random numbers are derived from the node's `seed`, and do not advance
    /// the node's own generator.
    pub(crate) fn new(seed: &[u8; 32], now: Time) -> Self {
        Self {
            rng: StdRng::from_seed(blake3::derive_key("flip greetings v1", seed)),
            next_round: now + FIRST_ROUND_DELAY,
            pending: SortedMap::new(),
            suspected_clusters: SortedMap::new(),
            encounters: SortedMap::new(),
            unknown_sender_credit: 0,
            unknown_sender_greeted_at: None,
            believes_removal_from: now + REJOIN_DELAY,
            gate: Gate::default(),
        }
    }

    /// Skips [`REJOIN_DELAY`] at the start of a member that has not just joined. The voters may be
    /// stopping, and can hand their votes only to a server that they know.
    pub(crate) const fn note_restart(&mut self, now: Time) {
        self.believes_removal_from = now;
    }

    /// Sends a round of greetings if one is due.
    ///
    /// The node also calls this whenever it pings the servers that are not up (`NodeTimer::Greet`).
    /// That is often enough for a cluster at rest, so only a node with unfinished work sets a
    /// timer.
    pub(crate) fn advance(&mut self, parts: &mut ClusterParts<'_>) {
        let now = parts.base.cx.now;
        if !may_merge(parts) {
            return;
        }

        let has_majority = parts.voters.sees_majority(parts.base);
        if has_majority {
            self.believes_removal_from = now + REJOIN_DELAY;
        }
        if self.next_round <= now {
            self.next_round = now + ROUND_INTERVAL;
            self.run_round(parts);
        }

        let is_at_rest = has_majority
            && self.suspected_clusters.is_empty()
            && self.gate.outage.is_none()
            && !parts.replica.has_yielded()
            && !(parts.base.members.is_removed() && parts.replica.may_rejoin(&parts.base.cx))
            && !parts.voters.is_listening(parts.base);
        if !is_at_rest {
            parts.base.cx.timers.set_earlier(NodeTimer::Discovery, self.next_round);
        }
    }

    /// Forgets what has expired, and sends one round of greetings.
    fn run_round(&mut self, parts: &mut ClusterParts<'_>) {
        let now = parts.base.cx.now;
        self.pending.retain(|_, greeting| now.since(greeting.sent_at) <= limits::STREAM_TIMEOUT);
        self.suspected_clusters.retain(|_, until| now < *until);
        self.encounters.retain(|_, period| now.since(period.last) < SUSPECTED_CLUSTER_TTL);

        let mut polled = self.gate.advance_recovery(parts);
        let mut greeted = self.addresses_to_greet(parts);
        greeted.extend(prover_to_greet(parts));
        greeted.retain(|addr| !polled.contains(addr));
        self.poll_all(parts, &mut polled);

        greeted.sort_unstable();
        greeted.dedup();
        for to in greeted {
            self.greet(parts, to);
        }
    }

    /// Asks addresses for their vote at the gate.
    fn poll_all(&mut self, parts: &mut ClusterParts<'_>, addresses: &mut Vec<SocketAddr>) {
        addresses.sort_unstable();
        addresses.dedup();
        for to in addresses.iter().copied() {
            if let Some(data) = self.seal_greeting(parts, to) {
                parts.base.cx.emit(Output::Poll { to, data });
            }
        }
    }

    fn addresses_to_greet(&mut self, parts: &mut ClusterParts<'_>) -> Vec<SocketAddr> {
        let is_listening = parts.voters.is_listening(parts.base);
        let LowerLayers { cx, members, .. } = &mut *parts.base;
        let mut addresses: Vec<_> = self.suspected_clusters.keys().copied().collect();

        if members.is_greeter(cx) {
            addresses.extend(members.absent_seeds(cx).into_iter().sample(&mut self.rng, MAX_GREETINGS));
            addresses.extend(members.former.take_due_greetings(cx.now));

            // This node and some of its peers may have been removed by force while they were down,
            // and may still be a quorum among themselves. They must learn of their removal before
            // they grant a lease. So a node that is still listening greets many silent servers at
            // once.
            let count = if is_listening { MAX_GREETINGS } else { 1 };
            let silent =
                cx.others().filter(|server| !members.view.is_up(*server) && !members.has_left(*server));
            for server in silent.sample(&mut self.rng, count) {
                addresses.push(cx.addr_of(server));
            }
        }

        // A voter's reply shows whether this node has to rejoin: because it has yielded, or because
        // the others have removed it, which would explain why it hears no majority.
        let may_need_rejoin = parts.replica.has_yielded() || self.believes_removal_from <= cx.now;
        if may_need_rejoin && let Some(voter) = cx.other_voters().choose(&mut self.rng) {
            addresses.push(cx.addr_of(voter));
        }

        // A node that has yielded needs the winning cluster's catalog. All voters may lack that
        // catalog too, so some other peer is asked as well.
        if parts.replica.has_yielded()
            && let Some(peer) = members.up_others(cx).into_iter().choose(&mut self.rng)
        {
            addresses.push(cx.addr_of(peer));
        }
        addresses
    }

    /// Greets the member that has just shown this server's removal, without waiting for a round.
    pub(crate) fn greet_prover(&mut self, parts: &mut ClusterParts<'_>) {
        if let Some(prover) = prover_to_greet(parts).filter(|_| may_merge(parts)) {
            self.greet(parts, prover);
        }
    }

    fn greet(&mut self, parts: &mut ClusterParts<'_>, to: SocketAddr) {
        if let Some(data) = self.seal_greeting(parts, to) {
            parts.base.cx.emit(Output::Stream { to, data });
        }
    }

    /// Returns a greeting whose reply is awaited from now on; none if nobody else can be at `to`.
    fn seal_greeting(&mut self, parts: &ClusterParts<'_>, to: SocketAddr) -> Option<Vec<u8>> {
        if to.ip().is_unspecified() || to == parts.base.cx.local_addr() {
            return None;
        }

        let greeting = Greeting {
            nonce: self.rng.random(),
            id: parts.base.cx.config.my().id.clone(),
            addr: parts.base.cx.local_addr(),
            set: parts.voters.set().map(VoterSet::id),
            has_majority: parts.voters.sees_majority(parts.base),
        };
        let cx = &parts.base.cx;
        self.pending.insert(greeting.nonce, PendingGreeting { to, sent_at: cx.now });
        if let Some(outage) = &mut self.gate.outage {
            outage.record_question(to, cx.now);
        }

        let random = self.rng.random();
        Some(greeting.seal(cx.key_for_non_member(random), &cx.config.cluster_id, random))
    }

    /// Handles a datagram with a valid header MAC whose sender is not in the config, by greeting
    /// the sender. The datagram may be a replay with a forged source address. So to prevent traffic
    /// amplification, a greeting is sent only after unknown senders have sent at least as many
    /// bytes as it has.
    pub(crate) fn on_unknown_sender(&mut self, parts: &mut ClusterParts<'_>, from: SocketAddr, len: usize) {
        let LowerLayers { cx, members, .. } = &*parts.base;
        self.unknown_sender_credit = (self.unknown_sender_credit + len).min(MAX_GREETING_LEN);

        let is_due = self.unknown_sender_greeted_at.is_none_or(|at| cx.now.since(at) >= ROUND_INTERVAL / 2);
        let has_credit = self.unknown_sender_credit == MAX_GREETING_LEN;
        if is_due && has_credit && may_merge(parts) && members.is_greeter(cx) {
            self.unknown_sender_credit = 0;
            self.unknown_sender_greeted_at = Some(cx.now);
            self.greet(parts, from);
        }
    }

    /// Handles an ICMP error for a datagram.
    pub(crate) fn on_unreachable(&mut self, addr: SocketAddr, now: Time) {
        if let Some(outage) = &mut self.gate.outage {
            outage.record_unreachable(addr, now);
        }
    }

    /// Handles the reset of a connection by the host at an address.
    pub(crate) fn on_port_closed(&mut self, addr: SocketAddr, now: Time) {
        if let Some(outage) = &mut self.gate.outage {
            outage.record_reply(addr, Reply::PortClosed, now);
        }
    }

    pub(crate) const fn vouch_for_seeds(&mut self) {
        self.gate.vouch_for_seeds();
    }

    pub(crate) fn on_force_quorum(&mut self, request: u64, now: Time) {
        self.gate.on_force_quorum(request, now);
    }

    /// Takes a command that may force a quorum, to carry it out if the seeds agree. Returns false
    /// for any other command.
    pub(crate) fn take_forced_command(
        &mut self,
        parts: &ClusterParts<'_>,
        request: u64,
        command: &Command,
        options: &ChangeOptions,
    ) -> bool {
        self.gate.take_command(parts, request, command, options)
    }

    /// Takes the next step of each force.
    pub(crate) fn advance_forces(&mut self, parts: &mut ClusterParts<'_>) {
        let mut polled = self.gate.advance_forces(parts);
        self.poll_all(parts, &mut polled);
    }

    /// Answers a frame, if it is a greeting. Returns whether it is one.
    pub(crate) fn on_request(&mut self, parts: &mut ClusterParts<'_>, conn: u64, frame: &[u8]) -> bool {
        let cx = &parts.base.cx;
        let opened = Greeting::open(cx.channel.seals.opening_keys(), &cx.config.cluster_id, frame);
        let Some((key, greeting)) = opened else { return false };

        let summary = self.summary(parts, &greeting);
        let is_other_set = greeting.set.is_some() && greeting.set != summary.set.as_ref().map(VoterSet::id);
        // A sender with a different set is greeted in return, unless only this node has a majority.
        // That sender can compare the two clusters by this node's reply.
        let may_be_other_cluster = is_other_set && (greeting.has_majority || !summary.has_majority);

        let reply = GreetingReply { nonce: greeting.nonce, member: Some(summary) };
        let data = reply.seal(key, &cx.config.cluster_id, self.rng.random());
        parts.base.cx.emit(Output::StreamReply { conn, data });

        // A greeting may be a replay, so this node acts only on the reply to a greeting of its own.
        if may_be_other_cluster {
            let is_new = self.keep_greeting(&mut parts.base.cx, greeting.addr);
            if is_new {
                self.greet(parts, greeting.addr);
            }
        }
        true
    }

    /// Returns this node's side of the comparison, for the reply to a greeting.
    fn summary(&self, parts: &ClusterParts<'_>, greeting: &Greeting) -> MemberSummary {
        let ClusterParts { base, replica, voters } = parts;
        // A reported majority invites the sender to rejoin through this node. A node that lacks the
        // catalog itself cannot let anybody in, so it reports none. A node that is leaving invites
        // only a former member, which may have to take over its vote.
        let is_former_member =
            greeting.set.zip(voters.set()).is_some_and(|(theirs, own)| theirs.founding == own.founding.id);
        let invites = base.members.leaving.is_none() || (is_former_member && join::may_need_successor(base));
        let can_admit = invites && !replica.has_yielded();
        let servers = &replica.adoption.wanted.servers;

        MemberSummary {
            disk: voters.disk(),
            set: voters.set().cloned(),
            has_majority: can_admit && voters.sees_majority(base),
            knows_sender: servers.with_id(&greeting.id).is_some_and(|server| !servers[server].retired),
            catalog_count: replica.catalog_count(),
            agrees_to_recover: self.gate.outage.as_ref().is_some_and(|outage| outage.cause().is_some()),
        }
    }

    /// Has an address greeted in the next rounds, if there is room for it. Returns true if it is
    /// new.
    fn keep_greeting(&mut self, cx: &mut Ctx, addr: SocketAddr) -> bool {
        if self.suspected_clusters.len() >= MAX_GREETINGS && !self.suspected_clusters.contains_key(&addr) {
            return false;
        }
        cx.timers.set_earlier(NodeTimer::Discovery, self.next_round.max(cx.now));
        self.suspected_clusters.insert(addr, cx.now + SUSPECTED_CLUSTER_TTL).is_none()
    }

    /// Handles a frame, if it is the reply to a greeting. Returns whether it is one.
    pub(crate) fn on_reply(&mut self, parts: &mut ClusterParts<'_>, frame: &[u8]) -> bool {
        let cx = &parts.base.cx;
        let opened = GreetingReply::open(cx.channel.seals.opening_keys(), &cx.config.cluster_id, frame);
        let Some(reply) = opened else { return false };
        let Some(PendingGreeting { to: from, .. }) = self.pending.remove(&reply.nonce) else { return true };

        if let Some(outage) = &mut self.gate.outage {
            outage.record_reply(from, Reply::of(reply.member.as_ref()), cx.now);
        }
        if let Some(member) = &reply.member
            && let Some(set) = &member.set
            && may_merge(parts)
        {
            self.compare_clusters(parts, from, Side { set, has_majority: member.has_majority });
            self.rejoin_if_needed(parts, from, member);
        }
        true
    }
}

/// Returns the member that has shown this server's removal, if its reply may begin a rejoin.
fn prover_to_greet(parts: &ClusterParts<'_>) -> Option<SocketAddr> {
    let LowerLayers { cx, members, .. } = &*parts.base;
    let prover = members.prover_of_removal(cx).filter(|_| parts.replica.may_rejoin(cx))?;
    Some(cx.addr_of(prover))
}

/// Returns whether this node looks for other clusters. It does not while it leaves, or while it
/// is migrating (V17).
fn may_merge(parts: &ClusterParts<'_>) -> bool {
    parts.base.members.leaving.is_none() && !parts.voters.is_migrating()
}
