//! Members of the library that find their cluster again, meet a second one, or lose their quorum.

use std::time::Duration;

use crate::base::event::Event;
use crate::interface::{Alert, Input, RecoveryCause};
use crate::rules::voters::split_brain::Side;
use crate::testing::cluster::{MemberOptions, SECOND, TestCluster};

const RECOVER_AFTER: Duration = Duration::from_secs(10);

/// Bootstraps three members that find each other by DNS. Returns them, and the holder's token.
fn three_members(recover_after: Option<Duration>) -> (TestCluster, u64) {
    let cluster = TestCluster::members(1, &MemberOptions { recover_after, ..MemberOptions::by_dns(3) });
    let token = highest_token(&cluster);
    (cluster, token)
}

fn highest_token(cluster: &TestCluster) -> u64 {
    cluster.running().filter_map(|at| cluster.token(at)).max().expect("a holder")
}

fn recoveries(cluster: &TestCluster) -> Vec<(usize, RecoveryCause)> {
    let recovery = |(at, alert): &(usize, Alert)| match alert {
        Alert::Recovered { cause, .. } => Some((*at, *cause)),
        _ => None,
    };
    cluster.alerts.iter().filter_map(recovery).collect()
}

/// Returns whether all members are in one cluster, in which one of them holds the singleton.
fn is_united(cluster: &TestCluster) -> bool {
    let count = cluster.hosts.len();
    cluster.running().count() == count
        && cluster.running().all(|at| cluster.servers(at).len() == count)
        && cluster.all_up()
        && cluster.settled_set().is_some()
        && cluster.holders_of("leader").len() == 1
}

#[test]
fn a_forgotten_member_returns() {
    let mut options = MemberOptions::by_address(3);
    options.timing.forget_after = 10 * SECOND;
    let mut cluster = TestCluster::members(1, &options);
    let spare = cluster.add_member(&options);
    cluster.wait_for_declaration(spare);
    let founding = cluster.voter_set(0).expect("a set").founding;
    cluster.cut_off(&[2]);
    cluster.run_until(|cluster| cluster.servers(0) == ["a", "b", "d"]);
    assert_eq!(cluster.voters(0), "abd");

    cluster.heal();
    cluster.run_until(is_united);
    assert_eq!(cluster.voter_set(2).map(|set| set.founding), Some(founding));
    assert!(cluster.effects.overlaps.is_empty(), "{:?}", cluster.effects.overlaps);
    assert_eq!(cluster.stops, []);
}

#[test]
fn a_forgotten_member_that_leaves_is_no_second_cluster() {
    let mut options = MemberOptions::by_address(3);
    options.timing.forget_after = 10 * SECOND;
    let mut cluster = TestCluster::members(1, &options);
    cluster.cut_off(&[2]);
    let spare = cluster.add_member(&options);
    cluster.wait_for_declaration(spare);
    cluster.run_until(|cluster| [0, 1, spare].iter().all(|at| cluster.servers(*at) == ["a", "b", "d"]));
    let token = highest_token(&cluster);
    cluster.alerts.clear();
    cluster.events.clear();

    cluster.heal();
    cluster.stop(2);
    assert!(!cluster.events.contains(&(2, Event::QuorumSeen)), "{:?}", cluster.events);
    assert_eq!((highest_token(&cluster), &cluster.alerts[..]), (token, &[][..]));
}

#[test]
fn of_two_clusters_with_one_name_one_goes_on_with_higher_tokens() {
    let options = MemberOptions::by_dns(1);
    let mut cluster = TestCluster::members(1, &options);
    cluster.broken_assumption = Some("a second cluster is bootstrapped");
    cluster.cut_off(&[0]);
    cluster.list_in_dns(&[1]);
    let second = cluster.add_member(&options);
    cluster.wait_for_declaration(second);
    cluster.run_until(|cluster| cluster.holders() == [0, 1]);
    let (older, token) = (cluster.voter_set(0).expect("a set").founding, highest_token(&cluster));

    cluster.heal();
    cluster.list_in_dns(&[0, 1]);
    cluster.run_until(is_united);
    assert_eq!(cluster.settled_set().map(|set| set.founding), Some(older));
    assert!(highest_token(&cluster) > token);
    for (at, prevails) in [(0, true), (1, false)] {
        let alert = Alert::SplitBrain { other: cluster.addr(1 - at), prevails };
        assert!(cluster.alerts.contains(&(at, alert)), "{:?}", cluster.alerts);
    }
}

/// The seed decides whether the member first learns of the new set from a voter or by a greeting.
#[test]
fn a_member_that_slept_through_a_change_of_the_voters_reports_no_split_brain() {
    for seed in 0..8 {
        let options = MemberOptions::by_address(3);
        let mut cluster = TestCluster::members(seed, &options);
        let spare = cluster.add_member(&options);
        cluster.wait_for_declaration(spare);
        cluster.run(10 * SECOND);

        cluster.freeze(0);
        cluster.cut_off(&[0]);
        cluster.run_until(|cluster| cluster.voters(1) == "bcd");
        let newcomer = cluster.add_member(&options);
        cluster.wait_for_declaration(newcomer);
        cluster.run(3 * SECOND);

        cluster.heal();
        cluster.thaw(0);
        cluster.run_until(is_united);
        assert_eq!(cluster.alerts, [], "seed {seed}");
    }
}

#[test]
fn an_older_set_is_a_second_cluster_only_if_it_lasts() {
    let (mut cluster, token) = three_members(None);
    let mut older = cluster.voter_set(0).expect("a set").clone();
    older.voters.truncate(1);
    let other = cluster.addr(1);

    let own_number = older.number;
    let mut show_set = |cluster: &mut TestCluster, steps_behind: u64| {
        older.number = own_number - steps_behind;
        let theirs = Side { set: &older, has_majority: true };
        cluster[0].parts.with_discovery(|discovery, parts| discovery.compare_clusters(parts, other, theirs));
        cluster.run(SECOND);
    };

    show_set(&mut cluster, 2);
    show_set(&mut cluster, 1);
    assert_eq!((highest_token(&cluster), &cluster.alerts[..]), (token, &[][..]));

    // A change of this side's set begins the period anew too.
    cluster.feed(2, Input::Leave);
    cluster.run_until(|cluster| cluster.voter_set(0).is_some_and(|set| set.number > own_number));
    show_set(&mut cluster, 1);
    assert_eq!(cluster.alerts, []);

    show_set(&mut cluster, 1);
    assert_eq!(cluster.alerts, [(0, Alert::SplitBrain { other, prevails: true })]);
}

#[test]
fn force_quorum_continues_without_a_lost_majority() {
    let (mut cluster, token) = three_members(None);
    let before = cluster.voter_set(0).expect("a set").founding;
    (1..3).for_each(|at| cluster.power_off(at));
    cluster.list_in_dns(&[0]);
    cluster.run(15 * SECOND);
    assert!(cluster.holders().is_empty());
    assert_eq!(
        cluster.alerts,
        [(0, Alert::NoQuorum { missing: vec!["b".into(), "c".into()], listed: Vec::new() })]
    );

    cluster.force_quorum(0).expect("it is not leaving");
    cluster.run_until(|cluster| cluster.holders() == [0]);
    assert_eq!(recoveries(&cluster), [(0, RecoveryCause::Forced)]);
    assert!(cluster.voter_set(0).is_some_and(|set| set.founding.replaces(&before)));
    assert!(highest_token(&cluster) > token);
}

#[test]
fn force_quorum_continues_without_the_former_voters_of_an_unfinished_change() {
    let (mut cluster, _) = three_members(None);
    let newcomers = [(); 2].map(|()| cluster.add_member(&MemberOptions::by_dns(3)));
    let has_new_set =
        |cluster: &TestCluster, at: usize| cluster.is_running(at) && cluster.voters(at) == "abcde";
    cluster.run_until(|cluster| [0].iter().chain(&newcomers).any(|at| has_new_set(cluster, *at)));
    (1..3).for_each(|at| cluster.power_off(at));
    cluster.list_in_dns(&[0, 3, 4]);
    cluster.run(15 * SECOND);
    assert_eq!((cluster.settled_set(), cluster.holders()), (None, vec![]));

    cluster.force_quorum(0).expect("no member has a quorum");
    cluster.run_until(|cluster| cluster.holders().len() == 1);
}

#[test]
fn force_quorum_changes_nothing_while_there_is_a_quorum() {
    let (mut cluster, token) = three_members(None);
    let before = cluster.settled_set().cloned();
    cluster.force_quorum(0).expect("there is nothing to do");

    assert_eq!(cluster.settled_set(), before.as_ref());
    assert_eq!((highest_token(&cluster), &cluster.alerts[..]), (token, &[][..]));
}

#[test]
fn voters_that_were_given_up_follow_the_forced_quorum() {
    let (mut cluster, _) = three_members(None);
    cluster.broken_assumption = Some("a quorum is forced beside a running one");
    cluster.cut_off(&[1, 2]);
    cluster.force_quorum(0).expect("it is not leaving");
    cluster.run_until(|cluster| cluster.voters(0) == "a" && cluster.holders().len() == 2);
    let forced = cluster.voter_set(0).expect("a set").founding;

    cluster.heal();
    cluster.run_until(is_united);
    assert_eq!(cluster.settled_set().map(|set| set.founding), Some(forced));
}

#[test]
fn recover_after_counts_from_when_dns_drops_the_voters() {
    let (mut cluster, token) = three_members(Some(RECOVER_AFTER));
    (1..3).for_each(|at| cluster.power_off(at));
    cluster.run(2 * RECOVER_AFTER);
    assert_eq!(recoveries(&cluster), [], "they may only be cut off");

    cluster.list_in_dns(&[0]);
    let dropped_at = cluster.now;
    cluster.run_until(|cluster| cluster.holders() == [0]);
    assert!(cluster.now.since(dropped_at) >= RECOVER_AFTER);
    assert_eq!(recoveries(&cluster), [(0, RecoveryCause::Unlisted)]);
    assert!(highest_token(&cluster) > token);
}

/// Returns a member whose two other voters are off, and whose DNS name lists four more addresses.
fn with_silent_seeds() -> TestCluster {
    let (mut cluster, _) = three_members(None);
    cluster.list_in_dns(&[0, 1, 2, 3, 4, 5, 6]);
    (1..3).for_each(|at| cluster.power_off(at));
    cluster
}

#[test]
fn a_force_is_refused_while_most_seeds_are_silent_unless_the_operator_vouches() {
    let mut cluster = with_silent_seeds();
    cluster.run(10 * SECOND);

    let why = cluster.force_quorum(0).expect_err("the cluster may run at the silent addresses");
    assert!(why.contains("force_quorum_without_seeds") && why.matches(":2200").count() == 4, "{why}");
    assert_eq!(recoveries(&cluster), []);

    cluster.feed(0, Input::VouchForSeeds);
    cluster.force_quorum(0).expect("the seeds are down");
    assert_eq!(cluster.voters(0), "a");
}

#[test]
fn the_word_for_the_seeds_applies_to_one_force_only() {
    let (mut cluster, _) = three_members(None);
    cluster.list_in_dns(&[0, 1, 2, 3, 4, 5, 6]);
    cluster.feed(0, Input::VouchForSeeds);
    cluster.force_quorum(0).expect("the voters are up");

    (1..3).for_each(|at| cluster.power_off(at));

    cluster.force_quorum(0).expect_err("the cluster may run at the silent addresses");
    assert_eq!(recoveries(&cluster), []);
}

#[test]
fn a_force_right_after_the_loss_returns_only_when_it_has_worked() {
    let (mut cluster, _) = three_members(None);
    (1..3).for_each(|at| cluster.power_off(at));

    cluster.force_quorum(0).expect("the voters are gone");
    assert_eq!(cluster.voters(0), "a");
}

#[test]
fn recover_after_ignores_a_silent_minority() {
    let options = MemberOptions { recover_after: Some(RECOVER_AFTER), ..MemberOptions::by_dns(3) };
    let mut cluster = TestCluster::members(1, &options);
    (1..3).for_each(|at| cluster.power_off(at));
    cluster.list_in_dns(&[0]);
    cluster.run(RECOVER_AFTER / 2);

    // Of two new pods, only one starts.
    cluster.list_in_dns(&[0, 3, 4]);
    cluster.add_member(&options);
    cluster.run_until(|cluster| cluster.holders().len() == 1);
    assert_eq!(recoveries(&cluster), [(0, RecoveryCause::Unlisted)]);
}

#[test]
fn a_cluster_with_a_majority_does_not_yield_to_a_forced_one_without() {
    let (mut cluster, _) = three_members(None);
    let founding = cluster.voter_set(1).expect("a set").founding;
    cluster.cut_off(&[0]);
    cluster.force_quorum(0).expect("the others are voters");

    // The forced cluster gets two more voters, and loses them.
    cluster.list_in_dns(&[0]);
    let [second, third] = [(); 2].map(|()| cluster.add_member(&MemberOptions::by_dns(3)));
    cluster.cut_off(&[0, second, third]);
    cluster.run_until(|cluster| cluster.voters(0).len() == 3);
    cluster.power_off(second);
    cluster.power_off(third);
    cluster.run(10 * SECOND);

    cluster.heal();
    cluster.list_in_dns(&[0, 1, 2]);
    cluster.run_until(|cluster| cluster.voter_set(0).is_some_and(|set| set.founding == founding));
    assert_eq!(cluster.voter_set(1).map(|set| set.founding), Some(founding));
    assert_eq!(cluster.holders_of("leader").len(), 1);
}
