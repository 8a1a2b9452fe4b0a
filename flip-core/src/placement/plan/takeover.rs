//! Whether another server could take an item over if its holder died.

use std::collections::BTreeMap;

use super::{ClusterSnapshot, ClusterState, HypotheticalCluster, TakeoverBlocker, UnprotectedItem};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::{Check, Config, IsolationPolicy, SystemKind};
use crate::placement::eligible::SystemRules;

/// Like [`unprotected_items`](super::unprotected_items), but a server that `has_problem` with an
/// item would not get it with the role either.
pub(crate) fn unprotected_items_given_problems(
    config: &Config,
    state: &ClusterState,
    has_problem: &dyn Fn(ItemRef, usize) -> bool,
) -> Vec<UnprotectedItem> {
    let mut unprotected = Vec::new();
    let systems = config.systems.iter().enumerate();
    for (system, spec) in systems.filter(|(_, spec)| !spec.trial) {
        // The rules without a server, by the server that dies.
        let mut without = BTreeMap::new();
        for (item, item_spec) in spec.items.iter().enumerate() {
            let mut holders = state.present.live_holders(item_spec);
            let Some(holder) = holders.next() else { continue };

            // Only a replica with a lease needs a quorum to stay.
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

    // A lease also ends if its holder lives, and a voter dies that the quorum needs.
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
