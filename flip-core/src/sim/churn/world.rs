//! Runs the fleet of a case, and shows the judge what its machines do.

use std::time::Duration;

use super::ChurnPlan;
use super::judge::ChurnJudge;
use crate::interface::StopReason;
use crate::sim::fleet::files::{address_of, founder_file, name_of};
use crate::sim::fleet::{Exit, Fleet, Foul, FoulKind, Mode, Observation};
use crate::wire::stored::StoredVoterState;

/// How soon the service manager starts a daemon that has ended.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The same, if it has not got into the cluster.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct ChurnWorld {
    pub fleet: Fleet,
    /// The writes of a voter's state until the writer fails, and whether it crashes.
    pub(super) ambush: Option<(u32, bool)>,
    pub(super) founders: usize,
    pub lease_ms: u64,
    pub(super) forget_after_ms: Option<u64>,
    pub(super) file_version: u64,
    pub judge: ChurnJudge,
    pub lost_disks: usize,
    /// The longest time for which an item had no holder during a rolling replacement.
    pub longest_gap: Duration,
}

impl ChurnWorld {
    pub fn new(plan: &ChurnPlan, with_timeline: bool) -> Self {
        let mut world = Self {
            fleet: Fleet::new(plan.seed, with_timeline),
            ambush: None,
            founders: plan.founders,
            lease_ms: plan.lease_ms,
            forget_after_ms: plan.forget_after_ms,
            file_version: 1,
            judge: ChurnJudge::default(),
            lost_disks: 0,
            longest_gap: Duration::ZERO,
        };
        for at in 0..plan.founders {
            world.add_machine(founder_file(at, plan.founders, &world.timings(), 1));
            if plan.is_migrating {
                world.fleet.machines[at].disk.voter = StoredVoterState::Listed;
            }
        }
        world
    }

    /// Adds a machine that is switched off. Returns its position.
    pub(super) fn add_machine(&mut self, file: String) -> usize {
        let at = self.fleet.machines.len();
        self.fleet.add_machine(name_of(at), address_of(at), file);
        at
    }

    /// Lets so many milliseconds pass.
    pub fn run_for(&mut self, ms: u64) {
        let end = self.fleet.now + Duration::from_millis(ms);
        loop {
            self.take_observations();
            self.track_absences();
            if self.fleet.has_failed() || !self.step(end) {
                return;
            }
        }
    }

    /// Runs until `is_done`, for at most so many milliseconds. Returns whether it is done.
    pub fn run_until(&mut self, ms: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.fleet.now + Duration::from_millis(ms);
        self.take_observations();
        while !is_done(self) && self.fleet.now < end && !self.fleet.has_failed() {
            self.run_for(100);
        }
        is_done(self)
    }

    fn on_stopped(&mut self, at: usize, reason: StopReason) {
        if let StopReason::Duplicate(other) = reason {
            self.fleet.fail("A4", format!("{} takes the machine at {other} for a duplicate", name_of(at)));
        }
        self.fleet.start_after(at, RESTART_DELAY);
    }

    /// Switches off a machine that an operator has removed. One that was only forgotten comes back.
    fn decommission_if_removed(&mut self, at: usize) {
        if self.judge.is_only_forgotten(&name_of(at)) {
            return;
        }
        self.fleet.note(Some(at), || "is decommissioned: it was removed".into());
        self.fleet.power_off(at);
        self.fleet.machines[at].is_gone = true;
    }

    /// Makes a machine fail that has just written and answered, if it is its turn.
    fn spring_ambush(&mut self, at: usize) {
        match self.ambush.take() {
            Some((0, true)) => self.fleet.crash(at, 8000),
            Some((0, false)) => self.fleet.partition(|machine| machine == at, false),
            ambush => self.ambush = ambush.map(|(writes, crash)| (writes - 1, crash)),
        }
    }
}

impl Mode for ChurnWorld {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        match observation {
            Observation::StartedAsRemoved => self.decommission_if_removed(at),
            Observation::LateJoinRequest(from) => self.judge.note_late_join_request(name_of(from)),
            Observation::Event(event) => self.check_forgetting(&event),
            Observation::Hook(hook) => self.check_hook(at, &hook),
            Observation::Released(item) => self.on_released(item),
            Observation::Response { request, result } => self.on_answer(request, &result),
            Observation::VoterSet(set) => self.check_founding(at, &set),
            Observation::VoterStateWritten => self.spring_ambush(at),
            Observation::Exited(Exit::StartFailed(_)) => self.fleet.start_after(at, START_RETRY_DELAY),
            Observation::Exited(Exit::Stopped(reason)) => self.on_stopped(at, reason),
            _ => {}
        }
    }

    fn excuse(&self, _: usize, foul: &Foul) -> Option<&'static str> {
        match foul.kind {
            FoulKind::SecondHolder | FoulKind::LowToken if self.judge.may_overlap => {
                Some("A6 (two holders or a lower token after forced-out servers returned)")
            }
            _ => None,
        }
    }
}
