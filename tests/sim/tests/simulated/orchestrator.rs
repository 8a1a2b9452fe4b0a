//! Directed cases under an orchestrator, and the seeds that once failed.

use std::time::Duration;

use flip_core::internal::sim::{
    BehindCut, Group, Orchestrator, OrchestratorPlan, Step, Stop, Workload, draw_scale, with_scale,
};
use flip_core::sim::{Disruption, OrchestratorCase};

const DEPLOYMENT: Workload = Workload::Deployment { has_recover_after: false };

const fn plan(workload: Workload, replicas: usize) -> OrchestratorPlan {
    OrchestratorPlan {
        seed: 1,
        workload,
        replicas,
        shards: 4,
        has_colliding_ids: false,
        lists_voters: false,
        has_workers: true,
    }
}

/// Draws a case without the later kinds of disruptions, so that the listed seeds keep their steps.
fn draw_as_released(seed: u64) -> OrchestratorCase {
    OrchestratorCase::draw(seed, &Disruption::KINDS[Disruption::ALL.len()..])
}

#[test]
fn each_workload_keeps_all_promises() {
    for seed in [1, 2, 3, 5, 6, 8] {
        let outcome = OrchestratorCase::draw(seed, &[]).run(true);
        assert!(outcome.violations.is_empty(), "seed {seed}:\n{}", outcome.timeline.join("\n"));
    }
}

#[test]
fn a_kind_that_is_left_out_is_not_drawn() {
    let draws_update = |left_out| {
        let mut steps = (0..100).flat_map(|seed| OrchestratorCase::draw(seed, left_out).steps);
        steps.any(|(step, _)| matches!(step, Step::RollingUpdate { stop: Stop::Leave, .. }))
    };
    assert!(draws_update(&[]) && !draws_update(&[Disruption::Update]));
}

#[test]
fn the_same_case_gives_the_same_timeline() {
    let case = OrchestratorCase::draw(2, &[]);
    assert_eq!(case.run(true).timeline, case.run(true).timeline);
}

/// No library can prevent this: the new pods see none of the old ones.
#[test]
fn a_second_cluster_behind_a_cut_is_excused_and_counted() {
    let behind = BehindCut::Replace { are_deleted: true };
    let steps = vec![(Step::Rest, 0), (Step::Cut { group: Group::All, ms: 60_000, behind }, 0)];
    let outcome = OrchestratorCase { plan: plan(DEPLOYMENT, 3), steps }.run(true);

    assert!(outcome.violations.is_empty(), "{}", outcome.timeline.join("\n"));
    assert_eq!(outcome.excuses.len(), 1);
}

/// Runs steps, each after a rest, and returns the timeline. No promise may be broken.
fn run(workload: Workload, replicas: usize, steps: &[Step]) -> String {
    let steps = steps.iter().flat_map(|step| [(Step::Rest, 0), (*step, 0)]).collect();
    let outcome = OrchestratorCase { plan: plan(workload, replicas), steps }.run(true);

    let timeline = outcome.timeline.join("\n");
    assert!(outcome.violations.is_empty(), "{timeline}");
    timeline
}

#[test]
fn both_sides_of_a_split_brain_log_an_error() {
    let cut = Step::Cut { group: Group::All, ms: 30_000, behind: BehindCut::Replace { are_deleted: false } };
    let timeline = run(DEPLOYMENT, 3, &[Step::AddItem { at: 0 }, cut]);

    assert!(timeline.contains("holders draw new fencing tokens"), "{timeline}");
    assert!(timeline.contains("this server gives up its leases"), "{timeline}");
}

#[test]
fn a_deployment_that_loses_most_voters_recovers_by_dns_or_by_force() {
    let loss = Step::Loss { group: Group::Seeds, replaced_after_ms: 1000 };
    for (has_recover_after, cause) in [(true, "absent from DNS"), (false, "`force_quorum` was called")] {
        let timeline = run(Workload::Deployment { has_recover_after }, 5, &[Step::AddItem { at: 0 }, loss]);
        assert!(timeline.contains(cause), "{timeline}");
    }
}

#[test]
fn dead_pods_in_dns_block_a_recovery_until_those_that_the_log_names_are_deleted() {
    let loss = Step::Loss { group: Group::Seeds, replaced_after_ms: 1000 };
    let timeline = run(Workload::Deployment { has_recover_after: true }, 5, &[Step::KeepDeadPods, loss]);

    let [deleted, recovered] = ["is deleted", "absent from DNS"].map(|line| timeline.find(line));
    assert!(deleted.is_some() && deleted < recovered, "{timeline}");
}

#[test]
fn of_a_voter_and_its_copy_one_stops_after_the_heal() {
    let timeline = run(Workload::StatefulSet, 3, &[Step::Copy { at: 0, ms: 20_000 }]);

    let (_, after_heal) = timeline.split_once("the cut is over").expect("the cut ends");
    assert_eq!(after_heal.matches("Duplicate").count(), 1, "{timeline}");
}

#[test]
fn a_start_with_more_or_other_voters_forces_nothing() {
    for swaps in [false, true] {
        let steps = vec![(Step::Rest, 0), (Step::EditVoters { at: 2, swaps, ms: 30_000 }, 0)];
        let plan = OrchestratorPlan { lists_voters: true, ..plan(Workload::Daemons, 5) };
        let outcome = OrchestratorCase { plan, steps }.run(true);

        let timeline = outcome.timeline.join("\n");
        assert!(outcome.violations.is_empty() && timeline.contains("the cut is over"), "{timeline}");
    }
}

#[test]
fn edits_on_both_sides_of_a_recovery_outlast_the_merge() {
    let steps = [Step::KeepEditing, Step::Maintenance { away_ms: 1000 }];
    run(Workload::StatefulSet, 3, &steps);
}

#[test]
fn a_dead_address_in_dns_does_not_block_a_first_start() {
    let stop_all = Step::Absence { group: Group::All, stop: Stop::Kill, away_ms: 0, spread_ms: 0 };
    let steps = [Step::StaleDns { ms: 3_600_000 }, stop_all, Step::ScaleOut { by: 1 }];
    let steps = [(Step::Rest, 0)].into_iter().chain(steps.map(|step| (step, 0))).collect();

    let outcome = OrchestratorCase { plan: plan(DEPLOYMENT, 1), steps }.run(true);
    assert!(outcome.violations.is_empty(), "{}", outcome.timeline.join("\n"));
}

#[test]
fn a_voter_whose_full_disk_lacks_a_new_server_still_takes_part_in_verdicts() {
    let loss = Step::Loss { group: Group::One(0), replaced_after_ms: 0 };
    let timeline = run(Workload::Daemons, 3, &[Step::FillDisk { at: 1 }, Step::ScaleOut { by: 1 }, loss]);

    let failover = timeline.find("Failover").expect("an item moves");
    assert!(timeline.find("its disk is freed").is_none_or(|freed| failover < freed), "{timeline}");
}

#[test]
fn snapshots_of_a_sole_voter_repeat_no_token() {
    let restore = Step::Restore { snapshot: 0, away_ms: 100 };
    run(Workload::Daemons, 1, &[restore, restore]);
}

#[test]
fn a_snapshot_of_the_first_server_takes_nothing_from_the_cluster_that_it_has_become() {
    run(Workload::Daemons, 1, &[Step::ScaleOut { by: 2 }, Step::Restore { snapshot: 0, away_ms: 3000 }]);
}

#[test]
fn shrinking_keeps_the_rest_before_a_step_that_is_needed() {
    let steps = [Step::Rest, Step::AddItem { at: 0 }, Step::Rest, Step::ScaleToOne, Step::Rest];
    let steps = steps.map(|step| (step, 0)).into();
    let case = OrchestratorCase { plan: plan(DEPLOYMENT, 3), steps };

    let shrunk = case.shrink(|case| case.steps.iter().any(|(step, _)| matches!(step, Step::ScaleToOne)));
    assert!(matches!(shrunk.steps[..], [(Step::Rest, _), (Step::ScaleToOne, _)]), "{shrunk:?}");
}

/// A snapshot from before both disks were lost makes a member of an earlier cluster.
#[test]
fn a_pair_of_which_one_has_yielded_needs_no_majority_to_share_the_catalog() {
    let loss = Step::Loss { group: Group::All, replaced_after_ms: 1000 };
    let restore = Step::Restore { snapshot: 0, away_ms: 1000 };
    let timeline = run(Workload::ListedSeeds { has_state_dir: true }, 2, &[loss, restore]);

    assert!(timeline.contains("this server gives up its leases"), "{timeline}");
    assert!(!timeline.contains("$ force_quorum"), "{timeline}");
}

#[test]
fn new_pods_found_no_cluster_if_dns_shows_them_the_old_one_late() {
    let cut = Step::Cut { group: Group::All, ms: 2000, behind: BehindCut::Replace { are_deleted: false } };
    for delay in (8000..10_000).step_by(500) {
        run(DEPLOYMENT, 3, &[Step::LateDns { ms: delay }, cut]);
    }
}

#[test]
fn a_voter_whose_disk_was_full_before_its_first_lease_grants_after_a_restart() {
    let steps = vec![(Step::FillDisk { at: 1 }, 1000), (Step::Maintenance { away_ms: 1000 }, 0)];
    let outcome = OrchestratorCase { plan: plan(Workload::Daemons, 3), steps }.run(true);

    assert!(outcome.violations.is_empty(), "{}", outcome.timeline.join("\n"));
}

/// Each of these has found a fault that needs its exact timing.
#[test]
fn seeds_that_have_failed_keep_all_promises() {
    for seed in [
        100_358, 100_826, 102_253, 102_586, 104_101, 109_300, 111_610, 119_994, 120_011, 120_857, 209_224,
        214_035, 302_297, 500_314, 603_841, 703_922, 742_806, 800_198, 807_070, 812_626, 812_968, 816_222,
        823_838, 826_472, 839_520, 841_866, 851_897, 864_781, 873_721, 874_184, 885_235, 904_821, 906_448,
        927_041, 945_030,
    ] {
        let outcome = draw_as_released(seed).run(false);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

/// Each has found a fault in the return of a server, its seat, or the contest with its copy.
#[test]
fn seeds_with_all_kinds_that_have_failed_keep_all_promises() {
    for seed in [2_000_264, 2_000_354, 2_000_450, 2_003_114, 2_004_546, 2_006_338] {
        let outcome = OrchestratorCase::draw(seed, &[Disruption::BadRelease]).run(false);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

/// Two voters lose each other while the third is dead, and a member without a vote reaches both.
#[test]
fn a_member_serves_what_two_voters_without_a_quorum_cannot() {
    let outcome = OrchestratorCase::draw(9_101_790, &[Disruption::NobodyServes]).run(false);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}

/// The copy of a voter flaps beside its original, and is all that remains.
#[test]
fn a_member_that_has_flapped_is_ready_after_its_hold_down() {
    let outcome = OrchestratorCase::draw(3_002_578, &[Disruption::NobodyServes]).run(false);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    assert!(outcome.excuses.iter().any(|excuse| excuse.contains("hold-down")), "{:?}", outcome.excuses);
}

/// It has flapped in a one-way cut, and restarts shortly before these flaps expire.
#[test]
fn a_member_is_ready_when_its_flaps_have_expired() {
    for seed in [9_102_034, 9_102_277] {
        let outcome = OrchestratorCase::draw(seed, &[Disruption::NobodyServes]).run(false);
        assert!(outcome.violations.is_empty(), "{seed}: {:?}", outcome.violations);
    }
}

/// The verdict on a forgotten member hits the heir of its short id. Before the heir has heard of
/// that, the member returns, and the short ids change again.
#[test]
fn a_member_accepts_a_mistaken_verdict_under_a_short_id_that_it_does_not_know() {
    let outcome = OrchestratorCase::draw(3_005_155, &[Disruption::NobodyServes]).run(false);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}

/// Two servers return after a force, and yield. The one that its file lists keeps its catalog.
#[test]
fn a_server_that_has_yielded_does_not_rejoin_through_a_removed_one() {
    let outcome = OrchestratorCase::draw(3_004_263, &[]).run(false);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}

/// These have mixed up a verdict, the facts of two members, and the files of two bootstraps.
#[test]
fn members_whose_ids_collide_keep_all_promises() {
    for seed in [456, 1259, 1800] {
        let mut case = draw_as_released(seed);
        case.plan.has_colliding_ids = true;
        let outcome = case.run(false);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn a_founder_that_comes_late_has_its_seat_before_it_can_grant_leases() {
    // The third founder starts after the first set is chosen, and all stop again 4 s later.
    let steps = vec![
        (Step::Maintenance { away_ms: 1082 }, 3203),
        (Step::Restore { snapshot: 693, away_ms: 227 }, 235),
        (Step::Maintenance { away_ms: 32_751 }, 152),
    ];
    let outcome =
        OrchestratorCase { plan: OrchestratorPlan { seed: 816_222, ..plan(Workload::Daemons, 3) }, steps }
            .run(false);

    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    assert!(outcome.excuses.is_empty(), "{:?}", outcome.excuses);
}

#[test]
fn the_catalog_does_not_grow_while_some_member_is_always_dead() {
    let mut orchestrator = Orchestrator::new(&plan(DEPLOYMENT, 10), false);
    orchestrator.deploy();
    orchestrator.rest();

    let mut sizes = Vec::new();
    for _ in 0..30 {
        orchestrator.take_step(Step::Loss { group: Group::One(1), replaced_after_ms: 0 });
        orchestrator.run_for(Duration::from_secs(10));
        let node = orchestrator.fleet.machines[0].node.as_ref().unwrap();
        sizes.push(node.catalog().unwrap().len());
    }

    assert!(orchestrator.fleet.violations.is_empty(), "{:?}", orchestrator.fleet.violations);
    let (early, late) = sizes.split_at(15);
    assert!(*late.iter().max().unwrap() <= early.iter().max().unwrap() * 5 / 4, "{sizes:?}");
}

/// Runs a case as a sweep does. It has to keep all promises. Returns what was excused.
fn excuses_of(plan: OrchestratorPlan, steps: Vec<(Step, u64)>) -> Vec<&'static str> {
    let outcome = with_scale(draw_scale(plan.seed), || OrchestratorCase { plan, steps }.run(false));
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    outcome.excuses.into_iter().collect()
}

/// The copy of a voter remains. Some members know only the address of the original, and it pings
/// them by TCP too.
#[test]
fn a_server_that_also_pings_by_tcp_is_followed_to_its_new_address() {
    let plan =
        OrchestratorPlan { seed: 63_422_706, has_colliding_ids: true, ..plan(Workload::StatefulSet, 10) };
    let steps = vec![
        (Step::Rest, 763),
        (Step::StaleDns { ms: 31_184 }, 5599),
        (Step::Rest, 136),
        (Step::Copy { at: 384, ms: 35_039 }, 5775),
        (Step::Rest, 0),
        (Step::SlowDown { sender: Some(367), round_trip_ms: 275, ramp_ms: 0 }, 0),
        (Step::Rest, 12_523),
        (Step::Copy { at: 590, ms: 55_708 }, 402),
    ];
    excuses_of(plan, steps);
}

/// The proof of one of the two comes by TCP, and so has no source address.
#[test]
fn a_voter_and_its_copy_do_not_both_win() {
    let OrchestratorCase { plan, steps } = OrchestratorCase::draw(7_500_634, &[]);
    excuses_of(plan, steps);
}

/// The cut outlasts `forget_after`, so no member hears both processes after the heal.
#[test]
fn a_sole_voter_and_its_copy_meet_although_each_side_has_forgotten_the_other() {
    let steps = vec![
        (Step::Rest, 643),
        (Step::FillDisk { at: 399 }, 194),
        (Step::Rest, 4359),
        (Step::Absence { group: Group::Zone(172), stop: Stop::Leave, away_ms: 1157, spread_ms: 84 }, 435),
        (Step::Rest, 72),
        (Step::Copy { at: 458, ms: 34_167 }, 171),
    ];

    // With seed 2 the loser hears of the winner's new set. With 41 both sides may rejoin at once.
    for seed in [2, 41, 2418] {
        let plan = OrchestratorPlan { seed, has_colliding_ids: true, ..plan(Workload::StatefulSet, 3) };
        excuses_of(plan, steps.clone());
    }
}

#[test]
fn a_forgotten_member_that_starts_as_all_others_stop_gets_their_votes() {
    let plan = OrchestratorPlan {
        seed: 1_829_141_933,
        has_workers: false,
        ..plan(Workload::ListedSeeds { has_state_dir: true }, 7)
    };
    let dead_host = Step::DeadHost { at: 259, away_ms: 667_411, stop: Stop::Kill };
    excuses_of(plan, vec![(Step::Rest, 0), (dead_host, 0), (Step::ScaleToOne, 898)]);
}

#[test]
fn an_outage_counts_from_the_end_of_its_excuse() {
    let OrchestratorCase { plan, steps } = OrchestratorCase::draw(7_500_205, &[]);
    excuses_of(plan, steps);
}

#[test]
fn a_copy_of_a_voter_is_excused_until_one_of_the_two_has_stopped() {
    let plan =
        OrchestratorPlan { seed: 9_102_594, has_colliding_ids: true, ..plan(Workload::StatefulSet, 3) };
    let steps = vec![
        (Step::Rest, 5131),
        (Step::Copy { at: 623, ms: 49_990 }, 4726),
        (Step::Rest, 544),
        (Step::Absence { group: Group::All, stop: Stop::Kill, away_ms: 936, spread_ms: 174 }, 1093),
        (Step::Rest, 8247),
        (Step::Copy { at: 302, ms: 55_878 }, 87),
    ];
    let excuses = excuses_of(plan, steps);
    assert!(excuses.iter().any(|excuse| excuse.starts_with("X8")), "{excuses:?}");
}

#[test]
fn a_new_item_of_daemons_waits_beside_a_full_disk_and_a_cut() {
    let plan = OrchestratorPlan { seed: 63_422_679, lists_voters: true, ..plan(Workload::Daemons, 10) };
    let steps = vec![
        (Step::Rest, 265),
        (Step::FillDisk { at: 21 }, 5148),
        (Step::KeepEditing, 5201),
        (Step::Maintenance { away_ms: 24_852 }, 4263),
        (Step::Maintenance { away_ms: 27_109 }, 1084),
        (Step::Rest, 0),
        (Step::CutLinks { at: 482, to: Group::Some(2_067_227_212), ms: 75_533 }, 0),
    ];
    let excuses = excuses_of(plan, steps);
    assert!(excuses.iter().any(|excuse| excuse.starts_with("a new item")), "{excuses:?}");
}

#[test]
fn a_new_item_of_the_library_waits_beside_a_full_disk_and_a_cut() {
    let plan = OrchestratorPlan { seed: 9_101_172, ..plan(Workload::StatefulSet, 6) };
    let steps = vec![
        (Step::Rest, 782),
        (Step::FillDisk { at: 452 }, 287),
        (Step::Rest, 1209),
        (Step::KeepEditing, 705),
        (Step::Rest, 10_649),
        (Step::Restore { snapshot: 679, away_ms: 12_462 }, 2448),
        (Step::Rest, 0),
        (Step::CutLinks { at: 605, to: Group::Some(1_204_585_833), ms: 107_819 }, 0),
    ];
    let excuses = excuses_of(plan, steps);
    assert!(excuses.iter().any(|excuse| excuse.starts_with("a new item")), "{excuses:?}");
}

/// A pod restarts with the next release, and its entry still lists the system that is replaced.
#[test]
fn a_process_takes_no_item_of_a_system_that_it_has_not_declared() {
    let plan = OrchestratorPlan { seed: 92_000_218, shards: 65, ..plan(Workload::StatefulSet, 6) };
    let steps = vec![
        (Step::Rest, 225),
        (Step::Upgrade { surge: false, pause_ms: 282 }, 751),
        (Step::Rest, 0),
        (Step::CutLinks { at: 283, to: Group::Some(3_530_059_543), ms: 113_031 }, 0),
        (Step::Rest, 2452),
        (Step::Upgrade { surge: true, pause_ms: 691 }, 5917),
    ];
    excuses_of(plan, steps);
}

/// The member cannot store that it serves the new system, and so stays listed for the old one.
#[test]
fn a_member_with_a_full_disk_does_not_keep_a_new_system_waiting() {
    let plan =
        OrchestratorPlan { seed: 94_000_589, ..plan(Workload::ListedSeeds { has_state_dir: true }, 3) };
    let steps = vec![
        (Step::Rest, 564),
        (Step::FillDisk { at: 113 }, 3336),
        (Step::Rest, 4387),
        (Step::Upgrade { surge: true, pause_ms: 1094 }, 833),
    ];
    excuses_of(plan, steps);
}

#[test]
fn the_tokens_of_a_cluster_that_ends_while_the_next_is_founded_are_excused() {
    let plan =
        OrchestratorPlan { seed: 94_000_826, ..plan(Workload::Deployment { has_recover_after: true }, 3) };
    let cut = |ms| Step::Cut { group: Group::All, ms, behind: BehindCut::Replace { are_deleted: false } };
    let excuses = excuses_of(plan, vec![(Step::KeepEditing, 227), (cut(1364), 8), (cut(1376), 294)]);
    assert!(excuses.iter().any(|excuse| excuse.starts_with("P14")), "{excuses:?}");
}

#[test]
fn two_members_that_were_forgotten_behind_a_cut_get_their_votes_back() {
    let workload = Workload::ListedSeeds { has_state_dir: true };
    let plan = OrchestratorPlan { seed: 204_870_149, has_workers: false, ..plan(workload, 5) };
    let cut = |group, ms| Step::Cut { group, ms, behind: BehindCut::Wait };
    let steps = vec![
        (Step::Rest, 14_414),
        (Step::RollingUpdate { stop: Stop::Leave, surge: true, pause_ms: 227 }, 3186),
        (Step::Rest, 205),
        (cut(Group::Some(2_150_106_238), 53_515), 277),
        (Step::Rest, 821),
        (cut(Group::Seeds, 3645), 70),
        (Step::Rest, 289),
        (cut(Group::Zone(485), 41_843), 287),
    ];
    excuses_of(plan, steps);
}

/// The only voter gives seats to two members, just as they are told to stop.
#[test]
fn members_that_stop_as_they_get_their_seats_leave_a_quorum() {
    let plan =
        OrchestratorPlan { seed: 147_201_924, ..plan(Workload::ListedSeeds { has_state_dir: false }, 6) };
    let steps = vec![
        (Step::KeepEditing, 269),
        (Step::Rest, 1292),
        (Step::Rest, 0),
        (Step::SlowDown { sender: None, round_trip_ms: 212, ramp_ms: 10_768 }, 0),
        (Step::ScaleToOne, 774),
        (Step::ScaleToOne, 141),
    ];
    let excuses = excuses_of(plan, steps);
    assert!(!excuses.iter().any(|excuse| excuse.contains("force_quorum")), "{excuses:?}");
}

/// The item's home has a full disk. It lacks the item, and does not answer the heir, which is new.
#[test]
fn a_stranded_item_is_served_although_its_heir_knows_of_no_skew() {
    let plan = OrchestratorPlan { seed: 147_201_943, ..plan(Workload::Daemons, 5) };
    let steps = vec![
        (Step::Rest, 943),
        (Step::FillDisk { at: 209 }, 4495),
        (Step::Rest, 604),
        (Step::ScaleOut { by: 3 }, 1153),
        (Step::Rest, 59),
        (Step::AddItem { at: 771 }, 6680),
    ];
    let excuses = excuses_of(plan, steps);
    assert!(!excuses.iter().any(|excuse| excuse.contains("not served")), "{excuses:?}");
}
