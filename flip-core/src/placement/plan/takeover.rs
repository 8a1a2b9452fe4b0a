//! Whether another server could take an item over if its holder died.
//!
//! The status uses this to warn of *unprotected* items, which have no standby. For each holder, the
//! rules of placement are evaluated as if that holder were down. A takeover needs another server
//! that the config allows, working checks on that server, and a quorum without the holder.
//!
//! The item's policy `isolated` changes the need for a quorum. With `Take`, none is needed. With
//! `Drop`, even the holder keeps the item only while a quorum renews its lease.

use super::ClusterState;
use super::state::HypotheticalCluster;
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::config::{Check, Config, IsolationPolicy, SystemKind};
use crate::placement::eligible::SystemRules;

/// An item that no server could take if its holder died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnprotectedItem {
    /// The item.
    pub item: ItemRef,
    /// Position of its holder.
    pub holder: usize,
    /// The reason against a takeover.
    pub because: TakeoverBlocker,
}

/// The reason why no other server could take an item over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverBlocker {
    /// The config gives it to no other server, or lets no quorum outvote a dead one.
    Config,
    /// Voters are gone, so there would be no quorum.
    Quorum,
    /// No server that is left may have it at present.
    Servers,
}

/// The faults of servers that a node knows of, and that a [`ClusterState`] lacks.
pub(crate) struct KnownFaults<'a> {
    /// Returns whether a server is a standby for an item, although the item is unhealthy there.
    pub(crate) is_harmless: &'a dyn Fn(ItemRef, usize) -> bool,
    /// Returns whether a voter that is up would not vote a dead server down.
    pub(crate) withholds_vote: &'a dyn Fn(usize) -> bool,
}

/// Returns the items that no server could take if their holder died, in listed order. A server
/// counts as a standby only if its checks pass. So a server whose checks have no result yet does
/// not count, nor does one with failing checks that placement would use as a last resort.
///
/// For an item that follows a role, such as that of a primary, a server may fail its checks: it can
/// have the item once it gets the role.
pub(crate) fn unprotected_items(
    config: &Config,
    state: &ClusterState,
    items: &[ItemRef],
    faults: &KnownFaults<'_>,
) -> Vec<UnprotectedItem> {
    let mut unprotected = Vec::new();
    // The rules are computed once for each system and holder, and serve for all of its items.
    let mut rules_without_holder = SortedMap::new();
    // The items of a system in trial mode are still managed by another failover tool.
    for &item in items.iter().filter(|at| !config.systems[at.system].trial) {
        let spec = config.item_at(item);
        let mut holders = state.live_holders(spec);
        let Some(holder) = holders.next() else { continue };

        // In a replicated system, several servers hold the item at once. A second holder whose
        // checks pass protects the item, unless it needs a lease: the first holder's death may also
        // end the quorum that renews the lease.
        let has_other_replica = config.systems[item.system].kind == SystemKind::Replicate
            && spec.policy.isolated != IsolationPolicy::Drop
            && holders.any(|other| state.fitness(other, spec) == Fitness::Fit);
        // A retired item is no longer in the config file, and only waits to be released.
        if spec.retired || has_other_replica {
            continue;
        }

        let cluster = HypotheticalCluster { config, state, failed_server: Some(holder) };
        let rules = rules_without_holder
            .entry((item.system, holder))
            .or_insert_with(|| SystemRules::new(config, item.system, cluster));
        if let Some(because) = takeover_blocker(config, state, item, holder, rules, faults) {
            unprotected.push(UnprotectedItem { item, holder, because });
        }
    }
    unprotected
}

/// Returns what would keep all others from taking an item if its holder died; none if one could.
/// `rules` are those without the holder.
fn takeover_blocker(
    config: &Config,
    present: &ClusterState,
    at: ItemRef,
    holder: usize,
    rules: &SystemRules<HypotheticalCluster>,
    faults: &KnownFaults<'_>,
) -> Option<TakeoverBlocker> {
    let item = config.item_at(at);
    let votes_needed = if item.policy.isolated == IsolationPolicy::Take { 0 } else { config.quorum };
    let other_voters = config.voters.iter().filter(|voter| **voter != holder);
    let mut other_servers = config.allowed_servers(at).filter(|server| *server != holder).peekable();

    if other_voters.clone().count() < votes_needed || other_servers.peek().is_none() {
        return Some(TakeoverBlocker::Config);
    }
    let would_vote = |voter: &&usize| present.is_live(**voter) && !(faults.withholds_vote)(**voter);
    if other_voters.filter(would_vote).count() < votes_needed {
        return Some(TakeoverBlocker::Quorum);
    }

    // A lease also ends if its holder lives but the quorum is lost. So one voter must be to spare,
    // even if the holder does not vote.
    if item.policy.isolated == IsolationPolicy::Drop {
        if config.voters.len() <= votes_needed {
            return Some(TakeoverBlocker::Config);
        }
        if config.voters.iter().filter(|voter| present.is_live(**voter)).count() <= votes_needed {
            return Some(TakeoverBlocker::Quorum);
        }
    }

    // Placement avoids a second server that has the role too, but that one could take over.
    let follows_role = config.item_checks(at).any(Check::tests_a_role);
    let has_standby = other_servers.any(|server| match present.fitness(server, item) {
        Fitness::Fit => rules.may_hold(server, at.item) || (follows_role && present.is_live(server)),
        Fitness::Unhealthy => present.is_live(server) && (faults.is_harmless)(at, server),
        Fitness::Young | Fitness::Unproven => false,
    });
    (!has_standby).then_some(TakeoverBlocker::Servers)
}
