//! Short runs of the fault tester. `scripts/dev/faults` makes long ones.

use std::time::Duration;

use flip_tests::faults::{self, Options, rolling};
use flip_tests::needs;

use crate::support::flip;

#[test]
fn random_faults_and_changes_of_members_break_no_promise() {
    if !needs::root() {
        return;
    }
    let options = Options { seed: 1, duration: Duration::from_secs(30), only: None };
    let outcome = faults::run(flip(), options).unwrap();
    assert!(outcome.passed(), "{outcome}");
    println!("{outcome}");
}

#[test]
fn five_members_are_replaced_under_a_client_without_two_holders_or_a_lost_lease() {
    if !needs::root() {
        return;
    }
    let outcome = rolling::run(flip()).unwrap();
    assert!(outcome.passed(), "{outcome}");
    println!("{outcome}");
}
