//! Records why each founding was made, and whether an assumption covers that cause. The judge
//! checks this by what really runs, and not by what the founder has concluded. A second cluster of
//! any other cause fails.

use std::time::Duration;

use super::Orchestrator;
use crate::base::voter_set::{ClusterFounding, Voter};
use crate::interface::{Alert, RecoveryCause};
use crate::sim::fleet::Machine;

/// For so long a member may act on what DNS or a port has shown.
const EVIDENCE_AGE: Duration = Duration::from_secs(10);

/// The assumption that a second cluster breaks; none if flip should not have founded it.
type Excuse = Option<&'static str>;

#[derive(Default)]
pub(super) struct Foundings {
    /// The ids in the order of their first use.
    known: Vec<(u64, Excuse)>,
    /// A machine that has just logged a recovery.
    recovering: Option<(usize, Excuse)>,
    /// True once the operator has typed `--force`.
    pub(super) has_typed_force: bool,
}

impl Foundings {
    /// Returns the excuse of the latest of these foundings, if they are not all the same.
    pub(super) fn excuse_of_latest(&self, ids: &[u64]) -> Excuse {
        let (latest, excuse) = self.known.iter().rfind(|(id, _)| ids.contains(id))?;
        excuse.filter(|_| ids.iter().any(|id| id != latest))
    }
}

impl Orchestrator {
    pub(super) fn check_alert(&mut self, at: usize, alert: &Alert) {
        let has_split = self.foundings.known.len() > 1 || self.judge.has_had_copy;
        if matches!(alert, Alert::SplitBrain { .. }) && !has_split {
            self.fleet.fail("false alarm", format!("{} has logged a split brain", self.name(at)));
        }

        let Alert::Recovered { cause, missing } = alert else { return };
        let (outage, excuse) = match cause {
            RecoveryCause::Forced => (
                "most voters were gone, and the log asked for `force_quorum`",
                (!self.are_most_seeds_hidden(at))
                    .then_some("A6 (a second cluster by `force_quorum`, to which half of the seeds agreed)"),
            ),
            RecoveryCause::Unlisted => (
                "most voters were gone, until `recover_after`",
                (!self.is_quorum_listed())
                    .then_some("A7 (a second cluster by `recover_after`, whose voters DNS did not list)"),
            ),
            RecoveryCause::PortClosed => (
                "the last voter to stop stayed away, until its port showed that",
                (!self.has_run_for_long(missing))
                    .then_some("A7 (a second cluster by a closed port, whose voter started behind a cut)"),
            ),
        };
        self.fleet.excuses.insert(outage);
        self.foundings.recovering = Some((at, excuse));

        if !self.judge.may_lose_quorum {
            self.fleet
                .fail("quorum", format!("{} has lost its quorum by orderly stops alone", self.name(at)));
        }
    }

    /// Records the cause of a founding when a machine first uses it.
    pub(super) fn check_founding(&mut self, at: usize, founding: &ClusterFounding) {
        if self.foundings.known.iter().any(|(id, _)| *id == founding.id) {
            return;
        }

        let excuse = if let Some((_, excuse)) = self.foundings.recovering.take_if(|(by, _)| *by == at) {
            excuse
        } else if founding.epoch == 0 {
            Some("A7 (a second cluster by a first start, which saw no member of the first)")
        } else if self.foundings.has_typed_force {
            self.fleet.excuses.insert("most voters were gone, and a hint asked for `--force`");
            Some("A6 (a second cluster by `--force`)")
        } else {
            self.fleet.fail("one gate", format!("{} has forced a quorum unasked", self.name(at)));
            None
        };
        self.foundings.known.push((founding.id, excuse));
    }

    /// Returns whether most of a machine's seeds run behind a cut.
    fn are_most_seeds_hidden(&self, at: usize) -> bool {
        let seeds = self.seed_addresses();
        let hidden = self.fleet.running().into_iter().filter(|other| {
            self.fleet.network.cuts.contains(&(at, *other))
                && seeds.contains(&self.fleet.machines[*other].addr)
        });
        2 * hidden.count() > seeds.len()
    }

    /// Returns whether most voters of some member run, and DNS has listed them for a while.
    fn is_quorum_listed(&self) -> bool {
        let [now, before] =
            [self.fleet.now, self.fleet.now - EVIDENCE_AGE].map(|at| self.fleet.dns.addresses(at));
        let machines = &self.fleet.machines;
        let is_listed = |voter: &&Voter| {
            let mut running = machines.iter().filter(|machine| machine.node.is_some());
            let machine =
                running.find(|machine| machine.name == voter.name && machine.disk_id() == voter.disk);
            machine.is_some_and(|machine| now.contains(&machine.addr) && before.contains(&machine.addr))
        };

        // The set of the member that has just recovered has only itself.
        let sets = machines.iter().filter_map(Machine::voter_set);
        let mut earlier =
            sets.filter(|set| self.foundings.known.iter().any(|(id, _)| *id == set.founding.id));
        earlier.any(|set| 2 * set.voters.iter().filter(is_listed).count() > set.voters.len())
    }

    fn has_run_for_long(&self, names: &[String]) -> bool {
        let mut named = self.fleet.machines.iter().filter(|machine| names.contains(&machine.name));
        named.any(|machine| machine.node.is_some() && self.fleet.now.since(machine.node_since) > EVIDENCE_AGE)
    }
}
