//! The voter's side of leases. A node may hold an item only while a majority of the voters has
//! granted its claim. A voter that grants a claim *promises* the item to that node until the lease
//! ends, and refuses all other nodes meanwhile.
//!
//! `LeaseVoter` only keeps the books: `node::leases` passes it each message, and sends the answers.
//!
//! - `claim` makes a promise.
//! - `renew` extends all promises to one node at once. The renewal names the claims by
//!   one *digest*, the sum of their hashes.
//! - `release` ends a promise early, and `release_all` all promises to a node.
//!
//! Promises are not stored. So after a restart the voter is in *quarantine*: it grants nothing
//! until any promise of its previous run has ended. Only the length of its promises is stored (by
//! the caller), so that the next run knows how long to wait. R1 to R10 are in
//! `docs/internals/guarantees.md`.

use std::collections::VecDeque;
use std::time::Duration;

use super::by_slot::BySlot;
use super::{ClaimEpoch, promise_duration, quarantine_duration, wait_after_renewal};
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

/// All promises of one voter. Nodes are positions in the server list. An item is given by its
/// position `at` in an [`ItemIndex`](super::ItemIndex), and by its `id` where a digest needs that.
#[derive(Debug)]
pub struct LeaseVoter {
    /// Until then, nothing is promised, because promises from before the restart may still be valid
    /// (R4).
    quarantined_until: Time,
    /// True if the quarantine does not apply, because this server has a new disk. It then counts as
    /// a voter only after a change of the voter set, which outlasts the promises of its earlier
    /// runs (rule V3 in `rules::voters`).
    skips_quarantine: bool,
    /// False if the length of promises cannot be stored. Then nothing is promised, because the next
    /// run would not know how long its quarantine must be (R4).
    persistent: bool,
    /// Until then, nothing new is promised, because the voter set has changed (R9).
    no_new_grants_until: Time,
    /// The last promise of each item, which may have expired.
    promises: BySlot<LeasePromise>,
    /// The newest release of each item, as the node and its claim. A claim from before it that
    /// arrives late is not granted.
    released: BySlot<(usize, ClaimEpoch)>,
    by_holder: SortedMap<usize, HolderPromises>,
    /// The ends of promises to servers that the config has dropped. Only time ends them.
    orphaned: SortedMap<ItemId, Time>,
    /// The times to stop of the few promises that have one, by their claims.
    stops: SortedMap<ClaimEpoch, PromisedStop>,
}

/// How long a promise outlasts the lease, so that the holder can stop the item (R15).
#[derive(Clone, Copy, Debug, Default)]
struct PromisedStop {
    length: Duration,
    /// When the claim that named it was sent, by the holder's clock.
    named_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct LeasePromise {
    /// The node that holds the item.
    to: usize,
    epoch: ClaimEpoch,
    /// The end without renewals; `LeaseVoter::until` includes them.
    until: Time,
}

/// The promises to one node as a whole.
#[derive(Clone, Debug, Default)]
struct HolderPromises {
    /// Sum of the digests of its claims.
    digest: u64,
    /// The end that renewals gave all of them.
    until: Time,
    /// The digests of the claims whose grants may be on their way, with their times, the oldest
    /// first.
    recent: VecDeque<(u64, Time)>,
    /// The claim up to which the node has last released all of its claims.
    released_up_to: Option<ClaimEpoch>,
}

impl HolderPromises {
    /// Returns whether a renewal's digest is that of these claims, or of all but the newest ones,
    /// whose grants may not have reached the holder yet. Either way, all that the digest names is
    /// promised.
    fn covers_renewal(&self, digest: u64) -> bool {
        let mut sum = self.digest;
        for (share, _) in self.recent.iter().rev() {
            if sum == digest {
                return true;
            }
            sum = sum.wrapping_sub(*share);
        }
        sum == digest
    }

    /// Adds a claim that is granted now, by its share in the digest.
    fn add(&mut self, share: u64, lease: Duration, now: Time) {
        self.digest = self.digest.wrapping_add(share);
        self.prune_recent(lease, now);
        self.recent.push_back((share, now));
    }

    /// Drops the recent claims that were granted at least `lease` ago. Such a grant would have
    /// expired on arrival, so a renewal no longer needs to be matched without it.
    fn prune_recent(&mut self, lease: Duration, now: Time) {
        let expired = self.recent.partition_point(|(_, granted_at)| now.since(*granted_at) >= lease);
        self.recent.drain(..expired);
    }
}

/// A voter's answer to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimDecision {
    /// The item is promised to the claimant.
    Granted,
    /// The item is promised to another node, or this voter promises nothing yet. A retry within
    /// this time will be refused too.
    Refused(Duration),
    /// The claim is older than the newest one known of the same process: it gets no answer.
    Stale,
}

impl LeaseVoter {
    /// Creates a voter that has just started and may have forgotten promises, for leases of
    /// `lease`. `_items`, the number of items, is unused.
    #[must_use]
    pub fn new(_items: usize, lease: Duration, now: Time) -> Self {
        Self {
            quarantined_until: now + quarantine_duration(lease),
            skips_quarantine: false,
            persistent: true,
            no_new_grants_until: Time::ZERO,
            promises: BySlot::default(),
            released: BySlot::default(),
            by_holder: SortedMap::new(),
            orphaned: SortedMap::new(),
            stops: SortedMap::new(),
        }
    }

    /// Sets whether the length of promises can be stored for the next run.
    pub const fn set_remembered(&mut self, remembered: bool) {
        self.persistent = remembered;
    }

    /// Restarts the quarantine at `now`, because the previous run may have promised leases of up to
    /// `lease`, which this run does not remember.
    pub fn restart_quarantine(&mut self, lease: Duration, now: Time) {
        self.quarantined_until = now + quarantine_duration(lease);
    }

    /// Remaps positions after a change to a config with `items` items. `to` maps the positions of
    /// servers, `at` maps an item's old position to the new one, and `id` maps it to the item's id.
    /// Promises for items that are gone are dropped, so they must have ended before this call.
    pub fn reindex(
        &mut self,
        to: &IndexMap,
        (items, at): (usize, &impl Fn(usize) -> Option<usize>),
        id: impl Fn(usize) -> ItemId,
    ) {
        for before in (0..self.promises.len()).filter(|before| at(*before).is_none()) {
            self.forget_item(before, id(before));
        }
        self.reindex_servers(to, id);

        self.promises.reindex(items, at);
        self.released.reindex(items, at);
    }

    /// Like [`Self::reindex`], if no item has moved.
    pub(crate) fn reindex_servers(&mut self, to: &IndexMap, id: impl Fn(usize) -> ItemId) {
        for at in 0..self.promises.len() {
            let Some(promised) = self.promises[at] else { continue };
            if to.server(promised.to).is_none() {
                self.orphaned.insert(id(at), self.until(&promised));
                self.forget(at, id(at));
            }
        }

        self.promises.update(|promised| Some(LeasePromise { to: to.server(promised.to)?, ..promised }));
        self.released.update(|(by, epoch)| Some((to.server(by)?, epoch)));
        to.map_of_servers(&mut self.by_holder);
    }

    /// Drops all that is known of an item, whose promise must have ended.
    pub(crate) fn forget_item(&mut self, at: usize, id: ItemId) {
        self.orphaned.remove(&id);
        self.forget(at, id);
        self.released.take(at);
    }

    /// Records that the voter set has changed. A holder may keep its promises of the earlier
    /// quorum, and nothing new is promised before all those are over (R9).
    pub fn voter_set_changed(&mut self, lease: Duration, now: Time) {
        self.no_new_grants_until = self.no_new_grants_until.max(now + quarantine_duration(lease));
    }

    /// Until when nothing new is promised, because the voter set has changed (R9).
    #[must_use]
    pub const fn nothing_new_until(&self) -> Time {
        self.no_new_grants_until
    }

    /// True if anything is promised to a node now.
    #[must_use]
    pub fn owes(&self, to: usize, now: Time) -> bool {
        self.by_holder.get(&to).is_some_and(|set| set.digest != 0)
            && self.promises.values().any(|promised| promised.to == to && now < self.until(promised))
    }

    /// Returns the rest of the quarantine, during which nothing is promised.
    #[must_use]
    pub fn quarantine_left(&self, now: Time) -> Duration {
        if self.skips_quarantine { Duration::ZERO } else { self.quarantined_until.since(now) }
    }

    pub(crate) const fn quarantine_end(&self) -> Time {
        self.quarantined_until
    }

    pub(crate) const fn end_quarantine_at(&mut self, end: Time) {
        self.quarantined_until = end;
    }

    pub(crate) const fn skips_quarantine(&self) -> bool {
        self.skips_quarantine
    }

    pub(crate) const fn skip_quarantine(&mut self, skips: bool) {
        self.skips_quarantine = skips;
    }

    /// Returns whether a claim on a free item would be granted.
    pub(crate) fn can_grant(&self, now: Time) -> bool {
        self.persistent && self.quarantine_left(now).is_zero() && now >= self.no_new_grants_until
    }

    /// Node `to` claims item `at` under `epoch` for leases of `lease`. An item is promised to one
    /// node at a time (R2).
    pub fn claim(
        &mut self,
        (at, id): (usize, ItemId),
        to: usize,
        epoch: ClaimEpoch,
        lease: Duration,
        now: Time,
    ) -> ClaimDecision {
        if !self.persistent {
            return ClaimDecision::Refused(lease);
        }
        if !self.quarantine_left(now).is_zero() {
            return ClaimDecision::Refused(self.quarantine_left(now));
        }
        if let Some(until) = self.orphaned.get(&id).filter(|until| now < **until) {
            return ClaimDecision::Refused(until.since(now));
        }
        if self.is_stale(at, to, epoch) {
            return ClaimDecision::Stale;
        }

        let mut until = now + promise_duration(lease);
        let previous = self.promises[at];
        let previous_until = previous.map_or(Time::ZERO, |promised| self.until(&promised));
        let is_same_holder = previous.is_some_and(|promised| promised.to == to);
        let is_still_promised = now < previous_until;

        if is_still_promised && !is_same_holder {
            return ClaimDecision::Refused(previous_until.since(now));
        }
        // After a change of the voter set, a holder may only keep what it has (R9).
        if !is_still_promised && now < self.no_new_grants_until {
            return ClaimDecision::Refused(self.no_new_grants_until.since(now));
        }
        debug_assert!(is_same_holder || !is_still_promised, "R2: an item is promised to one node at a time");

        if is_same_holder {
            // The holder's kernel may keep the address until the end of an earlier, longer promise.
            until = until.max(previous_until);
        }

        // A repeated claim is in the holder's digest already.
        let is_repeated = is_same_holder && previous.is_some_and(|promised| promised.epoch == epoch);
        if !is_repeated {
            self.forget(at, id);
            self.by_holder.entry(to).or_default().add(epoch.digest(id), lease, now);
        }
        self.promises[at] = Some(LeasePromise { to, epoch, until });
        ClaimDecision::Granted
    }

    /// Lets a promise that was just made for `lease` last for `stop` longer, also after each
    /// renewal (R15). `sent` orders the claims of one epoch, of which an older one may arrive last.
    pub(crate) fn set_stop(
        &mut self,
        at: usize,
        (length, sent): (Duration, Time),
        lease: Duration,
        now: Time,
    ) {
        let Some(promised) = &mut self.promises[at] else { return };
        if length.is_zero() && !self.stops.contains_key(&promised.epoch) {
            return;
        }

        let stop = self.stops.entry(promised.epoch).or_default();
        if sent > stop.named_at || length > stop.length {
            *stop = PromisedStop { length, named_at: sent.max(stop.named_at) };
        }
        promised.until = promised.until.max(now + wait_after_renewal(lease, stop.length));
    }

    /// Returns the longest time by which a renewal may extend a promise beyond the lease.
    pub(crate) fn longest_stop(&self) -> Option<Duration> {
        self.stops.values().map(|stop| stop.length).filter(|length| !length.is_zero()).max()
    }

    /// Returns whether a claim arrives late: its process has released it, or has claimed the item
    /// again since.
    fn is_stale(&self, at: usize, by: usize, epoch: ClaimEpoch) -> bool {
        let is_released =
            self.released[at].is_some_and(|(node, released)| node == by && released.covers(epoch));
        let is_replaced =
            self.promises[at].is_some_and(|promised| promised.to == by && promised.epoch.follows(epoch));
        let released_up_to = self.by_holder.get(&by).and_then(|set| set.released_up_to);
        is_released || is_replaced || released_up_to.is_some_and(|last| last.covers(epoch))
    }

    /// Node `to` renews everything that it believes to be promised to it. Returns true if this
    /// voter has promised all of that. Otherwise nothing is renewed, and expired promises to the
    /// node are forgotten, so that both agree again after its next claims.
    pub fn renew(
        &mut self,
        to: usize,
        digest: u64,
        lease: Duration,
        ids: impl Fn(usize) -> ItemId,
        now: Time,
    ) -> bool {
        if !self.quarantine_left(now).is_zero() {
            return false;
        }

        // Zero is the digest of no claims.
        let Some(set) = self.by_holder.get_mut(&to) else { return digest == 0 };
        set.prune_recent(lease, now);
        if set.covers_renewal(digest) {
            set.until = set.until.max(now + promise_duration(lease));
            return true;
        }

        for at in 0..self.promises.len() {
            if self.promises[at].is_some_and(|promised| promised.to == to && now >= self.until(&promised)) {
                self.forget(at, ids(at));
            }
        }
        false
    }

    /// Handles the release of an item by node `by`, which has taken it down (R8). It ends only the
    /// claim that it names, or an older one of the same process.
    pub fn release(&mut self, (at, id): (usize, ItemId), by: usize, epoch: ClaimEpoch) {
        let is_late = self.released[at].is_some_and(|(node, known)| node == by && known.follows(epoch));
        if !is_late {
            self.released[at] = Some((by, epoch));
        }

        let ends_promise =
            self.promises[at].is_some_and(|promised| promised.to == by && epoch.covers(promised.epoch));
        if ends_promise {
            self.forget(at, id);
        }
    }

    /// Handles the release of all claims of node `by` up to `last`, whose items it has taken down
    /// (R8). Returns the items that this frees.
    pub(crate) fn release_all(
        &mut self,
        by: usize,
        last: ClaimEpoch,
        ids: impl Fn(usize) -> ItemId,
    ) -> Vec<usize> {
        let set = self.by_holder.entry(by).or_default();
        if set.released_up_to.is_some_and(|known| known.covers(last)) {
            return Vec::new();
        }
        set.released_up_to = Some(last);

        let is_ended = |promised: LeasePromise| promised.to == by && last.covers(promised.epoch);
        let ended: Vec<_> =
            (0..self.promises.len()).filter(|at| self.promises[*at].is_some_and(is_ended)).collect();
        for at in &ended {
            self.forget(*at, ids(*at));
        }
        ended
    }

    /// The node to which an item is promised now.
    #[must_use]
    pub fn promised_to(&self, at: usize, now: Time) -> Option<usize> {
        let promised = self.promises[at].as_ref()?;
        (now < self.until(promised)).then_some(promised.to)
    }

    /// Returns for how much longer an item is promised to a node.
    pub(crate) fn promise_left(&self, at: usize, to: usize, now: Time) -> Duration {
        let promised = self.promises[at].filter(|promised| promised.to == to);
        promised.map_or(Duration::ZERO, |promised| self.until(&promised).since(now))
    }

    /// Returns the claim of an item's last promise, which may have expired.
    pub(crate) fn promised_epoch(&self, at: usize) -> Option<ClaimEpoch> {
        self.promises[at].map(|promised| promised.epoch)
    }

    /// Returns whether an item is promised now to another process of this node than that of
    /// `session`.
    pub(crate) fn is_promised_to_earlier_run(&self, at: usize, to: usize, session: u64, now: Time) -> bool {
        self.promised_to(at, now) == Some(to)
            && self.promises[at].is_some_and(|promised| promised.epoch.session != session)
    }

    /// For how much longer an item is promised.
    pub(crate) fn promised_for(&self, at: usize, now: Time) -> Duration {
        self.promises[at].map_or(Duration::ZERO, |promised| self.until(&promised).since(now))
    }

    /// Like [`Self::promised_for`], but also counts a promise to a server that the config has
    /// dropped.
    pub(crate) fn promised_or_orphaned_for(&self, (at, id): (usize, ItemId), now: Time) -> Duration {
        let orphaned = self.orphaned.get(&id).map_or(Duration::ZERO, |until| until.since(now));
        self.promised_for(at, now).max(orphaned)
    }

    /// Returns the end of a promise, including the renewals.
    fn until(&self, promised: &LeasePromise) -> Time {
        let renewed = self.by_holder.get(&promised.to).map_or(Time::ZERO, |set| set.until);
        let stop =
            self.stops.get(&promised.epoch).map_or(Duration::ZERO, |stop| promise_duration(stop.length));
        promised.until.max(renewed + stop)
    }

    /// Ends the promise of an item, so that no renewal extends it.
    pub(crate) fn forget(&mut self, at: usize, id: ItemId) {
        if let Some(promised) = self.promises.take(at)
            && let Some(set) = self.by_holder.get_mut(&promised.to)
        {
            self.stops.remove(&promised.epoch);
            let share = promised.epoch.digest(id);
            set.digest = set.digest.wrapping_sub(share);
            set.recent.retain(|(recent, _)| *recent != share);
        }
    }
}

#[cfg(any(test, feature = "sweeps"))]
impl LeaseVoter {
    /// Asserts what the fields promise. `id_at` returns the id of the item at a position.
    pub(crate) fn validate(&self, id_at: impl Fn(usize) -> ItemId) {
        let mut digests: SortedMap<usize, u64> = self.by_holder.keys().map(|holder| (*holder, 0)).collect();
        for at in 0..self.promises.len() {
            let Some(promise) = &self.promises[at] else { continue };
            let digest = digests.get_mut(&promise.to).expect("each promise is among those of its holder");
            *digest = digest.wrapping_add(promise.epoch.digest(id_at(at)));
        }

        for (holder, promises) in &self.by_holder {
            assert_eq!(promises.digest, digests[holder], "a renewal of {holder} would extend other promises");
            assert!(promises.recent.iter().is_sorted_by_key(|(_, at)| at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const L: Duration = Duration::from_secs(4);
    const X: (usize, ItemId) = (0, ItemId(70));
    const Y: (usize, ItemId) = (1, ItemId(71));

    fn ids(at: usize) -> ItemId {
        [X.1, Y.1][at]
    }

    fn epoch(session: u64, counter: u32) -> ClaimEpoch {
        ClaimEpoch { session, counter }
    }

    /// A voter past its quarantine, and the time.
    fn voter() -> (LeaseVoter, Time) {
        let voter = LeaseVoter::new(2, L, Time::ZERO);
        (voter, Time::ZERO + quarantine_duration(L))
    }

    #[test]
    fn a_release_of_all_claims_ends_no_later_one_and_none_of_another_process() {
        let (mut voter, now) = voter();
        voter.claim(X, 1, epoch(5, 1), L, now);
        voter.claim(Y, 1, epoch(5, 3), L, now);

        assert_eq!(voter.release_all(2, epoch(5, 3), ids), [0; 0], "another server");
        assert_eq!(voter.release_all(1, epoch(6, 3), ids), [0; 0], "another process");
        assert_eq!(voter.release_all(1, epoch(5, 2), ids), [X.0]);
        assert_eq!((voter.promised_to(X.0, now), voter.promised_to(Y.0, now)), (None, Some(1)));

        assert_eq!(voter.claim(X, 1, epoch(5, 2), L, now), ClaimDecision::Stale, "a claim that comes late");
        assert!(voter.renew(1, epoch(5, 3).digest(Y.1), L, ids, now));
    }

    #[test]
    fn a_restarted_voter_promises_nothing_for_as_long_as_a_forgotten_promise_lasts() {
        let mut voter = LeaseVoter::new(2, L, Time::ZERO);
        let before = Time::ZERO + quarantine_duration(L) - Duration::from_nanos(1);
        assert_eq!(
            voter.claim(X, 1, epoch(5, 1), L, before),
            ClaimDecision::Refused(Duration::from_nanos(1))
        );
        assert!(!voter.renew(1, 0, L, ids, before));
        assert_eq!(
            voter.claim(X, 1, epoch(5, 1), L, before + Duration::from_nanos(1)),
            ClaimDecision::Granted
        );
    }

    #[test]
    fn a_voter_that_cannot_store_its_lease_promises_nothing() {
        let (mut voter, now) = voter();
        voter.set_remembered(false);
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L, now), ClaimDecision::Refused(L));
        voter.set_remembered(true);
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L, now), ClaimDecision::Granted);
    }

    #[test]
    fn a_promise_does_not_end_sooner_because_the_lease_was_made_shorter() {
        let (mut voter, now) = voter();
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L * 10, now), ClaimDecision::Granted);
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L, now), ClaimDecision::Granted);
        let over = now + promise_duration(L * 10);
        let before = over - Duration::from_nanos(1);
        assert_eq!(
            voter.claim(X, 2, epoch(6, 1), L, before),
            ClaimDecision::Refused(Duration::from_nanos(1))
        );
        assert_eq!(voter.claim(X, 2, epoch(6, 1), L, over), ClaimDecision::Granted);
    }

    #[test]
    fn one_promise_per_item_until_it_is_over_or_released() {
        let (mut voter, now) = voter();
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L, now), ClaimDecision::Granted);
        assert_eq!(voter.claim(X, 2, epoch(6, 1), L, now), ClaimDecision::Refused(promise_duration(L)));
        assert_eq!(voter.claim(Y, 2, epoch(6, 2), L, now), ClaimDecision::Granted, "another item");
        assert_eq!(voter.claim(X, 1, epoch(5, 1), L, now + L), ClaimDecision::Granted, "its own, again");
        let over = now + L + promise_duration(L);
        assert_eq!(voter.promised_to(0, over - Duration::from_nanos(1)), Some(1));
        assert_eq!(voter.claim(X, 2, epoch(6, 3), L, over), ClaimDecision::Granted);
        voter.release(X, 1, epoch(5, 1));
        assert_eq!(voter.promised_to(0, over), Some(2), "a release by a non-holder changes nothing");
        voter.release(X, 2, epoch(6, 2));
        assert_eq!(voter.promised_to(0, over), Some(2), "a release of an older claim neither");
        voter.release(X, 2, epoch(6, 3));
        assert_eq!(voter.promised_to(0, over), None);
    }

    #[test]
    fn a_renewal_may_cross_a_grant_but_names_nothing_that_is_not_promised() {
        let (mut voter, now) = voter();
        let (of_x, of_y) = (epoch(5, 1).digest(X.1), epoch(5, 2).digest(Y.1));
        voter.claim(X, 1, epoch(5, 1), L, now);
        assert!(!voter.renew(1, of_x.wrapping_add(of_y), L, ids, now), "Y is not promised");

        voter.claim(Y, 1, epoch(5, 2), L, now);
        assert!(voter.renew(1, of_x, L, ids, now + L / 2), "the grant of Y may be on its way");
        assert_eq!(voter.promised_to(0, now + L / 4 + promise_duration(L)), Some(1));

        // Otherwise a promise of which the holder knows nothing would last for ever.
        assert!(!voter.renew(1, of_x, L, ids, now + L), "it would have arrived by now");

        voter.release(X, 1, epoch(5, 1));
        assert!(!voter.renew(1, of_x, L, ids, now + L), "X is promised no more");
    }

    #[test]
    fn what_arrives_late_is_not_granted() {
        let (mut voter, now) = voter();
        voter.release(X, 1, epoch(5, 7));
        assert_eq!(voter.claim(X, 1, epoch(5, 7), L, now), ClaimDecision::Stale);
        assert_eq!(voter.claim(X, 1, epoch(5, 8), L, now), ClaimDecision::Granted);
        assert_eq!(voter.claim(X, 1, epoch(5, 6), L, now), ClaimDecision::Stale);
        voter.release(X, 1, epoch(5, 7));
        assert_eq!(voter.promised_to(0, now), Some(1), "a release from before the claim");
        // Another run of the same server numbers its claims anew.
        assert_eq!(voter.claim(X, 1, epoch(9, 1), L, now), ClaimDecision::Granted);
        voter.release(X, 1, epoch(5, 8));
        assert_eq!(voter.promised_to(0, now), Some(1), "a release by its previous run");
    }

    #[test]
    fn a_renewal_is_for_all_or_nothing() {
        let (mut voter, now) = voter();
        let (a, b) = (epoch(5, 1), epoch(5, 2));
        voter.claim(X, 1, a, L, now);
        voter.claim(Y, 1, b, L, now);
        let both = a.digest(X.1).wrapping_add(b.digest(Y.1));
        let half = now + L / 2;
        assert!(!voter.renew(1, b.digest(Y.1), L, ids, half));
        assert!(voter.renew(1, both, L, ids, half));
        let over = half + promise_duration(L);
        for at in [0, 1] {
            assert_eq!(voter.promised_to(at, over - Duration::from_nanos(1)), Some(1));
            assert_eq!(voter.promised_to(at, over), None);
        }
        // An expired promise may be renewed while nobody else got the item.
        assert!(voter.renew(1, both, L, ids, over));
        // The holder's release of Y was lost. When the promise is over, both agree again.
        let later = over + promise_duration(L);
        assert!(!voter.renew(1, a.digest(X.1), L, ids, later));
        assert_eq!(voter.claim(X, 1, a, L, later), ClaimDecision::Granted);
        assert!(voter.renew(1, a.digest(X.1), L, ids, later));
        assert!(voter.renew(2, 0, L, ids, later), "a node without claims renews the empty set");
    }
}
