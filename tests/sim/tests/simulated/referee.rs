//! The referee of the fleet judges in every mode.

use flip_core::sim::planted::ChurnBug;
use flip_sim::Mode;
use flip_sim::modes::{Admin, Churn, Orchestrator, Week};

fn finds_second_holder(mode: &impl Mode) -> bool {
    (1..=40).filter_map(|seed| mode.draw(seed)).any(|case| {
        let report = ChurnBug::DownHookLies.with(|| mode.attempt(&case, true));
        report.timeline.iter().any(|line| line.contains("BROKEN one holder")) && !report.violations.is_empty()
    })
}

#[test]
fn a_planted_second_holder_fails_every_mode() {
    assert!(finds_second_holder(&Admin));
    assert!(finds_second_holder(&Churn));
    assert!(finds_second_holder(&Orchestrator { left_out: Vec::new() }));
    assert!(finds_second_holder(&Week::Files));
    assert!(finds_second_holder(&Week::Mixed));
    assert!(finds_second_holder(&Week::Story));
    assert!(finds_second_holder(&Week::Survival));
}
