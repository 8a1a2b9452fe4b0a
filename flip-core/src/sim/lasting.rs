//! Draws what lasts: slow links, partial cuts and dead hosts. The faults of the swarm end within
//! seconds, sooner than the judge of service may complain.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::fault::{DiskAfterCrash, Fault, FaultLinks, ScheduledFault};
use super::network::SlowLinks;
use super::plan::{SimCase, SimIsolationPolicy};
use super::run::{SimOutcome, run_on_links};
use super::scale::{draw_scale, with_scale};
use super::{SimPlan, SimProtocol};
use crate::base::scale::Scale;
use crate::base::time::millis;

/// The conditions under which a case runs. [`SimCase`] is released, and cannot grow. In the corpus,
/// these keys stand beside its own.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    scale: Scale,
    slow_links: Option<SlowLinks>,
}

impl Conditions {
    /// Draws the conditions of a case from a random source of their own, and adds lasting faults.
    pub fn draw(case: &mut SimCase) -> Self {
        let mut rng = StdRng::seed_from_u64(case.seed ^ 0x1A57);
        let slow_links = rng.random_ratio(1, 4).then(|| draw_slow_links(&case.plan, &mut rng));

        // Large and turbo clusters cost too much for so long a time.
        if (3..=9).contains(&case.plan.servers) && case.plan.profile != "turbo" && rng.random_ratio(1, 5) {
            add_lasting_faults(case, &mut rng);
        }
        Self { scale: draw_scale(case.seed), slow_links }
    }

    #[must_use]
    pub fn run(self, protocol: SimProtocol, case: &SimCase, with_timeline: bool) -> SimOutcome {
        with_scale(self.scale, || run_on_links(protocol, case, self.slow_links, with_timeline))
    }
}

fn draw_slow_links(plan: &SimPlan, rng: &mut StdRng) -> SlowLinks {
    let has_leases = plan.addresses.iter().chain(&plan.programs).any(|it| *it == SimIsolationPolicy::Drop);
    let mut longest_fitting = plan.timing().ping_timeout * 9 / 10;
    if has_leases {
        longest_fitting = longest_fitting.min(Duration::from_millis(plan.lease_ms) / 4);
    }

    let fits = rng.random_ratio(4, 5);
    let share = if fits { rng.random_range(0.2..1.0) } else { rng.random_range(1.0..4.0) };
    let round_trip =
        longest_fitting.mul_f64(share).saturating_sub(Duration::from_micros(2 * plan.latency_us.1));

    let [a, b] = [(); 2].map(|()| rng.random_range(0..plan.servers));
    let one_way = [FaultLinks::From(a), FaultLinks::To(a)].map(|on| (on, round_trip));
    let both_ways =
        [FaultLinks::All, FaultLinks::Of(a), FaultLinks::Both(a, b)].map(|on| (on, round_trip / 2));
    let (on, delay) = *[&one_way[..], &both_ways].concat().choose(rng).expect("not empty");

    SlowLinks {
        on,
        delay_ms: millis(delay),
        at_ms: (!fits || rng.random_ratio(2, 3)).then(|| rng.random_range(0..plan.length_ms / 2)),
        ramp_ms: if rng.random() { 0 } else { rng.random_range(0..plan.length_ms / 2) },
        fits,
    }
}

/// Adds cuts of single links, and perhaps a dead host, which outlast all other faults.
fn add_lasting_faults(case: &mut SimCase, rng: &mut StdRng) {
    let plan = &mut case.plan;
    let latest_start = plan.length_ms;
    let quiet_time = plan.timing().ping_timeout * 24 + Duration::from_millis(4 * plan.lease_ms + 10_000);
    plan.length_ms += millis(quiet_time);

    let (servers, ms) = (plan.servers, plan.length_ms);
    let host = rng.random_range(0..servers);
    let mut faults = Vec::new();
    for other in (0..servers).filter(|other| *other != host) {
        let links =
            [FaultLinks::Both(host, other), FaultLinks::Both(host, other), FaultLinks::One(host, other)];
        if rng.random_bool(0.6) {
            faults.push(Fault::Cut { on: *links.choose(rng).expect("not empty"), ms });
        }
    }
    if rng.random_ratio(1, 3) {
        let [a, b] = [(); 2].map(|()| rng.random_range(0..servers));
        faults.push(Fault::Cut { on: FaultLinks::Both(a, b), ms });
    }
    if rng.random() {
        faults.push(Fault::PowerOff { host: rng.random_range(0..servers), disk: DiskAfterCrash::Kept, ms });
    }

    let timed =
        faults.into_iter().map(|fault| ScheduledFault { at_ms: rng.random_range(0..latest_start), fault });
    case.faults.extend(timed);
    case.faults.sort_by_key(|timed| timed.at_ms);
}
