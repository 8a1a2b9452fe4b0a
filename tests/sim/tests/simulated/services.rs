//! Services on shared disks.

use flip_core::sim::run_services;

#[test]
fn seeds_that_have_failed_keep_all_promises() {
    let seeds = [
        35,            // a rename without a quorum
        18,            // a voter's restart
        103,           // a reset during a rename
        565,           // an edit during a stop
        8_100_355,     // the end of a hold-down
        8_100_476,     // a cut during a planned stop
        8_203_942,     // a longer time to stop after a voter's restart
        8_303_865,     // two renames, and a failed stop without the fence
        3_536_891_288, // two renames, of which a starting server knows one
    ];
    let outcomes = seeds.map(|seed| (seed, run_services(seed, false)));
    for (seed, outcome) in &outcomes {
        assert_eq!(outcome.failure, None, "seed {seed}");
    }
    assert!(outcomes.iter().any(|(_, outcome)| outcome.resets > 0));
}
