//! Tests of voter sets, and the sets that the tests of other modules use.

use super::*;

/// Returns a voter for each letter. Its disk is [`disk`]; an upper-case letter has none.
pub(crate) fn voters(letters: &str) -> Vec<Voter> {
    let voter = |letter: char| Voter {
        name: letter.to_ascii_lowercase().to_string(),
        addr: SocketAddr::from(([10, 0, 0, 1], 2200)),
        disk: letter.is_lowercase().then(|| disk(letter)),
    };
    letters.chars().map(voter).collect()
}

pub(crate) fn disk(letter: char) -> DiskId {
    DiskId(letter.into())
}

/// Returns the answers of these servers. An upper-case letter answers from a new disk.
pub(crate) fn answers(letters: &str) -> impl Fn(&str) -> Option<DiskId> {
    move |name| letters.chars().find(|letter| name.starts_with(letter.to_ascii_lowercase())).map(disk)
}

pub(crate) fn set(letters: &str) -> VoterSet {
    VoterSet {
        founding: ClusterFounding::new(1, 100, None),
        number: 100,
        voters: voters(letters),
        former: None,
    }
}

#[test]
fn only_the_disks_of_absent_founders_complete_a_set() {
    let table = [
        ("abC", "abc", true),
        ("abcDE", "abcdE", true),
        ("abc", "abc", false),
        ("abC", "abd", false),
        ("abC", "abcd", false),
        ("aBC", "abc", false),
    ];
    for (present, next, expected) in table {
        assert_eq!(set(present).only_gains_disks_in(&voters(next)), expected, "{present} to {next}");
    }

    let mut replaced = voters("abc");
    replaced[0].disk = Some(disk('x'));
    assert!(!set("abC").only_gains_disks_in(&replaced));
}

#[test]
fn a_new_disk_counts_only_if_all_names_answer() {
    // The set, who answers, is it a majority, is it a quorum.
    let table = [
        ("abc", "ab", true, true),
        ("abc", "a", false, false),
        ("abc", "aB", false, false),
        ("abc", "aBC", false, true),
        ("abc", "ax", false, false),
        ("abC", "ac", false, false),
        ("ab", "a", false, false),
        ("ab", "aB", false, true),
        ("abcd", "ab", false, false),
    ];
    for (set, answered, majority, quorum) in table {
        assert_eq!(is_majority(&voters(set), answers(answered)), majority, "{answered} of {set}");
        assert_eq!(is_quorum(&voters(set), answers(answered)), quorum, "{answered} of {set}");
    }
}

#[test]
fn of_two_foundings_exactly_one_prevails() {
    let first = ClusterFounding::new(7, 100, None);
    let forced = ClusterFounding::new(8, 200, Some(first));
    let forced_again = ClusterFounding::new(9, 300, Some(forced));
    let unrelated = ClusterFounding::new(5, 150, None);
    // The winner and whether it has a quorum, the loser and whether it has one.
    let table = [
        (forced, true, first, true),
        (forced_again, false, first, false),
        (first, true, forced, false),
        (unrelated, true, first, false),
        (first, true, unrelated, true),
        (first, false, unrelated, false),
        (forced, true, ClusterFounding::new(3, 201, Some(first)), true),
    ];
    for (winner, winner_has_quorum, loser, loser_has_quorum) in table {
        assert!(winner.prevails_over(winner_has_quorum, &loser, loser_has_quorum), "{winner:?} {loser:?}");
        assert!(!loser.prevails_over(loser_has_quorum, &winner, winner_has_quorum), "{winner:?} {loser:?}");
    }
}

#[test]
fn a_set_needs_voters_with_distinct_names() {
    assert!(set("abc").is_valid());
    assert!(!set("").is_valid());
    assert!(!set("aba").is_valid());
    assert!(!VoterSet { former: Some(Vec::new()), ..set("a") }.is_valid());
}
