//! The simulated admin: a few seeds, and accidents that once got a wrong hint or none.
//! `scripts/dev/sim --admin` runs many more.

use std::time::Duration;

use flip_core::catalog::Edit;
use flip_core::sim::{Accident, AdminCase, AdminTally};

#[test]
fn what_flip_says_leads_out_of_accidents() {
    let mut tally = AdminTally::default();
    for seed in 1..=30 {
        tally.add(seed, Ok(AdminCase::draw(seed).run()));
    }
    assert!(tally.failed() == 0, "{}", tally.text());
}

#[test]
fn a_hint_leads_out_of_a_bootstrap_that_waits_for_a_dead_server() {
    let value = serde_json::Map::from_iter([("ip".to_owned(), "10.0.0.44".into())]);
    let add = Edit::SetServer { id: "d".into(), value, new: true };
    let remove = Edit::RemoveServer { id: "d".into() };
    // The power cut puts off the bootstrap, so that the removal comes before it.
    let accidents = [Accident::Burns(2), Accident::PowerCut, Accident::Slip(1, add, remove)];
    let accidents = accidents.map(|accident| (accident, Duration::from_secs(1))).into();

    let outcome = AdminCase { seed: 1, accidents }.run();

    let story = outcome.story.join("\n");
    assert!(outcome.violations.is_empty(), "{story}");
    assert_eq!(outcome.steps, 1, "{story}");
    assert!(story.contains("--force"), "{story}");
}

/// Plays accidents, each with its pause in milliseconds. Returns the story of the repair.
fn repair<const N: usize>(seed: u64, accidents: [(Accident, u64); N]) -> String {
    let accidents = accidents.map(|(accident, pause)| (accident, Duration::from_millis(pause))).into();
    let outcome = AdminCase { seed, accidents }.run();

    let story = outcome.story.join("\n");
    assert!(outcome.violations.is_empty(), "{:?}\n{story}", outcome.violations);
    story
}

/// The spare cannot join without a quorum, so b has the only copy of the config, and must not burn.
#[test]
fn hints_lead_from_the_last_member_and_a_waiting_spare_to_a_cluster() {
    let accidents = [
        (Accident::Burns(2), 753),
        (Accident::Burns(0), 3296),
        (Accident::Grows(1), 3508),
        (Accident::Burns(1), 3394),
    ];

    let story = repair(4509, accidents);
    assert!(story.contains("server d added") && story.contains("--force"), "{story}");
    assert!(!story.contains("b burns down"), "{story}");
}

/// An item was added while c was removed, and then b was removed. Only b can pass the item on.
#[test]
fn a_change_that_only_a_removed_server_has_kept_counts() {
    let outcome = AdminCase::draw(1_829_157_908).run();
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}

/// A snapshot makes a forget the move of b, and without c it cannot follow b to its new address.
#[test]
fn no_hint_suggests_to_remove_a_server_that_refuses_this_one() {
    let outcome = AdminCase::draw(1_829_167_661).run();

    let story = outcome.story.join("\n");
    assert!(outcome.violations.is_empty(), "{:?}\n{story}", outcome.violations);
    assert!(story.contains("run `flip server set b ip=10.0.0.58`"), "{story}");
}
