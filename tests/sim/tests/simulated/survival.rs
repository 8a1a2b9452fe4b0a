//! A status of `ok` promises that any one server may die.

use flip_core::sim::run_survival;

/// `scripts/dev/sim --survival` runs many more.
#[test]
fn a_cluster_that_says_ok_survives_a_death() {
    let mut claims = 0;
    // These have found a waived check that counted as passed, a leaving server that said `ok`,
    // and a starting one that believed the others about a dead server.
    let regressions = [10_415, 10_502, 2194, 2235];
    for seed in (1..=6).chain(regressions) {
        let outcome = run_survival(seed, true);
        assert_eq!(outcome.failure, None, "seed {seed}:\n{}", outcome.timeline.join("\n"));
        claims += outcome.claims;
    }
    assert!(claims >= 6, "only {claims} claims were tested");
}
