//! A power cut: all hosts lose power at once, some stay away, and the others are very busy at
//! first.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fault::{DiskAfterCrash, Fault, ScheduledFault};
use super::plan::SimCase;
use super::swarm::draw_core;

/// Gives one small cluster in twenty a power cut, drawn from a random source of its own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x0B1A_C007);
    let plan = &mut case.plan;
    if !(3..=9).contains(&plan.servers) || !rng.random_ratio(1, 20) {
        return;
    }
    if plan.core.is_empty() {
        plan.core = draw_core(plan, &mut rng);
    }
    let timing = &plan.config(0).timing;
    let window = u64::try_from(timing.window().as_millis()).unwrap_or(u64::MAX);
    let at_ms = rng.random_range(0..plan.length_ms / 2);
    let mut faults = Vec::new();
    for host in 0..plan.servers {
        let stays_away = !plan.core.is_empty() && !plan.core.contains(&host);
        let ms = if stays_away { 2 * plan.length_ms } else { rng.random_range(200..1_000) };
        faults
            .push(ScheduledFault { at_ms, fault: Fault::PowerOff { host, disk: DiskAfterCrash::Kept, ms } });
        let mut next = at_ms + ms + rng.random_range(0..6 * window);
        while !stays_away && next < plan.length_ms * 9 / 10 && rng.random_bool(0.8) {
            let ms = rng.random_range(window / 2..3 * window);
            faults.push(ScheduledFault { at_ms: next, fault: Fault::Freeze { host, ms } });
            next += ms + rng.random_range(window / 4..4 * window);
        }
    }
    case.faults.extend(faults);
    case.faults.sort_by_key(|timed| timed.at_ms);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_come_back_and_some_do_not() {
        let (mut cuts, mut away) = (0, 0);
        for seed in 0..2_000 {
            let mut case = super::super::swarm::draw(seed);
            case.faults.clear();
            draw(&mut case);
            let long = |timed: &&ScheduledFault| matches!(timed.fault, Fault::PowerOff { ms, .. } if ms > case.plan.length_ms);
            cuts += usize::from(!case.faults.is_empty());
            away += usize::from(case.faults.iter().any(|timed| long(&timed)));
        }
        assert!(cuts > 40 && away > 20 && away < cuts, "{away} of {cuts}");
    }
}
