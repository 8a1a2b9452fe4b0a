//! Directed cases in clusters whose members come and go.

use std::time::Duration;

use flip_core::Input;
use flip_core::catalog::Edit;
use flip_core::internal::sim::{
    ChurnPlan, ChurnStep, ChurnWorld, Departure, Disk, ITEMS, Request, compute_placement, founder_file,
    name_of, observe_token, set_vote, voter_set_number,
};
use flip_core::sim::ChurnCase;
use flip_core::{Command, Node};

/// Returns the broken promises of a case, with the end of its timeline.
fn failure(case: &ChurnCase) -> Option<String> {
    let promise = case.run(false).violations.first()?.promise;
    let timeline = case.run(true).timeline;
    let end = &timeline[timeline.len().saturating_sub(40)..];
    Some(format!("seed {} breaks {promise}:\n{}", case.plan.seed, end.join("\n")))
}

#[test]
fn members_come_and_go_and_all_promises_hold() {
    // One case of each scenario.
    for seed in [0, 1, 2, 3, 4, 6, 8, 18] {
        if let Some(failure) = failure(&ChurnCase::draw(seed)) {
            panic!("{failure}");
        }
    }
}

#[test]
fn a_voter_is_asked_again_as_soon_as_its_quarantine_ends() {
    let steps = vec![(ChurnStep::Rest, 0), (ChurnStep::Depart(Departure::Restart), 0)];
    assert_eq!(failure(&ChurnCase { steps, ..ChurnCase::draw(1_009_328) }), None);
}

#[test]
fn a_reload_before_the_founding_makes_no_joiner_a_founder() {
    let steps = vec![
        (ChurnStep::Join { via: 771 }, 2383),
        (ChurnStep::Join { via: 324 }, 214),
        (ChurnStep::Disk { at: 770, ms: Some(700) }, 11),
        (ChurnStep::Reload { at: 729 }, 5),
        (ChurnStep::LoseDisk { at: 333, ms: 9 }, 10),
        (ChurnStep::Partition { mask: 1_312_125_445, one_way: false }, 10),
        (ChurnStep::LoseDisk { at: 107, ms: 2685 }, 2881),
        (ChurnStep::Join { via: 202 }, 11_217),
    ];
    assert_eq!(failure(&ChurnCase { steps, ..ChurnCase::draw(1_037_833) }), None);
}

#[test]
fn a_file_that_is_stored_together_with_a_note_takes_effect() {
    let steps = vec![
        (ChurnStep::Join { via: 219 }, 174),
        (ChurnStep::Rest, 0),
        (ChurnStep::Disk { at: 444, ms: Some(700) }, 221),
        (ChurnStep::SetVote { at: 549, server: 441, votes: true }, 2384),
        (ChurnStep::Reload { at: 266 }, 1133),
        (ChurnStep::SetVote { at: 594, server: 1, votes: true }, 2112),
    ];
    assert_eq!(failure(&ChurnCase { steps, ..ChurnCase::draw(2_008_412) }), None);
}

#[test]
fn cases_that_once_failed_keep_all_promises() {
    // A refusal just before a quarantine ends; a former voter that returns without its disk.
    // A lost request for the state; a founder that a file brings back before it hears that it was forgotten.
    // A request to join that arrives after a removal; the removal of the last server with a disk.
    // The same, but a server without its disk remains. A vote by force that is handed over.
    for seed in [2_022_088, 2_044_683, 4_017_368, 4_036_278, 1373, 6_043_018, 3_536_890_957, 501_751_828] {
        assert_eq!(failure(&ChurnCase::draw(seed)), None, "{seed}");
    }
}

#[test]
fn a_member_without_a_quorum_lets_no_new_server_in() {
    let mut world = at_rest();
    world.fleet.partition(|at| at == 1 || at == 2, false);
    let new = world.join(0);
    world.run_for(30_000);
    assert!(world.fleet.machines[new].node.is_none());
    world.end();
    assert_unbroken(&world);
}

/// Takes the votes of both founders while the third voter, s3, is down without its disk. That one
/// then gets a catalog that lists only itself, and is cut off before it hears of the voter set.
fn assert_no_second_founding(take_vote: impl Fn(&str) -> (Edit, Request)) {
    let mut world = ChurnWorld::new(&ChurnPlan { founders: 2, ..three_founders() }, true);
    world.begin();
    let s3 = world.join(0);
    world.end();
    let s4 = world.join(0);
    world.end();
    world.lose_disk(s3, 4000);
    world.run_for(3000);
    for (edit, request) in ["s1", "s2"].map(take_vote) {
        world.edit(s4, edit, false, request);
    }
    for _ in 0..20_000 {
        if world.fleet.machines[s3].node.is_none() {
            world.run_for(1);
        }
    }
    world.fleet.partition(|at| at == s3, false);
    world.run_for(12_000);
    assert_unbroken(&world);
    let machine = &world.fleet.machines[s3];
    let node = machine.node.as_ref().expect("s3 runs");
    assert_eq!(node.config().voters, [node.config().me]);
    let hints = Vec::from_iter(machine.hints(world.fleet.now).iter().map(ToString::to_string));
    assert!(hints.iter().any(|hint| hint.contains("flip server remove")), "{hints:?}");
    world.end();
    assert_unbroken(&world);
}

#[test]
fn a_voter_without_its_disk_does_not_found_alone_after_the_others_lost_their_votes() {
    assert_no_second_founding(|id| (set_vote(id, false), Request::Vote(id.into(), false)));
}

#[test]
fn a_voter_without_its_disk_does_not_found_alone_after_the_others_were_removed() {
    assert_no_second_founding(|id| (Edit::RemoveServer { id: id.into() }, Request::Remove(id.into())));
}

#[test]
fn a_server_that_starts_alone_tells_a_removed_voter_of_its_removal() {
    let mut world = ChurnWorld::new(&ChurnPlan { founders: 2, ..three_founders() }, true);
    world.begin();
    world.end();
    world.fleet.machines[1].is_catalog_full = true;
    world.edit(0, Edit::RemoveServer { id: "s2".into() }, false, Request::Remove("s2".into()));
    world.run_for(1000);
    world.fleet.crash(0, 10);
    world.run_for(10_000);
    world.fleet.machines[1].is_catalog_full = false;
    assert!(world.run_until(30_000, |world| world.fleet.machines[1].is_gone));
    world.end();
    assert_unbroken(&world);
}

#[test]
fn all_promises_hold_in_the_directed_cases() {
    for case in ChurnCase::directed(1) {
        if let Some(failure) = failure(&case) {
            panic!("{failure}");
        }
    }
}

#[test]
fn the_same_case_gives_the_same_timeline() {
    let case = ChurnCase::draw(3);
    assert_eq!(case.run(true).timeline, case.run(true).timeline);
}

const fn three_founders() -> ChurnPlan {
    ChurnPlan { seed: 1, founders: 3, is_migrating: false, lease_ms: 4000, forget_after_ms: None }
}

/// Returns three founders at rest.
fn at_rest() -> ChurnWorld {
    let mut world = ChurnWorld::new(&three_founders(), true);
    world.begin();
    world.end();
    world
}

fn assert_unbroken(world: &ChurnWorld) {
    let timeline = world.fleet.timeline.as_deref().unwrap_or_default();
    let end = &timeline[timeline.len().saturating_sub(60)..];
    assert!(world.fleet.violations.is_empty(), "{}", end.join("\n"));
}

fn token(world: &ChurnWorld) -> u64 {
    world.fleet.referee.highest_token(ITEMS[0]).expect("the first item has had a holder")
}

fn set_number(world: &ChurnWorld) -> u64 {
    voter_set_number(&world.fleet.machines[1]).expect("a set")
}

/// Drains the holder of the first item for a moment. Returns the next token, and the gap before it.
fn move_first_item(world: &mut ChurnWorld) -> (u64, Duration) {
    let holder = |world: &ChurnWorld| world.fleet.machines.iter().position(|it| it.held.contains(ITEMS[0]));
    let from = holder(world).expect("a holder");
    (world.judge.watch_gaps, world.longest_gap) = (true, Duration::ZERO);
    world.command(from, Command::Drain { server: name_of(from) }, Request::Hinted);
    assert!(world.run_until(2000, |world| holder(world).is_some_and(|to| to != from)));
    let moved = (token(world), world.longest_gap);
    world.judge.watch_gaps = false;
    world.command(from, Command::Undrain { server: name_of(from) }, Request::Hinted);
    world.run_for(30_000);
    assert_unbroken(world);
    moved
}

#[test]
fn items_move_at_once_while_no_disk_can_be_written() {
    let mut world = at_rest();
    world.fleet.machines.iter_mut().for_each(|machine| machine.write_time = None);
    let first = token(&world);
    let (second, gap) = move_first_item(&mut world);
    assert!(first < second && second < move_first_item(&mut world).0);
    // A release and two round trips, of at most 2 ms each way.
    assert!(gap <= Duration::from_millis(10), "{gap:?}");
}

#[test]
fn tokens_grow_when_all_voters_restart_at_once() {
    let mut world = at_rest();
    for _ in 0..3 {
        let before = token(&world);
        (0..3).for_each(|at| world.fleet.crash(at, 0));
        world.end();
        assert_unbroken(&world);
        assert!(token(&world) > before);
    }
    assert_eq!(world.fleet.referee.set_count(), 1);
}

#[test]
fn no_token_is_confirmed_above_the_stored_ceilings() {
    let mut world = at_rest();
    for at in 0..3 {
        world.fleet.machines[at].write_time = None;
        world.fleet.crash(at, 0);
    }
    assert!(!world.run_until(30_000, |world| world.fleet.machines.iter().any(|it| !it.held.is_empty())));
    world.end();
    assert_unbroken(&world);
}

#[test]
fn a_full_counter_causes_one_change_that_costs_no_lease() {
    let mut world = at_rest();
    let tokens = |world: &ChurnWorld| ITEMS.map(|item| world.fleet.referee.highest_token(item));
    let (number, before) = (set_number(&world), tokens(&world));
    let node = world.fleet.machines[2].node.as_mut().expect("it runs");
    observe_token(node, ((number + 1) << 30) - 100_000);
    world.judge.watch_gaps = true;
    world.run_for(30_000);
    world.end();
    assert_unbroken(&world);
    assert_eq!((set_number(&world), tokens(&world)), (number + 1, before));
    assert_eq!(move_first_item(&mut world).0 >> 30, number + 1);
}

/// A founder loses its disk behind a cut, and founds again by a file that lists only itself.
#[test]
fn the_founding_that_prevails_raises_its_number_above_the_other() {
    let mut world = at_rest();
    let number = set_number(&world);
    (world.judge.is_forced, world.judge.may_overlap) = (true, true);
    world.fleet.partition(|at| at == 0, false);
    world.fleet.crash(0, 0);
    world.fleet.machines[0].disk = Disk::EMPTY;
    world.fleet.machines[0].file = founder_file(0, 1, &world.timings(), 0);
    assert!(world.run_until(60_000, |world| {
        let founder = &world.fleet.machines[0];
        founder.held.len() == ITEMS.len() && voter_set_number(founder).is_some()
    }));
    let other = voter_set_number(&world.fleet.machines[0]).expect("a set");
    assert!(other > number + 5);

    // Otherwise its file would remove the others from the cluster that it then meets.
    world.fleet.machines[0].file = founder_file(0, 3, &world.timings(), 0);
    world.fleet.crash(0, 0);
    world.end();
    assert_unbroken(&world);
    assert!(set_number(&world) > other);
    world.judge.may_overlap = false;
    assert!(move_first_item(&mut world).0 >> 30 > other);
}

/// Otherwise the former holder leaves it to the plain placement, and the others to the former
/// holder.
#[test]
fn an_item_that_stayed_away_from_home_is_placed_anew_when_its_lease_ends() {
    let mut world = at_rest();
    let (drain, undrain) = (|server| Command::Drain { server }, |server| Command::Undrain { server });
    for command in [drain(name_of(0)), drain(name_of(1)), undrain(name_of(1))] {
        world.command(2, command, Request::Hinted);
        world.end();
    }
    assert_eq!(world.fleet.machines[2].held.len(), 3);
    world.fleet.network.cuts = (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).collect();
    world.run_for(2 * world.lease_ms);
    compute_placement(world.fleet.machines[2].node.as_mut().expect("it runs"));
    world.end();
    assert_unbroken(&world);
}

/// A forced founding seats a voter that is gone, beside one that has lost its disk.
#[test]
fn a_voter_without_its_disk_does_not_wait_for_one_that_is_down_and_removed() {
    let steps = vec![
        (ChurnStep::Join { via: 567 }, 89),
        (ChurnStep::Reload { at: 637 }, 6),
        (ChurnStep::SetVote { at: 718, server: 659, votes: false }, 238),
        (ChurnStep::Loss { percent: 20 }, 3525),
        (ChurnStep::Heal, 9),
        (ChurnStep::Reload { at: 214 }, 631),
        (ChurnStep::Join { via: 808 }, 155),
        (ChurnStep::Heal, 1090),
        (ChurnStep::SetVote { at: 653, server: 114, votes: false }, 274),
        (ChurnStep::Remove { at: 108, server: 450 }, 1884),
        (ChurnStep::Heal, 1730),
        (ChurnStep::SetVote { at: 515, server: 669, votes: true }, 1967),
        (ChurnStep::LoseDisk { at: 41, ms: 7855 }, 547),
        (ChurnStep::SetVote { at: 745, server: 122, votes: false }, 1),
        (ChurnStep::Remove { at: 334, server: 445 }, 2982),
        (ChurnStep::Ambush { writes: 3, crash: false }, 3),
        (ChurnStep::Join { via: 19 }, 2654),
        (ChurnStep::Remove { at: 590, server: 654 }, 10_257),
        (ChurnStep::Partition { mask: 1_702_078_749, one_way: true }, 4976),
    ];
    assert_eq!(failure(&ChurnCase { steps, ..ChurnCase::draw(4_012_563) }), None);
}

/// It would ask for `--force`, and with that take the items of members that it has never heard of.
#[test]
fn a_member_finds_the_cluster_although_all_others_were_replaced_while_it_was_away() {
    for is_off in [false, true] {
        let mut world = at_rest();
        if is_off {
            world.fleet.power_off(0);
        }
        world.fleet.partition(|at| at == 0, false);
        for old in [1, 2] {
            let new = world.join(old);
            world.run_for(10_000);
            let id = name_of(old);
            world.edit(new, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id));
            assert!(world.run_until(30_000, |world| world.fleet.machines[old].is_gone));
        }
        world.end();
        assert_unbroken(&world);
        assert!(!world.judge.is_forced);
    }
}

#[test]
fn departures_leave_a_majority_although_a_member_may_not_vote() {
    for departure in [Departure::Die { at: 0 }, Departure::ScaleIn { mask: 0b11, spread_ms: 0 }] {
        let vote = ChurnStep::SetVote { at: 0, server: 2, votes: false };
        let steps = [ChurnStep::Rest, vote, ChurnStep::Rest, ChurnStep::Depart(departure)];
        let steps = steps.map(|step| (step, 0)).into();
        let plan = ChurnPlan { founders: 3, forget_after_ms: Some(5000), ..ChurnCase::draw(18).plan };
        assert_eq!(failure(&ChurnCase { plan, steps }), None);
    }
}

#[test]
fn an_unacknowledged_removal_that_no_member_has_can_be_repeated() {
    for is_own_edit in [false, true] {
        let mut world = at_rest();
        let (other, removed) = (world.join(0), world.join(0));
        let writer = if is_own_edit { removed } else { other };
        world.end();
        world.fleet.partition(|at| at == writer || at == removed, false);
        let id = name_of(removed);
        world.edit(writer, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id));
        assert!(world.run_until(30_000, |world| world.fleet.machines[removed].is_gone));
        world.lose_disk(writer, 0);
        world.end();
        assert_unbroken(&world);
        assert_eq!(world.judge.requests.len(), 2);
    }
}

#[test]
fn voters_that_stall_while_they_stop_still_hand_over_their_votes() {
    let plan = ChurnPlan { founders: 3, forget_after_ms: Some(60_000), ..ChurnCase::draw(18).plan };
    let mut world = ChurnWorld::new(&plan, true);
    world.begin();
    let heirs = [world.join(0), world.join(0)];
    world.end();
    for voter in [0, 1] {
        world.fleet.machines[voter].is_gone = true;
        world.fleet.feed(voter, Input::Leave);
    }
    // Their host is starved of processor time.
    world.fleet.now += Duration::from_millis(700);
    assert!(world.run_until(30_000, |world| world.fleet.running().len() == 3));
    world.run_for(2000);
    assert!(heirs.iter().all(|at| world.fleet.machines[*at].node.as_ref().is_some_and(Node::has_quorum)));
    assert_unbroken(&world);
}
