//! Leases: permissions from a majority of the voters to hold an item that must never be on two
//! servers (`"isolated": "drop"`). This module connects the pure rules of `rules::lease` to the
//! node's messages and timers. `node::items::leased` drives it.
//!
//! A node has two roles, and `NodeLeases` has the state of both:
//!
//! - As a *holder*, it sends a *claim* for an item to the voters. The *grants* of a quorum are a
//!   lease. It *renews* the grants while it has the item, and then sends a *release*.
//! - As a *voter*, it *promises* each item to one server at a time. Promises are not stored, so
//!   after a start it grants nothing until its earlier promises must have ended (the *quarantine*).
//!
//! A *generation* is one run of the daemon. The rules with an R are in
//! `docs/internals/guarantees.md`, and those with a V in `rules::voters`. R9 is the older way to
//! change the voters, which applies while a member runs 0.1.0.

mod addresses;
pub(crate) mod claims;
pub(crate) mod holding;
pub(crate) mod length;
mod lifetimes;
mod overdue;
mod quarantine;
pub(crate) mod renewals;
mod shared;
mod tokens;
mod versions;
mod voter_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::time::{Time, millis};
use crate::base::{limits, quorum};
use crate::config::index_map::{IndexMap, rekey};
use crate::config::{Config, ReleaseMechanism};
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::leases::addresses::LeasedAddresses;
use crate::node::leases::claims::ClaimBatch;
use crate::node::leases::length::LeaseConditions;
use crate::node::membership::Membership;
use crate::report::why::{LeaseExplanation, RefusedLease};
use crate::rules::lease::shared::SharedDeadline;
use crate::rules::lease::token::{ClaimTokens, TokenCounter};
use crate::rules::lease::{
    ClockDriftMonitor, ItemIndex, LeaseHolder, LeaseVoter, LongestPromise, max_requested_lease,
};
use crate::wire::voters::TokenVote;

/// Number of times that a release is sent. If all are lost, the item stays reserved until its lease
/// has ended.
const RELEASE_TRANSMISSIONS: u32 = 3;

/// Pause between claims on an item that was just released.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Number of claimed items above which addresses are refreshed as rarely as their lifetime allows.
/// For each one, the kernel goes through all IPv6 addresses of the interface.
pub(crate) const SLOW_REFRESH_THRESHOLD: usize = 200;

/// The leases of a node, as a holder and as a voter. Most tables are by an item's position in the
/// [`ItemIndex`].
pub(crate) struct NodeLeases {
    voter: LeaseVoter,
    longest_promise: LongestPromise,
    /// True once the other voters have been seen with this node's config; see [`quarantine`].
    is_config_confirmed: bool,
    addresses: LeasedAddresses,
    /// The systems whose other versions have no promises here; see [`versions`].
    promised_versions: BTreeSet<usize>,
    clock_drift: ClockDriftMonitor,
    pub(crate) holder: LeaseHolder,
    pub(crate) shared: SharedDeadline,
    /// Claims that not all voters have granted.
    pub(crate) pending_claims: BTreeMap<usize, PendingClaim>,
    claim_batch: ClaimBatch,
    /// By voter.
    renewals: BTreeMap<usize, RenewalState>,
    /// The voters whose promises differ from this node's claims. They get all claims again.
    voters_to_resync: BTreeSet<usize>,
    /// By holder, when its next renewal is overdue.
    renewals_expected: BTreeMap<usize, Time>,
    pub(crate) pending_releases: Vec<PendingRelease>,
    /// How long the kernel keeps each address that is here without a refresh.
    pub(crate) kernel_lifetimes: BTreeMap<usize, KernelLifetime>,
    /// Items whose lease was reported as held.
    held: BTreeSet<usize>,
    /// Items that were here when the config changed them to `"isolated": "drop"`, and until when
    /// they may wait for their first lease.
    pub(crate) first_lease_deadlines: BTreeMap<usize, Time>,
    /// The time at which the first item must be given up, as of the last check of all leases.
    pub(crate) next_expiry: Option<Time>,
    /// Refresh calls in progress, by id: the position of each item in the call, and the item in the
    /// present config.
    pub(crate) refreshes: BTreeMap<u64, Vec<(usize, ItemRef)>>,
    next_refresh_id: u64,
    /// The length of the leases that this node asks for; see [`length`].
    pub(crate) lease: Duration,
    /// How many commands of each item run here (`flip run`), for the operator.
    pub(crate) commands: BTreeMap<ItemId, usize>,
    /// Until when commands of an earlier generation may run under its leases (`flip run`).
    commands_until: Time,
    conditions: LeaseConditions,
    /// True if the voters have so many holders that these renew less often.
    has_many_holders: bool,
    /// True if some item needs a lease or has an address with a lifetime.
    pub(crate) in_use: bool,
    /// Whether this node saw a quorum after the last input, and the digest of its view.
    membership: (bool, u64),
    /// When a voter last got another disk. Grants of earlier claims may be from the old one.
    disks_changed_at: Time,
    /// The fencing token of each item's claim (rule V11).
    pub(crate) tokens: ClaimTokens,
    pub(crate) token_counter: TokenCounter,
    /// Votes that wait for a higher ceiling, each with its claimant.
    deferred_votes: Vec<(ServerHash, TokenVote)>,
}

/// A release message that is still to be sent, or sent again.
pub(crate) struct PendingRelease {
    /// The ids of the items, each with the counter of its claim, or 0 if there was none.
    pub(crate) items: Vec<(u64, u32)>,
    transmissions_left: u32,
}

impl PendingRelease {
    pub(crate) const fn is_unsent(&self) -> bool {
        self.transmissions_left == RELEASE_TRANSMISSIONS
    }
}

/// A claim that not all voters have granted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingClaim {
    /// When the first voter granted it.
    first_granted_at: Option<Time>,
    /// When it is sent again.
    pub(crate) retry_at: Time,
    /// How many more times it is sent after [`FAST_RETRY_INTERVAL`]. The former holder has released
    /// the item, but its release may reach a voter after the claim.
    fast_retries: u32,
    /// How often it was sent since the last sign that it may be granted.
    attempts: u32,
    /// The next time at which a voter that has refused it may grant it.
    refused_until: Option<Time>,
}

impl PendingClaim {
    const fn new(retry_at: Time) -> Self {
        Self { first_granted_at: None, retry_at, fast_retries: 0, attempts: 0, refused_until: None }
    }

    /// Records a voter's refusal, which lasts for `wait`. Returns the earliest time at which one of
    /// the recorded refusals ends.
    fn note_refusal(&mut self, wait: Duration, now: Time) -> Time {
        // The voter has rounded its answer down to milliseconds.
        let mut until = now + wait + Duration::from_millis(1);
        if let Some(earlier) = self.refused_until.filter(|earlier| *earlier > now) {
            until = until.min(earlier);
        }

        self.refused_until = Some(until);
        until
    }
}

/// The renewals that were sent to one voter.
#[derive(Clone, Copy, Debug, Default)]
struct RenewalState {
    /// When the newest one was sent.
    sent: Option<Time>,
    /// When the newest answered one was sent.
    acknowledged: Option<Time>,
    /// Number of renewals in a row that were sent without an answer to the one before.
    unanswered: u32,
    /// When claims were sent that this voter has not answered. Before the answer, a renewal would
    /// name fewer items than the voter may have granted.
    claims_sent_at: Option<Time>,
    /// When the voter was last sent all claims because it had granted none.
    resynced_at: Option<Time>,
    /// How long the voter's last answer to a claim or a renewal took.
    round_trip: Duration,
}

impl RenewalState {
    /// Returns whether the newest renewal was answered.
    fn is_acknowledged(&self) -> bool {
        self.sent.is_none_or(|sent| self.acknowledged.is_some_and(|done| done >= sent))
    }
}

/// How long the kernel keeps an address without a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KernelLifetime {
    Forever,
    Until(Time),
}

/// Returns how many grants a lease needs.
fn lease_quorum(config: &Config) -> usize {
    config.quorum.max(quorum::majority(config.voters.len()))
}

/// Returns whether some item needs a lease or has an address with a lifetime.
fn is_used(config: &Config) -> bool {
    config.systems.iter().any(|system| {
        let has_lifetimes =
            system.release == ReleaseMechanism::Kernel && system.orphan.is_some() && !system.items.is_empty();
        has_lifetimes || system.has_leases()
    })
}

impl NodeLeases {
    /// Returns the leases of a node that has just started. `session` is a new random number.
    pub(crate) fn new(config: &Config, session: u64, now: Time) -> Self {
        let items = config.item_count();
        let lease = LeaseConditions::default().lease(config);
        Self {
            voter: LeaseVoter::new(items, max_requested_lease(config), now),
            longest_promise: LongestPromise::new(Duration::ZERO, now),
            is_config_confirmed: false,
            addresses: LeasedAddresses::new(config),
            promised_versions: BTreeSet::new(),
            clock_drift: ClockDriftMonitor::default(),
            holder: LeaseHolder::new(items, &config.voters, lease_quorum(config), lease, session),
            shared: SharedDeadline::default(),
            pending_claims: BTreeMap::new(),
            claim_batch: ClaimBatch::default(),
            renewals: BTreeMap::new(),
            voters_to_resync: BTreeSet::new(),
            renewals_expected: BTreeMap::new(),
            pending_releases: Vec::new(),
            kernel_lifetimes: BTreeMap::new(),
            held: BTreeSet::new(),
            first_lease_deadlines: BTreeMap::new(),
            next_expiry: None,
            refreshes: BTreeMap::new(),
            next_refresh_id: 1,
            lease,
            commands: BTreeMap::new(),
            commands_until: Time::ZERO,
            conditions: LeaseConditions::default(),
            has_many_holders: config.servers.len() > limits::MAX_SMALL_CONFIG_SERVERS,
            in_use: is_used(config),
            membership: (false, 0),
            disks_changed_at: Time::ZERO,
            tokens: ClaimTokens::default(),
            token_counter: TokenCounter::default(),
            deferred_votes: Vec::new(),
        }
    }

    /// Returns how many items this node may hold by a lease.
    pub(crate) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Returns for how much longer this voter grants nothing after its start.
    pub(crate) fn quarantine_remaining(&self, now: Time) -> Duration {
        self.voter.silent_for(now)
    }

    /// Returns the state of an item's lease, with the voters that granted or refused it.
    pub(crate) fn explain(&self, cx: &Ctx, at: ItemRef, now: Time) -> LeaseExplanation {
        let position = cx.item_index.at(at);
        let token = &self.tokens[position];
        let deadline = if token.proposed.is_none() { self.holder.deadline(position) } else { None };

        let granters: BTreeSet<_> = self.holder.granted_by(position).collect();
        let granted =
            cx.config.voters.iter().filter(|voter| granters.contains(*voter) && !token.awaits(**voter, now));
        let refused = cx.config.voters.iter().filter_map(|voter| {
            let wait = cx.history.refused_for(cx.item_id(at), cx.hash_of(*voter), now)?;
            Some(RefusedLease { voter: cx.server_name(*voter), for_ms: millis(wait) })
        });

        let promised_to = if cx.is_voter() { self.voter.promised_to(position, now) } else { None };
        let quarantine = self.quarantine_remaining(now);

        LeaseExplanation {
            claimed: self.is_claimed(position),
            held_for_ms: deadline.filter(|until| *until > now).map(|until| millis(until.since(now))),
            needed: self.holder.needed(),
            granted: granted.map(|voter| cx.server_name(*voter)).collect(),
            refused: refused.collect(),
            promised_to: promised_to.map(|to| cx.server_name(to)),
            silent_for_ms: (cx.is_voter() && !quarantine.is_zero()).then(|| millis(quarantine)),
        }
    }

    /// Remaps positions after a config change. The new config must still have every item that is
    /// claimed here or promised to a server. `granters` are the servers that grant leases now.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        (old, new): (&ItemIndex, &ItemIndex),
        (config, granters): (&Config, &[usize]),
        now: Time,
    ) {
        self.detach_all();

        let items = new.len();
        let new_position =
            |before: usize| if to.keeps_items() { Some(before) } else { new.find(old.id(before)) };
        let lease = self.conditions.lease(config);
        let Self {
            voter,
            longest_promise: _,
            is_config_confirmed: _,
            addresses: _,
            promised_versions,
            clock_drift,
            holder,
            shared,
            pending_claims,
            claim_batch: _,
            renewals,
            voters_to_resync,
            renewals_expected,
            pending_releases: _,
            kernel_lifetimes,
            held,
            first_lease_deadlines,
            next_expiry: _,
            refreshes,
            next_refresh_id: _,
            lease: _,
            commands: _,
            commands_until: _,
            conditions: _,
            has_many_holders,
            in_use,
            membership: _,
            disks_changed_at: _,
            tokens,
            token_counter,
            deferred_votes: _,
        } = self;

        promised_versions.clear();
        rekey(&mut tokens.0, new_position);
        for token in tokens.0.values_mut() {
            to.by_server(&mut token.votes);
        }
        token_counter.forget_items();

        if !to.keeps_items() || !to.keeps_servers() {
            voter.reindex(to, (items, &new_position), |before| old.id(before));
        }
        clock_drift.reindex(to);

        let claims = holder.count();
        let voters = ((&config.voters[..], granters), lease_quorum(config));
        holder.reindex(to, (items, &new_position), voters, lease, now);
        debug_assert_eq!(holder.count(), claims, "a claimed item must stay in the config");
        shared.reset(holder);

        rekey(pending_claims, new_position);
        to.by_server(renewals);
        to.set_of_servers(voters_to_resync);
        to.by_server(renewals_expected);
        rekey(kernel_lifetimes, new_position);
        *held = std::mem::take(held).into_iter().filter_map(new_position).collect();
        rekey(first_lease_deadlines, new_position);
        for call in refreshes.values_mut() {
            let known = call.drain(..).filter_map(|(item, at)| Some((item, to.item(at)?)));
            *call = known.collect();
        }

        *in_use = is_used(config);
        *has_many_holders = config.servers.len() > limits::MAX_SMALL_CONFIG_SERVERS;
        self.set_length(lease);
    }

    /// Records that the voter set has changed, so nothing new is granted until all earlier promises
    /// have expired (R9). Must be called before [`Self::reindex`].
    pub(crate) fn voter_set_changed(&mut self, config: &Config, now: Time) {
        let longest = self.longest_promise.lease().max(self.lease).max(max_requested_lease(config));
        self.voter.voter_set_changed(longest, now);
    }

    /// Returns until when a quorum may grant nothing new, because the voter set has changed (R9).
    /// That is this node's own wait plus one lease: a quorum has followed the change at most one
    /// lease later than this node, or else this node would have lost its leases.
    pub(crate) fn no_new_grants_until(&self) -> Time {
        self.voter.nothing_new_until() + self.lease
    }

    /// Returns whether this node, as a voter, has promised an item to a server.
    pub(crate) fn is_promised(&self, position: usize, now: Time) -> bool {
        self.voter.promised_to(position, now).is_some()
    }

    /// Returns whether this node claims an item.
    pub(crate) fn is_claimed(&self, position: usize) -> bool {
        self.holder.epoch(position).is_some()
    }

    /// Returns whether this node, as a voter, has promised anything to a server.
    pub(crate) fn has_promised_to(&self, server: usize, now: Time) -> bool {
        self.voter.owes(server, now)
    }

    /// Returns the length of a lease in milliseconds, for claims and renewals.
    pub(crate) fn lease_ms(&self) -> u32 {
        u32::try_from(self.lease.as_millis()).unwrap_or(u32::MAX)
    }

    /// Returns the shortest pause between two rounds of claims, renewals and releases.
    pub(crate) fn tick_interval(&self) -> Duration {
        self.lease / 32
    }

    /// Restores the longest lease that an earlier generation may have promised: the last content of
    /// `Output::StoreLease`. Without it, the lease of the config counts, or 4 s if that is longer.
    pub(crate) fn set_longest_lease(&mut self, cx: &Ctx, lease: Duration) {
        let lease = lease.min(limits::MAX_LEASE_TTL);
        self.longest_promise = LongestPromise::new(lease, cx.now);
        // The disk may be older than the config.
        self.voter.forgot(lease.max(cx.config.lease), cx.now);
    }

    /// Records that commands of an earlier generation (`flip run`) may still run here. That
    /// generation renewed their leases until it stopped, so they end at most one lease from now.
    pub(crate) fn set_commands_left(&mut self, cx: &Ctx) {
        self.commands_until = cx.now + self.longest_promise.lease().max(max_requested_lease(&cx.config));
    }

    /// Sets whether the length of promises can be stored, from which the next generation computes
    /// its quarantine (rule R4). If the disk is not writable, this node promises nothing, and
    /// leases depend on the other voters.
    pub(crate) const fn set_persistent(&mut self, persistent: bool) {
        self.voter.set_remembered(persistent);
    }

    /// Returns whether an item may still be here without a lease, because the config has just
    /// changed it to `"isolated": "drop"`.
    pub(crate) fn awaits_first_lease(
        &self,
        cx: &Ctx,
        members: &Membership,
        gossip: &Gossip,
        at: ItemRef,
        now: Time,
    ) -> bool {
        self.first_lease_deadlines.get(&cx.item_index.at(at)).is_some_and(|until| now < *until)
            && members.has_quorum
            && gossip.other_holder(cx, members, at).is_none()
    }
}
