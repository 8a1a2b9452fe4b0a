//! The holder's side of leases. A node claims an item, and each voter answers with a *grant* or a
//! refusal. The node may hold the item while a quorum of grants is valid. One renewal extends all
//! grants of a voter, and identifies them by a digest. The rules R1 to R10 are in
//! `docs/internals/guarantees.md`, and the rules V4 and V7 are in `rules::voters`.
//!
//! `LeaseHolder` only keeps the books: `node::leases` sends the messages and passes the answers
//! in. The central result is `LeaseHolder::deadline`. For example, with three voters and a quorum
//! of two:
//!
//! ```text
//!  voter   newest answered request was sent at   its grant lasts until (lease: 4 s)
//!  a       10.0                                  14.0
//!  b        9.5                                  13.5   ◀── the deadline
//!  c        7.0                                  11.0
//! ```
//!
//! In all methods, `at` is the position of an item, and `id` is the same item's name on the wire.

use std::collections::VecDeque;
use std::time::Duration;

use smallvec::SmallVec;

use super::ClaimEpoch;
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

const MAX_UNRENEWED_ANSWERS: usize = 8;

/// The voters that have granted a claim.
pub(crate) type Granters = SmallVec<[usize; 8]>;

/// All claims of one node. Items are positions in an [`ItemIndex`](super::ItemIndex), voters are
/// positions in the server list.
#[derive(Debug)]
pub struct LeaseHolder {
    /// The random id of this process.
    session: u64,
    /// The counter of the newest claim.
    counter: u32,
    /// The length that claims and renewals ask for.
    lease: Duration,
    /// When the lease last became longer, and its length before. Requests sent until then were
    /// promised for less.
    lengthened_at: Time,
    previous_lease: Duration,
    /// The shortest length that this process has ever asked for.
    shortest_lease: Duration,
    /// How many grants a lease needs.
    quorum: usize,
    /// By item, the counter of its claim.
    claims: SortedMap<usize, u32>,
    /// The voters that count, ascending.
    voters: Vec<usize>,
    /// The former voters and their quorum. While the voters change, a lease needs a quorum of both
    /// the former and the present ones (rule V4).
    former: Option<(Vec<usize>, usize)>,
    /// By item, its deadline at the last change of the voters. It stays valid, so that the change
    /// interrupts no lease (rule V7).
    kept_deadlines: SortedMap<usize, Time>,
    /// The grants of each voter, and of servers that are about to become voters.
    grants: SortedMap<usize, VoterGrants>,
    /// The length of `claims`.
    count: usize,
}

/// The grants of one voter.
#[derive(Clone, Debug, Default)]
struct VoterGrants {
    items: SortedMap<usize, HeldGrant>,
    /// Sum of the digests of all current grants: each renewal carries it.
    digest: u64,
    /// When the newest renewal that the voter acknowledged was sent, and the length that it asked
    /// for.
    renewed: Option<(Time, Duration)>,
    /// The answers that have arrived since that renewal was sent, the oldest first. The grants of
    /// one answer have one entry.
    unrenewed: VecDeque<HeldGrant>,
}

#[derive(Clone, Copy, Debug)]
struct HeldGrant {
    counter: u32,
    /// When the claim was sent that this grant answers.
    sent: Time,
    /// When the first grant of the claim arrived. Renewals that were sent before do not include it.
    received: Time,
    /// The length that was asked for. The lease of the config may have changed since.
    lease: Duration,
}

/// A voter's answer about one item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimResponse {
    /// Promised.
    Granted,
    /// Not promised.
    Refused,
}

impl LeaseHolder {
    /// A node without claims. `session` is random and new; `quorum` is more than half of the
    /// voters. `_items`, the number of items, is unused.
    #[must_use]
    pub fn new(_items: usize, voters: &[usize], quorum: usize, lease: Duration, session: u64) -> Self {
        Self {
            session,
            counter: 0,
            lease,
            lengthened_at: Time::ZERO,
            previous_lease: lease,
            shortest_lease: lease,
            quorum,
            claims: SortedMap::new(),
            voters: voters.to_vec(),
            former: None,
            kept_deadlines: SortedMap::new(),
            grants: voters.iter().map(|voter| (*voter, VoterGrants::default())).collect(),
            count: 0,
        }
    }

    /// Switches to a new config. `to` maps the old positions of servers to the new ones, and `at`
    /// does the same for items. An item that is gone must not be claimed.
    ///
    /// `voters` and `quorum` are those that count from now on. `granters` are the servers that
    /// still grant leases, so that their grants stay valid.
    pub fn reindex(
        &mut self,
        to: &IndexMap,
        (_items, at): (usize, &impl Fn(usize) -> Option<usize>),
        voters: ((&[usize], &[usize]), usize),
        lease: Duration,
        now: Time,
    ) {
        self.claims.rekey(at);
        self.kept_deadlines.rekey(at);
        self.count = self.claims.len();
        for granted in self.grants.values_mut() {
            granted.items.rekey(at);
        }
        self.reindex_servers(to, voters, lease, now);
    }

    /// Like [`Self::reindex`], if no item has moved.
    pub(crate) fn reindex_servers(
        &mut self,
        to: &IndexMap,
        ((voters, granters), quorum): ((&[usize], &[usize]), usize),
        lease: Duration,
        now: Time,
    ) {
        self.quorum = quorum;
        self.voters = voters.to_vec();

        to.map_of_servers(&mut self.grants);
        self.grants.retain(|voter, _| granters.contains(voter));
        for voter in granters {
            self.grants.entry(*voter).or_default();
        }

        self.set_lease(lease, now);
    }

    /// Changes the length of leases. A grant keeps its original end, because voters have promised
    /// no more than they were asked for.
    pub fn set_lease(&mut self, lease: Duration, now: Time) {
        if lease > self.lease {
            self.previous_lease = self.length(now);
            // A message that leaves at this very moment may still carry the old length.
            self.lengthened_at = now + Duration::from_nanos(1);
        }
        self.lease = lease;
        self.shortest_lease = self.shortest_lease.min(lease);
    }

    /// Returns the length of lease on which the holder can rely. After the lease has become longer,
    /// that is still the previous length, until the grants from before have run out. The time for
    /// releasing an item before its lease ends is derived from this length.
    #[must_use]
    pub fn length(&self, now: Time) -> Duration {
        if now < self.lengthened_at + self.previous_lease {
            self.previous_lease.min(self.lease)
        } else {
            self.lease
        }
    }

    /// The session of all claims.
    #[must_use]
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// How many items are claimed.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    /// Claims an item under a new epoch, unless it is claimed already (R1: no epoch is used twice).
    pub fn claim(&mut self, at: usize) {
        if !self.claims.contains_key(&at) {
            self.counter += 1;
            self.claims.insert(at, self.counter);
            self.count += 1;
        }
    }

    /// The epoch under which an item is claimed.
    #[must_use]
    pub fn epoch(&self, at: usize) -> Option<ClaimEpoch> {
        self.claims.get(&at).map(|&counter| ClaimEpoch { session: self.session, counter })
    }

    /// Positions of all claimed items.
    pub fn claimed(&self) -> impl Iterator<Item = usize> + '_ {
        self.claims.keys().copied()
    }

    /// Gives a claim up and returns its epoch, which is to be released. The item must already be
    /// down (R8: first the item goes, then the claim).
    pub fn give_up(&mut self, at: usize, id: ItemId) -> Option<ClaimEpoch> {
        let epoch = self.epoch(at)?;
        self.claims.remove(&at);
        self.kept_deadlines.remove(&at);
        self.count -= 1;
        for granted in self.grants.values_mut() {
            granted.drop_item(at, id, self.session);
        }
        Some(epoch)
    }

    /// Records a voter's answer to the claim that was sent at `sent`.
    pub fn answered(
        &mut self,
        voter: usize,
        (at, id): (usize, ItemId),
        counter: u32,
        sent: Time,
        answer: ClaimResponse,
        now: Time,
    ) {
        // An answer counts only for the present claim. It does not count either if it was requested
        // before the lease became longer, because the voter has promised only the shorter length.
        if self.claims.get(&at) != Some(&counter) || sent > now || sent < self.lengthened_at {
            return;
        }

        let session = self.session;
        let grants = self.grants.entry(voter).or_default();
        match answer {
            ClaimResponse::Refused => {
                if !grants.may_have_granted_since(at, sent) {
                    grants.drop_item(at, id, session);
                }
            }
            // A grant that arrives after its end is worthless.
            ClaimResponse::Granted if now.since(sent) >= self.lease => {}
            ClaimResponse::Granted => {
                let grant = HeldGrant { counter, sent, received: now, lease: self.lease };
                grants.add_item(at, id, session, grant);
            }
        }
    }

    /// The digest that a renewal to `voter` carries. None if there is nothing to renew.
    #[must_use]
    pub fn digest(&self, voter: usize) -> Option<u64> {
        let granted = self.grants.get(&voter)?;
        (!granted.items.is_empty()).then_some(granted.digest)
    }

    /// Records that a voter accepted the renewal that was sent at `sent`.
    pub fn renewed(&mut self, voter: usize, sent: Time, now: Time) {
        if sent > now {
            return;
        }

        // An earlier renewal has asked only for a shorter lease. It still counts, because leases
        // become longer under overload, just when no answer can be spared.
        let lease = if sent < self.lengthened_at { self.shortest_lease } else { self.lease };
        if let Some(granted) = self.grants.get_mut(&voter)
            && granted.renewed.is_none_or(|(newer, _)| newer < sent)
        {
            granted.renewed = Some((sent, lease));
            granted.unrenewed.retain(|grant| grant.received > sent);
        }
    }

    /// Returns whether a voter has granted the present claim on an item.
    #[must_use]
    pub fn has(&self, voter: usize, at: usize) -> bool {
        self.grants.get(&voter).is_some_and(|granted| granted.items.contains_key(&at))
    }

    /// How many grants a lease needs.
    #[must_use]
    pub const fn needed(&self) -> usize {
        self.quorum
    }

    /// The voters that have granted the present claim on an item.
    pub fn granted_by(&self, at: usize) -> impl Iterator<Item = usize> + '_ {
        self.voters.iter().copied().filter(move |voter| self.has(*voter, at))
    }

    /// Returns until when an item may be held (R3): until fewer than a quorum of grants remain
    /// valid, each counted from when its claim or renewal was sent.
    #[must_use]
    pub fn deadline(&self, at: usize) -> Option<Time> {
        self.claims.get(&at)?;
        self.joint_quorum_until(|_, granted| granted.until(at)).max(self.kept_deadlines.get(&at).copied())
    }

    /// Returns how many claims a voter has granted.
    pub(crate) fn granted_count(&self, voter: usize) -> usize {
        self.grants.get(&voter).map_or(0, |granted| granted.items.len())
    }

    /// Returns the servers that have granted the present claim on an item.
    pub(crate) fn granters(&self, at: usize) -> Granters {
        let granters = self.grants.iter().filter(|(_, granted)| granted.items.contains_key(&at));
        granters.map(|(voter, _)| *voter).collect()
    }

    /// Returns a lower bound for the deadline of every item that all of `granters` have granted.
    /// Later renewals cannot make such an item end sooner than that.
    pub(crate) fn common_deadline(&self, granters: &[usize]) -> Option<Time> {
        self.joint_quorum_until(|voter, granted| {
            granters.contains(&voter).then(|| granted.earliest_end(self.lease))?
        })
    }

    /// Returns until when a quorum of the voters, and also of the former voters if there are any,
    /// is valid. `until` gives the end for one voter.
    fn joint_quorum_until(&self, until: impl Fn(usize, &VoterGrants) -> Option<Time>) -> Option<Time> {
        let mut deadline = self.quorum_until(&until, &self.voters, self.quorum);
        if let Some((voters, quorum)) = &self.former {
            deadline = deadline.min(self.quorum_until(&until, voters, *quorum));
        }
        deadline
    }

    /// Returns whether a quorum of the former voters has granted an item, or there are none.
    pub(crate) fn has_former_quorum(&self, at: usize, now: Time) -> bool {
        let Some((voters, quorum)) = &self.former else { return true };
        self.quorum_until(|_, granted| granted.until(at), voters, *quorum) > Some(now)
    }

    pub(crate) fn set_voters(&mut self, voters: &[usize], quorum: usize) {
        self.voters = voters.to_vec();
        self.quorum = quorum;
    }

    pub(crate) fn set_former_voters(&mut self, former: Option<(&[usize], usize)>) {
        self.former = former.map(|(voters, quorum)| (voters.to_vec(), quorum));
    }

    /// Returns whether the voters that `agrees` selects are enough for a lease.
    pub(crate) fn is_quorum(&self, agrees: impl Fn(usize) -> bool) -> bool {
        let count = |voters: &[usize]| voters.iter().filter(|voter| agrees(**voter)).count();
        count(&self.voters) >= self.quorum
            && self.former.as_ref().is_none_or(|(voters, quorum)| count(voters) >= *quorum)
    }

    /// Makes the present deadlines hold, whatever voters count from now on.
    pub(crate) fn keep_deadlines(&mut self) {
        self.kept_deadlines = self.claimed().filter_map(|at| Some((at, self.deadline(at)?))).collect();
    }

    /// Forgets everything that a voter has granted.
    pub(crate) fn forget_grants(&mut self, voter: usize) {
        self.grants.remove(&voter);
    }

    /// Returns the latest time until which `quorum` of these voters are all valid: the `quorum`-th
    /// largest of the times that `until` gives. None if too few voters have a time.
    fn quorum_until(
        &self,
        until: impl Fn(usize, &VoterGrants) -> Option<Time>,
        voters: &[usize],
        quorum: usize,
    ) -> Option<Time> {
        // This runs for every item several times a second, so it allocates only for a long list of
        // `voters`.
        let mut times: SmallVec<[Time; 8]> =
            voters.iter().filter_map(|voter| until(*voter, self.grants.get(voter)?)).collect();
        let enough = times.len().checked_sub(quorum)?;

        times.sort_unstable();
        debug_assert!(2 * quorum > voters.len(), "any two lease quorums must share a voter");
        Some(times[enough])
    }
}

impl VoterGrants {
    /// When the newest claim or renewal that covers this item was sent.
    fn newest_request_sent(&self, at: usize) -> Option<Time> {
        let grant = self.items.get(&at)?;
        Some(self.renewal_covering(grant).map_or(grant.sent, |(renewed, _)| renewed.max(grant.sent)))
    }

    /// Until when this voter's promise for an item is certain.
    fn until(&self, at: usize) -> Option<Time> {
        let grant = self.items.get(&at)?;
        let until = grant.sent + grant.lease;
        Some(self.renewal_covering(grant).map_or(until, |(renewed, lease)| until.max(renewed + lease)))
    }

    /// Returns a lower bound for the end of all grants. None of them counts for more than `lease`,
    /// the present length, because the next renewal replaces a longer one.
    fn earliest_end(&self, lease: Duration) -> Option<Time> {
        let unrenewed = self.unrenewed.iter().map(|grant| (grant.sent, grant.lease));
        self.renewed.into_iter().chain(unrenewed).map(|(sent, length)| sent + length.min(lease)).min()
    }

    /// The newest renewal, if it was sent after the grant had arrived.
    fn renewal_covering(&self, grant: &HeldGrant) -> Option<(Time, Duration)> {
        self.renewed.filter(|(renewed, _)| *renewed >= grant.received)
    }

    /// Returns whether this voter may have granted an item after it refused the claim that was sent
    /// at `sent`. Messages can be reordered in two ways: the grant of a later claim overtakes the
    /// refusal, or the refused claim overtakes an earlier claim, which is then granted.
    fn may_have_granted_since(&self, at: usize, sent: Time) -> bool {
        self.newest_request_sent(at).is_some_and(|newer| newer > sent)
            || self.items.get(&at).is_some_and(|grant| grant.received > sent)
    }

    fn add_item(&mut self, at: usize, id: ItemId, session: u64, mut grant: HeldGrant) {
        if self.items.is_empty() {
            // Earlier answers are about claims that have ended.
            self.renewed = None;
            self.unrenewed.clear();
        }
        self.note_unrenewed(grant);

        if let Some(existing) = self.items.get(&at).filter(|existing| existing.counter == grant.counter) {
            // The claim was repeated, and renewals have included it since its first grant.
            grant.sent = grant.sent.max(existing.sent);
            grant.received = existing.received;
        } else {
            self.drop_item(at, id, session);
            self.digest = self.digest.wrapping_add(ClaimEpoch { session, counter: grant.counter }.digest(id));
        }
        self.items.insert(at, grant);
    }

    fn note_unrenewed(&mut self, grant: HeldGrant) {
        // One entry stands for many if no renewal is answered, so that the list cannot grow.
        let is_full = self.unrenewed.len() >= MAX_UNRENEWED_ANSWERS;
        match self.unrenewed.back_mut() {
            Some(last) if is_full || last.received == grant.received => {
                last.sent = last.sent.min(grant.sent);
                last.lease = last.lease.min(grant.lease);
                last.received = grant.received;
            }
            _ => self.unrenewed.push_back(grant),
        }
    }

    fn drop_item(&mut self, at: usize, id: ItemId, session: u64) {
        if let Some(HeldGrant { counter, .. }) = self.items.remove(&at) {
            self.digest = self.digest.wrapping_sub(ClaimEpoch { session, counter }.digest(id));
            debug_assert!(!self.items.is_empty() || self.digest == 0, "the digest of no grants must be zero");
        }
    }
}

#[cfg(any(test, feature = "sweeps"))]
impl LeaseHolder {
    /// Asserts what the fields promise. `id_at` returns the id of the item at a position.
    pub(crate) fn validate(&self, id_at: impl Fn(usize) -> ItemId) {
        assert_eq!(self.count, self.claims.len());
        assert!(self.shortest_lease <= self.lease);
        assert!(self.claims.values().all(|counter| *counter <= self.counter), "no claim is from the future");
        assert!(
            self.kept_deadlines.keys().all(|at| self.claims.contains_key(at)),
            "only a claim has a deadline"
        );

        let has_majority = 2 * self.quorum > self.voters.len();
        assert!(self.voters.is_sorted() && (has_majority || self.claims.is_empty()), "two quorums must meet");

        for (voter, granted) in &self.grants {
            let mut digest = 0u64;
            for (at, grant) in &granted.items {
                assert_eq!(self.claims.get(at), Some(&grant.counter), "a grant is for the present claim");
                digest = digest.wrapping_add(self.epoch(*at).expect("it is claimed").digest(id_at(*at)));
            }
            assert_eq!(granted.digest, digest, "a renewal at voter {voter} would be for other grants");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::limits;

    const L: Duration = Duration::from_secs(4);
    const X: (usize, ItemId) = (0, ItemId(70));
    const Y: (usize, ItemId) = (1, ItemId(71));

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    fn holder() -> LeaseHolder {
        let mut holder = LeaseHolder::new(2, &[0, 1, 2], 2, L, 9);
        holder.claim(0);
        holder
    }

    fn grant(holder: &mut LeaseHolder, voter: usize, sent: u64, now: u64) {
        let counter = holder.epoch(0).expect("claimed").counter;
        holder.answered(voter, X, counter, at(sent), ClaimResponse::Granted, at(now));
    }

    #[test]
    fn the_deadline_counts_from_when_the_claim_was_sent_and_needs_a_quorum() {
        let mut holder = holder();
        assert_eq!(holder.deadline(0), None);
        grant(&mut holder, 0, 1000, 1000);
        grant(&mut holder, 0, 1500, 1900);
        assert_eq!(holder.deadline(0), None, "one voter counts once");
        grant(&mut holder, 7, 1500, 1600);
        assert_eq!(holder.deadline(0), None, "a non-voter does not count");
        grant(&mut holder, 1, 1200, 2900);
        assert_eq!(holder.deadline(0), Some(at(1200) + L), "the second largest");
        grant(&mut holder, 2, 1400, 1900);
        assert_eq!(holder.deadline(0), Some(at(1400) + L));
        holder.answered(2, X, 1, at(1300), ClaimResponse::Refused, at(2000));
        assert_eq!(holder.deadline(0), Some(at(1400) + L), "an older refusal is ignored");
        holder.answered(2, X, 1, at(1400), ClaimResponse::Refused, at(2000));
        assert_eq!(holder.deadline(0), Some(at(1400) + L), "so is one that the grant may have followed");
        holder.answered(2, X, 1, at(1900), ClaimResponse::Refused, at(2000));
        assert_eq!(holder.deadline(0), Some(at(1200) + L));
    }

    #[test]
    fn a_list_of_voters_may_be_longer_than_the_default_one() {
        let voters: Vec<_> = (0..limits::MAX_ALL_VOTING_SERVERS + 2).collect();
        let mut holder = LeaseHolder::new(2, &voters, voters.len() / 2 + 1, L, 9);
        holder.claim(0);
        for voter in voters {
            grant(&mut holder, voter, 1000, 1000);
        }
        assert_eq!(holder.deadline(0), Some(at(1000) + L));
    }

    #[test]
    fn stale_and_late_grants_are_ignored() {
        let mut holder = holder();
        grant(&mut holder, 0, 1000, 5000);
        grant(&mut holder, 1, 1000, 5000);
        assert_eq!(holder.deadline(0), None, "it has ended when it arrives");
        grant(&mut holder, 0, 6000, 5000);
        grant(&mut holder, 1, 6000, 5000);
        assert_eq!(holder.deadline(0), None, "nobody answers what was not sent");
        assert_eq!(holder.give_up(0, X.1).map(|epoch| epoch.counter), Some(1));
        holder.claim(0);
        holder.answered(0, X, 1, at(5000), ClaimResponse::Granted, at(5100));
        holder.answered(1, X, 1, at(5000), ClaimResponse::Granted, at(5100));
        assert_eq!(holder.deadline(0), None, "an epoch is never reused");
    }

    #[test]
    fn a_renewal_covers_what_was_granted_when_it_was_sent() {
        let mut holder = holder();
        grant(&mut holder, 0, 1000, 1000);
        grant(&mut holder, 1, 1000, 1100);
        let digest = holder.digest(1).expect("something to renew");
        assert_eq!(digest, holder.epoch(0).expect("claimed").digest(X.1));
        assert_eq!(holder.digest(2), None);
        holder.renewed(0, at(2000), at(2000));
        holder.renewed(1, at(2000), at(2300));
        assert_eq!(holder.deadline(0), Some(at(2000) + L));
        // The second item was granted after a renewal had left, so that renewal does not cover it.
        holder.claim(1);
        for voter in [0, 1] {
            holder.answered(voter, Y, 2, at(2400), ClaimResponse::Granted, at(2600));
            holder.renewed(voter, at(2500), at(2700));
        }
        assert_eq!(holder.deadline(1), Some(at(2400) + L));
        assert_eq!(holder.deadline(0), Some(at(2500) + L));
        assert_ne!(holder.digest(1), Some(digest));
        holder.give_up(1, Y.1);
        assert_eq!(holder.digest(1), Some(digest));
        assert_eq!(holder.claimed().collect::<Vec<_>>(), [0]);
    }

    #[test]
    fn a_longer_lease_begins_with_what_is_asked_for_it() {
        let mut holder = holder();
        let long = L * 10;
        grant(&mut holder, 0, 1000, 1000);
        grant(&mut holder, 1, 1000, 1100);
        grant(&mut holder, 2, 1000, 1100);
        holder.set_lease(long, at(2000));
        assert_eq!(holder.deadline(0), Some(at(1000) + L), "they have promised no more");
        holder.renewed(1, at(1900), at(2100));
        grant(&mut holder, 2, 1900, 2100);
        assert_eq!(holder.deadline(0), Some(at(1000) + L), "nor did those who were asked before");
        holder.renewed(0, at(2200), at(2200));
        grant(&mut holder, 1, 2200, 2300);
        assert_eq!(holder.deadline(0), Some(at(2200) + long));
        holder.set_lease(L, at(2400));
        assert_eq!(holder.deadline(0), Some(at(2200) + long), "what was promised for long is so");
        holder.renewed(0, at(2500), at(2500));
        holder.renewed(1, at(2500), at(2600));
        grant(&mut holder, 2, 2500, 2600);
        assert_eq!(holder.deadline(0), Some(at(2500) + L), "and what is renewed for less is for less");
    }
}
