//! One deadline for many leases of a node, so that a renewal costs the same however many items the
//! node holds. It is what a session is in Chubby, ZooKeeper and etcd. `node::leases` uses it.
//!
//! `at` is the position of a claim's item. The `LeaseHolder` keeps the voters' answers, from which
//! each claim's own deadline follows. Each claim is in one of two states:
//!
//! - *Detached*: the lease timer checks the claim's own deadline. A claim begins here once it is
//!   sent.
//! - *Attached*: the shared deadline stands in for its own, so the timer skips the claim.
//!
//! A claim is attached once its lease is valid and its item is up. It is detached again if a voter
//! withdraws its grant, and by a new state of its item. All claims are detached when the shared
//! deadline comes near, and at a change of the voters that does not keep deadlines (rule V7).
//!
//! So no lease ever ends by the shared deadline. That deadline is only a lower bound for those of
//! the attached claims, and never goes back. It also holds if leases become shorter, because no
//! voter shortens a promise.
//!
//! The attached claims are grouped by their *granters*, the voters that have granted them. There is
//! one group at rest, and a second one while a voter is down or has just started.

use std::collections::BTreeSet;

use super::LeaseHolder;
use super::holder::Granters;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;

/// The claims of a node, by whether they share the deadline. They are positions of items.
#[derive(Debug, Default)]
pub(crate) struct SharedDeadline {
    until: Time,
    /// No group is empty.
    attached: SortedMap<Granters, BTreeSet<usize>>,
    detached: BTreeSet<usize>,
}

impl SharedDeadline {
    pub(crate) const fn until(&self) -> Time {
        self.until
    }

    pub(crate) fn is_attached(&self, at: usize) -> bool {
        self.attached.values().any(|group| group.contains(&at))
    }

    pub(crate) fn attached(&self) -> impl Iterator<Item = usize> {
        self.attached.values().flatten().copied()
    }

    /// Returns all claims that have been sent.
    pub(crate) fn claims(&self) -> impl Iterator<Item = usize> {
        self.attached().chain(self.detached.iter().copied())
    }

    pub(crate) const fn detached(&self) -> &BTreeSet<usize> {
        &self.detached
    }

    /// Adds a claim that is sent, unless it is known.
    pub(crate) fn insert(&mut self, at: usize) {
        if !self.is_attached(at) {
            self.detached.insert(at);
        }
    }

    pub(crate) fn remove(&mut self, at: usize) {
        self.leave_group(at);
        self.detached.remove(&at);
    }

    /// Gives each granter its new position, or drops it because its grants no longer count.
    pub(crate) fn map_granters(&mut self, new_position: impl Fn(usize) -> Option<usize>) {
        for (granters, mut group) in std::mem::take(&mut self.attached) {
            let mut granters: Granters = granters.into_iter().filter_map(&new_position).collect();
            granters.sort_unstable();
            self.attached.entry(granters).or_default().append(&mut group);
        }
    }

    /// Moves an attached claim to the group of its granters, after one more has granted it.
    pub(crate) fn regroup(&mut self, holder: &LeaseHolder, at: usize) {
        if self.leave_group(at) {
            self.attached.entry(holder.granters(at)).or_default().insert(at);
        }
    }

    /// Attaches a claim if all grants of its granters last for at least another half of a lease.
    /// They must also reach the shared deadline, which would otherwise extend this lease. The
    /// caller must have checked that the lease is valid now.
    pub(crate) fn try_attach(&mut self, holder: &LeaseHolder, at: usize, now: Time) {
        let granters = holder.granters(at);
        let earliest = self.until.max(now + holder.length(now) / 2);
        let Some(until) = holder.common_deadline(&granters).filter(|until| *until >= earliest) else {
            return;
        };

        if self.attached.is_empty() {
            self.until = until;
        }
        self.detached.remove(&at);
        self.attached.entry(granters).or_default().insert(at);
    }

    /// Detaches a claim. Returns true if it was attached.
    pub(crate) fn detach(&mut self, at: usize) -> bool {
        self.leave_group(at) && self.detached.insert(at)
    }

    fn leave_group(&mut self, at: usize) -> bool {
        let was_attached = self.attached.values_mut().any(|group| group.remove(&at));
        self.attached.retain(|_, group| !group.is_empty());
        was_attached
    }

    /// Moves the shared deadline to the end of the newest renewals. Returns it, or `None` if no
    /// claim is attached.
    pub(crate) fn extend(&mut self, holder: &LeaseHolder, now: Time) -> Option<Time> {
        let earliest = self.attached.keys().map(|granters| holder.common_deadline(granters)).min()?;

        // A deadline that has passed is never extended: during the gap, another server may have
        // held the items (rule V11).
        if let Some(until) = earliest.filter(|until| now < self.until && self.until < *until) {
            debug_assert!(
                self.attached
                    .values()
                    .filter_map(BTreeSet::first)
                    .all(|at| holder.deadline(*at) >= Some(until)),
                "R3: no attached claim ends before the shared deadline"
            );
            self.until = until;
        }
        Some(self.until)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::base::id::ItemId;
    use crate::rules::lease::ClaimResponse;

    const LEASE: Duration = Duration::from_secs(2);

    const fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    /// Returns a holder to which three voters have granted item 0 at 100 ms.
    fn granted() -> (LeaseHolder, SharedDeadline) {
        let mut holder = LeaseHolder::new(1, &[0, 1, 2], 2, LEASE, 9);
        holder.claim(0);
        for voter in 0..3 {
            holder.answered(voter, (0, ItemId(7)), 1, at(100), ClaimResponse::Granted, at(100));
        }

        let mut shared = SharedDeadline::default();
        shared.insert(0);
        (holder, shared)
    }

    fn renew(holder: &mut LeaseHolder, voters: &[usize], now: Time) {
        for voter in voters {
            holder.renewed(*voter, now, now);
        }
    }

    #[test]
    fn a_renewal_from_before_a_grant_does_not_extend_it() {
        let (mut holder, mut shared) = granted();
        shared.try_attach(&holder, 0, at(100));
        assert!(shared.is_attached(0) && shared.detached().is_empty());
        assert_eq!(shared.until(), at(2_100));

        // The grants of item 1 take from 150 to 400 ms, and a renewal is sent in between.
        holder.claim(1);
        shared.insert(1);
        for voter in 0..3 {
            holder.answered(voter, (1, ItemId(8)), 2, at(150), ClaimResponse::Granted, at(400));
            holder.renewed(voter, at(300), at(400));
        }
        shared.try_attach(&holder, 1, at(400));
        shared.extend(&holder, at(400));
        assert!(shared.is_attached(1));
        assert_eq!(shared.until(), at(2_150));

        renew(&mut holder, &[0, 1, 2], at(500));
        shared.extend(&holder, at(500));
        assert_eq!(shared.until(), at(2_500));
    }

    #[test]
    fn a_voter_extends_no_claim_that_it_has_not_granted() {
        let (mut holder, mut shared) = granted();
        holder.claim(1);
        shared.insert(1);
        for voter in 0..2 {
            holder.answered(voter, (1, ItemId(8)), 2, at(100), ClaimResponse::Granted, at(100));
        }
        (0..2).for_each(|item| shared.try_attach(&holder, item, at(100)));
        assert!(shared.detached().is_empty());

        renew(&mut holder, &[0, 1], at(300));
        shared.extend(&holder, at(300));
        assert_eq!(shared.until(), at(2_300));

        renew(&mut holder, &[1, 2], at(600));
        shared.extend(&holder, at(600));
        assert_eq!(shared.until(), at(2_300), "item 1 depends on voter 0");

        holder.answered(2, (1, ItemId(8)), 2, at(700), ClaimResponse::Granted, at(700));
        shared.regroup(&holder, 1);
        shared.extend(&holder, at(700));
        assert_eq!(shared.until(), at(2_600));
    }

    #[test]
    fn only_a_quorum_extends_the_deadline_and_only_before_its_end() {
        let (mut holder, mut shared) = granted();
        renew(&mut holder, &[0, 1, 2], at(200));
        shared.try_attach(&holder, 0, at(200));

        renew(&mut holder, &[0], at(700));
        assert_eq!(shared.extend(&holder, at(700)), Some(at(2_200)));
        renew(&mut holder, &[1], at(800));
        assert_eq!(shared.extend(&holder, at(800)), Some(at(2_700)));

        renew(&mut holder, &[0, 1, 2], at(2_700));
        shared.extend(&holder, at(2_700));
        assert_eq!(shared.until(), at(2_700), "there was a gap");
    }
}
