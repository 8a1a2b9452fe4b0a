//! Quorum arithmetic, and the choice of the default voters.

use crate::base::id::ShortId;
use crate::base::limits;

/// Suffix of a refusal that is temporary, because the voters were not ready for a voter set change.
/// It is for the operator; code looks at the kind of the failure.
pub const RETRY_LATER_SUFFIX: &str = "try again in 10 s";

/// Returns the default quorum: a majority of the configured voters. Voters that are down still
/// count.
#[must_use]
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns true if `ballots` ballots are a verdict.
#[must_use]
pub fn is_verdict(ballots: usize, quorum: usize) -> bool {
    ballots >= quorum
}

/// Returns true if a node with two-way contact to `others` other voters may trust its own
/// observations: together they could be a quorum.
#[must_use]
pub fn has_contact(others: usize, quorum: usize) -> bool {
    others + 1 >= quorum
}

/// Returns the positions of the servers that vote if the config names no voters, ascending. Up to
/// 63 servers all vote; in larger clusters, the 31 with the lowest rendezvous hashes.
#[must_use]
pub fn voters(servers: &[ShortId]) -> Vec<usize> {
    if servers.len() <= limits::MAX_ALL_VOTING_SERVERS {
        return (0..servers.len()).collect();
    }

    let mut chosen: Vec<_> = (0..servers.len()).collect();
    chosen.sort_by_cached_key(|at| blake3::derive_key("flip voter v1", &servers[*at].0.to_be_bytes()));
    chosen.truncate(limits::LARGE_CLUSTER_VOTERS);
    chosen.sort_unstable();
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One line for each case: voters, configured quorum or `-`, ballots => whether they are a
    /// verdict.
    const VERDICTS: &str = "
        1 - 0 no
        1 - 1 yes
        2 - 1 no
        2 - 2 yes
        2 1 1 yes
        3 - 1 no
        3 - 2 yes
        3 3 2 no
        4 - 2 no
        4 - 3 yes
        4 2 2 yes
        5 - 2 no
        5 - 3 yes
        9 - 4 no
        9 - 5 yes
        31 - 15 no
        31 - 16 yes
        63 - 31 no
        63 - 32 yes
    ";

    /// One line for each case: voters, configured quorum or `-`, others in two-way contact =>
    /// whether the node may vote.
    const CONTACTS: &str = "
        1 - 0 yes
        2 - 0 no
        2 - 1 yes
        2 1 0 yes
        3 - 0 no
        3 - 1 yes
        3 3 1 no
        5 - 1 no
        5 - 2 yes
        9 - 3 no
        9 - 4 yes
    ";

    fn each(table: &str, check: impl Fn(usize, usize) -> bool) {
        for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let words: Vec<_> = line.split_whitespace().collect();
            let voters: usize = words[0].parse().expect("voters");
            let quorum = words[1].parse().unwrap_or_else(|_| majority(voters));
            let count = words[2].parse().expect("count");
            assert_eq!(check(count, quorum), words[3] == "yes", "{line}");
        }
    }

    #[test]
    fn verdict_table() {
        each(VERDICTS, is_verdict);
    }

    #[test]
    fn contact_table() {
        each(CONTACTS, has_contact);
    }

    #[test]
    fn two_majorities_intersect() {
        for voters in 1..=64 {
            assert!(2 * majority(voters) > voters);
        }
    }

    #[test]
    fn many_servers_are_voted_for_by_31() {
        let all: Vec<_> = (0..63).map(ShortId).collect();
        assert_eq!(voters(&all).len(), 63);
        let more: Vec<_> = (0..64).map(ShortId).collect();
        let chosen = voters(&more);
        assert_eq!(chosen.len(), 31);
        let mut reversed = more.clone();
        reversed.reverse();
        let same: Vec<_> = voters(&reversed).into_iter().map(|i| reversed[i]).collect();
        assert!(chosen.iter().all(|i| same.contains(&more[*i])), "the choice does not depend on the order");
    }
}
