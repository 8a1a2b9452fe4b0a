//! A program that uses all of flip-cluster as it was released still runs.

use std::process::Command;

#[test]
#[ignore = "system"]
fn the_program_of_0991801_runs_unchanged() {
    let output = Command::new(env!("CARGO_BIN_EXE_released-0991801")).output().unwrap();
    assert!(output.status.success() && output.stdout.ends_with(b"ok\n"), "{output:?}");
}
