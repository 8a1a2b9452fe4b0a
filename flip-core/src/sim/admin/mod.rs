//! A simulated admin repairs a cluster by following flip's hints and nothing else.
//!
//! A seed draws some accidents, edits and typos ([`Accident`]). When they are over, an admin comes.
//! He knows which machines were destroyed and what he wants, but no commands: up to eight times he
//! reads the hints of all daemons that run, and takes the first step whose precondition is true.
//!
//! | promise | |
//! | --- | --- |
//! | W1 | Recovery: in the end, each wanted item is on exactly one server. |
//! | W2 | No false hints: no hint says of a server that runs that it may be gone for good, and a healthy cluster has no hints. |
//! | W3 | No loops: a step that was taken is not asked for again. |

mod accident;
mod machines;
mod tally;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::accident::Accident;
use self::accident::AdminGoal;
use self::machines::{AdminCluster, CommandError, ITEMS, MACHINE_IDS};
pub use self::tally::AdminTally;
use super::check::Violation;
use super::fleet::{Fleet, Mode};
use crate::catalog::{Catalog, CatalogKey, Edit};
use crate::lifecycle::WaitReason;
use crate::report::hint::{HintStep, StepPrecondition};

/// How often the admin looks at the hints.
const MAX_REPAIR_STEPS: usize = 8;
/// How long a cluster may take to be well after a step. A voter that has just started agrees to
/// nothing for ten seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What happens before the admin comes.
#[derive(Clone, Debug)]
pub struct AdminCase {
    /// Seed of everything that is not in the list.
    pub seed: u64,
    /// The accidents, each with the pause after it.
    pub accidents: Vec<(Accident, Duration)>,
}

/// How a case ended.
#[derive(Clone, Debug, Default)]
pub struct AdminOutcome {
    /// Broken promises. Empty if all is well.
    pub violations: Vec<Violation>,
    /// The number of steps that the admin took.
    pub steps: usize,
    /// Changes that no living machine knows of any more.
    pub lost: Vec<String>,
    /// Whether a hint had warned that such changes would be lost.
    pub said: bool,
    /// What happened, line by line.
    pub story: Vec<String>,
}

impl AdminCase {
    /// Draws the case of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let accidents = (0..rng.random_range(1..=5)).map(|_| accident::draw(&mut rng)).collect();
        Self { seed, accidents }
    }

    /// Plays the accidents, and then the admin.
    #[must_use]
    pub fn run(&self) -> AdminOutcome {
        run_admin(self, false).0
    }

    /// Leaves out accidents for as long as the case breaks the same promise.
    #[must_use]
    pub fn shrink(mut self, promise: &str) -> Self {
        let mut at = 0;
        while at < self.accidents.len() {
            let mut smaller = self.clone();
            smaller.accidents.remove(at);
            if smaller.run().violations.iter().any(|broken| broken.promise == promise) {
                self = smaller;
            } else {
                at += 1;
            }
        }
        self
    }
}

/// Runs a case, and also returns the excuses that it has needed. A timeline precedes the story.
#[must_use]
pub fn run_admin(case: &AdminCase, with_timeline: bool) -> (AdminOutcome, BTreeSet<&'static str>) {
    let mut machines = AdminCluster::new(case.seed, with_timeline);
    let items = ITEMS.iter().map(|item| (*item).to_owned()).collect();
    let mut wanted = AdminGoal { items, members: vec![0, 1, 2], unsure: Vec::new() };
    wanted.members.iter().for_each(|at| machines.fleet.start(*at));
    machines.pass_time(Duration::from_secs(3));

    let (mut story, mut given_up) = (Vec::new(), Vec::new());
    for (accident, pause) in &case.accidents {
        story.push(accident.happen(&mut machines, &mut wanted));
        // A refused file stays on its disk, and the next start merges it.
        if let Accident::Reloads(_, items) = accident {
            let refused =
                items.iter().map(|item| (*item).to_owned()).filter(|item| !wanted.items.contains(item));
            given_up.extend(refused.map(|item| (item, true)));
        }
        machines.pass_time(*pause);
    }

    let outcome = AdminOutcome { story, ..AdminOutcome::default() };
    let mut admin = SimAdmin { machines, wanted, given_up, outcome };
    admin.note_removed();
    admin.forget_lost();
    admin.repair();

    let Fleet { violations, excuses, timeline, .. } = admin.machines.fleet;
    let story = [timeline.unwrap_or_default(), admin.outcome.story].concat();
    (AdminOutcome { violations, story, ..admin.outcome }, excuses)
}

/// The person who repairs the cluster.
struct SimAdmin {
    machines: AdminCluster,
    wanted: AdminGoal,
    /// The items whose last change no living machine knew, each with whether it was wanted.
    given_up: Vec<(String, bool)>,
    outcome: AdminOutcome,
}

impl SimAdmin {
    /// Returns the machines that should run.
    fn living(&self) -> Vec<usize> {
        self.wanted.members.iter().copied().filter(|at| !self.machines.is_gone(*at)).collect()
    }

    /// Notes the removals that were made though they were not acknowledged.
    fn note_removed(&mut self) {
        for edit in std::mem::take(&mut self.wanted.unsure) {
            let Edit::RemoveServer { id } = &edit else { continue };
            let at = Self::at(id);
            let others = self.living().into_iter().filter(|other| *other != at);
            if others.clone().count() > 0
                && others.clone().all(|other| !self.machines.named(other).contains(&at))
            {
                self.wanted.note(&edit);
            }
        }
    }

    /// Finds the changes that were lost with their machines, and cannot be expected back.
    fn forget_lost(&mut self) {
        let stored = |at: &usize| match self.machines.node(*at) {
            Some(node) => node.catalog().cloned(),
            None => self.machines.fleet.machines[*at].disk.catalog(),
        };
        let catalogs: Vec<Catalog> = self.living().iter().filter_map(stored).collect();
        let mut names: BTreeSet<String> = self.wanted.items.iter().cloned().collect();
        names.extend(["w", "x", "y", "z"].map(str::to_owned));
        for name in names {
            let key = CatalogKey::Item("job".into(), name.clone());
            let has = |catalog: &Catalog| catalog.value(&key).is_some();
            let (any, all) = (catalogs.iter().any(has), catalogs.iter().all(has));
            let is_wanted = self.wanted.items.contains(&name);
            if is_wanted && !any {
                self.wanted.items.retain(|item| *item != name);
                self.outcome.lost.push(format!("item {name}"));
                self.given_up.push((name, true));
            } else if !is_wanted && all && !catalogs.is_empty() {
                self.wanted.items.push(name.clone());
                self.outcome.lost.push(format!("the removal of {name}"));
                self.given_up.push((name, false));
            }
        }
    }

    /// Expects a lost change again once it is back: a removed server that still ran has had it.
    fn note_recovered(&mut self) {
        let living = self.living();
        for (name, was_wanted) in &self.given_up {
            let key = CatalogKey::Item("job".into(), name.clone());
            let mut catalogs = living.iter().filter_map(|at| self.machines.node(*at)?.catalog());
            if catalogs.any(|catalog| catalog.value(&key).is_some() == *was_wanted) {
                self.wanted.items.retain(|item| item != name);
                self.wanted.items.extend(was_wanted.then(|| name.clone()));
            }
        }
    }

    /// Returns what is wrong; none if all is well.
    fn wrong(&self) -> Option<String> {
        if let Some(at) = self.living().into_iter().find(|at| self.machines.node(*at).is_none()) {
            let reason = self.machines.fleet.machines[at].wait_reason();
            let words = reason.map_or_else(|| "it left".to_owned(), ToString::to_string);
            return Some(format!("{} does not run: {words}", MACHINE_IDS[at]));
        }
        let alone = |at: &usize| self.machines.node(*at).is_some_and(|node| !node.has_quorum());
        if let Some(at) = self.living().into_iter().find(alone) {
            return Some(format!("{} sees no quorum", MACHINE_IDS[at]));
        }
        let mut items: BTreeSet<&str> = self.wanted.items.iter().map(String::as_str).collect();
        items.extend(
            self.machines.fleet.machines.iter().flat_map(|machine| machine.held.iter().map(String::as_str)),
        );
        items.into_iter().find_map(|item| {
            let holders = self
                .machines
                .fleet
                .machines
                .iter()
                .zip(MACHINE_IDS)
                .filter(|(machine, _)| machine.held.contains(item));
            let holders: Vec<_> = holders.map(|(_, id)| id).collect();
            let right = usize::from(self.wanted.items.iter().any(|wanted| wanted == item));
            (holders.len() != right).then(|| format!("{item} is on {holders:?}, and should be on {right}"))
        })
    }

    /// Waits until all is well. Returns what is wrong if that takes too long.
    fn wait(&mut self) -> Option<String> {
        let until = self.machines.fleet.now + RECOVERY_TIMEOUT;
        let mut well = false;
        loop {
            // The service manager starts a daemon again.
            self.living().into_iter().for_each(|at| self.machines.fleet.start(at));
            self.machines.pass_time(POLL_INTERVAL);
            self.note_recovered();
            match self.wrong() {
                None if well => return None,
                None => well = true,
                Some(wrong) if self.machines.fleet.now >= until => return Some(wrong),
                Some(_) => well = false,
            }
        }
    }

    fn repair(&mut self) {
        let mut taken = BTreeSet::new();
        for _ in 0..MAX_REPAIR_STEPS {
            let wrong = self.wait();
            // A healthy cluster needs no action, except for machines that are permanently gone.
            if wrong.is_none()
                && !self.steps().iter().any(|(_, step, _)| !is_wish(step) && self.is_true(step))
            {
                return;
            }
            let wrong = wrong.unwrap_or_else(|| "all is well".to_owned());
            let Some((at, step, cost)) = self.next_step() else {
                if self.help_removed_server() {
                    self.outcome.steps += 1;
                    continue;
                }
                return self.machines.fleet.fail("W1", format!("{wrong}, and no hint says what to do"));
            };
            let line = format!("{wrong}. {}: {step}", MACHINE_IDS[at]);
            let response = self.take(at, &step);
            self.outcome.story.push(format!("{line}: {response:?}"));
            self.outcome.steps += 1;
            self.outcome.said |= cost;
            if response.is_ok() && !taken.insert((at, step.to_string())) {
                return self.machines.fleet.fail("W3", format!("{line} was done before"));
            }
        }
        if let Some(wrong) = self.wait() {
            self.machines.fleet.fail("W1", format!("{wrong} after {MAX_REPAIR_STEPS} steps"));
        }
    }

    /// Follows the advice of a server that takes itself for removed, and reaches no other one.
    /// Returns whether there was such a server.
    fn help_removed_server(&mut self) -> bool {
        let living = self.living();
        let is_alone = |at: &usize| {
            let reason = self.machines.fleet.machines[*at].wait_reason();
            matches!(reason, Some(WaitReason::Removed { unreachable, .. }) if !unreachable.is_empty())
        };
        let Some(at) = living.iter().copied().find(is_alone) else { return false };

        self.machines.fleet.power_off(at);
        self.machines.write_addresses_to_file(at, &living);
        let step = if living == [at] {
            self.machines.reset_to_single_server(at);
            "deletes the state dir"
        } else {
            "corrects the addresses in the config file"
        };
        self.outcome.story.push(format!("{} reaches no other server, so the admin {step}", MACHINE_IDS[at]));

        self.machines.fleet.start(at);
        self.machines.pass_time(POLL_INTERVAL);
        self.forget_lost();
        true
    }

    /// Returns the steps of all hints, each with the machine that shows it, and whether it costs
    /// something.
    fn steps(&self) -> Vec<(usize, HintStep, bool)> {
        let of = |at: usize| {
            let hints = self.machines.fleet.machines[at].hints(self.machines.fleet.now);
            let steps = hints.into_iter().flat_map(|hint| {
                let cost = hint.cost.is_some();
                hint.steps.into_iter().map(move |step| (at, step, cost))
            });
            steps.filter(|(_, step, _)| !matches!(step, HintStep::Act(_))).collect::<Vec<_>>()
        };
        self.living().into_iter().flat_map(of).collect()
    }

    /// Returns the first step whose precondition is true. Optional steps come last.
    fn next_step(&mut self) -> Option<(usize, HintStep, bool)> {
        let steps = self.steps();
        if let Some(id) = steps.iter().find_map(|(at, step, _)| self.is_false_word(*at, step)) {
            self.machines
                .fleet
                .fail("W2", format!("{id} runs, but a hint counts it among those that may be gone"));
        }
        let is_true = |(_, step, _): &&(usize, HintStep, bool)| self.is_true(step);
        let first = steps.iter().filter(|(_, step, _)| !is_wish(step)).find(is_true);
        first.or_else(|| steps.iter().find(is_true)).cloned()
    }

    fn at(id: &str) -> usize {
        MACHINE_IDS.iter().position(|known| *known == id).expect("one of the machines")
    }

    fn is_true(&self, step: &HintStep) -> bool {
        let HintStep::Type { premise, .. } = step else { return true };
        match premise {
            StepPrecondition::Always | StepPrecondition::Wish(_) => true,
            StepPrecondition::Gone(ids) => {
                let living = self.living();
                ids.iter().all(|id| !living.contains(&Self::at(id)))
            }
            StepPrecondition::Moved(id, to) => {
                self.machines.fleet.machines[Self::at(id)].addr.ip() == to.ip()
            }
        }
    }

    /// Returns a server that a hint takes for dead, though its daemon has run for long where the
    /// config says.
    fn is_false_word(&self, says: usize, step: &HintStep) -> Option<String> {
        let HintStep::Type { premise: StepPrecondition::Gone(ids), .. } = step else { return None };
        let runs = |id: &&String| {
            let at = Self::at(id);
            let servers = &self.machines.node(says).expect("it has hints").config().servers;
            let is_there = servers.with_id(id).is_some_and(|server| {
                servers[server].addr.ip() == self.machines.fleet.machines[at].addr.ip()
            });
            let runs = is_there && self.living().contains(&at) && self.machines.node(at).is_some();
            runs && self.machines.fleet.now.since(self.machines.fleet.machines[at].node_since)
                > RECOVERY_TIMEOUT
        };
        ids.iter().find(runs).cloned()
    }

    /// Takes a step, on the machine that names it or on another one.
    fn take(&mut self, at: usize, step: &HintStep) -> Result<String, CommandError> {
        match step {
            HintStep::Act(what) => Ok(what.clone()),
            HintStep::Restart(id) => {
                let at = Self::at(id);
                self.machines.reboot(at);
                Ok(String::new())
            }
            HintStep::Type { command, on, .. } => {
                let living = self.living();
                let there = on.iter().map(|id| Self::at(id)).find(|at| living.contains(at));
                self.machines.command(there.unwrap_or(at), command.clone())
            }
        }
    }
}

/// Returns whether a step is only for those who want it.
const fn is_wish(step: &HintStep) -> bool {
    matches!(step, HintStep::Type { premise: StepPrecondition::Wish(_), .. })
}
