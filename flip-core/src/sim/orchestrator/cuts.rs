//! The steps that cut the network, and what happens on both sides meanwhile.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::{Value, json};

use super::Orchestrator;
use super::draw::{BehindCut, Stop};
use super::judge::role;
use super::steps::MAX_REPLICAS;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::sim::fleet::Disk;

/// How long a force takes at most until its first lease.
const FORCE_TIME: Duration = Duration::from_secs(20);
/// How long after a heal the operator deletes a copy that still runs.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

impl Orchestrator {
    pub(super) fn cut_off(&mut self, mut group: Vec<usize>, span: Duration, behind: BehindCut) {
        self.begin_cut(&group);
        let reaction = span.mul_f64(self.fleet.rng.random_range(0.0..0.3));
        self.run_for(reaction);

        match behind {
            BehindCut::Wait => {}
            BehindCut::Restart => {
                self.stop(&group, Stop::Kill);
                group =
                    self.with_roles(group).into_iter().map(|(at, role)| self.recreate(at, role)).collect();
                self.fleet.partition(|at| group.contains(&at), false);
            }
            BehindCut::Replace { .. } => {
                for (at, role) in self.with_roles(group.clone()) {
                    self.fleet.dns.remove(self.fleet.machines[at].addr, self.fleet.now);
                    self.add_replica(role);
                }
            }
            BehindCut::Update => self.update(self.replicas_outside(&group), Stop::Leave, true, reaction / 10),
        }
        self.run_for(span.saturating_sub(reaction));
        if matches!(behind, BehindCut::Update) {
            self.follow_hint();
            self.run_for(FORCE_TIME);
        }

        self.edit_meanwhile(&group);
        self.edit_meanwhile(&self.replicas_outside(&group));
        self.end_cut();
        match behind {
            BehindCut::Wait | BehindCut::Restart | BehindCut::Update => {}
            BehindCut::Replace { are_deleted } if are_deleted || self.replicas.len() > MAX_REPLICAS => {
                self.stop(&group, Stop::Leave);
            }
            BehindCut::Replace { .. } => {
                for at in group {
                    self.fleet.dns.add(self.fleet.machines[at].addr, self.fleet.now);
                }
            }
        }
    }

    /// Cuts a replica off from some of the others.
    pub(super) fn cut_links(&mut self, at: usize, others: &[usize], span: Duration) {
        self.begin_cut(&[at]);
        self.fleet.network.cuts.retain(|(from, to)| others.contains(if *from == at { to } else { from }));
        self.run_for(span);
        self.end_cut();
    }

    /// Starts a copy of a replica, which only half of the others can reach.
    pub(super) fn copy_behind_cut(&mut self, original: usize, span: Duration) {
        let mut side = self.replicas_outside(&[original]);
        side.shuffle(&mut self.fleet.rng);
        side.truncate(side.len() / 2);
        if side.is_empty() {
            return;
        }

        let addr = self.pod_address();
        let copy = self.add_library_machine(self.name(original).to_owned(), addr);
        self.fleet.machines[copy].disk = self.fleet.machines[original].disk.clone();
        self.install_program(copy, role(&self.fleet.machines[original]));
        side.push(copy);
        self.begin_cut(&side);
        self.run_for(span / 4);

        self.twins = Some([original, copy]);
        self.judge.has_copy = true;
        self.judge.has_had_copy = true;
        self.fleet.note(Some(copy), || "is a copy".into());
        self.fleet.start(copy);
        self.run_for(span);
        self.end_cut();

        self.run_until(COPY_TIMEOUT, |it| it.is_stopped(original) || it.is_stopped(copy));
        let is_copy_kept = self.is_stopped(original) && !self.is_stopped(copy);
        let loser = if is_copy_kept { original } else { copy };
        if is_copy_kept {
            self.replicas.push(copy);
        }

        self.twins = None;
        self.stop(&[loser], Stop::Kill);
        self.fleet.machines[loser].disk = Disk::EMPTY;
        self.excuse_lost_edits();
        // Both may have failed to start, and the kubelet tries again.
        self.fleet.start(original);
    }

    /// Restarts a daemon behind a cut, with the next version of its file. That lists all founders
    /// as `voters`, or the last three if it `swaps`.
    pub(super) fn edit_voters_behind_cut(&mut self, at: usize, swaps: bool, span: Duration) {
        // The new file would bring back the servers that an operator has removed.
        let has_all_founders = (0..self.first_replicas).all(|founder| self.replicas.contains(&founder));
        if at >= self.first_replicas || !has_all_founders || !std::mem::take(&mut self.lists_voters) {
            return;
        }

        let first = if swaps { self.first_replicas - AUTO_VOTER_TARGET } else { 0 };
        let voters: Vec<_> = (first..self.first_replicas).map(|founder| self.name(founder)).collect();
        let mut file: Value = serde_json::from_str(&self.fleet.machines[at].file).expect("a valid file");
        file["voters"] = json!(voters);
        file["version"] = 2.into();

        self.begin_cut(&[at]);
        self.stop(&[at], Stop::Kill);
        self.fleet.machines[at].file = file.to_string();
        self.recreate(at, role(&self.fleet.machines[at]));
        self.run_for(span);
        self.end_cut();
    }

    fn begin_cut(&mut self, group: &[usize]) {
        self.fleet.partition(|at| group.contains(&at), false);
        self.fleet.network.rejects = self.conditions.rejects;
        self.judge.begin_cut();
        self.judge.may_lose_quorum = true;
    }

    fn end_cut(&mut self) {
        self.fleet.note(None, || "the cut is over".into());
        self.fleet.heal_network();
        self.judge.end_cut(self.fleet.now);
    }

    fn replicas_outside(&self, group: &[usize]) -> Vec<usize> {
        self.replicas.iter().copied().filter(|at| !group.contains(at)).collect()
    }
}
