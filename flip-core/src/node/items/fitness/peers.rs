//! The fitness of the other servers, by their own reports.

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::member_stage::MemberStage;
use crate::config::SystemKind;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;

/// Returns how fit another server is for an item. A server that has published nothing in its
/// present generation counts as fit: otherwise its restart would move items that it still has.
pub(super) fn fitness(base: &LowerLayers, server: usize, at: ItemRef) -> Fitness {
    if base.lacks_quorum_for(server, at) {
        return Fitness::Unhealthy;
    }
    base.gossip.fitness_report(&base.members, server).map_or(Fitness::Fit, |report| report.fitness(at))
}

pub(super) fn fault(base: &LowerLayers, server: usize, at: ItemRef) -> Option<FaultKind> {
    if base.lacks_quorum_for(server, at) {
        return Some(FaultKind::NoQuorum);
    }
    base.gossip.fitness_report(&base.members, server)?.fault(at)
}

/// Returns whether another server reports that one of an item's compared checks passes.
pub(super) fn passes(base: &LowerLayers, server: usize, at: ItemRef, check: usize) -> bool {
    base.gossip.fitness_report(&base.members, server).is_none_or(|report| report.passes(at, check))
}

pub(super) fn stage(base: &LowerLayers, server: usize) -> MemberStage {
    base.gossip.fitness_report(&base.members, server).map(|report| report.stage).unwrap_or_default()
}

/// Returns whether another server has published that it is fit for an item. A server that has
/// published nothing does not count.
pub(super) fn has_fit_peer(base: &LowerLayers, at: ItemRef) -> bool {
    base.cx.others().any(|server| {
        base.members.view.is_up(server)
            && base.cx.config.takes_part(server, at.system)
            && base.gossip.current_facts(&base.members, server).is_some()
            && fitness(base, server, at) == Fitness::Fit
    })
}

/// Returns whether another server passes all checks of an item, and could take it now. A stale
/// result is not enough to take the item away from this server (`is_held_here`).
pub(super) fn has_proven_candidate(base: &LowerLayers, at: ItemRef, is_held_here: bool) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    let is_proven = |server: usize| {
        // A large report may name only some of the items that have such a fault.
        let has =
            |kind| gossip.fitness_report(members, server).is_some_and(|it| it.has_fault_in(at.system, kind));
        let lacks_result = has(FaultKind::NoResult) || (is_held_here && has(FaultKind::StaleResult));
        gossip.current_facts(members, server).is_some()
            && fitness(base, server, at) == Fitness::Fit
            && !lacks_result
    };
    let is_available = |server: usize| {
        members.view.is_up(server)
            && !gossip.must_release_all(cx, members, server)
            && base.published_state(server, at) != Some(ItemState::Failing)
    };

    let mut others = cx.config.allowed_servers(at).filter(|server| *server != cx.config.me);
    members.has_quorum && others.any(|server| is_available(server) && is_proven(server))
}

/// Returns whether placement assigns an item to a fit server instead of this one. That applies
/// only to a `Shard` system, where each item has one holder. A replicated item is on every
/// eligible server, so no peer stands in for this one.
pub(super) fn is_placed_on_fit_peer(base: &LowerLayers, assignment: &Assignment, at: ItemRef) -> bool {
    let mut holders = assignment.assigned_holders(base, at).iter();
    base.cx.config.systems[at.system].kind == SystemKind::Shard
        && holders.any(|server| *server != base.cx.config.me && fitness(base, *server, at) == Fitness::Fit)
}
