use super::draw::{BehindCut, Group, Step, Workload};
use super::{Disruption, OrchestratorCase};

#[test]
fn each_workload_keeps_all_promises_without_the_known_failures() {
    for seed in [1, 2, 3, 5, 6] {
        let outcome = OrchestratorCase::draw(seed, Disruption::KNOWN_FAILURES).run(true);
        assert!(outcome.violations.is_empty(), "seed {seed}:\n{}", outcome.timeline.join("\n"));
    }
}

#[test]
fn the_same_case_gives_the_same_timeline() {
    let case = OrchestratorCase::draw(2, &[]);
    assert_eq!(case.run(true).timeline, case.run(true).timeline);
}

/// No library can prevent this: the new pods see none of the old ones.
#[test]
fn a_second_cluster_behind_a_cut_is_excused_and_counted() {
    let behind = BehindCut::Replace { are_deleted: true };
    let steps = vec![(Step::Rest, 0), (Step::Cut { group: Group::All, ms: 60_000, behind }, 0)];
    let outcome = OrchestratorCase { seed: 1, workload: Workload::Deployment, replicas: 3, steps }.run(true);

    assert!(outcome.violations.is_empty(), "{}", outcome.timeline.join("\n"));
    assert_eq!(outcome.excuses.len(), 1);
}

#[test]
fn shrinking_keeps_the_rest_before_a_step_that_is_needed() {
    let steps = [Step::Rest, Step::AddItem { at: 0 }, Step::Rest, Step::ScaleToOne, Step::Rest];
    let steps = steps.map(|step| (step, 0)).into();
    let case = OrchestratorCase { seed: 1, workload: Workload::Deployment, replicas: 3, steps };

    let shrunk = case.shrink(|case| case.steps.iter().any(|(step, _)| matches!(step, Step::ScaleToOne)));
    assert!(matches!(shrunk.steps[..], [(Step::Rest, _), (Step::ScaleToOne, _)]), "{shrunk:?}");
}
