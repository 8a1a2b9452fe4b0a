//! Stores ballots. A ballot is a voter's statement, based on its own pings, that a member (the
//! subject) is up or down. A quorum of recent `Down` ballots about one generation of the subject is
//! a verdict.
//!
//! `node::membership` records the ballots that it casts and receives here, and counts those that
//! `standing` returns.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::wire::message::{Ballot, MemberId};

/// The newest ballot of each voter about each server.
#[derive(Debug, Default, Hash)]
pub struct BallotBox {
    /// By subject and voter, both as positions in the config.
    newest: SortedMap<(usize, usize), BallotEntry>,
}

#[derive(Debug, Hash)]
struct BallotEntry {
    subject_generation: u64,
    voter_generation: u64,
    seq: u32,
    down: bool,
    received: Time,
}

impl BallotBox {
    /// Keeps a ballot, unless a newer one of the same voter is known. Returns false if it came too
    /// late.
    pub fn record(&mut self, subject: usize, voter: usize, ballot: &Ballot, now: Time) -> bool {
        if let Some(old) = self.newest.get(&(subject, voter))
            && (old.voter_generation, old.seq) > (ballot.voter_generation, ballot.seq)
        {
            reached!("ballot: an out-of-order ballot was ignored");
            return false;
        }

        let entry = BallotEntry {
            subject_generation: ballot.about.generation,
            voter_generation: ballot.voter_generation,
            seq: ballot.seq,
            down: ballot.down,
            received: now,
        };
        self.newest.insert((subject, voter), entry);
        true
    }

    /// Returns the voters, with their generations, whose `Down` ballots about this generation of
    /// `subject` are not older than `validity`. Each voter counts once.
    pub fn standing(
        &self,
        subject: usize,
        generation: u64,
        now: Time,
        validity: Duration,
    ) -> impl Iterator<Item = (usize, u64)> {
        let recent = self.recent(subject, generation, now, validity);
        recent.filter(|(_, entry)| entry.down).map(|(voter, entry)| (voter, entry.voter_generation))
    }

    /// Returns the voters whose unexpired ballots report that `subject` answers them.
    pub fn opposed(
        &self,
        subject: usize,
        generation: u64,
        now: Time,
        validity: Duration,
    ) -> impl Iterator<Item = usize> {
        let recent = self.recent(subject, generation, now, validity);
        recent.filter(|(_, entry)| !entry.down).map(|(voter, _)| voter)
    }

    fn recent(
        &self,
        subject: usize,
        generation: u64,
        now: Time,
        validity: Duration,
    ) -> impl Iterator<Item = (usize, &BallotEntry)> {
        let about = self.newest.range((subject, 0)..=(subject, usize::MAX));
        about.map(|((_, voter), entry)| (*voter, entry)).filter(move |(_, entry)| {
            entry.subject_generation == generation && now.since(entry.received) <= validity
        })
    }

    /// Forgets all ballots about `subject`, because it answered or is down.
    pub fn forget(&mut self, subject: usize) {
        let about = self.newest.range((subject, 0)..=(subject, usize::MAX));
        let gone: Vec<_> = about.map(|(key, _)| *key).collect();
        for key in gone {
            self.newest.remove(&key);
        }
    }

    /// Remaps the indices for a new config. Ballots of or about servers that are gone are dropped.
    pub fn reindex(&mut self, to: &IndexMap) {
        let Self { newest } = self;
        newest.rekey(|(subject, voter)| Some((to.server(subject)?, to.server(voter)?)));
    }

    /// Returns the number of ballots.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn len(&self) -> usize {
        self.newest.len()
    }

    /// Forgets all ballots, because those received before a stall may be stale.
    pub fn clear(&mut self) {
        self.newest.clear();
    }
}

/// Returns the ballots of a verdict in the form of its message. Each voter is given by its short id
/// and its generation.
#[must_use]
pub fn evidence(voters: impl Iterator<Item = (u16, u64)>) -> Vec<MemberId> {
    voters.map(|(id, generation)| MemberId { id, generation }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ballot(generation: u64, seq: u32, down: bool) -> Ballot {
        Ballot { electorate: 0, voter_generation: 1, about: MemberId { id: 9, generation }, seq, down }
    }

    #[test]
    fn they_expire_and_the_newest_counts() {
        let mut ballots = BallotBox::default();
        let validity = Duration::from_millis(300);
        let at = Time::from_millis;
        let count = |ballots: &BallotBox, now| ballots.standing(0, 5, at(now), validity).count();
        assert!(ballots.record(0, 1, &ballot(5, 1, true), at(0)));
        assert!(ballots.record(0, 1, &ballot(5, 2, true), at(10)));
        assert!(ballots.record(0, 2, &ballot(4, 1, true), at(10)));
        assert_eq!(count(&ballots, 10), 1, "one voter counts once, another generation not at all");
        assert!(ballots.record(0, 2, &ballot(5, 2, true), at(20)));
        assert_eq!(count(&ballots, 20), 2);
        assert_eq!(count(&ballots, 315), 1, "the older one has expired");
        assert!(ballots.record(0, 2, &ballot(5, 3, false), at(20)));
        assert!(!ballots.record(0, 2, &ballot(5, 2, true), at(30)), "a late Down does not undo an Up");
        assert_eq!(count(&ballots, 30), 1);
        ballots.forget(0);
        assert_eq!(count(&ballots, 30), 0);
    }
}
