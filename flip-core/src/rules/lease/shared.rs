//! One deadline for many leases of a node, so that a renewal costs the same however many items the
//! node holds. It is what a session is in Chubby, ZooKeeper and etcd. `node::leases` uses it.
//!
//! `at` is the position of a claim's item. The `LeaseHolder` keeps the voters' answers, from which
//! each claim's own deadline follows. Each claim is in one of two states:
//!
//! - *Detached*: the lease timer checks the claim's own deadline. A new claim begins here.
//! - *Attached*: the shared deadline stands in for its own, so the timer skips the claim.
//!
//! A claim is attached once every voter has renewed it. It is detached again by a grant, a refusal
//! or a new state of its item. All claims are detached when the config or the voters change, and
//! when the shared deadline comes near.
//!
//! So no lease ever ends by the shared deadline. That deadline is only a lower bound for those of
//! the attached claims, and never goes back.

use std::collections::BTreeSet;

use super::LeaseHolder;
use crate::base::time::Time;

/// The claims of a node, by whether they share the deadline. They are positions of items.
#[derive(Debug, Default)]
pub(crate) struct SharedDeadline {
    until: Time,
    attached: BTreeSet<usize>,
    detached: BTreeSet<usize>,
}

impl SharedDeadline {
    pub(crate) const fn until(&self) -> Time {
        self.until
    }

    pub(crate) fn is_attached(&self, at: usize) -> bool {
        self.attached.contains(&at)
    }

    pub(crate) const fn attached(&self) -> &BTreeSet<usize> {
        &self.attached
    }

    pub(crate) const fn detached(&self) -> &BTreeSet<usize> {
        &self.detached
    }

    /// Adds a new claim.
    pub(crate) fn insert(&mut self, at: usize) {
        self.detached.insert(at);
    }

    pub(crate) fn remove(&mut self, at: usize) {
        self.attached.remove(&at);
        self.detached.remove(&at);
    }

    /// Replaces all claims by those of the holder, after their positions have changed.
    pub(crate) fn reset(&mut self, holder: &LeaseHolder) {
        debug_assert!(self.attached.is_empty(), "claims must be detached at their old positions");
        self.detached = holder.claimed().collect();
    }

    /// Attaches a claim if every voter has renewed it, and the renewals last for at least another
    /// half of a lease. They must also reach the shared deadline, which would otherwise extend this
    /// lease. The caller must have checked that the lease is valid now.
    pub(crate) fn try_attach(&mut self, holder: &LeaseHolder, at: usize, now: Time) {
        if !holder.is_renewed_by_all(at) {
            return;
        }
        let earliest = self.until.max(now + holder.length(now) / 2);
        let Some(until) = holder.renewed_until().filter(|until| *until >= earliest) else { return };

        if self.attached.is_empty() {
            self.until = until;
        }
        self.detached.remove(&at);
        self.attached.insert(at);
    }

    /// Detaches a claim. Returns true if it was attached.
    pub(crate) fn detach(&mut self, at: usize) -> bool {
        if !self.attached.remove(&at) {
            return false;
        }
        self.detached.insert(at)
    }

    /// Moves the shared deadline to the end of the newest renewals. Returns the time at which the
    /// caller has to detach all claims, or `None` if no claim is attached.
    pub(crate) fn extend(&mut self, holder: &LeaseHolder, now: Time) -> Option<Time> {
        if self.attached.is_empty() {
            return None;
        }

        // A deadline that has passed is never extended: during the gap, another server may have
        // held the items (rule V11).
        if now < self.until {
            self.until = self.until.max(holder.renewed_until().unwrap_or_default());
        }
        debug_assert!(
            self.attached.first().is_none_or(|at| holder.deadline(*at) >= Some(self.until)),
            "R3: no attached claim ends before the shared deadline"
        );

        // An item may have to be given up with a third of its lease left (rule R10). Two fifths is
        // a little earlier, so each claim has its own deadline again by then.
        Some(self.until - holder.length(now) * 2 / 5)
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
    fn a_claim_is_attached_once_every_voter_has_renewed_it() {
        let (mut holder, mut shared) = granted();
        holder.renewed(2, at(50), at(200));
        renew(&mut holder, &[0, 1], at(200));
        shared.try_attach(&holder, 0, at(200));
        assert!(!shared.is_attached(0), "one renewal is from before the grant");

        renew(&mut holder, &[2], at(300));
        shared.try_attach(&holder, 0, at(300));
        assert!(shared.is_attached(0) && shared.detached().is_empty());
        assert_eq!(shared.until(), at(2_200));
    }

    #[test]
    fn only_a_quorum_extends_the_deadline_and_only_before_its_end() {
        let (mut holder, mut shared) = granted();
        renew(&mut holder, &[0, 1, 2], at(200));
        shared.try_attach(&holder, 0, at(200));

        renew(&mut holder, &[0], at(700));
        assert_eq!(shared.extend(&holder, at(700)), Some(at(1_400)));
        renew(&mut holder, &[1], at(800));
        assert_eq!(shared.extend(&holder, at(800)), Some(at(1_900)));

        renew(&mut holder, &[0, 1, 2], at(2_700));
        shared.extend(&holder, at(2_700));
        assert_eq!(shared.until(), at(2_700), "there was a gap");
    }
}
