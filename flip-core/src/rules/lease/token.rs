//! Fencing tokens (rule V11 in `rules::voters`): the token of an item's holder exceeds those of all
//! earlier holders, so that a resource can refuse an outdated holder. `node::leases::tokens` sends
//! the messages.
//!
//! ```text
//!  token:  0 │ number of the claimant's voter set, 33 bits │ counter, 30 bits
//! ```
//!
//! Each change of the voters makes a new voter set with a higher `number`. A *claimant* is a node
//! that asks for the lease of an item.
//!
//! 1. The claimant draws a token above all that it knows, and sends it with its claim for the
//!    lease.
//! 2. A voter that grants the claim accepts the token, unless it has accepted an equal or higher
//!    one for the item. Its vote also names the highest token that it knows.
//! 3. The lease begins when a quorum has accepted the token, in grants that still last. After a
//!    rejection, the claimant draws again.
//!
//! A voter does not store each token. It stores a *ceiling* well above them, votes only up to that,
//! and continues above it after a restart.
//!
//! Tokens grow for this reason: if two holders count a common voter set, their quorums share a
//! voter, which accepted the earlier holder's token first. Otherwise the later holder has the later
//! set (V5, V6), whose number makes its token higher. A voter that has lost its disk returns only
//! in a later set (V3).

use std::ops::{Index, IndexMut};

use super::{ClaimEpoch, LeaseHolder};
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;

const COUNTER_BITS: u32 = 30;
/// How far the ceiling is stored ahead. A restart of a voter skips as many tokens.
const CEILING_STEP: u64 = 1 << 16;
/// A counter is full with so many tokens left, which last until the next set is chosen.
const COUNTER_RESERVE: u64 = 1 << 24;
/// The highest number of a cluster's first set. That number is taken from the wall clock, in
/// seconds, and this limit leaves room for later sets even if the clock is wrong.
pub(crate) const MAX_FOUNDING_NUMBER: u64 = (1 << 33) - (1 << 28);

/// Returns a token below all that are drawn under the set of this number, and above those of
/// earlier sets.
pub(crate) const fn first_token_of(number: u64) -> u64 {
    number << COUNTER_BITS
}

/// The tokens that a node knows of, as a claimant and as a voter.
#[derive(Debug, Default)]
pub(crate) struct TokenCounter {
    /// The highest token that this node has drawn or heard of, even before the cluster bootstrapped
    /// anew.
    pub(crate) highest: u64,
    /// The ceiling on this node's disk. The node sends no vote for a higher token.
    pub(crate) stored_ceiling: u64,
    /// The last token that this node has accepted for each item of the config, and its claim.
    accepted: SortedMap<ItemId, (u64, ClaimEpoch)>,
    /// An upper bound for the tokens that this node has accepted and then forgotten. An item
    /// without an entry in `accepted` needs a token above it.
    floor: u64,
    /// Another cluster, which has merged with this one, may have used the tokens below this (V18).
    pub(crate) min_token: u64,
}

impl TokenCounter {
    /// Goes on from the ceiling of an earlier run, which may have accepted every token up to it.
    pub(crate) const fn restore(&mut self, ceiling: u64) {
        self.highest = ceiling;
        self.stored_ceiling = ceiling;
        self.floor = ceiling;
    }

    /// Records that a token is in use. Tokens stay below 2^63.
    pub(crate) fn observe(&mut self, token: u64) {
        self.highest = self.highest.max(token.min(u64::MAX >> 1));
    }

    /// Records that tokens of this set may be in use.
    pub(crate) fn observe_set(&mut self, number: u64) {
        self.observe(first_token_of(number));
    }

    /// Forgets the items. From now on, only tokens above all known ones are accepted.
    pub(crate) fn forget_items(&mut self) {
        self.floor = self.highest;
        self.accepted.clear();
    }

    /// Returns a new token of the voter set with this number; none if the next token would belong
    /// to a later set.
    pub(crate) fn draw(&mut self, number: u64) -> Option<u64> {
        self.observe_set(number);
        let token = self.highest + 1;
        if token >> COUNTER_BITS != number {
            return None;
        }

        self.highest = token;
        Some(token)
    }

    /// Decides on the token of a claim that was just granted. A repeated claim gets the same
    /// answer.
    pub(crate) fn accept(&mut self, item: ItemId, epoch: ClaimEpoch, token: u64) -> bool {
        self.observe(token);
        let is_highest = match self.accepted.get(&item) {
            Some(&(last, last_epoch)) => token > last || (token == last && epoch == last_epoch),
            None => token > self.floor,
        };
        if is_highest {
            self.accepted.insert(item, (token, epoch));
        }
        is_highest
    }

    /// Returns the ceiling to store, if this one is half used up.
    pub(crate) fn raised_ceiling(&self, ceiling: u64) -> Option<u64> {
        (self.highest + CEILING_STEP / 2 > ceiling).then_some(self.highest + CEILING_STEP)
    }

    /// Returns whether the counter of this set is nearly used up, so that a set with a higher
    /// number has to follow.
    pub(crate) const fn is_full(&self, number: u64) -> bool {
        (self.highest + COUNTER_RESERVE) >> COUNTER_BITS > number
    }

    /// Returns the lowest number of a set whose tokens exceed all known ones.
    pub(crate) const fn next_set_number(&self) -> u64 {
        (self.highest >> COUNTER_BITS) + 1
    }
}

/// The token of one claim.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClaimToken {
    /// The token that the voters are asked for.
    pub(crate) proposed: Option<u64>,
    /// The voters that have accepted it, each with the end of the grant in which it did.
    pub(crate) votes: SortedMap<usize, Time>,
    /// The token that a quorum has accepted. It never changes.
    pub(crate) confirmed: Option<u64>,
    /// Until when the lease has no gap. After a gap, another server may have held the item.
    pub(crate) held_until: Option<Time>,
}

/// The tokens of a node's claims, by the position of the item. An item without a claim has an empty
/// one.
#[derive(Debug, Default)]
pub(crate) struct ClaimTokens(pub(crate) SortedMap<usize, ClaimToken>);

impl Index<usize> for ClaimTokens {
    type Output = ClaimToken;

    fn index(&self, at: usize) -> &ClaimToken {
        static EMPTY: ClaimToken =
            ClaimToken { proposed: None, votes: SortedMap::new(), confirmed: None, held_until: None };
        self.0.get(&at).unwrap_or(&EMPTY)
    }
}

impl IndexMut<usize> for ClaimTokens {
    fn index_mut(&mut self, at: usize) -> &mut ClaimToken {
        self.0.entry(at).or_default()
    }
}

impl ClaimToken {
    /// Drops the proposed token and its votes. A confirmed token stays.
    pub(crate) fn withdraw(&mut self) {
        self.proposed = None;
        self.votes.clear();
    }

    /// Returns whether the proposed token lacks a valid vote of this voter.
    pub(crate) fn lacks_vote_of(&self, voter: usize, now: Time) -> bool {
        self.proposed.is_some() && self.votes.get(&voter).is_none_or(|until| *until <= now)
    }

    /// Returns whether the lease has had a gap. That is final: the item has to be claimed anew.
    pub(crate) fn has_lapsed(&self, now: Time) -> bool {
        self.held_until.is_some_and(|until| until <= now)
    }

    /// Updates the token and `held_until` from the grants that `holder` has for the item at
    /// position `at`. Returns true if a quorum has just accepted the token, so that the lease
    /// begins.
    pub(crate) fn update_from_grants(&mut self, holder: &LeaseHolder, at: usize, now: Time) -> bool {
        let is_unused = self.held_until.is_none() && self.proposed.is_none();
        if is_unused || self.has_lapsed(now) {
            return false;
        }
        let Some(deadline) = holder.deadline(at).filter(|deadline| *deadline > now) else { return false };

        let is_accepted =
            self.proposed.is_some() && holder.is_quorum(|voter| !self.lacks_vote_of(voter, now));
        if is_accepted {
            self.confirmed = self.proposed;
            self.withdraw();
        }

        // The lease begins with its token, and then grows with the grants.
        if is_accepted || self.held_until.is_some() {
            self.held_until = self.held_until.max(Some(deadline));
        }
        is_accepted
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::rules::lease::ClaimResponse;

    const X: ItemId = ItemId(70);
    const Y: ItemId = ItemId(71);

    const fn epoch(session: u64) -> ClaimEpoch {
        ClaimEpoch { session, counter: 1 }
    }

    #[test]
    fn a_token_is_accepted_for_one_claim_on_each_item() {
        let mut voter = TokenCounter::default();
        assert!(voter.accept(X, epoch(1), 7));
        assert!(voter.accept(X, epoch(1), 7), "a repeated claim");
        assert!(!voter.accept(X, epoch(2), 7), "a rival has drawn the same");
        assert!(voter.accept(Y, epoch(2), 5), "items do not compete");
        assert!(voter.accept(X, epoch(2), 8));
        assert!(!voter.accept(X, epoch(1), 7), "a late claim");
        voter.forget_items();
        assert!(!voter.accept(Y, epoch(1), 8));
        assert!(voter.accept(Y, epoch(1), 9));
    }

    #[test]
    fn a_counter_is_full_before_it_runs_into_the_next_set() {
        let mut counter = TokenCounter::default();
        assert_eq!(counter.draw(5), Some((5 << 30) + 1));
        assert!(!counter.is_full(5));
        counter.observe((6 << 30) - 2);
        assert!(counter.is_full(5));
        assert_eq!((counter.draw(5), counter.draw(5)), (Some((6 << 30) - 1), None));
        assert_eq!(counter.next_set_number(), 6);
        assert_eq!(counter.draw(6), Some((6 << 30) + 1));
        counter.observe_set(9);
        assert!(counter.is_full(8) && !counter.is_full(9));
        assert_eq!((counter.draw(8), counter.next_set_number()), (None, 10));
        assert!(TokenCounter::default().draw(MAX_FOUNDING_NUMBER) < Some(1 << 63));
    }

    #[test]
    fn the_ceiling_is_raised_rarely_and_before_it_is_reached() {
        let (mut counter, mut ceiling, mut writes) = (TokenCounter::default(), 0, 0);
        counter.observe_set(5);
        for _ in 0..100_000 {
            if let Some(raised) = counter.raised_ceiling(ceiling) {
                (ceiling, writes) = (raised, writes + 1);
            }
            assert!(counter.draw(5).is_some_and(|token| token + 1000 < ceiling));
        }
        assert_eq!(writes, 4);
    }

    #[test]
    fn a_token_needs_a_quorum_of_valid_votes_and_ends_with_a_gap() {
        let at = Time::from_millis;
        let mut holder = LeaseHolder::new(1, &[0, 1, 2], 2, Duration::from_secs(4), 9);
        holder.claim(0);
        let grant = |holder: &mut LeaseHolder, now| {
            (0..3).for_each(|voter| holder.answered(voter, (0, X), 1, now, ClaimResponse::Granted, now));
        };
        grant(&mut holder, at(5000));
        let votes = SortedMap::from([(0, at(5000)), (1, at(9000))]);
        let mut token = ClaimToken { proposed: Some(7), votes, ..ClaimToken::default() };
        assert!(!token.update_from_grants(&holder, 0, at(5000)), "one vote has ended with its grant");
        token.votes.insert(2, at(9000));
        holder.set_former_voters(Some((&[0, 1], 2)));
        assert!(!token.update_from_grants(&holder, 0, at(5000)), "the former voters count too");
        holder.set_former_voters(None);
        assert!(token.update_from_grants(&holder, 0, at(5000)));

        grant(&mut holder, at(8000));
        token.update_from_grants(&holder, 0, at(8000));
        assert_eq!((token.confirmed, token.held_until), (Some(7), Some(at(12_000))));
        grant(&mut holder, at(12_000));
        token.update_from_grants(&holder, 0, at(12_000));
        assert!(token.has_lapsed(at(12_000)), "new grants do not close a gap");
    }
}
