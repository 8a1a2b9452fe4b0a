//! The command line of `flip-sim`. Cargo builds the program for these tests, and
//! `scripts/dev/check` runs its short sweeps with that build.

use std::process::{Command, Output};

fn flip_sim(arguments: &str) -> Output {
    let program = env!("CARGO_BIN_EXE_flip-sim");
    Command::new(program).args(arguments.split(' ')).output().expect("flip-sim starts")
}

/// Returns the digest that a sweep of one seed prints.
fn digest_of(seed: u64) -> String {
    let output = flip_sim(&format!("--digests --no-corpus --seeds 1 --from {seed}"));
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}");

    let prefix = format!("{seed} ");
    let digest = printed.lines().find_map(|line| line.strip_prefix(&prefix));
    digest.unwrap_or_else(|| panic!("no digest in: {printed}")).to_owned()
}

#[test]
fn a_seed_has_the_same_digest_in_each_process() {
    let first = digest_of(1);

    assert_eq!(first, digest_of(1));
    assert_ne!(first, digest_of(2));
}

#[test]
fn a_sweep_of_no_seeds_fails() {
    assert_eq!(flip_sim("--no-corpus --seeds 0").status.code(), Some(1));
}

#[test]
fn every_mode_sweeps_for_a_time_and_prints_its_first_seed() {
    for mode in ["admin", "churn", "orchestrator", "survival", "files", "story", "mixed"] {
        let output = flip_sim(&format!("--{mode} --no-corpus --hours 0.00005 --from 7 --jobs 1"));
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(" seeds from 7"), "{mode}: {output:?}");
    }
}

#[test]
#[cfg(not(feature = "harness"))]
fn a_build_that_records_no_situations_refuses_to_check_them() {
    let output = flip_sim("--marks --no-corpus --seeds 1");

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("records no situations"));
}
