//! Gives a new server the vote that was promised to it when it was added. This *promotion* is
//! needed only beside older releases, where the config lists the voters. It is an edit that this
//! node makes by itself, and needs the consent of the present voters like any other change of that
//! list.
//!
//! A new server is promoted only when it reports that it has stored the catalog. Until then it
//! could not vote, and counting it as a voter could cost the others their quorum.
//!
//! A new server already grants leases before its promotion, although nobody counts those grants
//! yet. So when it becomes a voter, the holders have its grants at once.

use std::time::Duration;

use serde_json::Map;

use super::PROPOSAL_RETRY_INTERVAL;
use crate::base::{limits, quorum};
use crate::catalog::{Edit, VOTES};
use crate::config::System;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange};
use crate::rules::lease::{max_requested_lease, quarantine_duration};

/// Upper limit for the stagger between the servers' retries of a promotion, in multiples of
/// [`limits::PROPOSAL_TTL`].
const MAX_STAGGER_STEPS: u32 = 8;

/// Time that a server has to grant the leases of all holders, once it may.
const LEASE_GRANT_MARGIN: Duration = Duration::from_millis(500);

impl ReplicaManager {
    /// Schedules the promotion to voter of a server that has stored the catalog, if it was promised
    /// a vote.
    pub(crate) fn schedule_promotion(&mut self, base: &mut LowerLayers, server: usize) {
        let (cx, members) = (&base.cx, &base.members);
        let Some(legacy) = &cx.voting.legacy else { return };
        let replica = &mut self.replica;
        let short = cx.config.servers[server].short;
        if !legacy.pending.contains(&server)
            || replica.voter_changes.scheduled_promotions.contains_key(&short)
        {
            return;
        }

        // The first server in the list proposes. The others follow later, in case it runs an older
        // release that does not promote.
        let earlier_servers =
            (0..cx.config.me).filter(|other| *other != server && members.view.is_up(*other));
        let turn = u32::try_from(earlier_servers.count()).unwrap_or(u32::MAX);
        let at = cx.now + limits::PROPOSAL_TTL.saturating_mul(turn);
        replica.voter_changes.scheduled_promotions.insert(short, at);
        self.schedule_catalog_timer(base);
    }

    /// Proposes the promotions that are due.
    pub(crate) fn propose_due_promotions(&mut self, base: &LowerLayers) {
        let pending = base.cx.voting.legacy.as_ref().map_or(&[][..], |legacy| &legacy.pending);
        let newcomers = pending.iter().copied();
        let ready: Vec<_> = newcomers.filter(|server| self.may_promote(base, *server)).collect();
        let Replica { voter_changes, queued, store, .. } = &mut self.replica;
        let cx = &base.cx;

        voter_changes
            .scheduled_promotions
            .retain(|short, _| pending.iter().any(|at| cx.config.servers[*at].short == *short));

        let mut is_busy = voter_changes.proposal.is_some() || store.is_writing();
        for (short, at) in voter_changes.scheduled_promotions.iter_mut().filter(|(_, at)| **at <= cx.now) {
            let server = cx.config.server_index(*short).filter(|server| base.members.view.is_up(*server));
            let Some(server) = server.filter(|server| !is_busy && ready.contains(server)) else {
                *at = cx.now + PROPOSAL_RETRY_INTERVAL;
                continue;
            };

            // Schedule a retry, in case this promotion is refused. A server that has accepted a
            // proposal, even its own, refuses all others for `PROPOSAL_TTL`. So each server retries
            // at another time, by its position in the list.
            let turn = u32::try_from(cx.config.me).unwrap_or(u32::MAX).min(MAX_STAGGER_STEPS);
            *at = cx.now + limits::PROPOSAL_TTL * (2 + turn);
            is_busy = true;

            let change = Map::from_iter([(VOTES.to_owned(), true.into())]);
            let edit = Edit::ChangeServer { id: cx.config.servers[server].id.clone(), change };
            queued.requests.push_back(EditRequest::internal(RequestedChange::Edits(vec![edit]), cx.now));
        }
    }

    /// Returns whether a server may get a vote now. A server grants no leases during its
    /// quarantine. If it became a voter in that time and a majority needed its grants, the holders
    /// would lose their leases.
    fn may_promote(&self, base: &LowerLayers, server: usize) -> bool {
        let (cx, members) = (&base.cx, &base.members);
        let voters = &cx.config.voters;
        // Before a recent restart, this node may have accepted another change of the voters, which
        // would still be pending.
        if voters.len() > 1 && self.may_have_forgotten_proposal(base) {
            return false;
        }

        let up = voters.iter().filter(|voter| **voter == cx.config.me || members.view.is_up(**voter)).count();
        // The new server is needed if the voters that are up would be no majority of the larger
        // list.
        let is_needed_for_majority = up < quorum::majority(voters.len() + 1);
        let grants_at = members.view.get(server).since
            + quarantine_duration(max_requested_lease(&cx.config))
            + LEASE_GRANT_MARGIN;
        !is_needed_for_majority || cx.now >= grants_at || !cx.config.systems.iter().any(System::has_leases)
    }
}
