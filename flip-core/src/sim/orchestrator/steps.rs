//! Carries out the steps of a case.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Orchestrator;
use super::draw::{BehindCut, Group, Step, Stop, Workload};
use crate::base::quorum::majority;
use crate::base::voter_set::{Voter, VoterSet};
use crate::catalog::Edit;
use crate::interface::{Alert, NodeInput};
use crate::io::Command;
use crate::report::hint::{HintStep, StepPrecondition};
use crate::sim::fleet::files::SYSTEM;
use crate::sim::fleet::{Disk, Machine, WRITE_TIME};

/// No replica is added to so many.
const MAX_REPLICAS: usize = 10;
/// How long somebody waits for the answer to an edit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Orchestrator {
    pub fn take_step(&mut self, step: Step) {
        self.fleet.note(None, || format!("== {step:?}"));
        match step {
            Step::Rest => self.rest(),
            Step::AddItem { at } => self.add_item(self.select(Group::One(at))[0]),
            Step::RollingUpdate { stop, surge, pause_ms } => self.update(stop, surge, ms(pause_ms)),
            Step::ScaleOut { by } => self.scale_out(by),
            Step::ScaleToOne => self.scale_to_one(),
            Step::Absence { group, stop, away_ms, spread_ms } => {
                let group = self.select(group);
                self.stop(&group, stop);
                self.run_for(ms(away_ms));
                self.bring_back(group, ms(spread_ms));
            }
            Step::Maintenance { away_ms } => self.maintain(ms(away_ms)),
            Step::Loss { group, replaced_after_ms } => self.lose(self.select(group), ms(replaced_after_ms)),
            Step::Cut { group, ms: span, behind } => self.cut_off(self.select(group), ms(span), behind),
            Step::Restore { snapshot, away_ms } => self.restore(snapshot, ms(away_ms)),
            Step::FillDisk { at } => self.fill_disk(self.select(Group::One(at))[0]),
            Step::ForceOut { survivor } => self.force_out(self.select(Group::One(survivor))[0]),
            Step::LateDns { ms: delay } => self.fleet.dns.add_delay = ms(delay),
            Step::StaleDns { ms: delay } => self.fleet.dns.remove_delay = ms(delay),
            Step::EmptyDns { ms: span } => self.fleet.dns.empty_until = self.fleet.now + ms(span),
            Step::ReuseAddresses => drop(self.free_addresses.get_or_insert_default()),
        }
    }

    fn add_item(&mut self, at: usize) {
        let (request, item) = self.judge.new_item();
        let edit = Edit::SetItem { system: SYSTEM.into(), value: item.into(), new: true };
        self.command(at, request, Command::from_edits(vec![edit], false));
        self.run_until(ANSWER_TIMEOUT, |orchestrator| orchestrator.judge.is_answered(request));
    }

    fn command(&mut self, at: usize, request: u64, command: Command) {
        self.fleet.note(Some(at), || format!("$ {command}"));
        self.fleet.feed(at, NodeInput::Command { request, command });
    }

    /// Replaces one replica after the other. The rollout stops at one that does not become ready.
    fn update(&mut self, stop: Stop, surge: bool, pause: Duration) {
        // A pod that keeps its name cannot run twice.
        let surge = surge && self.workload.is_deployment();
        for old in self.replicas.clone() {
            if !surge {
                self.stop(&[old], stop);
            }
            let new = self.recreate(old);
            if !self.await_ready(&[new]) {
                return;
            }
            if surge {
                self.stop(&[old], stop);
            }
            self.run_for(pause);
        }
    }

    fn scale_out(&mut self, by: usize) {
        let room = MAX_REPLICAS.saturating_sub(self.replicas.len());
        let added: Vec<_> = (0..by.min(room)).map(|_| self.add_replica()).collect();
        self.await_ready(&added);
    }

    fn scale_to_one(&mut self) {
        let leavers = self.select(Group::All).split_off(1);
        // A server that cannot store the catalog cannot take over the seats.
        let survivor = self.select(Group::All)[0];
        self.judge.may_lose_quorum |= self.fleet.machines[survivor].is_disk_full();
        if self.workload == Workload::StatefulSet {
            leavers.iter().rev().for_each(|at| self.stop(&[*at], Stop::Leave));
        } else {
            self.stop(&leavers, Stop::Leave);
        }

        if self.fleet.machines[survivor].node.is_some() {
            self.rest();
        } else {
            self.outcome
                .excuses
                .insert("the one replica that stayed had not joined yet, and waited for seeds");
        }
        self.bring_back(leavers, Duration::ZERO);
    }

    /// Starts machines again, in any order and within `spread`, and waits until they are ready.
    fn bring_back(&mut self, mut machines: Vec<usize>, spread: Duration) {
        machines.shuffle(&mut self.fleet.rng);
        let mut started = Vec::new();
        for at in machines {
            if self.forced_out.contains(&at) {
                self.fleet.machines[at].is_gone = false;
                self.fleet.start(at);
            } else {
                started.push(self.recreate(at));
            }
            let pause = spread.mul_f64(self.fleet.rng.random());
            self.run_for(pause);
        }
        self.await_ready(&started);
    }

    fn maintain(&mut self, away: Duration) {
        // Otherwise those that return first are no majority.
        if self.replicas.len() < 3 + self.lost.len() {
            return;
        }

        let mut machines = self.replicas.clone();
        machines.iter().for_each(|at| self.stop(&[*at], Stop::Leave));
        self.run_for(away);

        let last = machines.split_off(machines.len() - 1);
        if self.workload == Workload::Daemons && !self.hold_majority(&machines) {
            self.outcome.excuses.insert("daemons stopped before new ones had seats, and all had to return");
            return self.bring_back([machines, last].concat(), Duration::ZERO);
        }
        // A first start waits for all expected seeds. With fewer, there could be two clusters.
        if self.fleet.machines.iter().all(|machine| machine.disk.voter_state().is_none()) {
            self.outcome.excuses.insert("all replicas stopped before the bootstrap, and all had to return");
            return self.bring_back([machines, last].concat(), Duration::ZERO);
        }
        if !self.workload.has_pods() && self.fleet.rng.random() {
            self.fleet.power_on(last[0]);
        }
        self.bring_back(machines, Duration::ZERO);
        self.rest();
        self.bring_back(last, Duration::ZERO);
    }

    /// Returns whether these machines are a quorum of the newest voter set on any disk.
    fn hold_majority(&self, group: &[usize]) -> bool {
        let machines = &self.fleet.machines;
        let is_in_group = |voter: &&Voter| group.iter().any(|at| machines[*at].name == voter.name);

        let states: Vec<_> = machines.iter().filter_map(|machine| machine.disk.voter_state()).collect();
        let sets = states.iter().filter_map(|state| state.source.set());
        let Some(newest) = sets.max_by_key(|set| set.number) else { return true };
        std::iter::once(&newest.voters)
            .chain(&newest.former)
            .all(|voters| voters.iter().filter(is_in_group).count() >= majority(voters.len()))
    }

    /// Destroys machines with their disks. Only those of daemons are not replaced.
    fn lose(&mut self, mut lost: Vec<usize>, replaced_after: Duration) {
        if self.workload == Workload::Daemons {
            lost.truncate(self.replicas.len() - 1);
            // Servers that still wait to join would have no cluster to go on with.
            let is_member = |at: &usize| self.fleet.machines[*at].node.is_some();
            if !self.replicas.iter().any(|at| is_member(at) && !lost.contains(at)) {
                let survivor = lost.iter().copied().rfind(is_member);
                lost.retain(|at| Some(*at) != survivor);
            }
        }

        self.stop(&lost, Stop::Kill);
        for at in &lost {
            self.fleet.machines[*at].disk = Disk::EMPTY;
        }
        self.excuse_lost_edits();

        if self.workload == Workload::Daemons {
            self.lost.extend(lost);
        } else {
            self.run_for(replaced_after);
            self.bring_back(lost, Duration::ZERO);
        }
    }

    fn cut_off(&mut self, mut group: Vec<usize>, span: Duration, behind: BehindCut) {
        self.fleet.partition(|at| group.contains(&at), false);
        self.judge.begin_cut();
        self.judge.may_lose_quorum = true;
        let reaction = span.mul_f64(self.fleet.rng.random_range(0.0..0.3));
        self.run_for(reaction);

        match behind {
            BehindCut::Wait => {}
            BehindCut::Restart => {
                self.stop(&group, Stop::Kill);
                group = group.into_iter().map(|at| self.recreate(at)).collect();
                self.fleet.partition(|at| group.contains(&at), false);
            }
            BehindCut::Replace { .. } => {
                for at in &group {
                    self.fleet.dns.remove(self.fleet.machines[*at].addr, self.fleet.now);
                    self.add_replica();
                }
            }
        }
        self.run_for(span.saturating_sub(reaction));

        self.fleet.note(None, || "the cut is over".into());
        self.fleet.heal_network();
        self.judge.end_cut(self.fleet.now);
        match behind {
            BehindCut::Wait | BehindCut::Restart => {}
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

    fn restore(&mut self, number: usize, away: Duration) {
        self.snapshots.retain(|(at, _)| self.replicas.contains(at));
        let Some(position) = number.checked_rem(self.snapshots.len()) else { return };
        let (at, disk) = self.snapshots[position].clone();

        self.stop(&[at], Stop::Kill);
        self.fleet.note(Some(at), || "goes back to a snapshot".into());
        self.fleet.machines[at].disk = disk;
        self.excuse_lost_edits();
        self.run_for(away);
        self.bring_back(vec![at], Duration::ZERO);
    }

    /// Fills one disk of a case. Those of a majority could store no edit.
    fn fill_disk(&mut self, at: usize) {
        let is_first = self.fleet.machines.iter().all(|machine| !machine.is_disk_full());
        if is_first && self.replicas.len() >= 3 {
            self.fleet.note(Some(at), || "its disk is full".into());
            self.fleet.machines[at].write_time = None;
            self.fleet.machines[at].can_overwrite = true;
        }
    }

    fn force_out(&mut self, survivor: usize) {
        let Some(set) = self.fleet.machines[survivor].voter_set() else { return };
        let is_other_voter = |at: &usize| *at != survivor && set.involves(&self.fleet.machines[*at].name);
        let lost: Vec<_> = self.replicas.iter().copied().filter(is_other_voter).collect();

        // The cluster comes to rest only after the operator has followed the hints.
        self.stop(&lost, Stop::Kill);
        self.lost.extend(&lost);
        self.rest();
        self.lost.retain(|at| !lost.contains(at));

        // A survivor with a full disk could not store the removal.
        let machines = &self.fleet.machines;
        let informed = std::iter::once(&survivor).chain(&self.replicas).map(|at| &machines[*at]);
        let informed = informed.min_by_key(|machine| machine.is_disk_full()).unwrap_or(&machines[survivor]);
        let members = informed.members();
        self.forced_out.extend(lost.iter().filter(|at| !members.contains(&machines[**at].name)));
        self.bring_back(lost, Duration::ZERO);
    }

    /// Does what flip asks for about servers that are gone, if they are.
    pub(super) fn follow_hint(&mut self) {
        match self.workload {
            Workload::Daemons => self.type_hinted_command(),
            // It needs nobody.
            Workload::Deployment { has_recover_after: true } => {}
            Workload::Deployment { .. } | Workload::StatefulSet | Workload::ListedSeeds { .. } => {
                self.force_quorum()
            }
        }
    }

    /// Calls `force_quorum` on the first member whose log names it, if the voters that it names are gone.
    fn force_quorum(&mut self) {
        let machines = &self.fleet.machines;
        let asking = self.replicas.iter().filter(|at| self.waits_for_gone_voters(&machines[**at]));
        let Some(&at) = asking.min_by_key(|at| machines[**at].is_disk_full()) else { return };

        self.fleet.note(Some(at), || "$ force_quorum".into());
        self.fleet.machines[at].last_alert = None;
        let request = self.judge.new_request();
        self.fleet.feed(at, NodeInput::ForceQuorum { request });
    }

    fn waits_for_gone_voters(&self, member: &Machine) -> bool {
        let Some(Alert::NoQuorum { missing, .. }) = &member.last_alert else { return false };
        let runs = |voter: &Voter| {
            let mut running = self.fleet.machines.iter().filter(|machine| machine.node.is_some());
            running.any(|machine| machine.name == voter.name && machine.disk_id() == voter.disk)
        };

        let mut voters = member.voter_set().into_iter().flat_map(VoterSet::all_voters);
        !voters.any(|voter| missing.contains(&voter.name) && runs(voter))
    }

    /// Makes room on the full disks about which flip complains, because they lack edits or fail a start.
    pub(super) fn free_disks(&mut self) {
        for at in self.replicas.iter().copied() {
            let machine = &mut self.fleet.machines[at];
            if machine.is_disk_full() && (machine.has_catalog_write_error() || machine.node.is_none()) {
                machine.write_time = Some(WRITE_TIME);
                self.fleet.note(Some(at), || "its disk is freed".into());
                self.outcome
                    .excuses
                    .insert("a member with a full disk was needed, and the disk was freed after 60 s");
            }
        }
    }

    /// Counts servers as replicas again whose removal was lost with the last disk that had it.
    pub(super) fn readmit_forced_out(&mut self) {
        let machines = &self.fleet.machines;
        let is_member = |at: &mut usize| {
            let name = &machines[*at].name;
            machines[*at].node.is_some()
                && self.replicas.iter().all(|other| machines[*other].members().contains(name))
        };
        let returned: Vec<_> = self.forced_out.extract_if(.., is_member).collect();

        if !returned.is_empty() {
            self.outcome.excuses.insert("A7 (an edit was lost with its last copy)");
            self.readmitted.extend(&returned);
            self.replicas.extend(returned);
        }
    }

    /// Undoes that for a server whose removal a snapshot has brought back, once it has noticed.
    pub(super) fn dismiss_readmitted(&mut self) {
        for at in self.readmitted.clone() {
            let machines = &self.fleet.machines;
            let has_noticed =
                machines[at].node.as_ref().is_some_and(|node| node.parts.base.members.is_removed());
            let mut others = self.replicas.iter().filter(|other| **other != at);
            let is_unlisted = others.all(|other| !machines[*other].members().contains(&machines[at].name));

            if has_noticed && is_unlisted {
                self.dismiss(at);
            }
        }
    }

    pub(super) fn dismiss(&mut self, at: usize) {
        self.readmitted.remove(&at);
        self.replicas.retain(|replica| *replica != at);
        self.forced_out.push(at);
    }

    fn type_hinted_command(&mut self) {
        // A server that was removed by force has stopped for good, even if a snapshot still names it.
        let stopped = self.forced_out.iter().filter(|at| self.fleet.machines[**at].node.is_none());
        let gone: Vec<_> = self.lost.iter().chain(stopped).map(|at| &self.fleet.machines[*at].name).collect();
        let is_gone = |id: &String| gone.contains(&id);

        for at in self.replicas.iter().copied() {
            for step in self.fleet.machines[at].hints(self.fleet.now).into_iter().flat_map(|hint| hint.steps)
            {
                if let HintStep::Type { premise: StepPrecondition::Gone(ids), command, .. } = step
                    && ids.iter().all(is_gone)
                {
                    let request = self.judge.new_request();
                    return self.command(at, request, command);
                }
            }
        }
    }
}
