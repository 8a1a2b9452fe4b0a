//! The causes and levels that daemons report are true, and a shared fault moves nothing.

use flip_core::sim::run_story;

/// `scripts/dev/sim --story` runs many more.
#[test]
fn daemons_tell_what_has_really_happened() {
    let mut shared_faults = 0;
    let once_failed = [
        108_986,
        109_862,
        7_202_479,
        48_948_178,
        48_950_334,
        48_951_574,
        48_951_827,
        172_750_473,
        1_829_141_576,
    ];
    for seed in (1..=40).chain(once_failed) {
        let outcome = run_story(seed, true);
        assert_eq!(outcome.failure, None, "seed {seed}:\n{}", outcome.timeline.join("\n"));
        assert!(outcome.moves > 0 && outcome.levels > 0, "seed {seed} has judged nothing");
        shared_faults += outcome.shared_faults;
    }
    assert!(shared_faults >= 40, "only {shared_faults} items were in a shared fault");
}
