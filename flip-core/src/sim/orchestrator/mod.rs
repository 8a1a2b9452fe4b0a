//! Runs a cluster as Kubernetes, an autoscaler and an ordinary week do, with flip's default
//! settings.
//!
//! ```text
//!  draw ─► OrchestratorCase ─► steps ─► replicas: start, stop, replace ─► fleet ─► judge
//! ```
//!
//! No assumption keeps a fault from being drawn here, and nobody helps unless a hint of flip asks
//! for it. The [judge] checks what users were promised.

mod cuts;
mod draw;
mod edits;
mod excuses;
mod judge;
mod operator;
mod replicas;
mod service;
mod steps;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

pub use self::draw::{BehindCut, Disruption, Group, Step, Stop, Workload};
use self::edits::EditJudge;
use self::excuses::Foundings;
use self::judge::PromiseJudge;
use self::service::ServiceJudge;
use super::Violation;
use super::fleet::files::ITEMS;
use super::fleet::{Disk, Fleet, Foul, HandlerBehavior, Mode, Observation, Role};
use crate::base::event::Event;

/// The warm-up of the handlers that have one. It is longer than a lease.
const WARM_UP: Duration = Duration::from_secs(3);

/// A workload, and what happens to it.
#[derive(Clone, Debug)]
pub struct OrchestratorCase {
    /// The workload at the beginning.
    pub plan: OrchestratorPlan,
    /// Each step with the pause after it, in milliseconds.
    pub steps: Vec<(Step, u64)>,
}

/// The workload with which an [`OrchestratorCase`] begins.
#[derive(Clone, Copy, Debug)]
pub struct OrchestratorPlan {
    pub seed: u64,
    pub workload: Workload,
    pub replicas: usize,
    /// The number of items in the spread system of the library; at least four.
    pub shards: usize,
    /// True if the replicas share short ids, as some 15 of 1,000 members do.
    pub has_colliding_ids: bool,
    /// True if the file of the daemons names the first three as `voters`.
    pub lists_voters: bool,
    /// False if the replicas serve no system before `Step::AddWorkers`.
    pub has_workers: bool,
}

/// The result of an [`OrchestratorCase`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OrchestratorOutcome {
    /// The first violation of each broken promise. Empty if all is well.
    pub violations: Vec<Violation>,
    /// The assumptions that have excused something.
    pub excuses: BTreeSet<&'static str>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

impl OrchestratorCase {
    /// Runs the case, and records its timeline if `with_timeline`.
    #[must_use]
    pub fn run(&self, with_timeline: bool) -> OrchestratorOutcome {
        let mut orchestrator = Orchestrator::new(&self.plan, with_timeline);
        orchestrator.deploy();
        for (step, pause_ms) in &self.steps {
            if !orchestrator.has_failed {
                orchestrator.take_step(*step);
                orchestrator.run_for(Duration::from_millis(*pause_ms));
            }
        }
        orchestrator.rest();

        let Fleet { violations, excuses, timeline, .. } = orchestrator.fleet;
        OrchestratorOutcome { violations, excuses, timeline: timeline.unwrap_or_default() }
    }

    /// Returns the case without the steps that `still_fails` does not need.
    #[must_use]
    pub fn shrink(mut self, still_fails: impl Fn(&Self) -> bool) -> Self {
        for at in (0..self.steps.len()).rev() {
            // Without its rest, a step would meet a cluster that is still busy, which is another
            // case.
            let is_rest = |at: usize| self.steps.get(at).is_none_or(|(step, _)| matches!(step, Step::Rest));
            if is_rest(at) && !is_rest(at + 1) {
                continue;
            }
            let mut shorter = self.clone();
            shorter.steps.remove(at);
            if still_fails(&shorter) {
                self = shorter;
            }
        }
        self
    }
}

/// A workload that runs, and its judge.
pub struct Orchestrator {
    pub fleet: Fleet,
    workload: Workload,
    /// How many replicas the workload began with. That decides its config.
    first_replicas: usize,
    has_colliding_ids: bool,
    lists_voters: bool,
    /// The items with which the spread system begins.
    shards: Vec<String>,
    conditions: Conditions,
    /// The role of most replicas: `Observer` while nobody serves.
    usual_role: Role,
    /// The version of the programs that start now.
    version: usize,
    /// Likewise, their handlers.
    behavior: HandlerBehavior,
    /// False if the workload has no readiness probe, so that a rollout waits only for the process.
    has_probe: bool,
    /// The pods that DNS lists although they are lost.
    dead_pods: Vec<usize>,
    /// A replica and its copy, until one of them is deleted.
    twins: Option<[usize; 2]>,
    /// The machines that should be members now.
    replicas: Vec<usize>,
    /// The machines that were told to stop, and have not yet.
    terminating: BTreeSet<usize>,
    /// Machines that the operator takes for gone.
    lost: BTreeSet<usize>,
    /// Machines that an operator has removed by force, and that run again.
    forced_out: Vec<usize>,
    /// Those of them that are members again, because their removal was lost.
    readmitted: BTreeSet<usize>,
    /// The addresses of deleted pods, if new pods get those first.
    free_addresses: Option<Vec<SocketAddr>>,
    /// A machine and a copy of its disk, for each machine at each rest.
    snapshots: Vec<(usize, Disk)>,
    judge: PromiseJudge,
    service: ServiceJudge,
    edits: EditJudge,
    foundings: Foundings,
    /// True once a rest has found a broken promise, which ends the case.
    has_failed: bool,
}

/// The conditions that last from their step to the end of a case.
#[derive(Default)]
struct Conditions {
    keeps_editing: bool,
    rejects: bool,
    keeps_dead_pods: bool,
}

impl Orchestrator {
    pub fn new(plan: &OrchestratorPlan, with_timeline: bool) -> Self {
        Self {
            fleet: Fleet::new(plan.seed, with_timeline),
            workload: plan.workload,
            first_replicas: plan.replicas,
            has_colliding_ids: plan.has_colliding_ids,
            lists_voters: plan.lists_voters,
            shards: ITEMS
                .map(String::from)
                .into_iter()
                .chain((ITEMS.len()..plan.shards).map(|it| it.to_string()))
                .collect(),
            conditions: Conditions::default(),
            usual_role: if plan.has_workers { Role::Worker } else { Role::Observer },
            version: 0,
            behavior: HandlerBehavior { warm_up: (plan.seed / 8 % 5 == 4).then_some(WARM_UP), fails: false },
            has_probe: plan.seed / 8 % 7 < 5,
            dead_pods: Vec::new(),
            twins: None,
            replicas: Vec::new(),
            terminating: BTreeSet::new(),
            lost: BTreeSet::new(),
            forced_out: Vec::new(),
            readmitted: BTreeSet::new(),
            free_addresses: None,
            snapshots: Vec::new(),
            judge: PromiseJudge::default(),
            service: ServiceJudge::default(),
            edits: EditJudge::default(),
            foundings: Foundings::default(),
            has_failed: false,
        }
    }

    pub fn run_for(&mut self, span: Duration) {
        let end = self.fleet.now + span;
        while self.step(end) {
            self.check_merge();
            self.check_service();
        }
    }

    /// Runs until `is_done`, at most for `timeout`. Returns whether it is done.
    fn run_until(&mut self, timeout: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.fleet.now + timeout;
        self.take_observations();
        while !is_done(self) && self.fleet.now < end {
            self.run_for(Duration::from_millis(100));
        }
        is_done(self)
    }
}

impl Mode for Orchestrator {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        match observation {
            Observation::Hook(hook) => self.note_hook(at, &hook),
            Observation::Response { request, result } => self.edits.on_response(request, result.is_ok()),
            Observation::Exited(exit) => self.on_exit(at, &exit),
            Observation::Alert(alert) => self.check_alert(at, &alert),
            Observation::VoterSet(set) => self.check_founding(at, &set.founding),
            Observation::Event(Event::MemberDown { server, generation, .. }) => {
                self.check_verdict(at, server, generation)
            }
            // Users see none of the others.
            _ => {}
        }
    }

    fn excuse(&self, _: usize, foul: &Foul) -> Option<&'static str> {
        match &foul.item {
            Some(item) => self.excuse_of_cut(item),
            None => self.judge.has_had_copy.then_some("X8 (a copy of a voter chose a second set)"),
        }
    }
}
