//! Carries out the steps of a case.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Orchestrator;
use super::draw::{Group, Step, Stop, Workload};
use super::judge::role;
use crate::base::quorum::majority;
use crate::base::scale::Scale;
use crate::base::voter_set::Voter;
use crate::interface::Input;
use crate::io::Command;
use crate::sim::fleet::{Congestion, Disk, Role};

/// No replica is added to so many, unless the cluster is to be large.
pub(super) const MAX_REPLICAS: usize = 10;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Orchestrator {
    pub fn take_step(&mut self, step: Step) {
        self.fleet.note(None, || format!("== {step:?}"));
        match step {
            Step::Rest => self.rest(),
            Step::AddItem { at } => self.add_item(self.select(Group::One(at))[0]),
            Step::RollingUpdate { stop, surge, pause_ms } => {
                self.update(self.replicas.clone(), stop, surge, ms(pause_ms))
            }
            Step::ScaleOut { by } => {
                self.add_replicas(by.min(MAX_REPLICAS.saturating_sub(self.replicas.len())), self.usual_role)
            }
            Step::ScaleToOne => self.scale_to_one(),
            Step::Absence { group, stop, away_ms, spread_ms } => {
                let group = self.select(group);
                self.stop(&group, stop);
                self.run_for(ms(away_ms));
                self.edit_meanwhile(&self.replicas.clone());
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
            Step::EmptyDns { ms: span } => {
                let (now, empty) = (self.fleet.now, &mut self.fleet.dns.empty);
                *empty = if empty.contains(&now) { empty.start } else { now }..now + ms(span);
            }
            Step::ReuseAddresses => drop(self.free_addresses.get_or_insert_default()),
            Step::RemoveItem { at } => {
                self.add_item(self.select(Group::One(at + 1))[0]);
                self.remove_item(self.select(Group::One(at))[0]);
            }
            Step::KeepEditing => {
                self.conditions.keeps_editing = true;
                (0..3).for_each(|at| self.add_item(self.select(Group::One(at))[0]));
            }
            Step::Copy { at, ms: span } => self.copy_behind_cut(self.select(Group::One(at))[0], ms(span)),
            Step::EditVoters { at, swaps, ms: span } => {
                self.edit_voters_behind_cut(self.select(Group::One(at))[0], swaps, ms(span));
            }
            Step::Reject => self.conditions.rejects = true,
            Step::KeepDeadPods => self.conditions.keeps_dead_pods = true,
            Step::AddObservers { count, abstain } => {
                self.add_replicas(count, if abstain { Role::Abstainer } else { Role::Observer });
            }
            Step::AddWorkers { count } => {
                self.usual_role = Role::Worker;
                self.add_replicas(count, Role::Worker);
            }
            Step::Upgrade { surge, pause_ms } => {
                // A version can only replace one that has been rolled out.
                self.version += usize::from(self.is_version_rolled_out());
                self.update(self.replicas.clone(), Stop::Leave, surge, ms(pause_ms));
            }
            Step::BadRelease { surge } => self.roll_out_bad_release(surge),
            Step::SlowDown { sender, round_trip_ms, ramp_ms } => {
                let sender = sender.map(|number| self.select(Group::One(number))[0]);
                let (round_trip, ramp) = (ms(round_trip_ms), ms(ramp_ms));
                self.fleet.congestion = Some(Congestion { sender, round_trip, since: self.fleet.now, ramp });
            }
            Step::CutLinks { at, to, ms: span } => {
                self.cut_links(self.select(Group::One(at))[0], &self.select(to), ms(span));
            }
            Step::DeadHost { at, away_ms, stop } => {
                self.update_beside_dead_host(self.select(Group::One(at))[0], ms(away_ms), stop);
            }
            Step::GrowLarge => {
                self.add_replicas(
                    (Scale::default().small_cluster + 2).saturating_sub(self.replicas.len()),
                    self.usual_role,
                );
            }
        }
    }

    pub(super) fn command(&mut self, at: usize, request: u64, command: Command) {
        self.fleet.note(Some(at), || format!("$ {command}"));
        self.fleet.feed(at, Input::Command { request, command });
    }

    /// Replaces one replica after the other. The rollout stops at one that does not become ready.
    pub(super) fn update(&mut self, replicas: Vec<usize>, stop: Stop, surge: bool, pause: Duration) {
        // A pod that keeps its name cannot run twice.
        let surge = surge && self.workload.is_deployment();
        for (old, role) in self.with_roles(replicas) {
            if !surge {
                self.stop(&[old], stop);
            }
            let new = self.recreate(old, role);
            if !self.await_probe(new) {
                return;
            }
            self.check_probe(new);
            if surge {
                self.stop(&[old], stop);
            }
            self.run_for(pause);
        }
    }

    fn update_beside_dead_host(&mut self, dead: usize, away: Duration, stop: Stop) {
        self.stop(&[dead], Stop::Kill);
        self.run_for(away);
        self.edit_meanwhile(&self.replicas.clone());

        // With fewer, the dead one may be needed for a quorum, or be the only one that serves.
        let has_worker = self.replicas.iter().any(|at| role(&self.fleet.machines[*at]) == self.usual_role);
        // Lost daemons keep their votes, and nobody forces out a host that is under repair.
        let has_majority = self.lost.is_empty() || self.hold_majority(&self.replicas);
        if self.replicas.len() >= 2 && has_worker && has_majority {
            self.update(self.replicas.clone(), stop, false, Duration::ZERO);
            self.rest();
        }
        self.bring_back(vec![dead], Duration::ZERO);
    }

    /// Rolls out a release whose handlers all fail, as far as that goes, and rolls it back.
    fn roll_out_bad_release(&mut self, surge: bool) {
        self.behavior.fails = true;
        self.update(self.replicas.clone(), Stop::Leave, surge, Duration::ZERO);
        self.behavior.fails = false;

        let is_bad =
            |at: &usize| self.fleet.machines[*at].program.as_ref().is_some_and(|it| it.behavior.fails);
        let bad = self.replicas.iter().copied().filter(is_bad).collect();
        for (old, role) in self.with_roles(bad) {
            self.stop(&[old], Stop::Leave);
            let new = self.recreate(old, role);
            self.await_ready(&[new]);
        }
    }

    fn is_version_rolled_out(&self) -> bool {
        self.replicas.iter().map(|at| &self.fleet.machines[*at]).all(|machine| {
            machine.is_ready()
                && machine.program.as_ref().is_some_and(|program| program.version == self.version)
        })
    }

    fn add_replicas(&mut self, count: usize, role: Role) {
        let added: Vec<_> = (0..count).map(|_| self.add_replica(role)).collect();
        self.await_ready(&added);
    }

    fn scale_to_one(&mut self) {
        let mut leavers = self.select(Group::All);
        let first_worker = leavers.iter().position(|at| role(&self.fleet.machines[*at]) == self.usual_role);
        let survivor = leavers.remove(first_worker.expect("every step brings the workers back"));
        // A server that cannot store the catalog cannot take over the seats.
        self.judge.may_lose_quorum |= self.fleet.machines[survivor].is_disk_full();
        if self.workload == Workload::StatefulSet {
            leavers.iter().rev().for_each(|at| self.stop(&[*at], Stop::Leave));
        } else {
            self.stop(&leavers, Stop::Leave);
        }

        if self.fleet.machines[survivor].node.is_some() {
            self.rest();
            self.edit_meanwhile(&[survivor]);
        } else {
            self.fleet.excuses.insert("the one replica that stayed had not joined yet, and waited for seeds");
        }
        self.bring_back(leavers, Duration::ZERO);
    }

    /// Starts machines again, in any order and within `spread`, and waits until they are ready.
    fn bring_back(&mut self, mut machines: Vec<usize>, spread: Duration) {
        machines.shuffle(&mut self.fleet.rng);
        let mut started = Vec::new();
        for (at, role) in self.with_roles(machines) {
            if self.forced_out.contains(&at) {
                self.fleet.machines[at].is_gone = false;
                self.fleet.start(at);
            } else {
                started.push(self.recreate(at, role));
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
        for at in machines.iter().copied() {
            if self.replicas.len() == 1 && self.workload != Workload::Daemons {
                self.edit_meanwhile(&[at]);
            }
            self.stop(&[at], Stop::Leave);
        }
        self.run_for(away);

        let last = machines.split_off(machines.len() - 1);
        if self.workload == Workload::Daemons && !self.hold_majority(&machines) {
            self.fleet.excuses.insert("daemons stopped before new ones had seats, and all had to return");
            return self.bring_back([machines, last].concat(), Duration::ZERO);
        }
        // Observers alone can serve nothing, so there is no rest to wait for.
        if machines.iter().all(|at| role(&self.fleet.machines[*at]) != self.usual_role) {
            return self.bring_back([machines, last].concat(), Duration::ZERO);
        }
        // A first start waits for all expected seeds. With fewer, there could be two clusters.
        if self.fleet.machines.iter().all(|machine| machine.disk.voter_state().is_none()) {
            self.fleet.excuses.insert("all replicas stopped before the bootstrap, and all had to return");
            return self.bring_back([machines, last].concat(), Duration::ZERO);
        }
        if !self.workload.has_pods() && self.fleet.rng.random() {
            self.fleet.power_on(last[0]);
        }
        self.bring_back(machines, Duration::ZERO);
        self.rest();
        self.edit_meanwhile(&self.replicas.clone());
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
        if self.conditions.keeps_dead_pods {
            lost.iter().for_each(|at| self.keep_in_dns(*at));
        }

        if self.workload == Workload::Daemons {
            self.lost.extend(lost);
        } else {
            self.run_for(replaced_after);
            self.bring_back(lost, Duration::ZERO);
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
        self.edit_meanwhile(&self.replicas.clone());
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
        self.edit_meanwhile(&[survivor]);
        self.lost.retain(|at| !lost.contains(at));

        // A survivor with a full disk could not store the removal.
        let machines = &self.fleet.machines;
        let informed = std::iter::once(&survivor).chain(&self.replicas).map(|at| &machines[*at]);
        let informed = informed.min_by_key(|machine| machine.is_disk_full()).unwrap_or(&machines[survivor]);
        let members = informed.members();
        self.forced_out.extend(lost.iter().filter(|at| !members.contains(&machines[**at].name)));
        self.bring_back(lost, Duration::ZERO);
    }
}
