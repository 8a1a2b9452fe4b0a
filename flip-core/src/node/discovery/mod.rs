//! Finds a cluster that has gone on without this member, or a second cluster with the same name and
//! key (a split brain), and merges the two.
//!
//! Members of different clusters refuse each other's datagrams. So once a second, `advance` sends a
//! *greeting* by TCP to addresses at which no peer answers: seeds (the addresses at which a server
//! looks for its cluster), silent servers, and *strangers*, which have greeted this node with other
//! voters. The sender of a datagram that is not in the config is greeted too.
//!
//! The reply shows the other side's *voter set*: the numbered list of voters, which descends from a
//! *founding* (a bootstrap of the cluster). `compare_clusters` acts on the *encounter*:
//!
//! - `Harmless`: nothing is to be done.
//! - `Outdated`: the other set has followed this node's set, so this node adopts it.
//! - `Yields`: the other cluster wins, so this node adopts its set.
//! - `Prevails`: this cluster wins. Its holders draw fencing tokens above those of the other one.
//!
//! If this server then lacks the other cluster's *catalog* (its replicated config), or is not
//! listed in it, it joins again. If no quorum is found anywhere, `recovery` may bootstrap anew.
//!
//! While the cluster has its quorum, only three members (the *greeters*) greet, so the cost does
//! not grow with its size. Numbers such as V17 are the rules in `rules::voters`.

mod recovery;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use self::recovery::QuorumRecovery;
use crate::base::limits;
use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::interface::{Alert, NodeOutput};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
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
const STRANGER_TTL: Duration = Duration::from_secs(4);
/// For how long the comparison with another cluster must have the same outcome before it counts.
/// Right after a partition heals, a side may be about to get its quorum.
const CONFIRMATION_PERIOD: Duration = Duration::from_millis(900);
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
    /// By nonce, the greetings without a reply: where each went, and when.
    pending: BTreeMap<u64, (SocketAddr, Time)>,
    /// Addresses at which another cluster may be, and until when each is greeted.
    strangers: BTreeMap<SocketAddr, Time>,
    /// By founding and outcome, the encounters that wait for their confirmation.
    encounters: BTreeMap<(u64, Encounter), Period>,
    /// The bytes that unknown senders have sent since one of them was last greeted.
    unknown_sender_credit: usize,
    unknown_sender_greeted_at: Option<Time>,
    /// When this node last heard a majority of its voters, or started.
    majority_heard_at: Time,
    recovery: QuorumRecovery,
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
            pending: BTreeMap::new(),
            strangers: BTreeMap::new(),
            encounters: BTreeMap::new(),
            unknown_sender_credit: 0,
            unknown_sender_greeted_at: None,
            majority_heard_at: now,
            recovery: QuorumRecovery::default(),
        }
    }

    /// Sends a round of greetings if one is due, and continues a rejoin or a forced recovery. A
    /// cluster at rest sets no timer for this, because `NodeTimer::Greet` calls it anyway.
    pub(crate) fn advance(&mut self, parts: &mut ClusterParts<'_>) {
        let now = parts.base.cx.now;
        parts.replica.poll_rejoin(&mut parts.base.cx);
        self.recovery.answer_forced(parts);
        if !may_merge(parts) {
            return;
        }

        let has_majority = parts.voters.sees_majority(parts.base);
        if has_majority {
            self.majority_heard_at = now;
        }
        if self.next_round <= now {
            self.next_round = now + ROUND_INTERVAL;
            self.run_round(parts);
        }

        let is_at_rest = has_majority
            && self.strangers.is_empty()
            && !self.recovery.is_under_way()
            && !parts.replica.is_replaced()
            && !parts.voters.is_listening(parts.base);
        if !is_at_rest {
            parts.base.cx.timers.set_earlier(NodeTimer::Discovery, self.next_round);
        }
    }

    /// Forgets what has expired, and sends one round of greetings.
    fn run_round(&mut self, parts: &mut ClusterParts<'_>) {
        let now = parts.base.cx.now;
        self.pending.retain(|_, (_, sent)| now.since(*sent) <= limits::STREAM_TIMEOUT);
        self.strangers.retain(|_, until| now < *until);
        self.encounters.retain(|_, period| now.since(period.last) < STRANGER_TTL);

        let mut addresses = self.addresses_to_greet(parts);
        addresses.extend(self.recovery.advance(parts));
        addresses.sort_unstable();
        addresses.dedup();
        for to in addresses {
            self.greet(parts, to);
        }
    }

    fn addresses_to_greet(&mut self, parts: &ClusterParts<'_>) -> Vec<SocketAddr> {
        let LowerLayers { cx, members, .. } = &*parts.base;
        let mut addresses: Vec<_> = self.strangers.keys().copied().collect();

        if members.is_greeter(cx) {
            addresses.extend(members.absent_seeds(cx).into_iter().sample(&mut self.rng, MAX_GREETINGS));

            // Servers that were removed by force may be a quorum among themselves. They must learn
            // of their removal before they grant a lease. So right after its start, while it grants
            // nothing yet, a node greets many silent servers at once.
            let count = if parts.voters.is_listening(parts.base) { MAX_GREETINGS } else { 1 };
            let silent =
                cx.others().filter(|server| !members.view.is_up(*server) && !members.has_left(*server));
            for server in silent.sample(&mut self.rng, count) {
                addresses.push(cx.addr_of(server));
            }
        }

        let may_need_rejoin = parts.replica.is_replaced() || self.majority_heard_at + REJOIN_DELAY <= cx.now;
        if may_need_rejoin && let Some(voter) = cx.other_voters().choose(&mut self.rng) {
            addresses.push(cx.addr_of(voter));
        }

        // `is_replaced` means that this node has yielded, and needs the winning cluster's catalog.
        // All voters may lack that catalog too, so some other peer is asked as well.
        if parts.replica.is_replaced()
            && let Some(peer) = members.up_others(cx).into_iter().choose(&mut self.rng)
        {
            addresses.push(cx.addr_of(peer));
        }
        addresses
    }

    fn greet(&mut self, parts: &mut ClusterParts<'_>, to: SocketAddr) {
        if to.ip().is_unspecified() || to == parts.base.cx.local_addr() {
            return;
        }

        let greeting = Greeting {
            nonce: self.rng.random(),
            id: parts.base.cx.config.my().id.clone(),
            addr: parts.base.cx.local_addr(),
            set: parts.voters.set().map(VoterSet::id),
            has_majority: parts.voters.sees_majority(parts.base),
        };
        let cx = &mut parts.base.cx;
        self.pending.insert(greeting.nonce, (to, cx.now));

        let random = self.rng.random();
        let data = greeting.seal(cx.key_for_stranger(random), &cx.config.cluster_id, random);
        cx.emit(NodeOutput::Stream { to, data });
    }

    /// Handles a datagram with a valid header MAC whose sender is not in the config. It may be a
    /// replay from any address, so a greeting is never longer than the datagrams that have caused
    /// it (P10).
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

    /// Handles the report of a host that nothing listens at an address.
    pub(crate) fn on_port_closed(&mut self, addr: SocketAddr, now: Time) {
        self.recovery.on_port_closed(addr, now);
    }

    pub(crate) fn on_force_quorum(&mut self, parts: &mut ClusterParts<'_>, request: u64) {
        self.recovery.on_force_quorum(parts, request);
    }

    /// Answers a frame, if it is a greeting. Returns whether it is one.
    pub(crate) fn on_request(&mut self, parts: &mut ClusterParts<'_>, conn: u64, frame: &[u8]) -> bool {
        let cx = &parts.base.cx;
        let opened = Greeting::open(cx.channel.seals.opening_keys(), &cx.config.cluster_id, frame);
        let Some((key, greeting)) = opened else { return false };

        let summary = self.summary(parts, &greeting.id);
        let is_other_set = greeting.set.is_some() && greeting.set != summary.set.as_ref().map(VoterSet::id);
        let may_matter = is_other_set && (greeting.has_majority || !summary.has_majority);

        let reply = GreetingReply { nonce: greeting.nonce, member: Some(summary) };
        let data = reply.seal(key, &cx.config.cluster_id, self.rng.random());
        parts.base.cx.emit(NodeOutput::StreamReply { conn, data });

        // A greeting may be a replay, so this node acts only on the reply to a greeting of its own.
        if may_matter {
            let is_new = self.note_stranger(&mut parts.base.cx, greeting.addr);
            if is_new {
                self.greet(parts, greeting.addr);
            }
        }
        true
    }

    fn summary(&self, parts: &ClusterParts<'_>, asker: &str) -> MemberSummary {
        let ClusterParts { base, replica, voters } = parts;
        let can_admit = base.members.leaving.is_none() && !replica.is_replaced();
        let servers = &replica.adoption.wanted.servers;

        MemberSummary {
            disk: voters.disk(),
            set: voters.set().cloned(),
            has_majority: can_admit && voters.sees_majority(base),
            knows_sender: servers.with_id(asker).is_some_and(|server| !servers[server].retired),
            catalog_count: replica.catalog_count(),
            agrees_to_recover: self.recovery.is_due(),
        }
    }

    /// Has an address greeted in the next rounds, if there is room for it. Returns true if it is
    /// new.
    fn note_stranger(&mut self, cx: &mut Ctx, addr: SocketAddr) -> bool {
        if self.strangers.len() >= MAX_GREETINGS && !self.strangers.contains_key(&addr) {
            return false;
        }
        cx.timers.set_earlier(NodeTimer::Discovery, self.next_round.max(cx.now));
        self.strangers.insert(addr, cx.now + STRANGER_TTL).is_none()
    }

    /// Handles a frame, if it is the reply to a greeting. Returns whether it is one.
    pub(crate) fn on_reply(&mut self, parts: &mut ClusterParts<'_>, frame: &[u8]) -> bool {
        let cx = &parts.base.cx;
        let opened = GreetingReply::open(cx.channel.seals.opening_keys(), &cx.config.cluster_id, frame);
        let Some(reply) = opened else { return false };
        let Some((from, _)) = self.pending.remove(&reply.nonce) else { return true };

        self.recovery.on_reply(from, reply.member.as_ref(), cx.now);
        if let Some(member) = &reply.member
            && let Some(set) = &member.set
            && may_merge(parts)
        {
            self.compare_clusters(parts, from, Side { set, has_majority: member.has_majority });
            self.rejoin_if_needed(parts, from, member);
        }
        true
    }

    /// Compares this node's cluster with the one at `from`, and prevails or yields once that is
    /// certain.
    fn compare_clusters(&mut self, parts: &mut ClusterParts<'_>, from: SocketAddr, theirs: Side<'_>) {
        let ClusterParts { base, replica, voters } = parts;
        if voters.set().is_none() && theirs.has_majority {
            voters.postpone_founding(base);
        }

        let encounter = match voters.set() {
            Some(set) => Side { set, has_majority: voters.knows_majority(base) }.meet(theirs),
            // This node has no set although its listening period after the start is over: its
            // initial voters have failed to choose one. So it follows any cluster with a majority.
            None if theirs.has_majority && !voters.is_listening(base) => Encounter::Yields,
            None => Encounter::Harmless,
        };

        let is_certain = match encounter {
            Encounter::Harmless => false,
            Encounter::Outdated => true,
            Encounter::Prevails | Encounter::Yields => {
                self.confirm(&mut base.cx, from, theirs.set, encounter)
            }
        };

        // Against another founding, this node raises its tokens without waiting for the
        // confirmation: the other cluster may yield, or be cut off again, before that.
        let is_other_founding = voters.set().is_some_and(|set| set.founding != theirs.set.founding);
        if encounter == Encounter::Prevails && (is_certain || is_other_founding) {
            if voters.note_rival(theirs.set) {
                base.cx.emit(Alert::SplitBrain { other: from, prevails: true });
            }
            voters.outdo_tokens_of(base, replica, theirs.set);
        } else if is_certain {
            voters.adopt_set(base, replica, from, theirs);
            voters.broadcast_set(base);
            self.note_stranger(&mut base.cx, from);
        }
    }

    /// Records an encounter. Returns whether it has had this outcome for long enough.
    fn confirm(&mut self, cx: &mut Ctx, from: SocketAddr, theirs: &VoterSet, encounter: Encounter) -> bool {
        self.note_stranger(cx, from);

        let founding = theirs.founding.id;
        self.encounters.retain(|(other, outcome), _| *other != founding || *outcome == encounter);
        let period =
            self.encounters.entry((founding, encounter)).or_insert(Period { first: cx.now, last: cx.now });
        period.last = cx.now;
        cx.now.since(period.first) >= CONFIRMATION_PERIOD
    }

    /// Asks a member of the same founding to let this server in again, if it needs the catalog or
    /// was forgotten.
    fn rejoin_if_needed(&self, parts: &mut ClusterParts<'_>, from: SocketAddr, member: &MemberSummary) {
        let ClusterParts { base, replica, voters } = parts;
        let (Some(own), Some(theirs)) = (voters.set(), &member.set) else { return };
        if own.founding != theirs.founding {
            return;
        }

        // The reported majority counts only if it is one of the same voters as this node's.
        if member.has_majority && own.voters == theirs.voters {
            voters.note_reported_majority(base);
        }

        // A member that knows this server is asked even without a majority, because it may get its
        // majority only once this server has the catalog.
        let needs_catalog = replica.is_replaced() && (member.has_majority || member.knows_sender);
        let is_forgotten = member.has_majority
            && !member.knows_sender
            && self.majority_heard_at + REJOIN_DELAY <= base.cx.now;
        if needs_catalog || (is_forgotten && replica.may_rejoin(&base.cx)) {
            replica.rejoin(&mut base.cx, from);
        }
    }
}

/// Returns whether this node looks for other clusters. It does not while it leaves, or while it
/// takes its voters from the config because of an older release (V17).
fn may_merge(parts: &ClusterParts<'_>) -> bool {
    parts.base.members.leaving.is_none() && !parts.voters.is_legacy()
}
