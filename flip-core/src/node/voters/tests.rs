//! Whole nodes that choose their voters and change them.

use crate::base::voter_set::{DiskId, VoterSet};
use crate::testing::cluster::{Disk, MemberOptions, SECOND, TestCluster, daemon_files};

/// Starts daemons with the item x, which needs a lease and prefers a.
fn start(servers: &str) -> TestCluster {
    TestCluster::from_files(1, daemon_files(servers, r#"{"name": "x", "isolated": "drop", "prefer": "a"}"#))
}

/// Like [`start`], but waits until the first set is settled and a holds x.
fn founded(servers: &str) -> (TestCluster, VoterSet) {
    let mut cluster = start(servers);
    cluster.run_until(|cluster| cluster.holders() == [0]);
    let set = wait_for_seats(&mut cluster, servers);
    (cluster, set)
}

/// Returns whether all nodes have a settled set of these voters, each with its present disk.
fn has_seats(cluster: &TestCluster, voters: &str) -> bool {
    let Some(set) = cluster.settled_set() else { return false };
    let seat = |id: char| (id.to_string(), cluster.disk_id(('a'..id).count()));
    let mut seats: Vec<_> = set.voters.iter().map(|voter| (voter.name.clone(), voter.disk)).collect();
    seats.sort();
    seats.into_iter().eq(voters.chars().map(seat))
}

#[track_caller]
fn wait_for_seats(cluster: &mut TestCluster, voters: &str) -> VoterSet {
    cluster.run_until(|cluster| has_seats(cluster, voters));
    cluster.settled_set().expect("it is settled").clone()
}

/// Restarts a server with another disk, and waits until that disk has its seat.
fn replace_disk(cluster: &mut TestCluster, at: usize, disk: Disk) -> VoterSet {
    cluster.power_off(at);
    cluster.machines[at].disk = disk;
    cluster.start(at);
    wait_for_seats(cluster, "abc")
}

fn disk_of(set: &VoterSet, name: &str) -> Option<DiskId> {
    set.voters.iter().find(|voter| voter.name == name).expect("a voter").disk
}

#[test]
fn the_founders_choose_the_first_set_before_any_lease() {
    let mut cluster = start("abc");
    cluster.run_until(|cluster| {
        assert!(cluster.holders().is_empty());
        cluster.voter_set(0).is_some()
    });

    let set = wait_for_seats(&mut cluster, "abc");
    assert_eq!((set.founding.root, set.founding.epoch), (set.founding.id, 0));
    cluster.run_until(|cluster| cluster.holders() == [0]);
    assert!(cluster.token(0).is_some());
}

#[test]
fn a_founder_that_comes_late_adds_its_disk_to_the_set() {
    let mut cluster = start("abc");
    cluster.power_off(2);
    cluster.run_until(|cluster| cluster.holders() == [0]);
    let first = cluster.voter_set(0).expect("two of three have chosen it").clone();
    assert_eq!(disk_of(&first, "c"), None);

    cluster.start(2);
    assert_eq!(wait_for_seats(&mut cluster, "abc").founding, first.founding);
}

#[test]
fn joiners_get_seats_while_the_holder_keeps_its_lease() {
    let (mut cluster, first) = founded("a");
    let token = cluster.token(0);
    cluster.add_joiner(0);
    cluster.add_joiner(0);

    let mut was_joint = false;
    cluster.run_until(|cluster| {
        assert_eq!((cluster.holders(), cluster.token(0)), (vec![0], token));
        was_joint |= cluster.voter_set(0).is_some_and(|set| !set.is_settled());
        has_seats(cluster, "abc")
    });
    assert!(was_joint);
    assert_eq!(cluster.voter_set(2).map(|set| set.founding), Some(first.founding));
}

#[test]
fn a_restart_of_all_keeps_the_set_and_raises_the_token() {
    let (mut cluster, before) = founded("abc");
    let token = cluster.token(0);
    (0..3).for_each(|at| cluster.power_off(at));
    (0..3).for_each(|at| cluster.start(at));

    cluster.run_until(|cluster| cluster.holders() == [0]);
    assert_eq!(cluster.settled_set(), Some(&before));
    assert!(cluster.token(0) > token);
}

#[test]
fn a_lost_disk_is_reseated() {
    let (mut cluster, before) = founded("abc");
    let after = replace_disk(&mut cluster, 2, Disk::EMPTY);

    assert_ne!(disk_of(&after, "c"), disk_of(&before, "c"));
    assert!(after.founding == before.founding && after.number > before.number);
    assert!(cluster.effects.emptied.is_empty(), "a has kept x");
}

#[test]
fn a_snapshot_gets_a_new_disk_id() {
    let (mut cluster, before) = founded("abc");
    let snapshot = cluster.machines[1].disk.clone();
    // b votes in this change, which its snapshot does not know.
    replace_disk(&mut cluster, 2, Disk::EMPTY);
    cluster.run(SECOND);

    let after = replace_disk(&mut cluster, 1, snapshot);
    assert_ne!(disk_of(&after, "b"), disk_of(&before, "b"));
}

#[test]
fn a_voter_keeps_its_seat_at_another_address() {
    let (mut cluster, before) = founded("abc");
    cluster.kill(2);
    cluster.run(SECOND);
    cluster.move_host(2, "10.0.0.33");
    cluster.start(2);
    cluster.run(10 * SECOND);

    assert!(cluster.all_up());
    assert_eq!(disk_of(&wait_for_seats(&mut cluster, "abc"), "c"), disk_of(&before, "c"));
}

#[test]
fn a_voter_that_leaves_hands_its_seat_over() {
    let options = MemberOptions::by_address(3);
    let mut cluster = TestCluster::members(1, &options);
    let joiner = cluster.add_member(&options);
    cluster.wait_for_declaration(joiner);
    wait_for_seats(&mut cluster, "abc");

    cluster.stop(0);
    assert!(cluster.running().all(|at| cluster.voters(at) == "bcd"), "it has stayed for the change");
    wait_for_seats(&mut cluster, "bcd");
    cluster.run_until(|cluster| cluster.holders().len() == 1);
}
