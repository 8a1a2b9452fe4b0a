//! Delays the stop of a server for as long as the others need its vote. At the end of each input,
//! the node calls the two functions below, and holds back its leave message if it has to stay.
//!
//! - `must_delay_stop` is for a server that was told to stop. With the setting `forget_after`, it
//!   first hands its seat to another member.
//! - `is_handing_over` is for a voter that the others must replace, because it stops or was removed
//!   from the config.
//!
//! A *status* is a server's report of its disk and its set.

use std::time::Duration;

use super::VoterAgreement;
use super::departures::is_staying;
use crate::base::voter_set::{DiskId, Voter, VoterSet, is_majority};
use crate::config::Config;
use crate::node::items::base::LowerLayers;
use crate::node::membership::leaving::LeaveState;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::quarantine_duration;

/// How long a removed voter stays beyond two leases, so that the others can choose a set without
/// it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a voter stays at least, to learn who stops at the same moment.
const STOP_DELAY: Duration = Duration::from_millis(500);

/// Returns how long a server that leaves may stay for its vote. Each change of the voters takes
/// about one quarantine, and there may be two: one that is under way, and this server's own.
pub(crate) fn handover_timeout(config: &Config) -> Duration {
    2 * quarantine_duration(config.lease) + HANDOVER_TIMEOUT
}

impl VoterAgreement {
    /// Returns whether a server that was told to stop has to stay, because that helps the others.
    pub(crate) fn must_delay_stop(&self, base: &LowerLayers, replica: &ReplicaManager) -> bool {
        let cx = &base.cx;
        let Some(leaving) = &base.members.leaving else { return false };
        let waited = cx.now.since(leaving.since);
        if cx.config.forget_after.is_none() || waited >= handover_timeout(&cx.config) {
            return false;
        }

        let Some(set) = self.set() else {
            // The others may need this server to choose the first set, or may be about to give it a
            // seat.
            let has_peers = !base.members.up_others(cx).is_empty() || base.members.is_in_startup_grace(cx);
            return has_peers && cx.config.servers.len() > 1;
        };

        // To stay helps only if the voters can agree on a hand-over. While a set is not settled,
        // that takes a quorum of its former voters too (a *joint* quorum). A quorum that was lost
        // only a moment ago is waited for: a stop cannot be taken back, and may cost the others
        // their quorum for good.
        let can_agree = base.members.has_just_lost_quorum(cx) || self.may_have_joint_quorum(base, set);
        if !can_agree {
            return false;
        }

        if set.involves(&cx.config.my().id) {
            // This server is a voter of the set, or a former one. It waits `STOP_DELAY` to learn
            // who else stops. The wait begins anew when any member admits a server to the cluster,
            // because that server needs as long to come up.
            let may_get_news = cx.now.since(leaving.admitted_at.unwrap_or(leaving.since)) < STOP_DELAY;
            return may_get_news
                || !set.is_settled()
                || self.should_wait_for_starting_voters(base, replica, set);
        }

        if self.is_handing_over(base) {
            return true;
        }

        // The voters may be giving this server a seat just now, before they hear that it stops.
        let may_get_seat =
            self.goal.as_ref().is_some_and(|goal| goal.may_seat(&set.voters, &cx.config.my().id));
        if may_get_seat && waited < STOP_DELAY {
            return true;
        }

        // This server has no seat, but a voter that stops too may be about to hand its seat to it.
        cx.config.voters.iter().any(|&voter| {
            base.members.view.is_up(voter) && base.gossip.is_departing(cx, &base.members, voter)
        })
    }

    /// Returns whether this server is leaving and has or had a seat, but has to stay, because the
    /// others may need its vote to choose or settle a set without it.
    pub(crate) fn is_handing_over(&self, base: &LowerLayers) -> bool {
        let (Some(set), Some(LeaveState { since, .. })) = (self.set(), &base.members.leaving) else {
            return false;
        };
        let cx = &base.cx;
        let is_involved = set.involves(&cx.config.my().id);
        let was_voter = is_involved || self.own_set_replaced_at.is_some();
        // The others can do without this server once a majority of them has stored a settled set
        // without it.
        let is_released = set.is_settled()
            && !is_involved
            && is_majority(&set.voters, |name| self.disk_with_same_set(name));

        // Voters that are removed together lose their seats one by one, and each step takes a
        // lease.
        let last_progress = self.own_set_replaced_at.map_or(*since, |at| at.max(*since));
        let deadline = last_progress + 2 * quarantine_duration(cx.config.lease) + HANDOVER_TIMEOUT;
        // `stop_at` is set if the server was told to stop without `forget_after`, and then replaces
        // the deadline.
        was_voter && !is_released && cx.now < self.stop_at.unwrap_or(deadline)
    }

    /// Returns the disk of another server, if its last status shows that it has stored this node's
    /// set.
    fn disk_with_same_set(&self, name: &str) -> Option<DiskId> {
        let status = self.peers.get(name)?.status?;
        // A status has `promises_ms` only once its sender has the set on its disk.
        let has_stored = status.source == self.state.source.summary() && status.promises_ms.is_some();
        has_stored.then_some(status.disk)
    }

    /// Returns whether this stopping voter should wait for servers that are up, but cannot grant
    /// leases yet. It should in two cases:
    ///
    /// - A hand-over becomes possible once they can.
    /// - The voters that stay are a majority only with them, as in a rolling restart.
    fn should_wait_for_starting_voters(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
    ) -> bool {
        let soon_ready = |name: &str| self.prospective_voter(base, name);
        if self.hand_over(base, set, soon_ready).is_some() {
            return true;
        }

        is_majority(&set.voters, |name| soon_ready(name)?.disk)
            && !is_majority(&set.voters, |name| self.established_voter(base, replica, name)?.disk)
    }

    /// Returns a server as a voter, if it is up and stays. It need not be able to grant leases yet.
    fn prospective_voter(&self, base: &LowerLayers, name: &str) -> Option<Voter> {
        let server = base.cx.config.servers.with_id(name)?;
        if !base.members.view.is_up(server) || !is_staying(base, name) {
            return None;
        }

        let voter = self.as_voter(&base.cx, server);
        // The server may not have shown its disk yet. Any id will do for counting a majority.
        Some(Voter { disk: voter.disk.or(Some(self.state.disk)), ..voter })
    }

    /// Returns a server as a voter, if it stays, can grant leases, and has been up for so long that
    /// the holders of items have asked it for their leases.
    fn established_voter(&self, base: &LowerLayers, replica: &ReplicaManager, name: &str) -> Option<Voter> {
        let LowerLayers { cx, members, .. } = base;
        let server = cx.config.servers.with_id(name)?;

        // After a voter's quarantine, the holders of items take a quarter of a lease to ask it for
        // their leases again. Half a lease covers that with a margin.
        let min_uptime = quarantine_duration(cx.config.lease) + cx.config.lease / 2;
        let is_established = cx.now.since(members.view.get(server).since) >= min_uptime;
        if !is_established || !members.view.is_up(server) || !is_staying(base, name) {
            return None;
        }
        self.ready_voter(base, replica, name)
    }
}
