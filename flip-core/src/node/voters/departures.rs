//! Handles members that stop or die. A voter's *seat* in the voter set goes to a *spare*, a member
//! that may get a vote. That is a *hand-over* (rule V13 in `rules::voters`). With the setting
//! `forget_after`, members that stay away for that long are removed from the config (V14).
//!
//! ```text
//!  voter ── stops, or is declared down ──▶ a spare has its seat ── settled ──▶ non-voter
//!  non-voter ── has left, or is down, for forget_after ──▶ removed ── returns ──▶ joins again
//! ```
//!
//! No message or catalog entry announces a hand-over: each proposer goes by its view, which a
//! restart clears. So members that all stop at once come back to a set that names only them.
//!
//! This file has three parts. `presence` classifies each member for the proposals in `changes`.
//! `check_departures` finds out which spares are ready, and removes members. `delays_stop` keeps a
//! stopping server running until its seat is handed over. A new set is *settled* when the leases of
//! the former set are over, and a voter's *quarantine* is the time after its start in which it
//! grants no leases.

use std::time::Duration;

use super::{HANDOVER_TIMEOUT, POLL_INTERVAL, VoterAgreement};
use crate::base::limits::MAX_AUTO_VOTERS;
use crate::base::voter_set::{Voter, VoterSet, is_majority};
use crate::config::Config;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::quarantine_duration;
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::handover::Presence;
use crate::rules::voters::spread::{FailureDomain, ZONE_FACT};

/// How often a node looks for members that have stayed away.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a voter stays at least, to learn who stops at the same moment.
const STOP_DELAY: Duration = Duration::from_millis(500);

/// Returns how long a server that leaves may stay for its vote. Each change of the voters takes
/// about one quarantine, and there may be two: one that is under way, and this server's own.
pub(crate) fn handover_timeout(config: &Config) -> Duration {
    2 * quarantine_duration(config.lease) + HANDOVER_TIMEOUT
}

/// Returns whether a member can be counted on. Without `forget_after`, a stop is like a death.
pub(super) fn presence(base: &LowerLayers, name: &str) -> Presence {
    let LowerLayers { cx, members, gossip, .. } = base;
    let Some(server) = cx.config.servers.with_id(name) else { return Presence::Staying };
    if cx.config.forget_after.is_none() {
        return if members.is_gone(server) { Presence::Down } else { Presence::Staying };
    }

    let is_overdue = members.is_overdue(cx, server);
    if members.has_left(server) {
        if is_overdue { Presence::Left } else { Presence::Leaving }
    } else if members.is_gone(server) {
        if is_overdue { Presence::Dead } else { Presence::Down }
    } else if gossip.is_departing(cx, members, server) {
        Presence::Leaving
    } else {
        Presence::Staying
    }
}

pub(super) fn is_staying(base: &LowerLayers, name: &str) -> bool {
    presence(base, name) == Presence::Staying
}

impl VoterAgreement {
    /// Asks for the statuses that a hand-over needs, and removes members that have stayed away.
    pub(super) fn check_departures(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        let forget_after = base.cx.config.forget_after;
        if forget_after.is_none() && !self.is_handing_over(base) && !self.has_vacant_seat(base) {
            return;
        }

        let interval = if base.members.leaving.is_some() { POLL_INTERVAL } else { CHECK_INTERVAL };
        let next = base.cx.now + interval;
        let is_due = self.departures_due <= base.cx.now;
        self.departures_due = if is_due { next } else { next.min(self.departures_due) };
        base.cx.timers.set_earlier(NodeTimer::Voters, self.departures_due);
        if !is_due {
            return;
        }

        if base.cx.is_voter() {
            self.update_zones(base);
        }
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return };

        let asked = self.servers_to_ask(base, replica, set, goal);
        for server in base.members.up_others(&base.cx) {
            if asked.contains(&server) {
                self.send_status(base, replica, server, true);
            }
        }

        // Only the first voter that stays removes members (V14).
        let first_staying = set.voters.iter().find(|voter| is_staying(base, &voter.name));
        let is_first = first_staying.is_some_and(|voter| voter.name == base.cx.config.my().id);
        if let Some(forget_after) = forget_after
            && is_first
            && set.is_settled()
            && self.has_support(base, replica)
        {
            replica.forget_members(base, set, forget_after);
        }
    }

    /// Returns the servers whose status a hand-over needs:
    ///
    /// - the voters, if this server is leaving and has had a seat
    /// - the spares that are not known to be ready, if this server has a seat
    fn servers_to_ask(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
        goal: &VoterGoal,
    ) -> Vec<usize> {
        let mut names = Vec::new();
        if base.members.leaving.is_some() && self.seat_changed_at.is_some() {
            names.extend(set.voters.iter().map(|voter| voter.name.as_str()));
        }

        if set.involves(&base.cx.config.my().id) {
            let spares = if set.voters.iter().all(|voter| is_staying(base, &voter.name)) {
                goal.useful_spares(&set.voters)
            } else {
                goal.unseated(&set.voters).collect()
            };
            let staying = spares.into_iter().filter(|name| is_staying(base, name)).take(MAX_AUTO_VOTERS);
            names.extend(staying.filter(|name| self.ready_voter(base, replica, name).is_none()));
        }

        names.iter().filter_map(|name| base.cx.config.servers.with_id(name)).collect()
    }

    /// Returns whether a spare that votes is gone, and another one could take its seat.
    fn has_vacant_seat(&self, base: &LowerLayers) -> bool {
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return false };
        let is_vacant = set
            .voters
            .iter()
            .any(|voter| goal.spares.contains_key(&voter.name) && !is_staying(base, &voter.name));
        is_vacant && goal.unseated(&set.voters).any(|name| is_staying(base, name))
    }

    /// Updates the failure domains over which the voters are spread. A spare that has published a
    /// zone gets that as its domain, instead of its subnet.
    pub(super) fn update_zones(&mut self, base: &LowerLayers) {
        let LowerLayers { cx, members, gossip, .. } = base;
        let Some(goal) = &mut self.goal else { return };
        for (name, domain) in &mut goal.spares {
            let facts = cx.config.servers.with_id(name).and_then(|at| gossip.script_facts_of(members, at));
            if let Some(zone) = facts.and_then(|published| published.facts.get(ZONE_FACT)) {
                *domain = FailureDomain::of_zone(zone);
            }
        }
    }

    /// Returns whether a server that was told to stop has to stay, because that helps the others.
    pub(crate) fn delays_stop(&self, base: &LowerLayers, replica: &ReplicaManager) -> bool {
        let cx = &base.cx;
        let Some(leaving) = &base.members.leaving else { return false };
        let waited = cx.now.since(leaving.since);
        if cx.config.forget_after.is_none() || waited >= handover_timeout(&cx.config) {
            return false;
        }

        let Some(set) = self.set() else {
            // There is no set yet. The others may need this server to choose the first one, or may
            // be about to give it a seat.
            let has_peers = !base.members.up_others(cx).is_empty() || base.members.is_in_startup_grace(cx);
            return !self.is_legacy() && has_peers && cx.config.servers.len() > 1;
        };

        // To stay helps only if the voters can agree on a hand-over. A quorum that was lost only a
        // moment ago is waited for: a stop cannot be taken back, and may cost the others their
        // quorum for good.
        let can_agree = base.members.has_just_lost_quorum(cx) || self.may_have_joint_quorum(base, set);
        if !can_agree {
            return false;
        }

        if set.involves(&cx.config.my().id) {
            // This server waits `STOP_DELAY` to learn who else stops. The wait begins anew when it
            // admits a server, which needs as long to come up.
            let may_get_news = cx.now.since(leaving.admitted_at.unwrap_or(leaving.since)) < STOP_DELAY;
            return may_get_news || !set.is_settled() || self.awaits_others(base, replica, set);
        }

        if self.is_handing_over(base) {
            return true;
        }

        // A voter that stops too may be about to choose this server.
        cx.config.voters.iter().any(|&voter| {
            base.members.view.is_up(voter) && base.gossip.is_departing(cx, &base.members, voter)
        })
    }

    /// Returns whether this stopping voter should wait for servers that are up, but cannot grant
    /// leases yet. It should in two cases:
    ///
    /// - A hand-over becomes possible once they can.
    /// - The voters that stay are a majority only with them, as in a rolling restart.
    fn awaits_others(&self, base: &LowerLayers, replica: &ReplicaManager, set: &VoterSet) -> bool {
        let soon_ready = |name: &str| self.prospective_voter(base, name);
        if let Some(goal) = &self.goal
            && goal.hand_over(&set.voters, |name| presence(base, name), soon_ready).is_some()
        {
            return true;
        }

        is_majority(&set.voters, |name| soon_ready(name)?.disk)
            && !is_majority(&set.voters, |name| self.warm_voter(base, replica, name)?.disk)
    }

    /// Returns a server as a voter, if it is up and stays. It need not be able to grant leases yet.
    fn prospective_voter(&self, base: &LowerLayers, name: &str) -> Option<Voter> {
        let server = base.cx.config.servers.with_id(name)?;
        if !base.members.view.is_up(server) || !is_staying(base, name) {
            return None;
        }

        let voter = self.as_voter(&base.cx, server);
        Some(Voter { disk: voter.disk.or(Some(self.state.disk)), ..voter })
    }

    /// Returns a server as a voter, if it stays, can grant leases, and has been up for so long that
    /// the holders have claimed from it.
    fn warm_voter(&self, base: &LowerLayers, replica: &ReplicaManager, name: &str) -> Option<Voter> {
        let LowerLayers { cx, members, .. } = base;
        let server = cx.config.servers.with_id(name)?;

        // After a voter's quarantine, holders take a quarter of a lease to claim from it again.
        let warm_up = quarantine_duration(cx.config.lease) + cx.config.lease / 2;
        let is_warm = cx.now.since(members.view.get(server).since) >= warm_up;
        if !is_warm || !members.view.is_up(server) || !is_staying(base, name) {
            return None;
        }
        self.ready_voter(base, replica, name)
    }
}
