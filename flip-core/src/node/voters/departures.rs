//! Gives a spare the seat of a voter that stops or dies (rule V13), and with `forget_after` removes members
//! that stay away (V14).
//!
//! ```text
//!  voter ── stops, or is declared down ──▶ a spare has its seat ── settled ──▶ non-voter
//!  non-voter ── has left, or is down, for forget_after ──▶ removed ── returns ──▶ joins again
//! ```
//!
//! No message or catalog entry announces a hand-over: each proposer goes by its view, which a restart
//! clears. So members that all stop at once come back to a set that names only them.

use std::time::Duration;

use super::{HANDOVER_TIMEOUT, POLL_INTERVAL, VoterAgreement};
use crate::base::limits::MAX_AUTO_VOTERS;
use crate::base::voter_set::{Voter, VoterSet, is_majority};
use crate::config::Config;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::quarantine_duration;
use crate::rules::voters::handover::Presence;
use crate::rules::voters::spread::{FailureDomain, ZONE_FACT};

/// How often a node looks for members that have stayed away.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a voter stays at least, to learn who stops at the same moment.
const STOP_DELAY: Duration = Duration::from_millis(500);

/// Returns how long a server that leaves may stay for its vote: one change under way, and its own.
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

    match (members.has_left(server), members.is_overdue(cx, server)) {
        (true, true) => Presence::Left,
        (true, false) => Presence::Leaving,
        (false, true) => Presence::Dead,
        (false, false) if members.is_gone(server) => Presence::Down,
        (false, false) if gossip.is_departing(cx, members, server) => Presence::Leaving,
        (false, false) => Presence::Staying,
    }
}

impl VoterAgreement {
    /// Asks for the statuses that a hand-over needs, and removes members that have stayed away.
    pub(super) fn check_departures(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        let (forget_after, is_leaving) = (base.cx.config.forget_after, base.members.leaving.is_some());
        if forget_after.is_none() && !self.is_handing_over(base) && !self.has_vacant_seat(base) {
            return;
        }
        let next = base.cx.now + if is_leaving { POLL_INTERVAL } else { CHECK_INTERVAL };
        let is_due = self.departures_due <= base.cx.now;
        self.departures_due = if is_due { next } else { next.min(self.departures_due) };
        base.cx.timers.set_earlier(NodeTimer::Voters, self.departures_due);
        if is_due && base.cx.is_voter() {
            self.update_zones(base);
        }
        let (Some(set), Some(goal), true) = (self.set(), &self.goal, is_due) else { return };
        let (me, stays) = (&base.cx.config.my().id, |name: &&str| presence(base, name) == Presence::Staying);
        let seated = set.voters.iter().map(|voter| voter.name.as_str());
        let mut asked: Vec<_> =
            seated.clone().filter(|_| is_leaving && self.seat_changed_at.is_some()).collect();
        if set.involves(me) {
            let spares = match seated.clone().all(|name| stays(&name)) {
                true => goal.useful_spares(&set.voters),
                false => goal.unseated(&set.voters).collect(),
            };
            let is_unready = |name: &&str| self.ready_voter(base, replica, name).is_none();
            asked.extend(spares.into_iter().filter(stays).take(MAX_AUTO_VOTERS).filter(is_unready));
        }
        let is_first = seated.clone().find(stays) == Some(me);
        let asked: Vec<_> = asked.iter().filter_map(|name| base.cx.config.servers.with_id(name)).collect();
        for server in base.members.up_others(&base.cx).into_iter().filter(|server| asked.contains(server)) {
            self.send_status(base, replica, server, true);
        }
        if let Some(forget_after) = forget_after.filter(|_| is_first && set.is_settled())
            && self.has_support(base, replica)
        {
            replica.forget_members(base, set, forget_after);
        }
    }

    /// Returns whether a spare that votes is gone, and another one could take its seat.
    fn has_vacant_seat(&self, base: &LowerLayers) -> bool {
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return false };
        let stays = |name: &str| presence(base, name) == Presence::Staying;
        let is_vacant = |voter: &Voter| goal.spares.contains_key(&voter.name) && !stays(&voter.name);
        set.voters.iter().any(is_vacant) && goal.unseated(&set.voters).any(stays)
    }

    /// Replaces the subnets of the goal by the zones that members name.
    pub(super) fn update_zones(&mut self, base: &LowerLayers) {
        let LowerLayers { cx, members, gossip, .. } = base;
        for (name, domain) in self.goal.iter_mut().flat_map(|goal| &mut goal.spares) {
            let facts = cx.config.servers.with_id(name).and_then(|at| gossip.script_facts_of(members, at));
            if let Some(zone) = facts.and_then(|published| published.facts.get(ZONE_FACT)) {
                *domain = FailureDomain::of_zone(zone);
            }
        }
    }

    /// Returns whether a server that was told to stop has to stay, because that helps the others.
    pub(crate) fn delays_stop(&self, base: &LowerLayers, replica: &ReplicaManager) -> bool {
        let (cx, Some(leaving)) = (&base.cx, &base.members.leaving) else { return false };
        let waited = cx.now.since(leaving.since);
        if cx.config.forget_after.is_none() || waited >= handover_timeout(&cx.config) {
            return false;
        }
        let Some(set) = self.set() else {
            // The others may need it to choose their first set, or be about to get a seat from it.
            let has_peers = !base.members.up_others(cx).is_empty() || base.members.is_in_startup_grace(cx);
            return !self.is_legacy() && has_peers && cx.config.servers.len() > 1;
        };

        // A stop cannot be taken back, and may cost the others their quorum for good.
        let can_agree = base.members.has_just_lost_quorum(cx) || self.may_have_joint_quorum(base, set);
        if !can_agree {
            return false;
        }
        if set.involves(&cx.config.my().id) {
            // A server that has just been admitted needs as long to come up.
            let may_get_news = cx.now.since(leaving.admitted_at.unwrap_or(leaving.since)) < STOP_DELAY;
            return may_get_news || !set.is_settled() || self.awaits_others(base, replica, set);
        }
        // A voter that stops too may be about to choose this server.
        let is_stopping = |voter: &usize| {
            base.members.view.is_up(*voter) && base.gossip.is_departing(cx, &base.members, *voter)
        };
        self.is_handing_over(base) || cx.config.voters.iter().any(is_stopping)
    }

    /// Returns whether a hand-over is possible once all servers that are up can grant leases, or
    /// whether the voters that stay are a majority only then, as in a rolling restart.
    fn awaits_others(&self, base: &LowerLayers, replica: &ReplicaManager, set: &VoterSet) -> bool {
        let presence = |name: &str| presence(base, name);
        let soon_ready = |name: &str| {
            let server = base.cx.config.servers.with_id(name).filter(|at| base.members.view.is_up(*at))?;
            let voter = self.as_voter(&base.cx, server);
            let stays = presence(name) == Presence::Staying;
            stays.then(|| Voter { disk: voter.disk.or(Some(self.state.disk)), ..voter })
        };
        // After a voter's quarantine, holders take a quarter of a lease to claim from it again.
        let warm_up = quarantine_duration(base.cx.config.lease) + base.cx.config.lease / 2;
        let ready = |name: &str| {
            let up_since = base.members.view.get(base.cx.config.servers.with_id(name)?).since;
            let is_warm = base.cx.now.since(up_since) >= warm_up;
            soon_ready(name).filter(|_| is_warm).and(self.ready_voter(base, replica, name))?.disk
        };
        self.goal.as_ref().is_some_and(|goal| goal.hand_over(&set.voters, presence, soon_ready).is_some())
            || is_majority(&set.voters, |name| soon_ready(name)?.disk) && !is_majority(&set.voters, ready)
    }
}
