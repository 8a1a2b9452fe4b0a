//! Leases: permissions from a majority of the voters to hold an item that must never be on two
//! servers (`"isolated": "drop"`). This module connects the pure rules of `rules::lease` to the
//! node's messages and timers. `node::items::moves::leased` drives it.
//!
//! A node has two roles, and `NodeLeases` has the state of both:
//!
//! - As a *holder*, it sends a *claim* for an item to the voters. The *grants* of a quorum are a
//!   lease. It *renews* the grants while it has the item, and then sends a *release*.
//! - As a *voter*, it *promises* each item to one server at a time. Promises are not stored, so
//!   after a start it grants nothing until its earlier promises must have ended (the *quarantine*).
//!
//! `docs/internals/guarantees.md` has the safety rules.

mod addresses;
mod busy;
mod claim_answers;
pub(crate) mod claims;
mod clocks;
mod definitions;
mod explain;
mod grants;
mod heartbeat;
pub(crate) mod holding;
pub(crate) mod length;
mod lifetimes;
mod quarantine;
mod reindex;
pub(crate) mod releases;
pub(crate) mod renewals;
mod shared;
mod stopped;
mod stops;
mod tokens;
mod versions;
mod voter_changes;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::quorum;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{Config, ReleaseMechanism};
use crate::node::leases::addresses::LeasedAddresses;
use crate::node::leases::busy::Backlog;
use crate::node::leases::definitions::Definitions;
use crate::node::leases::length::LeaseConditions;
use crate::node::leases::releases::PendingRelease;
use crate::node::leases::stopped::StopChecks;
use crate::node::leases::stops::StopTimes;
use crate::node::leases::window::ClaimWindow;
use crate::rules::lease::shared::SharedDeadline;
use crate::rules::lease::token::{ClaimTokens, TokenCounter};
use crate::rules::lease::{ClockDriftMonitor, LeaseHolder, LeaseVoter, LongestPromise, max_requested_lease};
use crate::wire::voters::TokenVote;

/// Pause between claims on an item that was just released.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Pause between two questions whether an item has stopped. A voter cannot know when it will.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The leases of a node, as a holder and as a voter. Most tables are by an item's position in the
/// `ItemIndex`.
pub(crate) struct NodeLeases {
    /// The promises of this node as a voter.
    pub(crate) voter: LeaseVoter,
    /// The longest lease for which a promise of this voter may still be valid. That length is
    /// stored, because the quarantine after the next start must last at least as long.
    longest_promise: LongestPromise,
    /// True once the other voters have been seen with this node's config. Until then, a longer
    /// lease in a new config or a claim extends the quarantine; see [`quarantine`].
    is_config_confirmed: bool,
    /// True if nothing extends the quarantine, because the cluster is no older than this process.
    is_quarantine_final: bool,
    /// The addresses that the leases cover. An edit can move an address to another item, so a voter
    /// promises each address under only one item at a time.
    addresses: LeasedAddresses,
    /// Systems that replace each other are *versions*, and a voter has promises for only one
    /// version at a time. These are the systems for which this voter has checked that no other
    /// version has a promise; see [`versions`].
    promised_versions: BTreeSet<usize>,
    /// Compares the clocks of holders with this node's clock.
    clock_drift: ClockDriftMonitor,
    /// The claims of this node, and the grants for them.
    pub(crate) holder: LeaseHolder,
    /// One deadline that stands in for those of the valid leases, so that a
    /// renewal need not touch each of them.
    pub(crate) shared: SharedDeadline,
    /// Claims that lack the grant of a voter that is up, or have no lease yet.
    pub(crate) pending_claims: SortedMap<usize, PendingClaim>,
    /// Limits how many of them are sent at once.
    claim_window: ClaimWindow,
    /// The position at which the next batch of claims begins, so that each claim gets its turn.
    next_claim: usize,
    /// The renewals that this node has sent as a holder, by voter.
    renewals: SortedMap<usize, RenewalState>,
    /// When it has sent its last round of renewals.
    last_round: Time,
    /// The voters whose promises differ from this node's claims. They get all claims again.
    voters_to_resync: BTreeSet<usize>,
    /// By server, when its next renewal or its answer to one is overdue; see [`heartbeat`].
    heartbeats_expected: SortedMap<usize, Time>,
    /// The releases that are still to be sent, or to be sent again.
    pub(crate) pending_releases: Vec<PendingRelease>,
    /// How long the kernel keeps each address that is here. An address with a lifetime expires even
    /// if the daemon dies. A *refresh* gives it a new lifetime.
    pub(crate) kernel_lifetimes: SortedMap<usize, KernelLifetime>,
    /// The items whose last `Event::Lease` said that this node has their lease.
    reported_as_held: BTreeSet<usize>,
    /// Items that were here when the config changed them to `"isolated": "drop"`, and until when
    /// they may wait for their first lease.
    pub(crate) first_lease_deadlines: SortedMap<usize, Time>,
    /// The time at which the first item must be given up, as of the last check of all leases.
    pub(crate) next_expiry: Option<Time>,
    /// The refresh calls that the driver has not answered, by id. Each pair is one item: its
    /// position in its system at the time of the call, which the answer uses, and its place in the
    /// present config, which may have changed since.
    pub(crate) refreshes: SortedMap<u64, Vec<(usize, ItemRef)>>,
    next_refresh_id: u64,
    /// None after anything that may make a refresh due.
    last_refresh_round: Option<lifetimes::FinishedRound>,
    /// The length of the leases that this node asks for; see [`length`].
    pub(crate) lease: Duration,
    /// How many commands of each item run here (`flip run`), for the operator.
    pub(crate) commands: BTreeMap<ItemId, usize>,
    /// Until when commands of an earlier generation may run under its leases (`flip run`).
    leftover_commands_until: Time,
    /// The circumstances, such as an overload, in which `lease` differs from the config's value.
    conditions: LeaseConditions,
    /// True if renewals take the place of most pings; see [`heartbeat`].
    pub(crate) has_heartbeat: bool,
    backlog: Backlog,
    /// True if a hook has to release some item that needs a lease.
    has_hook_leases: bool,
    /// True if some item needs a lease or has an address with a lifetime.
    pub(crate) in_use: bool,
    last_membership: MembershipSummary,
    stops: StopTimes,
    definitions: Definitions,
    stop_checks: StopChecks,
    /// The grants of earlier claims may be from a voter's former disk, or for another
    /// `stop_timeout`.
    grants_count_from: Time,
    /// The fencing token of each item's claim.
    pub(crate) tokens: ClaimTokens,
    /// The tokens that this node knows of, as a claimant and as a voter.
    pub(crate) token_counter: TokenCounter,
    /// Votes on tokens that wait for a write to the disk, each with its claimant; see [`tokens`].
    deferred_votes: Vec<(ServerHash, TokenVote)>,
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
            is_quarantine_final: false,
            addresses: LeasedAddresses::new(config),
            promised_versions: BTreeSet::new(),
            clock_drift: ClockDriftMonitor::default(),
            holder: LeaseHolder::new(items, &config.voters, lease_quorum(config), lease, session),
            shared: SharedDeadline::default(),
            pending_claims: SortedMap::new(),
            claim_window: ClaimWindow::default(),
            next_claim: 0,
            renewals: SortedMap::new(),
            last_round: Time::ZERO,
            voters_to_resync: BTreeSet::new(),
            heartbeats_expected: SortedMap::new(),
            pending_releases: Vec::new(),
            kernel_lifetimes: SortedMap::new(),
            last_refresh_round: None,
            reported_as_held: BTreeSet::new(),
            first_lease_deadlines: SortedMap::new(),
            next_expiry: None,
            refreshes: SortedMap::new(),
            next_refresh_id: 1,
            lease,
            commands: BTreeMap::new(),
            leftover_commands_until: Time::ZERO,
            conditions: LeaseConditions::default(),
            has_heartbeat: heartbeat::has_heartbeat(config),
            backlog: Backlog::default(),
            has_hook_leases: has_hook_leases(config),
            in_use: uses_leases_or_lifetimes(config),
            last_membership: MembershipSummary::default(),
            stops: StopTimes::new(config, now),
            definitions: Definitions::default(),
            stop_checks: StopChecks::default(),
            grants_count_from: Time::ZERO,
            tokens: ClaimTokens::default(),
            token_counter: TokenCounter::default(),
            deferred_votes: Vec::new(),
        }
    }

    /// Returns how many items this node may hold by a lease.
    pub(crate) fn held_count(&self) -> usize {
        self.reported_as_held.len()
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
}

/// The membership after the last input, as far as a change of it has to wake the lease timer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MembershipSummary {
    has_quorum: bool,
    view_digest: u64,
}

/// A claim that is still being sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingClaim {
    /// When the first voter granted it. If no quorum follows for a while, rivals may have split the
    /// votes, and the claim begins anew.
    first_granted_at: Option<Time>,
    /// When it is sent again.
    pub(crate) retry_at: Time,
    /// How many more times it is sent after [`FAST_RETRY_INTERVAL`]. The former holder has released
    /// the item, but its release may reach a voter after the claim.
    fast_retries: u32,
    /// How often it was sent since the last sign that it may be granted. The pause before the next
    /// retry grows with this number.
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
    /// When the first one was sent of those that have had no answer, nor a later one.
    unanswered_since: Option<Time>,
    /// Number of renewals that were sent after that one.
    repetitions: u32,
    /// When the last claims were sent, until this voter answers them. Before the answer, a renewal
    /// would name fewer items than the voter may have granted.
    claims_sent_at: Option<Time>,
    /// How long the voter's last answer to a claim or a renewal took.
    round_trip: Duration,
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

fn has_hook_leases(config: &Config) -> bool {
    config.systems.iter().any(|system| system.release == ReleaseMechanism::Hook && system.has_leases())
}

/// Returns whether some item needs a lease or has an address with a lifetime.
fn uses_leases_or_lifetimes(config: &Config) -> bool {
    config.systems.iter().any(|system| {
        // `orphan` is the time for which the kernel keeps an address after the daemon has died.
        let has_lifetimes =
            system.release == ReleaseMechanism::Kernel && system.orphan.is_some() && !system.items.is_empty();
        has_lifetimes || system.has_leases()
    })
}
