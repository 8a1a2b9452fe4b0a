//! Handles members that stop or die. When a voter does, its seat goes to a *spare*: a member that
//! may vote, but need not. That is a *hand-over* (rule V13 in `rules::voters`). With the setting
//! `forget_after`, members that stay away for that long are removed from the config (V14).
//!
//! ```text
//!  voter ── stops, or is declared down ──▶ a spare has its seat ── settled ──▶ non-voter
//!  non-voter ── has left, or is down, for forget_after ──▶ removed ── returns ──▶ joins again
//! ```
//!
//! A hand-over is not announced or stored in advance. A voter proposes one by its own view of who
//! is up, and a restart clears that view. So if all members stop at once, they come back to a set
//! that names only them, with no hand-over pending.
//!
//! `presence` classifies each member for the module `changes`, which proposes the new sets.
//! `check_departures` finds out which spares are ready, and removes members. A *status* is a
//! server's report of whether it can vote, and of the set that it has stored. The goal follows from
//! the config, and lists the servers that must vote and the spares.

use std::time::Duration;

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::limits::MAX_AUTO_VOTERS;
use crate::base::voter_set::{Voter, VoterSet};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::handover::Presence;
use crate::rules::voters::spread::{FailureDomain, ZONE_FACT};

/// How often a node looks for members that have stayed away.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether a member can be counted on. Without `forget_after`, one that has left is `Down`
/// like one that has died, and stays so.
pub(super) fn presence(base: &LowerLayers, name: &str) -> Presence {
    let LowerLayers { cx, members, gossip, .. } = base;
    let Some(server) = cx.config.servers.with_id(name) else { return Presence::Staying };
    if cx.config.forget_after.is_none() {
        return if members.is_gone(server) { Presence::Down } else { Presence::Staying };
    }

    let is_overdue = members.is_due_for_removal(cx, server);
    if members.has_left(server) {
        if is_overdue { Presence::Left } else { Presence::Leaving }
    } else if members.is_gone(server) {
        if is_overdue { Presence::Dead } else { Presence::Down }
    } else if gossip.is_departing(cx, members, server) {
        // Only the member itself knows that, and proposes the set without its seat.
        if server == cx.config.me && cx.is_stateless { Presence::LeavingForGood } else { Presence::Leaving }
    } else {
        Presence::Staying
    }
}

pub(super) fn is_staying(base: &LowerLayers, name: &str) -> bool {
    presence(base, name) == Presence::Staying
}

impl VoterAgreement {
    /// Returns the voters after a hand-over of the seats in `set`; none if none is due.
    pub(super) fn hand_over(
        &self,
        base: &LowerLayers,
        set: &VoterSet,
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        let is_stateless = |name: &str| {
            if name == base.cx.config.my().id {
                base.cx.is_stateless
            } else {
                self.peers.get(name).is_some_and(|peer| peer.is_stateless)
            }
        };
        self.goal.as_ref()?.hand_over(&set.voters, |name| presence(base, name), ready, is_stateless)
    }

    /// Asks for the statuses that a hand-over needs, and removes members that have stayed away.
    pub(super) fn check_departures(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        let forget_after = base.cx.config.forget_after;
        if forget_after.is_none() && !self.is_handing_over(base) && !self.has_vacant_seat(base) {
            return;
        }

        // This runs once per interval. A call in between only keeps the timer set, and brings it
        // forward if the interval has become shorter.
        let interval = if base.members.leaving.is_some() { POLL_INTERVAL } else { CHECK_INTERVAL };
        let next = base.cx.now + interval;
        let is_due = self.departures_due <= base.cx.now;
        self.departures_due = if is_due { next } else { next.min(self.departures_due) };
        base.cx.timers.set_earlier(NodeTimer::Voters, self.departures_due);
        if !is_due {
            return;
        }

        if base.cx.is_voter() {
            self.update_failure_domains(base);
            self.update_unwilling_spares(base, replica);
        }
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return };

        let asked = self.servers_to_ask_for_status(base, replica, set, goal);
        for server in base.members.up_others(&base.cx) {
            if asked.contains(&server) {
                self.exchange_status(base, replica, server);
            }
        }

        // Only the first voter that stays removes members (V14).
        let first_staying = set.voters.iter().find(|voter| is_staying(base, &voter.name));
        let is_first = first_staying.is_some_and(|voter| voter.name == base.cx.config.my().id);
        if let Some(forget_after) = forget_after
            && is_first
            && set.is_settled()
            && self.has_majority_for_goal(base, replica)
        {
            replica.forget_members(base, set, forget_after);
        }
    }

    /// Returns the servers whose status a hand-over needs:
    ///
    /// - the voters, if this server is leaving and has had a seat
    /// - the spares that are not known to be ready, if this server has a seat
    fn servers_to_ask_for_status(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
        goal: &VoterGoal,
    ) -> Vec<usize> {
        let mut names = Vec::new();
        // The statuses of the voters show whether they have stored a set without this server.
        if base.members.leaving.is_some() && self.own_set_replaced_at.is_some() {
            names.extend(set.voters.iter().map(|voter| voter.name.as_str()));
        }

        if set.involves(&base.cx.config.my().id) {
            // While all voters stay, only spares with which the set would tolerate more failures
            // matter. Otherwise any server without a seat may be needed.
            let spares = if set.voters.iter().all(|voter| is_staying(base, &voter.name)) {
                goal.useful_spares(&set.voters)
            } else {
                goal.servers_without_seat(&set.voters).collect()
            };
            let staying = spares.into_iter().filter(|name| is_staying(base, name)).take(MAX_AUTO_VOTERS);
            names.extend(staying.filter(|name| self.ready_voter(base, replica, name).is_none()));
        }

        names.iter().filter_map(|name| base.cx.config.servers.with_id(name)).collect()
    }

    /// Returns whether a seat is held by a spare that does not stay, and a server without a seat
    /// could take it. A spare still counts as a spare while it has a seat.
    fn has_vacant_seat(&self, base: &LowerLayers) -> bool {
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return false };
        let is_vacant = set
            .voters
            .iter()
            .any(|voter| goal.spares.contains_key(&voter.name) && !is_staying(base, &voter.name));
        is_vacant && goal.servers_without_seat(&set.voters).any(|name| is_staying(base, name))
    }

    /// Updates the failure domains over which the voters are spread. A spare that has published a
    /// zone gets that as its domain, instead of its subnet.
    pub(super) fn update_failure_domains(&mut self, base: &LowerLayers) {
        let LowerLayers { cx, members, gossip, .. } = base;
        let Some(goal) = &mut self.goal else { return };
        for (name, domain) in goal.spares.iter_mut() {
            let facts = cx.config.servers.with_id(name).and_then(|at| gossip.script_facts_of(members, at));
            if let Some(zone) = facts.and_then(|published| published.facts.get(ZONE_FACT)) {
                *domain = FailureDomain::of_zone(zone);
            }
        }
    }
}
