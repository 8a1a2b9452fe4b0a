//! Services on shared disks.

use flip_core::sim::run_services;

#[test]
fn seeds_that_have_failed_keep_all_promises() {
    let seeds = [42, 246, 252, 335, 398, 714, 855, 910, 1006, 2309, 2459, 2677];
    let outcomes = seeds.map(|seed| (seed, run_services(seed, false)));
    for (seed, outcome) in &outcomes {
        assert_eq!(outcome.failure, None, "seed {seed}");
    }
    assert!(outcomes.iter().any(|(_, outcome)| outcome.resets > 0));
}
