//! UDP and TCP fail separately: a firewall has the port open for only one of them.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fault::{Fault, FaultLinks, ScheduledFault};
use super::plan::{SimCase, SimIsolationPolicy, SimPlan};
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::base::limits;
use crate::base::time::Time;
use crate::io::StreamFault;

/// Adds these faults to a case, drawn from a random source of their own, and sometimes more items
/// than a datagram can name.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x7061_7468);
    let plan = &mut case.plan;
    if plan.servers > 9 || !rng.random_bool(0.12) {
        return;
    }
    let small = plan.catalog.is_none() && plan.checks.is_none() && plan.servers < 5;
    if small && rng.random_bool(0.2) {
        plan.addresses = vec![SimIsolationPolicy::Keep; rng.random_range(130..=200)];
        plan.length_ms = plan.length_ms.min(15_000);
        let length = plan.length_ms;
        case.faults.retain(|timed| timed.at_ms < length);
    }
    for _ in 0..rng.random_range(1..=3) {
        let at_ms = rng.random_range(0..case.plan.length_ms * 9 / 10);
        let datagrams = rng.random_bool(0.3);
        let fault = fault(&case.plan, datagrams, &mut rng);
        case.faults.push(ScheduledFault { at_ms, fault });
    }
    case.faults.sort_by_key(|timed| timed.at_ms);
}

/// Draws one fault of these families.
pub(super) fn fault(plan: &SimPlan, datagrams: bool, rng: &mut StdRng) -> Fault {
    let host = rng.random_range(0..plan.servers);
    let on = match rng.random_range(0..4) {
        0 | 1 => FaultLinks::All,
        2 => FaultLinks::Of(host),
        _ => FaultLinks::To(host),
    };
    let ms = rng.random_range(200..=plan.length_ms.max(400));
    if datagrams { Fault::Datagrams { on, ms: ms / 3 } } else { Fault::Streams { on, ms } }
}

impl SimWorld {
    /// Tells a daemon that its stream brought no answer: soon, or after its longest wait.
    pub(super) fn stream_fails(
        &mut self,
        asker: usize,
        run_id: u64,
        to: usize,
        fault: StreamFault,
        soon: bool,
    ) {
        let at: Time = self.now + if soon { self.network.slowest() } else { limits::STREAM_TIMEOUT };
        let mail = QueuedInput::StreamFailed { to, fault };
        self.queue.push(at, WorldEvent::Mail { host: asker, run_id, mail });
    }
}
