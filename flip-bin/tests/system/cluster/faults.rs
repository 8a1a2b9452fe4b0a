//! A short run of the fault tester. `scripts/dev/faults` makes long ones.

use std::time::Duration;

use flip_tests::faults::{self, Options};

use crate::support::flip;

#[test]
#[ignore = "system"]
fn random_faults_and_changes_of_members_break_no_promise() {
    let options = Options { seed: 1, duration: Duration::from_secs(30), only: None };
    let outcome = faults::run(flip(), options).unwrap();
    assert!(outcome.passed(), "{outcome}");
    println!("{outcome}");
}
