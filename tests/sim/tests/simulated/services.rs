//! Services on shared disks.

use flip_core::sim::run_services;

#[test]
fn seeds_that_have_failed_keep_all_promises() {
    for seed in [42, 246, 252, 335, 398, 714, 855, 910, 1006, 2309, 2459, 2677, 501_752_680] {
        assert_eq!(run_services(seed, false).failure, None, "seed {seed}");
    }
}

/// Each new message shifts the draws of a seed, so this names none.
#[test]
fn a_watchdog_resets_a_machine_in_one_of_the_first_seeds() {
    assert!((1..=100).any(|seed| run_services(seed, false).resets > 0));
}
