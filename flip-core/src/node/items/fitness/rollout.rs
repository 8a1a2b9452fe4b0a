//! Recognizes a rolling update, and decides the [stage](MemberStage) that a member of the library
//! publishes. No setting is needed, because an update has a pattern: soon after a member has come,
//! one of its *predecessors* stops, and others go on.
//!
//! From then on, a member that has proved itself is ready at once, and waits for the items of the
//! next predecessor. If it took its share from all members first, most items would move twice.
//!
//! A wrong guess costs moves, or uneven shares for `HANDOVER_TIMEOUT`, and never safety.

use std::collections::BTreeSet;
use std::time::Duration;

use super::probation::PROBATION_PERIOD;
use crate::base::event::ItemState;
use crate::base::id::ServerHash;
use crate::base::member_stage::MemberStage;
use crate::base::time::Time;
use crate::catalog::balance::is_balanced_in_rounds;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;

/// How long a member waits for a predecessor to stop, before it takes its share from all.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// An update is over, or there is none, if no predecessor has stopped for this long.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub(crate) struct Rollout {
    /// When this member has declared its first system with a handler.
    began_at: Option<Time>,
    /// The predecessors that still run, each with its generation.
    predecessors: BTreeSet<(ServerHash, u64)>,
    stopped_predecessors: BTreeSet<ServerHash>,
    /// When a predecessor has last stopped.
    last_stop_at: Option<Time>,
    /// True once this member has ceased to wait for a handover, or has had no reason to.
    is_wait_over: bool,
    /// True if an earlier process with this id has served systems, as in a StatefulSet.
    pub(super) has_inherited_id: bool,
    published_stage: MemberStage,
}

impl Rollout {
    pub(super) fn has_predecessors(&self) -> bool {
        !self.predecessors.is_empty()
    }
}

impl FitnessTracker {
    /// Returns the stage that a server has published.
    pub(crate) fn stage_of(&self, base: &LowerLayers, server: usize) -> MemberStage {
        if server == base.cx.config.me {
            return self.rollout.published_stage;
        }
        peers::stage(base, server)
    }

    /// Notes the predecessors while this member is new, and later those that have stopped.
    pub(super) fn track_predecessors(&mut self, base: &LowerLayers) {
        let LowerLayers { cx, members, gossip, .. } = base;
        if cx.program_systems.served().next().is_none() {
            return;
        }

        // Members that start together with this one are still on probation then.
        let began_at = *self.rollout.began_at.get_or_insert(cx.now);
        if cx.now.since(began_at) < PROBATION_PERIOD / 2 {
            let established = cx.others().filter(|server| self.is_established_peer(base, *server));
            let runs = established.map(|it| (cx.hash_of(it), members.view.get(it).generation));
            self.rollout.predecessors = runs.collect();
        }

        let Rollout { predecessors, stopped_predecessors, last_stop_at, .. } = &mut self.rollout;
        predecessors.retain(|(hash, generation)| {
            let still_runs = cx.server_with(*hash).is_some_and(|server| {
                members.view.is_up(server)
                    && members.view.get(server).generation == *generation
                    && !gossip.is_departing(cx, members, server)
            });
            if !still_runs {
                stopped_predecessors.insert(*hash);
                *last_stop_at = Some(cx.now);
            }
            still_runs
        });
        if cx.now.since(last_stop_at.unwrap_or(began_at)) >= UPDATE_TIMEOUT {
            predecessors.clear();
        }
    }

    /// Returns whether another server is established, and serves a system of this member.
    fn is_established_peer(&self, base: &LowerLayers, server: usize) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut systems = cx.config.servers[server].systems.iter();

        members.view.is_up(server)
            && systems.any(|system| cx.program_systems.serves(&cx.config.systems[*system].name))
            && gossip.current_facts(members, server).is_some()
            && !gossip.is_departing(cx, members, server)
            && self.stage_of(base, server) == MemberStage::Established
    }

    /// Returns whether this member, which has proved itself, expects the items of a predecessor.
    pub(super) fn awaits_handover(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        assignment: &Assignment,
        proven_at: Time,
    ) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let Rollout { last_stop_at, is_wait_over, .. } = self.rollout;
        let waits_since = last_stop_at.map_or(proven_at, |at| at.max(proven_at));
        if is_wait_over || !self.rollout.has_predecessors() || cx.now.since(waits_since) >= HANDOVER_TIMEOUT {
            return false;
        }

        let mut balanced =
            cx.config.my().systems.iter().filter(|it| is_balanced_in_rounds(&cx.config.systems[**it]));
        let lacks_items = balanced.any(|system| {
            let here = table.not_in_standby.iter().filter(|at| at.system == *system);
            here.filter(|at| table.local_state(**at) != ItemState::Failing).count()
                < self.probation.fair_share(base, assignment, *system)
        });
        let is_replacement =
            |it: usize| members.view.is_up(it) && self.stage_of(base, it) == MemberStage::Replacement;
        lacks_items && cx.others().any(is_replacement)
    }

    /// Publishes this member's stage, if that has changed.
    pub(super) fn update_stage(
        &mut self,
        base: &LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        proven_at: Option<Time>,
    ) {
        let cx = &base.cx;
        // A process may inherit the systems of an earlier one with its id, before it declares them.
        let may_get_items =
            cx.program_systems.served().next().is_some() || !cx.config.my().systems.is_empty();

        let stage = match proven_at {
            None if may_get_items => MemberStage::Probation,
            Some(at) if self.awaits_handover(base, table, assignment, at) => MemberStage::AwaitingHandover,
            _ if !self.rollout.has_predecessors() => MemberStage::Established,
            _ if self.rollout.has_seen_update(base) => MemberStage::Replacement,
            _ => MemberStage::Newcomer,
        };
        self.rollout.is_wait_over = proven_at.is_some() && stage != MemberStage::AwaitingHandover;

        if std::mem::replace(&mut self.rollout.published_stage, stage) != stage {
            table.facts_dirty = true;
            table.own_change_affects_placement = true;
        }
    }
}

impl Rollout {
    /// Returns whether a predecessor has stopped as in a rolling update. If it has come back under
    /// its id, that was a mere restart, unless this member has come back likewise.
    fn has_seen_update(&self, base: &LowerLayers) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let is_back = |hash: &ServerHash| {
            let server = cx.server_with(*hash);
            server.is_some_and(|it| members.view.is_up(it) && !gossip.is_departing(cx, members, it))
        };
        self.stopped_predecessors.iter().any(|hash| self.has_inherited_id || !is_back(hash))
    }
}
