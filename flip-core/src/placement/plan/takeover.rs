//! Whether another server could take an item over if its holder died.
//!
//! The status uses this to warn of *unprotected* items, which have no standby. For each holder, the
//! rules of placement are evaluated as if that holder were down. A takeover needs another server
//! that the config allows, a quorum without the holder (unless `"isolated": "take"`), and working
//! checks on that other server.

use std::collections::BTreeMap;

use super::{ClusterSnapshot, ClusterState, HypotheticalCluster, TakeoverBlocker, UnprotectedItem};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::{Check, Config, IsolationPolicy, SystemKind};
use crate::placement::eligible::SystemRules;

/// Like [`unprotected_items`](super::unprotected_items), with one more input for items that follow
/// a role, such as a database's primary. A server normally counts as their standby although it
/// fails the role check. It does not if `has_problem(item, server)` is true.
pub(crate) fn unprotected_items_given_problems(
    config: &Config,
    state: &ClusterState,
    has_problem: &dyn Fn(ItemRef, usize) -> bool,
) -> Vec<UnprotectedItem> {
    let mut unprotected = Vec::new();
    let systems = config.systems.iter().enumerate();
    for (system, spec) in systems.filter(|(_, spec)| !spec.trial) {
        // By holder, the rules as if that holder were down. They are computed once for all its
        // items.
        let mut without = BTreeMap::new();
        for (item, item_spec) in spec.items.iter().enumerate() {
            let mut holders = state.present.live_holders(item_spec);
            let Some(holder) = holders.next() else { continue };

            // A second fit replica protects the item, unless it needs a lease: the holder's death
            // may also end the quorum that renews the lease.
            let has_other_replica = spec.kind == SystemKind::Replicate
                && item_spec.policy.isolated != IsolationPolicy::Drop
                && holders.any(|other| state.present.fitness(other, item_spec) == Fitness::Fit);
            if item_spec.retired || has_other_replica {
                continue;
            }

            let item = ItemRef { system, item };
            let left = HypotheticalCluster { config, state, failed_server: Some(holder) };
            let rules = without.entry(holder).or_insert_with(|| SystemRules::new(config, system, left));
            if let Some(because) = takeover_blocker(config, &state.present, item, holder, rules, has_problem)
            {
                unprotected.push(UnprotectedItem { item, holder, because });
            }
        }
    }
    unprotected
}

/// Returns what would keep all others from taking an item if its holder died; none if one could.
/// `rules` are those without the holder.
fn takeover_blocker(
    config: &Config,
    present: &ClusterSnapshot,
    at: ItemRef,
    holder: usize,
    rules: &SystemRules<HypotheticalCluster>,
    has_problem: &dyn Fn(ItemRef, usize) -> bool,
) -> Option<TakeoverBlocker> {
    let item = config.item_at(at);
    let needed = if item.policy.isolated == IsolationPolicy::Take { 0 } else { config.quorum };
    let other_voters = config.voters.iter().filter(|voter| **voter != holder);
    let mut others = config.allowed_servers(at).filter(|server| *server != holder).peekable();

    if other_voters.clone().count() < needed || others.peek().is_none() {
        return Some(TakeoverBlocker::Config);
    }
    if other_voters.filter(|voter| present.is_live(**voter)).count() < needed {
        return Some(TakeoverBlocker::Quorum);
    }

    // A lease also ends if its holder lives but the quorum is lost. So one voter must be to spare,
    // even if the holder does not vote.
    if item.policy.isolated == IsolationPolicy::Drop {
        if config.voters.len() <= needed {
            return Some(TakeoverBlocker::Config);
        }
        if config.voters.iter().filter(|voter| present.is_live(**voter)).count() <= needed {
            return Some(TakeoverBlocker::Quorum);
        }
    }

    let follows_role = config.item_checks(at).any(Check::looks_for_role);
    let has_standby = others.any(|server| {
        let fitness = present.fitness(server, item);
        if follows_role {
            // The checks of a standby fail until it gets the role.
            let has_result = !matches!(fitness, Fitness::Young | Fitness::Unproven);
            present.is_live(server) && has_result && !has_problem(at, server)
        } else {
            rules.may_hold(server, at.item) && fitness == Fitness::Fit
        }
    });
    (!has_standby).then_some(TakeoverBlocker::Servers)
}
