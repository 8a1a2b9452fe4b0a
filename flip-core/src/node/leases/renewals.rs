//! Renewals of leases, on both sides. `self.holder` and `self.voter` are this node's state in its
//! two roles.
//!
//! The lease timer of a holder calls `NodeLeases::send_renewals`:
//!
//! 1. The holder sends each voter a *digest*: a checksum of all its claims that the voter has
//!    granted.
//! 2. If the voter's promises give the same digest, the voter extends them all.
//! 3. The holder extends the grants, counted from when it *sent* the renewal. If the voter has
//!    disagreed, the holder sends it all claims again (a *resync*).
//!
//! So a renewal costs the same for one item as for thousands. A *tick* is a 32nd of the lease's
//! length. In a large cluster, holders renew and retry less often, to spare the voters.
//!
//! A lease needs only a quorum. So where renewals are the heartbeat (`heartbeat.rs`), a holder at
//! rest renews in *rounds*: each goes to the quorum of voters that have waited longest. The other
//! voters are asked only if the round has not extended the leases in time.

use std::time::Duration;

use smallvec::SmallVec;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, RenewalState};
use crate::node::membership::Membership;
use crate::wire::message::{Message, RenewRequest, RenewResponse};
use crate::wire::voters::VoterMessage;

/// Shortest pause between two renewals, unless the lease is too short for it.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

/// After this many unanswered renewals in a row, a voter gets them only at the usual interval.
const MAX_FAST_RENEWALS: u32 = 20;

impl NodeLeases {
    /// Sends the renewals that are due. Those that are half due go with them, so that this process
    /// wakes up once for all voters.
    pub(crate) fn send_renewals(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        voters: impl Iterator<Item = usize> + Clone,
    ) {
        if self.next_round(cx).is_some_and(|due| due <= cx.now) {
            self.send_round(cx, members, voters.clone());
        }
        if !voters.clone().any(|voter| self.next_renewal(cx, members, voter).is_some_and(|due| due <= cx.now))
        {
            return;
        }

        // With many holders, no renewal is sent early: the load on the voters matters more than the
        // wake-ups.
        let interval = self.renewal_interval(cx);
        let early = if cx.is_large_cluster() { Duration::ZERO } else { interval / 2 };
        for voter in voters {
            if self.is_renewal_due(cx, members, voter, self.renewal_pause(cx, voter, interval - early)) {
                self.send_renewal(cx, voter);
            }
        }
    }

    /// Returns when the next round is due; none unless this node renews in rounds.
    pub(crate) fn next_round(&self, cx: &Ctx) -> Option<Time> {
        let is_at_rest = self.holder.count() > 0
            && self.pending_claims.is_empty()
            && self.shared.detached().is_empty()
            && cx.voting.former.is_none()
            && !self.is_busy(cx.now);

        let last_extended = self.shared.until() - self.lease;
        (self.has_heartbeat && is_at_rest)
            .then(|| last_extended.max(self.last_round) + self.renewal_interval(cx))
    }

    fn send_round(&mut self, cx: &mut Ctx, members: &Membership, voters: impl Iterator<Item = usize>) {
        let mut up: SmallVec<[usize; 8]> = voters.filter(|voter| members.view.is_up(*voter)).collect();
        up.sort_by_key(|voter| self.renewals.get(voter).and_then(|renewal| renewal.sent));

        self.last_round = cx.now;
        for voter in up.into_iter().take(self.holder.needed() - usize::from(cx.is_voter())) {
            self.send_renewal(cx, voter);
        }
    }

    /// Returns how long after its last renewal a voter gets one outside of a round. That is `usual`
    /// unless the rounds do their job.
    fn renewal_pause(&self, cx: &Ctx, voter: usize, usual: Duration) -> Duration {
        let sent = self.renewals.get(&voter).and_then(|renewal| renewal.sent);
        let (Some(sent), Some(_)) = (sent, self.next_round(cx)) else { return usual };

        let interval = self.renewal_interval(cx);
        let timeout = self.tick_interval().max(2 * self.quorum_round_trip(cx)).min(self.lease / 8);
        let round_has_failed = self.shared.until() - self.lease + interval + timeout;
        round_has_failed.since(sent).clamp(usual, 2 * interval + self.tick_interval())
    }

    fn is_renewal_due(&self, cx: &Ctx, members: &Membership, voter: usize, pause: Duration) -> bool {
        self.renewal_after(cx, members, voter, pause).is_some_and(|due| due <= cx.now)
    }

    /// Returns when a voter gets its next renewal at the latest; none if there is nothing to renew.
    pub(crate) fn next_renewal(&self, cx: &Ctx, members: &Membership, voter: usize) -> Option<Time> {
        self.renewal_after(cx, members, voter, self.renewal_pause(cx, voter, self.renewal_interval(cx)))
    }

    /// Returns when a voter gets its next renewal: `pause` after the newest one, or sooner if the
    /// answer to that one is overdue. None if there is nothing to renew.
    fn renewal_after(&self, cx: &Ctx, members: &Membership, voter: usize, pause: Duration) -> Option<Time> {
        self.holder.digest(voter)?;
        let Some(renewal) = self.renewals.get(&voter) else { return Some(Time::ZERO) };

        let retries_soon = renewal.repetitions < MAX_FAST_RENEWALS && members.view.is_up(voter);
        let due = renewal.sent.map(|sent| match renewal.unanswered_since {
            Some(since) if retries_soon => self.repetition_due(cx, renewal, since).min(sent + pause),
            _ => sent + pause,
        });
        Some(due.unwrap_or(Time::ZERO))
    }

    /// Returns when a renewal is repeated that has had no answer `since` then. The first repetition
    /// waits for the round trip, and the others follow after a tick each. In a large cluster they
    /// back off, so that a slow voter does not get even more load.
    fn repetition_due(&self, cx: &Ctx, renewal: &RenewalState, since: Time) -> Time {
        let ticks = if cx.is_large_cluster() { 2 + renewal.repetitions / 2 } else { 1 };
        let overdue_at = since + renewal.round_trip * 3 / 2;
        overdue_at.max(renewal.sent.unwrap_or(since) + self.tick_interval() * ticks)
    }

    /// Returns the time between two renewals: an eighth of the lease, but at least 200 ms. It is
    /// never more than a quarter of the lease, which is also the interval if the voters have many
    /// holders. A heartbeat takes up to a third, unless this node is busy.
    pub(crate) fn renewal_interval(&self, cx: &Ctx) -> Duration {
        let quarter = self.lease / 4;
        let usual = if cx.is_large_cluster() {
            reached!("scale: leases were renewed less often");
            quarter
        } else {
            (self.lease / 8).max(MIN_RENEWAL_INTERVAL.min(quarter))
        };
        if !self.has_heartbeat || self.is_busy(cx.now) {
            return usual;
        }

        // A silence that the profile tolerates may begin just before a renewal. After it, a quarter
        // of the lease is left for the repetition and the release margin.
        (3 * quarter).saturating_sub(cx.config.timing.ping_timeout).clamp(usual, self.lease / 3)
    }

    /// Asks a voter to renew everything that it has granted.
    pub(crate) fn send_renewal(&mut self, cx: &mut Ctx, voter: usize) {
        let Some(digest) = self.holder.digest(voter) else { return };
        let renewal = self.renewals.entry(voter).or_default();
        renewal.repetitions = renewal.unanswered_since.map_or(0, |_| renewal.repetitions.saturating_add(1));
        renewal.unanswered_since.get_or_insert(cx.now);
        renewal.sent = Some(cx.now);

        let renew = RenewRequest {
            electorate: cx.voters_hash,
            session: self.holder.session(),
            sent: cx.now.as_nanos(),
            lease_ms: self.lease_ms(),
            digest,
        };
        // If the servers have agreed on a voter set, the renewal names that set and the id of the
        // voter's disk. Otherwise it names the listed voters (see `on_renew`).
        match cx.voting.claim_target(voter) {
            Some((set, disk)) => cx.send_to_voter(voter, &VoterMessage::Renew(set, disk, renew)),
            None => cx.send(voter, &Message::Renew(renew)),
        }
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
    }

    /// Sends a renewal that is nearly due along with something else for the same server.
    pub(crate) fn piggyback_renewal(&mut self, cx: &mut Ctx, members: &Membership, to: usize) {
        // Beside a heartbeat, pings are too rare to spare a renewal.
        let may_piggyback = !self.has_heartbeat && self.holder.count() > 0 && cx.grants_leases(to);
        if may_piggyback && self.is_renewal_due(cx, members, to, self.lease / 16) {
            self.send_renewal(cx, to);
        }
    }

    /// Renews the grants that this node, as a voter, gave to itself. If they differ from its
    /// claims, it claims all items again.
    pub(crate) fn renew_own(&mut self, cx: &mut Ctx, members: &Membership) {
        let me = cx.config.me;
        let Some(digest) = self.holder.digest(me) else { return };
        // After a restart, this voter must know how long its earlier promises may last.
        self.persist_promise_length(cx, self.lease);

        let index = &cx.item_index;
        if self.voter.renew(me, digest, self.lease, |position| index.id(position), cx.now) {
            self.holder.renewed(me, cx.now, cx.now);
        } else {
            let claimed: Vec<_> = self.shared.claims().collect();
            self.claim_from_self(cx, members, &claimed);
        }
    }

    /// Handles a renewal among nodes without a catalog, as a voter. It counts only if its
    /// `electorate`, the hash of the holder's list of voters, equals this node's.
    pub(crate) fn on_renew(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        from: usize,
        renew: &RenewRequest,
    ) {
        if renew.electorate != cx.voters_hash {
            return members.report_config_skew(cx, from);
        }
        if cx.grants_leases(cx.config.me) {
            self.grant_renewal(cx, members, from, renew);
        }
    }

    /// Answers a renewal that this node may grant.
    pub(crate) fn grant_renewal(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        from: usize,
        renew: &RenewRequest,
    ) {
        let lease = Duration::from_millis(u64::from(renew.lease_ms)).min(limits::MAX_LEASE_TTL);
        self.persist_promise_length(cx, lease);
        // A renewal also serves to detect clock drift, and as a heartbeat: a holder whose next
        // renewal is overdue is suspected.
        self.compare_clocks(cx, members, from, renew);
        self.note_renewal(cx, members, from, lease);

        let index = &cx.item_index;
        let done = self.voter.renew(from, renew.digest, lease, |position| index.id(position), cx.now);
        cx.send(from, &Message::Renewed(RenewResponse { session: renew.session, sent: renew.sent, done }));
    }

    /// Handles a voter's answer to a renewal. If it disagrees about its grants, it gets all claims
    /// again.
    pub(crate) fn on_renewed(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        voter: usize,
        renewed: RenewResponse,
    ) {
        // An answer to an earlier session is ignored, because its `sent` and its digest are not
        // this holder's.
        if renewed.session != self.holder.session() {
            return;
        }

        let sent = Time::from_nanos(renewed.sent);
        let renewal = self.renewals.entry(voter).or_default();
        if sent <= cx.now {
            if renewal.unanswered_since.is_some_and(|since| since <= sent) {
                // Later renewals may be on their way.
                renewal.unanswered_since = renewal.sent.filter(|newest| *newest > sent);
                renewal.repetitions = 0;
            }
            self.note_round_trip(voter, sent, cx.now);
            members.on_answer(cx, voter, sent);
            self.note_renewal_answer(cx, members, voter);
            if self.is_majority_late(cx) {
                self.claim_window.shrink();
            }
        }

        if renewed.done {
            self.holder.renewed(voter, sent, cx.now);
            // The lease timer passes the new deadline on to the packet filter. With few items that
            // is cheap, so it runs at once, while the process is awake anyway. Its work grows with
            // the claims that it checks one by one (`detached`), and with the addresses whose
            // lifetime in the kernel it refreshes.
            let has_many =
                self.shared.detached().len().max(self.kernel_lifetimes.len()) > cx.scale.eager_refreshes;
            let pause = if has_many { self.tick_interval() } else { Duration::ZERO };
            cx.timers.set_earlier(NodeTimer::Lease, cx.now + pause);
        } else if self.voters_to_resync.insert(voter) {
            cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
        }
    }

    /// Records how long a voter took to answer a message that was sent at `sent`.
    pub(super) fn note_round_trip(&mut self, voter: usize, sent: Time, now: Time) {
        self.renewals.entry(voter).or_default().round_trip = now.since(sent).min(self.lease / 2);
    }

    /// Returns how long a majority of the voters has lately taken to answer.
    pub(super) fn quorum_round_trip(&self, cx: &Ctx) -> Duration {
        let mut round_trips: SmallVec<[Duration; 8]> = cx
            .config
            .voters
            .iter()
            .map(|voter| self.renewals.get(voter).map_or(Duration::ZERO, |renewal| renewal.round_trip))
            .collect();
        round_trips.sort_unstable();
        round_trips.get(round_trips.len() / 2).copied().unwrap_or_default()
    }
}
