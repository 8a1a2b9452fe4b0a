//! Builds this node's *status*, and sends it to other servers. The servers agree on a voter set,
//! and follow each other's progress by these statuses. A status has a summary of the sender's set
//! and its disk, and says whether the sender can vote.
//!
//! - `send_status` runs with the periodic gossip (the digest), and whenever another server turns
//!   out to be behind.
//! - `announce_status` sends it to the voters after each change.
//! - `poll_statuses` asks for the statuses that a proposal of a new set needs.
//!
//! Until a set is settled, a quorum is *joint*: it needs a majority of both that set and the
//! `former` one.

use std::time::Duration;

use rand::seq::IndexedRandom;

use super::seating::abstains;
use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::time::millis;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::wire::voters::{VoterMessage, VoterStatus};

/// How often voters repeat their status while there is no settled set.
const STATUS_INTERVAL: Duration = Duration::from_millis(300);

/// The longest pause before a server is asked for its status again.
const MAX_POLL_DELAY: Duration = Duration::from_secs(2);

/// How many servers are asked at once.
const MAX_POLLED_SERVERS: usize = 64;

impl VoterAgreement {
    /// Sends this node's status to a server. If clusters have ever merged, the lowest fencing token
    /// that is still valid goes with it.
    pub(crate) fn send_status(&self, base: &mut LowerLayers, replica: &ReplicaManager, to: usize) {
        let status = self.status_for(base, replica, to);
        base.cx.send_to_voter(to, &VoterMessage::Status { status, want: false });
        Self::send_min_token(base, to);
        Self::send_seating_terms(base, replica, to);
    }

    /// Sends this node's status to a server, and asks for that server's status in return.
    pub(crate) fn exchange_status(&self, base: &mut LowerLayers, replica: &ReplicaManager, to: usize) {
        let status = self.status_for(base, replica, to);
        base.cx.send_to_voter(to, &VoterMessage::Status { status, want: true });
        Self::send_min_token(base, to);
        Self::send_seating_terms(base, replica, to);
    }

    /// Returns this node's status for one receiver. It includes what this node has seen of that
    /// receiver: its disk, and the highest revision of its stored state.
    fn status_for(&self, base: &LowerLayers, replica: &ReplicaManager, to: usize) -> VoterStatus {
        let seen = self.peers.get(&base.cx.config.servers[to].id).and_then(|peer| peer.seen);
        VoterStatus { seen, ..self.status(base, replica) }
    }

    /// Returns this node's status, without what it has seen of the receiver.
    pub(super) fn status(&self, base: &LowerLayers, replica: &ReplicaManager) -> VoterStatus {
        let now = base.cx.now;
        // `self.state` is in memory, and `stored` is its last copy that was written to the present
        // disk. That copy may still have an earlier set.
        let stored = self.writer.stored.as_ref().filter(|stored| stored.disk == self.state.disk);
        let is_stored = stored.is_some_and(|stored| stored.source.summary() == self.state.source.summary());
        let is_disk_failing = self.writer.is_failing || replica.has_unstored_entries();

        // This node cannot vote without a complete catalog: it would lack edits that it has
        // acknowledged, and would not know how long leases are. The catalog does not count either
        // if its cluster has met another cluster and yielded to it.
        let catalog = replica.catalog_digest();
        let has_catalog = catalog.complete && !replica.has_yielded();
        let goal = match &self.goal {
            Some(goal) if has_catalog => goal.hash(),
            _ => 0,
        };

        // This is how long promises under earlier sets may still last, rounded up. The quarantine
        // covers the promises of this server's earlier runs.
        let promises = self.promises_end.max(base.leases.forgotten_promises_end()).since(now);
        let promises_ms =
            u32::try_from(millis(promises) + u64::from(!promises.is_zero())).unwrap_or(u32::MAX);

        // This keeps the others from giving an abstainer a seat.
        let has_seat = self.set().is_some_and(|set| set.involves(&base.cx.config.my().id));
        let is_willing = has_seat || !abstains(replica);

        VoterStatus {
            disk: self.state.disk,
            revision: stored.map_or(0, |stored| stored.revision),
            seen: None,
            source: self.state.source.summary(),
            promises_ms: (is_stored && has_catalog).then_some(promises_ms),
            is_caught_up: self.set().is_some_and(|set| self.settlement.is_caught_up(set)),
            can_vote: is_willing
                && has_catalog
                && stored.is_some()
                && !is_disk_failing
                && base.leases.can_grant(now),
            highest_token: base.leases.token_counter.highest,
            catalog: catalog.records,
            goal,
        }
    }

    /// Sends this node's status to the voters if it has changed, and repeats it while there is no
    /// settled set.
    pub(super) fn announce_status(&mut self, base: &mut LowerLayers, replica: &ReplicaManager) {
        let Some(mut voters) = choose_status_receivers(base) else { return };

        // This copy only serves to detect a change. Fields that change with each edit, or as time
        // passes, are blanked, so that they alone cause no announcement.
        let status = self.status(base, replica);
        let status = VoterStatus {
            revision: 0,
            promises_ms: status.promises_ms.and(Some(0)),
            highest_token: 0,
            catalog: 0,
            ..status
        };
        let repeats = self.set().is_none_or(|set| !set.is_settled());
        if let Some((announced, at)) = self.announced
            && announced == status
            && (!repeats || base.cx.now.since(at) < STATUS_INTERVAL)
        {
            return;
        }
        self.announced = Some((status, base.cx.now));

        voters.sort_unstable();
        voters.dedup();
        voters.retain(|voter| *voter != base.cx.config.me && base.members.view.is_up(*voter));
        for voter in voters {
            self.send_status(base, replica, voter);
        }
    }

    /// Asks servers for their status: those of `needed` that are up and have sent none, and those
    /// that should get a vote, until they are ready. Returns whether there are any.
    pub(super) fn poll_statuses(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        needed: &[usize],
    ) -> bool {
        let servers = self.servers_to_poll(base, needed);
        if servers.is_empty() {
            self.poll_delay = POLL_INTERVAL;
            return false;
        }

        if base.cx.now >= self.poll_at {
            self.poll_at = base.cx.now + self.poll_delay;
            self.poll_delay = self.poll_delay.mul_f64(1.2).min(MAX_POLL_DELAY);
            for server in servers {
                self.exchange_status(base, replica, server);
            }
        }
        true
    }

    /// Returns the servers that [`Self::poll_statuses`] asks.
    fn servers_to_poll(&self, base: &LowerLayers, needed: &[usize]) -> Vec<usize> {
        let config = &base.cx.config;
        let is_up = |server: &usize| *server != config.me && base.members.view.is_up(*server);

        let mut servers = Vec::new();
        for server in needed.iter().copied().filter(is_up) {
            let has_status =
                self.peers.get(&config.servers[server].id).is_some_and(|peer| peer.status.is_some());
            if !has_status {
                servers.push(server);
            }
        }

        if let (Some(set), Some(goal)) = (self.set(), &self.goal) {
            let candidates = goal.candidates(&set.voters).filter_map(|name| config.servers.with_id(name));
            servers.extend(candidates.filter(is_up).take(AUTO_VOTER_TARGET));
        }

        servers.truncate(MAX_POLLED_SERVERS);
        servers
    }
}

/// Returns the voters, present and former, that get this node's changed status; none if it has to
/// tell nobody.
fn choose_status_receivers(base: &mut LowerLayers) -> Option<Vec<usize>> {
    let config = &base.cx.config;
    let former = base.cx.voting.former.iter().flat_map(|former| &former.servers);
    let mut voters: Vec<usize> = config.voters.iter().chain(former).copied().collect();
    if voters.contains(&config.me) {
        return Some(voters);
    }

    // This node has no vote, and tells one random voter only while it holds leases under a joint
    // quorum: a holder must learn that the set is settled before the former voters leave.
    let is_joint = base.cx.voting.former.is_some() && base.leases.holder.count() > 0;
    voters.retain(|voter| is_joint && base.members.view.is_up(*voter));
    let voter = voters.choose(&mut base.cx.rng)?;
    Some(vec![*voter])
}
