//! Config files and commands, side by side.

use flip_core::sim::run_file_edits;

/// `scripts/dev/sim --files` runs many more.
#[test]
fn a_cluster_runs_what_its_admin_has_asked_for() {
    for seed in (1..=6).chain([
        2536,
        7722,
        15111,
        15791,
        16959,
        22113,
        49608,
        72787,
        73_222_195,
        73_222_290,
        73_222_299,
        2_269_866_749,
        3_536_890_067,
    ]) {
        let outcome = run_file_edits(seed, true);
        assert_eq!(outcome.failure, None, "seed {seed}:\n{}", outcome.timeline.join("\n"));
        assert!(outcome.comparisons >= 2, "seed {seed}");
    }
}
