use super::ChurnCase;

/// Returns the broken promises of a case, with the end of its timeline.
fn failure(case: &ChurnCase) -> Option<String> {
    let promise = case.run(false).violations.first()?.promise;
    let timeline = case.run(true).timeline;
    let end = &timeline[timeline.len().saturating_sub(40)..];
    Some(format!("seed {} breaks {promise}:\n{}", case.seed, end.join("\n")))
}

#[test]
fn members_come_and_go_and_all_promises_hold() {
    // One case of each scenario.
    for seed in [0, 1, 2, 3, 4, 6, 8, 18] {
        if let Some(failure) = failure(&ChurnCase::draw(seed)) {
            panic!("{failure}");
        }
    }
}

#[test]
fn the_same_case_gives_the_same_timeline() {
    let case = ChurnCase::draw(3);
    assert_eq!(case.run(true).timeline, case.run(true).timeline);
}

/// Shows that the judge can fail, and why the voters change by agreement.
#[test]
fn under_the_legacy_rule_a_replacement_costs_leases() {
    let fails = |case: &ChurnCase| case.run(false).violations.iter().any(|broken| broken.promise == "V7");
    let case = ChurnCase::draw(10).under_legacy_rule();
    assert!(fails(&case));
    let steps = case.steps.len();
    assert!(case.shrink(fails).steps.len() < steps);
}
