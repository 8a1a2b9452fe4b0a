//! Carries out the steps of a case.

use std::time::Duration;

use rand::RngExt;
use serde_json::{Map, Value};

use super::draw::ChurnStep;
use super::judge::Request;
use super::world::ChurnWorld;
use crate::catalog::{Catalog, Edit};
use crate::interface::Input;
use crate::io::Command;
use crate::node::Node;
use crate::report::hint::{HintStep, StepPrecondition};
use crate::sim::fleet::files::{founder_file, joiner_file, name_of};
use crate::sim::fleet::{Disk, WRITE_TIME};

/// No machine joins while so many run.
const MAX_MEMBERS: usize = 8;
/// How long a cluster may take to come to rest, in milliseconds beyond twelve leases.
const REST_TIMEOUT_MS: u64 = 60_000;

/// Returns the element that a number of a step chooses.
pub(super) fn choose<T: Clone>(choices: &[T], number: usize) -> Option<T> {
    choices.get(number.checked_rem(choices.len())?).cloned()
}

pub fn set_vote(id: &str, votes: bool) -> Edit {
    Edit::ChangeServer { id: id.to_owned(), change: Map::from_iter([("votes".to_owned(), votes.into())]) }
}

impl ChurnWorld {
    /// Starts the founders, each at its own time.
    pub fn begin(&mut self) {
        let spread = if self.fleet.rng.random() { 20 } else { 8000 };
        for at in 0..self.fleet.machines.len() {
            let after = Duration::from_millis(self.fleet.rng.random_range(0..spread));
            self.fleet.start_after(at, after);
        }
        self.run_for(spread);
    }

    pub fn take_step(&mut self, step: &ChurnStep) {
        self.fleet.note(None, || format!("== {step:?}"));
        let running = self.fleet.running();
        let machine = |number: &usize| choose(&running, *number);
        match step {
            ChurnStep::Join { via } => {
                if let Some(via) = machine(via).filter(|_| running.len() < MAX_MEMBERS) {
                    self.join(via);
                }
            }
            ChurnStep::Remove { at, server } => {
                // One server is never removed, so that concurrent removals leave a cluster.
                let Some((at, id)) = machine(at).and_then(|at| self.member_of(at, *server)) else { return };
                if id != name_of(self.founders - 1) {
                    self.edit(at, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id));
                }
            }
            ChurnStep::SetVote { at, server, votes } => {
                let Some((at, id)) = machine(at).and_then(|at| self.member_of(at, *server)) else { return };
                self.edit(at, set_vote(&id, *votes), false, Request::Vote(id, *votes));
            }
            ChurnStep::Reload { at } => {
                let founders: Vec<_> = running.iter().copied().filter(|at| *at < self.founders).collect();
                // The file would bring back founders that were removed.
                let is_current = !self.judge.has_removal_below(self.founders);
                if let Some(at) = choose(&founders, *at).filter(|_| is_current) {
                    self.file_version += 1;
                    let text = founder_file(at, self.founders, &self.timings(), self.file_version);
                    self.fleet.machines[at].file.clone_from(&text);
                    self.command(at, Command::File { text, scripts: Vec::new() }, Request::Reload);
                }
            }
            ChurnStep::AddItem { at } => {
                let Some(at) = machine(at) else { return };
                let name = format!("item{}", self.judge.requests.len());
                let edit =
                    Edit::SetItem { system: "job".into(), value: Value::from(name.as_str()), new: true };
                self.edit(at, edit, false, Request::AddItem(name));
            }
            ChurnStep::Crash { at, ms } => machine(at).into_iter().for_each(|at| self.fleet.crash(at, *ms)),
            ChurnStep::LoseDisk { at, ms } => machine(at).into_iter().for_each(|at| self.lose_disk(at, *ms)),
            ChurnStep::Directed(fault) => self.inject(*fault),
            ChurnStep::Siege(seed) => self.besiege(*seed),
            ChurnStep::Restart { at } => {
                machine(at).into_iter().for_each(|at| self.fleet.feed(at, Input::Leave))
            }
            ChurnStep::Ambush { writes, crash } => self.ambush = Some((*writes, *crash)),
            ChurnStep::Partition { mask, one_way } => {
                self.fleet.partition(|at| mask >> (at % 32) & 1 == 1, *one_way)
            }
            ChurnStep::Heal => self.heal(),
            ChurnStep::Depart(departure) => self.depart(*departure),
            ChurnStep::Loss { percent } => self.fleet.network.loss_percent = *percent,
            ChurnStep::Disk { at, ms } => {
                let Some(at) = machine(at) else { return };
                self.fleet.machines[at].write_time = ms.map(Duration::from_millis);
            }
            ChurnStep::Rest => self.end(),
            ChurnStep::Replace => self.replace_oldest(),
            ChurnStep::Force { survivor, comes_back } => self.force(*survivor, *comes_back),
        }
    }

    /// Returns a machine with one of the servers in its config.
    fn member_of(&self, at: usize, number: usize) -> Option<(usize, String)> {
        Some((at, choose(&Vec::from_iter(self.fleet.machines[at].members()), number)?))
    }

    pub fn join(&mut self, via: usize) -> usize {
        let at = self.add_machine(joiner_file(self.fleet.machines.len(), via));
        self.fleet.start(at);
        at
    }

    /// Types a command on a machine. Returns its number among the requests.
    pub fn command(&mut self, at: usize, command: Command, request: Request) -> usize {
        self.fleet.note(Some(at), || format!("$ {command}"));
        let asker = self.judge.add_request(request);
        self.fleet.feed(at, Input::Command { request: asker as u64, command });
        asker
    }

    pub fn edit(&mut self, at: usize, edit: Edit, force: bool, request: Request) -> usize {
        let command =
            Command::Edit { edits: vec![edit], local: false, force, timeout: Duration::from_secs(5) };
        self.command(at, command, request)
    }

    /// Waits for the answer to a request. Returns whether it was a success.
    fn await_answer(&mut self, request: usize) -> bool {
        self.run_until(60_000, |world| world.judge.requests[request].is_answered);
        self.judge.requests[request].succeeded == Some(true)
    }

    /// Restarts a machine without its disk, if the assumptions allow that.
    pub fn lose_disk(&mut self, at: usize, ms: u64) {
        if !self.may_lose_disk(at) {
            self.fleet.excuses.insert("A7 (a disk was kept; the orchestrator loses such disks)");
            return;
        }
        self.fleet.crash(at, ms);
        self.fleet.note(Some(at), || "loses its disk".into());
        self.fleet.machines[at].disk = Disk::EMPTY;
        self.lost_disks += 1;
    }

    pub(super) fn heal(&mut self) {
        self.ambush = None;
        self.fleet.heal_network();
        for machine in &mut self.fleet.machines {
            machine.write_time = Some(WRITE_TIME);
            machine.is_catalog_full = false;
        }
    }

    /// Repairs everything, and checks that the cluster comes to rest.
    pub fn end(&mut self) {
        self.heal();
        for at in 0..self.fleet.machines.len() {
            self.fleet.start_after(at, Duration::ZERO);
        }
        let timeout = REST_TIMEOUT_MS + 12 * self.lease_ms + self.forget_after_ms.unwrap_or_default();
        for second in 1..=timeout / 1000 {
            self.run_for(1000);
            self.add_forgotten_founders();
            if second % 30 == 0
                && (self.forget_after_ms.is_none()
                    || self.fleet.machines.iter().any(|it| self.judge.has_removal_request(&it.name)))
            {
                self.remove_gone_servers();
            }
            // It must last, because answers and edits may still be under way.
            if self.unrest().is_none() && !self.run_until(3000, |world| world.unrest().is_some()) {
                self.check_tokens_at_rest();
                return self.check_edits();
            }
        }

        let Some(what) = self.unrest().filter(|_| !self.fleet.has_failed()) else { return };
        if self.has_no_disk_left() {
            self.fleet.excuses.insert("A7 (the last server with a disk was removed)");
        } else {
            self.note_unheld_items();
            self.fleet.fail("P6", what);
        }
    }

    /// Takes the step that a hint names for servers that are gone, as an operator does. That is
    /// needed if a removed server has stopped before the others had its removal, or its vote.
    fn remove_gone_servers(&mut self) {
        let is_gone =
            |id: &String| self.fleet.machines.iter().any(|machine| machine.name == *id && machine.is_gone);
        for at in self.members() {
            for step in self.fleet.machines[at].hints(self.fleet.now).into_iter().flat_map(|hint| hint.steps)
            {
                if let HintStep::Type { premise: StepPrecondition::Gone(ids), command, .. } = step
                    && ids.iter().all(is_gone)
                {
                    let is_forced = command.split_force().1;
                    self.judge.is_forced |= is_forced;
                    self.command(if is_forced { at } else { self.editor(at) }, command, Request::Hinted);
                    return;
                }
            }
        }
        self.repeat_lost_removals();
    }

    /// Returns where an operator types an edit: on `at`, unless that member has lost its disk and
    /// says to ask another one.
    fn editor(&self, at: usize) -> usize {
        std::iter::once(at).chain(self.members()).find(|at| self.has_complete_catalog(*at)).unwrap_or(at)
    }

    fn has_complete_catalog(&self, at: usize) -> bool {
        self.fleet.machines[at].node.as_ref().and_then(Node::catalog).is_some_and(Catalog::is_complete)
    }

    /// Removes servers again that have stopped for a removal which P9 does not keep: their request
    /// to join arrived after it, or it was never acknowledged and no member has it. If they cost no
    /// quorum, no hint asks for it.
    fn repeat_lost_removals(&mut self) {
        let Some(at) = self.members().first().map(|at| self.editor(*at)) else { return };
        let named = self.fleet.machines[at].members();
        for gone in 0..self.fleet.machines.len() {
            let id = name_of(gone);
            let is_lost = self.judge.has_unacknowledged_removal(&id) || self.judge.late_joiners.contains(&id);
            if self.fleet.machines[gone].is_gone && named.contains(&id) && is_lost {
                // If no member has the config any more, the refusal asks for `--force`.
                let force = !self.has_complete_catalog(at);
                self.judge.is_forced |= force;
                self.edit(at, Edit::RemoveServer { id: id.clone() }, force, Request::Remove(id));
            }
        }
    }

    fn replace_oldest(&mut self) {
        let Some(&oldest) = self.fleet.running().first() else { return };
        self.judge.watch_gaps = true;
        let new = self.join(oldest);
        self.run_until(10_000, |world| {
            world.fleet.machines[new].node.as_ref().is_some_and(|node| node.has_quorum())
        });
        let id = name_of(oldest);
        let request =
            self.edit(new, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id.clone()));
        if !self.await_answer(request) && !self.fleet.has_failed() {
            self.fleet.fail("V12", format!("the removal of {id} has failed without a fault"));
        }
        self.run_until(60_000, |world| world.fleet.machines[oldest].node.is_none());
    }

    fn force(&mut self, survivor: usize, comes_back: bool) {
        self.end();
        let Some(survivor) = choose(&self.members(), survivor) else { return };
        let Some(node) = &self.fleet.machines[survivor].node else { return };
        let voters = node.config().voters.iter().map(|voter| node.config().servers[*voter].id.clone());
        let voters: Vec<_> = voters.collect();
        let is_lost = |at: &usize| *at != survivor && voters.contains(&name_of(*at));
        let lost: Vec<_> = self.fleet.running().into_iter().filter(is_lost).collect();
        for at in &lost {
            self.fleet.power_off(*at);
            self.fleet.machines[*at].is_gone = true;
        }
        self.run_for(3000);
        self.judge.is_forced = true;
        let id = name_of(survivor);
        let request = self.edit(survivor, set_vote(&id, true), true, Request::Vote(id, true));
        self.await_answer(request);
        for id in lost.iter().map(|at| name_of(*at)) {
            let request =
                self.edit(survivor, Edit::RemoveServer { id: id.clone() }, true, Request::Remove(id));
            self.await_answer(request);
        }
        self.end();
        if comes_back {
            // They may be a majority of the old set, whose leases the operator has answered for.
            self.judge.may_overlap = true;
            lost.iter().for_each(|at| self.fleet.machines[*at].is_gone = false);
        }
    }
}
