//! A short sweep of the deterministic simulator.
//!
//! `scripts/dev/sim --seeds 20000` sweeps more; `scripts/dev/sim --seed 8` replays one with its
//! timeline.

use flip_core::sim::{draw, run};

/// The number of seeds in a debug build. The release build of scripts/dev/sim sweeps thousands.
const SEEDS: u64 = 20;
const REPLAY: &str = "replay it with scripts/dev/sim";

#[test]
fn a_short_sweep() {
    let (mut verdicts, mut moves) = (0, 0);
    for seed in 1_000..1_000 + SEEDS {
        let case = draw(seed);
        let outcome = run(&case, false);
        assert!(outcome.violations.is_empty(), "{:?}; {REPLAY} --seed {seed}", outcome.violations);
        verdicts += outcome.verdicts;
        moves += outcome.moves;
        // P12: the same seed gives the same run.
        if seed % 20 == 0 {
            assert_eq!(outcome.trace, run(&case, false).trace, "seed {seed} is not deterministic");
        }
    }
    println!("{SEEDS} seeds, {verdicts} verdicts, {moves} moves");
    assert!(verdicts > 0 && moves > 0, "a sweep in which nothing happens proves nothing");
}
