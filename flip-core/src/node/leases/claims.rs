//! Acquires and releases the lease of a single item. A holder sends a *claim* to the voters, each
//! voter *grants* or refuses it, and the grants of a quorum are a lease.
//!
//! A claim has a unique epoch (rule R1), a voter promises an item to one server at a time (R2), and
//! the release is sent only after the item is down (R8). Items are named by their position in the
//! item index.
//!
//! Both sides are here. The lease timer calls `NodeLeases::send_claims`, a voter answers in
//! `NodeLeases::grant`, and the holder handles the answer in `NodeLeases::on_grant`. A node
//! that is a voter asks itself without a message. A claim is *pending*, and is repeated, until all
//! voters have granted it.
//!
//! An *epoch* is the random session of the process and a counter. A *tick* is a 32nd of the lease's
//! length. A claim also proposes a fencing *token* (`tokens.rs`). Before its grants change, a claim
//! is *detached* from the deadline that settled leases share (`shared.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::addresses::{ADDRESS_ENTRY, ItemClaim};
use crate::node::leases::{
    FAST_RETRY_INTERVAL, NodeLeases, PendingClaim, PendingRelease, RELEASE_TRANSMISSIONS,
};
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimEpoch, ClaimResponse, max_requested_lease};
use crate::wire::message::{Claim, Grant, LeaseRelease, Message};
use crate::wire::voters::VoterMessage;

/// The pause between two attempts of a claim doubles after this many attempts. It grows from a tick
/// to a quarter of a lease.
const ATTEMPTS_PER_DOUBLING: u32 = 4;
const MAX_DOUBLINGS: u32 = 3;

/// The last claims that this node has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClaimBatch {
    sent_at: Time,
    /// How many batches before it got no answer from a majority.
    unanswered: u32,
}

/// Where a claimant runs, compared with the earlier process of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Succession {
    /// The claimant has the same disk and address as the earlier process, so it has taken over
    /// whatever that process left, and inherits its promises.
    SameHost,
    /// The earlier host may still have the items.
    OtherHost,
}

impl NodeLeases {
    /// Sends a pending claim at once and a few times more, because the former holder released the
    /// item.
    pub(crate) fn expedite_claim(&mut self, cx: &mut Ctx, id: ItemId) {
        let Some(at) = cx.item_index.find(id) else { return };
        if let Some(pending) = self.pending_claims.get_mut(&at) {
            pending.retry_at = cx.now;
            pending.fast_retries = 4;
            pending.attempts = 0;
            cx.timers.set(NodeTimer::Lease, cx.now);
        }
    }

    /// Queues a release message for an item that is down here. It goes to the item's assigned
    /// holders, which announce it again so that clients switch to them (K4), and to the voters if
    /// it ends a claim. `counter` is that of the claim, or 0 if there was none.
    pub(crate) fn queue_release(&mut self, cx: &mut Ctx, id: ItemId, counter: u32) {
        if let Some(last) = self.pending_releases.last_mut()
            && last.is_unsent()
            && last.items.len() < limits::CLAIMS_PER_DATAGRAM
        {
            last.items.push((id.0, counter));
        } else {
            let items = vec![(id.0, counter)];
            self.pending_releases.push(PendingRelease { items, transmissions_left: RELEASE_TRANSMISSIONS });
        }
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
    }

    /// Sends all queued releases. `holders` has, for each of them, the servers to which its items
    /// belong.
    pub(crate) fn send_releases(&mut self, cx: &mut Ctx, holders: &[BTreeSet<usize>]) {
        let session = self.holder.session();
        let releases = std::mem::take(&mut self.pending_releases);
        debug_assert_eq!(releases.len(), holders.len(), "each release needs its list of holders");

        for (PendingRelease { items, transmissions_left }, holders) in releases.into_iter().zip(holders) {
            let mut receivers = holders.clone();
            if items.iter().any(|(_, counter)| *counter > 0) {
                receivers.extend(cx.lease_granters());
            }
            receivers.remove(&cx.config.me);

            for server in receivers {
                cx.send(server, &Message::Release(LeaseRelease { session, items: items.clone() }));
            }
            if transmissions_left > 1 {
                self.pending_releases
                    .push(PendingRelease { items, transmissions_left: transmissions_left - 1 });
            }
        }
    }

    /// Sends the claims that are due to the voters that have not granted them, and all claims to
    /// voters that disagreed with a renewal.
    pub(crate) fn send_claims(&mut self, cx: &mut Ctx, members: &Membership) {
        let due = self.take_due_claims(cx, members);
        self.draw_token(cx, &due);

        if !self.voters_to_resync.is_empty() {
            let claimed: Vec<_> = self.holder.claimed().collect();
            for voter in std::mem::take(&mut self.voters_to_resync) {
                self.claim_from(cx, members, voter, &claimed);
            }
        }
        if due.is_empty() {
            return;
        }

        for voter in cx.lease_granters() {
            let missing: Vec<_> = due
                .iter()
                .copied()
                .filter(|at| !self.holder.has(voter, *at) || self.tokens[*at].awaits(voter, cx.now))
                .collect();
            self.claim_from(cx, members, voter, &missing);
        }
        self.slow_down_granted_claims(cx);
    }

    /// Stops sending the claims that all voters have granted. A claim that only a quorum has
    /// granted is repeated every quarter of a lease, and also as soon as a voter's refusal ends. In
    /// a rolling restart, the next voter may stop right after the previous one has left its
    /// quarantine.
    fn slow_down_granted_claims(&mut self, cx: &Ctx) {
        let voters = if cx.voting.is_legacy() { cx.config.voters.clone() } else { cx.lease_granters() };
        let has_token = |at: usize| cx.voting.set().is_none() || self.tokens[at].confirmed.is_some();
        self.pending_claims.retain(|at, _| {
            let is_complete = has_token(*at) && voters.iter().all(|voter| self.holder.has(*voter, *at));
            !is_complete
        });

        for (at, pending) in &mut self.pending_claims {
            let is_leased =
                has_token(*at) && self.holder.deadline(*at).is_some_and(|deadline| deadline > cx.now);
            if !is_leased || pending.retry_at <= cx.now {
                continue;
            }

            let mut retry_at = cx.now + self.lease / 4;
            if let Some(refused_until) = pending.refused_until.filter(|until| *until > cx.now) {
                retry_at = retry_at.min(refused_until);
            }
            pending.retry_at = pending.retry_at.max(retry_at);
        }
    }

    /// Returns the claims that are to be sent now, and schedules their next attempts.
    fn take_due_claims(&mut self, cx: &mut Ctx, members: &Membership) -> Vec<usize> {
        if self.pending_claims.is_empty() {
            return Vec::new();
        }
        if let Some(next) = self.next_claim_batch(cx, members).filter(|next| cx.now < *next) {
            cx.timers.set_earlier(NodeTimer::Lease, next);
            return Vec::new();
        }

        let tick = self.tick_interval();
        let timeout = (2 * self.quorum_round_trip(cx)).min(self.lease / 4);
        // All claims get the same jitter, so that they stay in the same datagrams.
        let mut jitter = None;

        let mut due = Vec::new();
        for (at, pending) in &mut self.pending_claims {
            if pending.retry_at > cx.now || self.holder.epoch(*at).is_none() {
                continue;
            }
            due.push(*at);

            let doublings = (pending.attempts / ATTEMPTS_PER_DOUBLING).min(MAX_DOUBLINGS);
            let pause = if pending.fast_retries > 0 {
                pending.fast_retries -= 1;
                FAST_RETRY_INTERVAL
            } else if doublings == 0 {
                tick
            } else {
                let jitter = *jitter.get_or_insert_with(|| cx.rng.random_range(0.75..1.0));
                (tick * 2u32.pow(doublings)).mul_f64(jitter)
            };
            pending.attempts = pending.attempts.saturating_add(1);
            pending.retry_at = cx.now + pause.max(timeout);
        }

        if !due.is_empty() {
            let unanswered = if self.has_claim_answers(cx) { 0 } else { self.claim_batch.unanswered + 1 };
            self.claim_batch = ClaimBatch { sent_at: cx.now, unanswered };
        }
        due
    }

    /// Returns the earliest time for more claims in a large cluster; none in a small one. Each
    /// holder then has one batch under way, so that voters which fall behind get fewer claims
    /// instead of more.
    pub(crate) fn next_claim_batch(&self, cx: &Ctx, members: &Membership) -> Option<Time> {
        let pause = if self.has_claim_answers(cx) {
            self.quorum_round_trip(cx).max(FAST_RETRY_INTERVAL)
        } else {
            let backoff = 2u32.pow(self.claim_batch.unanswered.min(MAX_DOUBLINGS));
            self.tick_interval() * backoff * members.overload_factor(cx)
        };
        cx.is_large_cluster().then(|| self.claim_batch.sent_at + pause.min(self.lease / 2))
    }

    /// Returns whether a majority of the voters has answered the last claims that it got.
    fn has_claim_answers(&self, cx: &Ctx) -> bool {
        let voters = &cx.config.voters;
        let answered = voters.iter().filter(|voter| {
            **voter == cx.config.me
                || self.renewals.get(*voter).is_none_or(|renewal| renewal.claims_sent_at.is_none())
        });
        answered.count() >= majority(voters.len())
    }

    /// Claims items from a voter, which may be this node.
    pub(crate) fn claim_from(&mut self, cx: &mut Ctx, members: &Membership, voter: usize, items: &[usize]) {
        let mut items: Vec<_> = items.iter().copied().filter(|at| self.may_ask(cx, voter, *at)).collect();
        items.sort_by_key(|at| self.tokens[*at].proposed);

        if voter == cx.config.me {
            self.claim_from_self(cx, members, &items);
            // The claims are decided now, so only the votes on their tokens are left.
            items.retain(|at| self.tokens[*at].proposed.is_some());
        }

        let parts = self.claim_entries(cx, &items);
        if parts.is_empty() {
            return;
        }

        let session = self.holder.session();
        let sent = cx.now.as_nanos();
        let lease_ms = self.lease_ms();
        for (token, entries) in parts {
            let claim = Claim { electorate: cx.voters_hash, session, sent, lease_ms, items: entries };
            if voter == cx.config.me {
                self.vote_on_token(cx, voter, &claim, token);
            } else if let Some((set, disk)) = cx.voting.claim_target(voter) {
                cx.send_to_voter(voter, &VoterMessage::Claim(set, disk, token, claim));
            } else {
                cx.send(voter, &Message::Claim(claim));
            }
        }
        self.renewals.entry(voter).or_default().claims_sent_at = Some(cx.now);
    }

    /// Claims items from this node itself, as a voter.
    pub(crate) fn claim_from_self(&mut self, cx: &mut Ctx, members: &Membership, items: &[usize]) {
        let me = cx.config.me;
        if !items.is_empty() {
            self.store_lease(cx, self.lease);
        }

        for at in items {
            let Some(epoch) = self.holder.epoch(*at) else { continue };
            self.detach(*at);

            let id = cx.item_index.id(*at);
            let addresses = self.addresses.ids(cx, *at);
            let claim = ItemClaim { position: *at, by: me, epoch, lease: self.lease, addresses };
            let decision = self.decide_claim(cx, members, claim);
            let (answer, retry_after) = match decision {
                ClaimDecision::Granted => (ClaimResponse::Granted, None),
                ClaimDecision::Refused(wait) => (ClaimResponse::Refused, Some(wait)),
                ClaimDecision::Stale => (ClaimResponse::Refused, None),
            };

            cx.history.record_claim_response(id, cx.hash_of(me), retry_after, cx.now);
            self.holder.answered(me, (*at, id), epoch.counter, cx.now, answer, cx.now);
            self.note_grant(*at, answer, cx.now);

            if let Some(wait) = retry_after
                && let Some(pending) = self.pending_claims.get_mut(at)
            {
                let refused_until = pending.note_refusal(wait, cx.now);
                // The quorum may lack only this vote, and then no other refusal brings the retry
                // forward.
                pending.retry_at = pending.retry_at.min(refused_until);
                cx.timers.set_earlier(NodeTimer::Lease, pending.retry_at);
            }
            cx.changes.step_items.push(id);
        }
    }

    /// Records when a claim got its first grant.
    pub(crate) fn note_grant(&mut self, at: usize, answer: ClaimResponse, now: Time) {
        if answer == ClaimResponse::Granted
            && let Some(pending) = self.pending_claims.get_mut(&at)
        {
            pending.first_granted_at.get_or_insert(now);
        }
    }

    /// Returns the claims that have to begin anew: those that some voters granted a while ago, but
    /// no quorum, and those whose lease has had a gap, which voids its token.
    pub(crate) fn split_votes(&self, now: Time) -> Vec<usize> {
        // The other grants may be on their way.
        let slowest = self.renewals.values().map(|renewal| renewal.round_trip).max().unwrap_or_default();
        let timeout = self.lease / 4 + 2 * slowest;

        let split = self.pending_claims.iter().filter_map(|(&at, pending)| {
            let is_split = pending.first_granted_at.is_some_and(|since| now.since(since) > timeout)
                && !self.kernel_lifetimes.contains_key(&at)
                && self.holder.epoch(at).is_some()
                && self.holder.deadline(at).is_none_or(|deadline| deadline <= now);
            is_split.then_some(at)
        });
        let lapsed = self.shared.detached().iter().copied().filter(|at| self.tokens[*at].has_lapsed(now));
        split.chain(lapsed).collect()
    }

    /// Gives up claims, and claims the items again after a random pause, so that rivals do not
    /// split the votes again. All items get the same pause, so that they stay in the same
    /// datagrams.
    pub(crate) fn back_off_claims(&mut self, cx: &mut Ctx, items: &[ItemRef]) {
        if items.is_empty() {
            return;
        }

        let retry_at = cx.now + Duration::from_millis(cx.rng.random_range(0..500));
        for &at in items {
            self.release_lease(cx, at);
            self.pending_claims.insert(cx.item_index.at(at), PendingClaim::new(retry_at));
            cx.timers.set_earlier(NodeTimer::Item(at), retry_at);
        }
    }

    /// Handles a claim in the older format (rule R9), as a voter. Such a claim counts only if its
    /// `electorate`, the hash of the claimant's list of voters, equals this node's.
    pub(crate) fn on_claim(&mut self, cx: &mut Ctx, members: &mut Membership, from: usize, claim: &Claim) {
        if claim.electorate != cx.voters_hash {
            return members.report_config_skew(cx, from);
        }
        if cx.grants_leases(cx.config.me) {
            // This format does not name the claimant's disk, so the same host is assumed.
            self.grant(cx, members, from, claim, Succession::SameHost);
        }
    }

    /// Answers a claim that this node may grant.
    pub(crate) fn grant(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        from: usize,
        claim: &Claim,
        succession: Succession,
    ) {
        if claim.items.len() > limits::CLAIMS_PER_DATAGRAM {
            return;
        }

        let lease = Duration::from_millis(u64::from(claim.lease_ms)).min(limits::MAX_LEASE_TTL);
        if lease > max_requested_lease(&cx.config) {
            // The claimant has another config, which the catalog has not brought yet.
            self.extend_quarantine(cx, lease);
        }
        self.store_lease(cx, lease);

        let mut grant =
            Grant { session: claim.session, sent: claim.sent, granted: Vec::new(), refused: Vec::new() };
        // Each chunk is one item, followed by its addresses (see `addresses.rs`).
        for entries in claim.items.chunk_by(|_, (_, counter)| *counter == ADDRESS_ENTRY) {
            let [(id, counter), addresses @ ..] = entries else { continue };
            let Some(at) = cx.item_index.find(ItemId(*id)) else { continue };

            let epoch = ClaimEpoch { session: claim.session, counter: *counter };
            let addresses = addresses.iter().map(|(address, _)| *address).collect();
            let item = ItemClaim { position: at, by: from, epoch, lease, addresses };
            let must_wait = succession == Succession::OtherHost
                && self.voter.is_promised_to_earlier_run(at, from, claim.session, cx.now);
            let decision = if must_wait {
                ClaimDecision::Refused(self.voter.promised_for(at, cx.now))
            } else {
                self.decide_claim(cx, members, item)
            };

            match decision {
                ClaimDecision::Granted => {
                    cx.counters.leases.granted += 1;
                    grant.granted.push((*id, *counter));
                }
                ClaimDecision::Refused(wait) => {
                    cx.counters.leases.refused += 1;
                    let wait = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
                    grant.refused.push((*id, *counter, wait));
                }
                ClaimDecision::Stale => {}
            }
        }
        cx.send(from, &Message::Grant(grant));
    }

    /// Handles a voter's answer to a claim of this node.
    pub(crate) fn on_grant(&mut self, cx: &mut Ctx, voter: usize, grant: &Grant) {
        let sent = Time::from_nanos(grant.sent);
        // The answer may be for an earlier process, or from a disk that no longer votes.
        if grant.session != self.holder.session() || sent < self.disks_changed_at {
            return;
        }
        self.note_round_trip(voter, sent, cx.now);
        self.renewals.entry(voter).or_default().claims_sent_at = None;

        for &(id, counter) in &grant.granted {
            let id = ItemId(id);
            let Some(at) = cx.item_index.find(id) else { continue };
            self.detach(at);
            self.holder.answered(voter, (at, id), counter, sent, ClaimResponse::Granted, cx.now);
            self.on_item_granted(cx, voter, at);
        }

        for &(id, counter, wait_ms) in &grant.refused {
            let id = ItemId(id);
            let Some(at) = cx.item_index.find(id) else { continue };
            self.detach(at);
            self.holder.answered(voter, (at, id), counter, sent, ClaimResponse::Refused, cx.now);
            self.on_item_refused(cx, voter, at, Duration::from_millis(wait_ms.into()));
        }
    }

    fn on_item_granted(&mut self, cx: &mut Ctx, voter: usize, at: usize) {
        let id = cx.item_index.id(at);
        self.note_grant(at, ClaimResponse::Granted, cx.now);
        self.follow_token(cx, at);

        cx.history.record_claim_response(id, cx.hash_of(voter), None, cx.now);
        cx.counters.leases.got += 1;
        cx.changes.step_items.push(id);

        // New voters may be asked only once the former ones have granted the item (rule V4).
        let awaits_new_voters = cx.voting.former.is_some() && self.holder.deadline(at) <= Some(cx.now);
        if awaits_new_voters && self.holder.has_former_quorum(at, cx.now) {
            self.expedite_claim(cx, id);
        }
    }

    /// Schedules the next attempt of a claim that a voter refuses for the time of `wait`.
    fn on_item_refused(&mut self, cx: &mut Ctx, voter: usize, at: usize, wait: Duration) {
        let id = cx.item_index.id(at);
        cx.history.record_claim_response(id, cx.hash_of(voter), Some(wait), cx.now);
        cx.counters.leases.denied += 1;
        cx.changes.step_items.push(id);
        if !self.is_claimed(at) {
            return;
        }

        let earliest = cx.now + wait.min(self.lease / 16);
        let pending = self.pending_claims.entry(at).or_insert(PendingClaim::new(earliest));
        let refused_until = pending.note_refusal(wait, cx.now);
        if pending.fast_retries == 0 {
            pending.retry_at = pending.retry_at.min(refused_until).max(earliest);
        }
        cx.timers.set_earlier(NodeTimer::Lease, pending.retry_at);
    }

    /// Handles another server's message that it has released items: ends its claims on them, and
    /// announces those that this node holds again.
    pub(crate) fn on_release(&mut self, cx: &mut Ctx, from: usize, release: &LeaseRelease) {
        for (id, counter) in &release.items {
            let id = ItemId(*id);
            let Some(at) = cx.item_index.find(id) else { continue };
            // The counter is 0 for an item without a lease, which only has to be announced again.
            if *counter > 0 {
                let epoch = ClaimEpoch { session: release.session, counter: *counter };
                self.voter.release((at, id), from, epoch);
                self.expedite_claim(cx, id);
            }
            cx.changes.reannounce.push(id);
        }
    }
}
