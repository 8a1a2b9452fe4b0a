//! Leases: permissions from a majority of the voters to hold an item that must never be on two
//! servers.

pub(crate) mod claims;
pub(crate) mod holding;
pub(crate) mod lifetimes;
pub(crate) mod renewals;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::config::translation::{Translation, rekey, row_of_items};
use crate::config::{Config, Release, System};
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::rules::lease::{Clocks, Holder, Longest, Row, SHORTEST_UNFENCED, UNFENCED, Voter, longest_wish};

/// Number of times that a release is sent. If all are lost, the item stays reserved until its lease
/// has ended.
pub(crate) const RELEASES: u32 = 3;

/// Pause between claims on an item that was just released.
const EAGER: Duration = Duration::from_millis(5);

/// Number of claimed items above which addresses are refreshed as rarely as their lifetime allows.
/// For each one, the kernel goes through all IPv6 addresses of the interface.
pub(crate) const MANY: usize = 200;

/// The leases of a node, as a holder and as a voter. Most tables are by an item's position in the
/// [`Row`].
pub(crate) struct NodeLeases {
    voter: Voter,
    longest: Longest,
    clocks: Clocks,
    pub(crate) holder: Holder,
    /// Claims that not all voters have granted.
    pub(crate) wishes: BTreeMap<usize, PendingClaim>,
    /// By voter.
    renewals: BTreeMap<usize, Renewal>,
    /// Voters that get all claims again.
    disagree: BTreeSet<usize>,
    /// Releases to be sent: items with the counters of their claims, and how many more times.
    pub(crate) releases: Vec<(Vec<(u64, u32)>, u32)>,
    /// How long the kernel keeps each address without a refresh; none if it is not here.
    pub(crate) kernel: Vec<Option<KernelLifetime>>,
    /// Items whose lease was reported as held.
    held: BTreeSet<usize>,
    /// Items that were here when the config changed them to `"isolated": "drop"`, and until when
    /// they may wait for their first lease.
    pub(crate) awaited: BTreeMap<usize, Time>,
    /// The time at which the first item must be given up, as of the last check of all leases.
    pub(crate) ends: Option<Time>,
    /// Refreshes that are not done: the position of each item in the call, and the item in the
    /// present config.
    pub(crate) refreshes: BTreeMap<u64, Vec<(usize, ItemRef)>>,
    next_refresh: u64,
    /// The length of the leases that this node asks for; see [`length`].
    pub(crate) lease: Duration,
    /// How many commands of each item run here (`flip run`), for the operator.
    pub(crate) commands: BTreeMap<ItemId, usize>,
    /// Until when commands of an earlier generation may run under its leases (`flip run`).
    commands_until: Time,
    /// True if a fence ends addresses in time.
    fenced: bool,
    /// True if some item needs a lease or has an address with a lifetime.
    pub(crate) used: bool,
    /// Whether this node saw a quorum after the last input, and the digest of its view.
    membership: (bool, u64),
}

/// The state of an item's lease, for the operator.
#[derive(Clone, Debug)]
pub(crate) struct LeaseState {
    /// True if this node claims it.
    pub(crate) claimed: bool,
    /// Until when this node may hold the item.
    pub(crate) deadline: Option<Time>,
    /// Number of grants that it needs.
    pub(crate) needed: usize,
    /// The voters that have granted the present claim.
    pub(crate) granted: BTreeSet<usize>,
    /// The server to which this node, as a voter, has granted it.
    pub(crate) promised_to: Option<usize>,
    /// For how much longer this node, as a voter, grants nothing.
    pub(crate) silent: Duration,
}

/// A claim that not all voters have granted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingClaim {
    /// When the first voter granted it.
    granted: Option<Time>,
    /// When it is sent again.
    pub(crate) next: Time,
    /// How many more times it is sent at a quick pace. The former holder has released the item, but
    /// its release may reach a voter after the claim.
    eager: u32,
}

impl PendingClaim {
    const fn new(next: Time) -> Self {
        Self { granted: None, next, eager: 0 }
    }
}

/// The renewals that were sent to one voter.
#[derive(Clone, Copy, Debug, Default)]
struct Renewal {
    /// When the newest one was sent.
    sent: Option<Time>,
    /// When the newest answered one was sent.
    done: Option<Time>,
    /// Number of renewals in a row that were sent without an answer to the one before.
    unanswered: u32,
    /// When claims were sent that this voter has not answered. Before the answer, a renewal would
    /// name fewer items than the voter may have granted.
    claimed: Option<Time>,
    /// When it last got all claims because it had granted none.
    offered: Option<Time>,
}

impl Renewal {
    /// Returns whether the newest renewal was answered.
    fn answered(&self) -> bool {
        self.sent.is_none_or(|sent| self.done.is_some_and(|done| done >= sent))
    }
}

/// How long the kernel keeps an address without a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KernelLifetime {
    Forever,
    Until(Time),
}

/// Returns how many grants a lease needs.
fn needed(config: &Config) -> usize {
    config.quorum.max(quorum::majority(config.voters.len()))
}

/// Returns the length of the leases that this node asks for. It is that of the config, unless the
/// kernel alone would have to end an address and cannot do it in so short a time.
fn length(config: &Config, fenced: bool) -> Duration {
    let address = |system: &System| system.release == Release::Kernel && system.has_leases();
    if fenced || config.lease >= SHORTEST_UNFENCED || !config.systems.iter().any(address) {
        config.lease
    } else {
        UNFENCED
    }
}

/// Returns whether some item needs a lease or has an address with a lifetime.
fn is_used(config: &Config) -> bool {
    config.systems.iter().any(|system| {
        system.release == Release::Kernel && system.orphan.is_some() && !system.items.is_empty()
            || system.has_leases()
    })
}

impl NodeLeases {
    /// Returns the leases of a node that has just started. `session` is a new random number.
    pub(crate) fn new(config: &Config, session: u64, now: Time) -> Self {
        let (items, lease) = (config.item_count(), length(config, false));
        Self {
            voter: Voter::new(items, longest_wish(config), now),
            longest: Longest::new(Duration::ZERO, now),
            clocks: Clocks::default(),
            holder: Holder::new(items, &config.voters, needed(config), lease, session),
            wishes: BTreeMap::new(),
            renewals: BTreeMap::new(),
            disagree: BTreeSet::new(),
            releases: Vec::new(),
            kernel: vec![None; items],
            held: BTreeSet::new(),
            awaited: BTreeMap::new(),
            ends: None,
            refreshes: BTreeMap::new(),
            next_refresh: 1,
            lease,
            commands: BTreeMap::new(),
            commands_until: Time::ZERO,
            fenced: false,
            used: is_used(config),
            membership: (false, 0),
        }
    }

    /// Returns how many items this node may hold by a lease.
    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns for how much longer this voter grants nothing after its start.
    pub(crate) fn silent_for(&self, now: Time) -> Duration {
        self.voter.silent_for(now)
    }

    /// Returns the state of an item's lease.
    pub(crate) fn look(&self, position: usize, now: Time) -> LeaseState {
        LeaseState {
            claimed: self.holder.epoch(position).is_some(),
            deadline: self.holder.deadline(position),
            needed: self.holder.needed(),
            granted: self.holder.granted_by(position).collect(),
            promised_to: self.voter.promised_to(position, now),
            silent: self.voter.silent_for(now),
        }
    }

    /// Continues with another config. Items that are claimed here or promised to a server are still
    /// in it.
    pub(crate) fn translate(
        &mut self,
        to: &Translation,
        (old, row): (&Row, &Row),
        (config, granters): (&Config, &[usize]),
        now: Time,
    ) {
        let items = row.len();
        let place = |before: usize| row.find(old.id(before));
        let lease = length(config, self.fenced);
        let Self {
            voter,
            longest: _,
            clocks,
            holder,
            wishes,
            renewals,
            disagree,
            releases: _,
            kernel,
            held,
            awaited,
            ends: _,
            refreshes,
            next_refresh: _,
            lease: _,
            commands: _,
            commands_until: _,
            fenced: _,
            used,
            membership: _,
        } = self;
        voter.translate(to, (items, &place), |before| old.id(before));
        clocks.translate(to);
        holder.translate(to, (items, &place), ((&config.voters, granters), needed(config)), lease, now);
        rekey(wishes, place);
        to.by_server(renewals);
        to.set_of_servers(disagree);
        row_of_items(kernel, items, place);
        *held = std::mem::take(held).into_iter().filter_map(place).collect();
        rekey(awaited, place);
        for called in refreshes.values_mut() {
            let known = called.drain(..).filter_map(|(item, at)| Some((item, to.item(at)?)));
            *called = known.collect();
        }
        *used = is_used(config);
        self.set_length(lease);
    }

    /// Changes the length of the leases that this node asks for.
    pub(crate) fn set_length(&mut self, lease: Duration) {
        if lease > self.lease {
            // A longer lease begins with the next renewal, so all are due at once.
            self.renewals.clear();
        }
        self.lease = lease;
    }

    /// Notes that the list of voters has changed (R9). Comes before [`Self::translate`].
    pub(crate) fn electorate_changed(&mut self, config: &Config, now: Time) {
        let longest = self.longest.lease().max(self.lease).max(longest_wish(config));
        self.voter.electorate_changed(longest, now);
    }

    /// Returns until when a quorum may grant nothing new, because the list of voters has changed
    /// (R9). A quorum has changed at most one lease later than this node, which would have lost its
    /// own leases otherwise.
    pub(crate) fn nothing_new_until(&self) -> Time {
        self.voter.nothing_new_until() + self.lease
    }

    /// Returns whether this node, as a voter, has promised an item to a server.
    pub(crate) fn binds(&self, position: usize, now: Time) -> bool {
        self.voter.promised_to(position, now).is_some()
    }

    /// Returns whether this node claims an item.
    pub(crate) fn is_claimed(&self, position: usize) -> bool {
        self.holder.epoch(position).is_some()
    }

    /// Returns whether this node, as a voter, has promised anything to a server.
    pub(crate) fn owes(&self, server: usize, now: Time) -> bool {
        self.voter.owes(server, now)
    }

    /// Returns the length of a lease as claims and renewals state it.
    pub(crate) fn lease_ms(&self) -> u32 {
        u32::try_from(self.lease.as_millis()).unwrap_or(u32::MAX)
    }

    /// Returns the shortest pause between two turns of claims, renewals and releases.
    pub(crate) fn step(&self) -> Duration {
        self.lease / 32
    }

    /// Takes over the longest lease that an earlier generation may have promised: the last content
    /// of `Output::StoreLease`. Without it, the lease of the config counts, or 4 s if that is
    /// longer.
    pub(crate) fn set_longest_lease(&mut self, cx: &Ctx, lease: Duration) {
        let (lease, now) = (lease.min(limits::LEASE_MAX), cx.now);
        self.longest = Longest::new(lease, now);
        self.voter.forgot(lease, now);
    }

    /// Notes that commands of an earlier generation may still run here. That one renewed their
    /// leases until it ended, at the latest just now.
    pub(crate) fn set_commands_left(&mut self, cx: &Ctx) {
        self.commands_until = cx.now + self.longest.lease().max(longest_wish(&cx.config));
    }

    /// Sets whether something ends the addresses of this host exactly when their lease ends, even
    /// if this program does not run. Without it, this node asks for leases of 4 s, unless the
    /// config wants longer ones.
    pub(crate) fn set_fenced(&mut self, cx: &mut Ctx, fenced: bool) {
        if std::mem::replace(&mut self.fenced, fenced) == fenced {
            return;
        }
        let lease = length(&cx.config, fenced);
        self.holder.set_lease(lease, cx.now);
        self.set_length(lease);
        cx.timers.set_earlier(Timer::Lease, cx.now);
    }

    /// Sets whether the next generation of this node can know how long to outwait the promises of
    /// this one (rule R4). If it cannot, because the disk takes nothing, this node promises
    /// nothing, and leases depend on the other voters.
    pub(crate) const fn set_remembered(&mut self, remembered: bool) {
        self.voter.set_remembered(remembered);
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
        self.awaited.get(&cx.row.at(at)).is_some_and(|until| now < *until)
            && members.has_quorum
            && gossip.other_holder(cx, members, at).is_none()
    }
}
