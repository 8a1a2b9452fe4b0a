//! A small number of seeds. `scripts/dev/sim --admin` runs many.

use super::*;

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
