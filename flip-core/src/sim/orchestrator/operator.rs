//! An operator who does only what a hint or the log asks for.

use super::Orchestrator;
use super::draw::Workload;
use crate::interface::{Alert, Input};
use crate::report::hint::{HintStep, StepPrecondition};
use crate::sim::fleet::WRITE_TIME;

impl Orchestrator {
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

    /// Calls `force_quorum` on the first member whose log names it, if the voters that it names are
    /// gone.
    fn force_quorum(&mut self) {
        let machines = &self.fleet.machines;
        let asking = self.replicas.iter().filter(|at| self.waits_for_gone_voters(**at));
        let Some(&at) = asking.min_by_key(|at| machines[**at].is_disk_full()) else { return };

        self.fleet.note(Some(at), || "$ force_quorum".into());
        self.fleet.machines[at].last_alert = None;
        let request = self.edits.new_request();
        self.fleet.feed(at, Input::ForceQuorum { request });
    }

    fn waits_for_gone_voters(&self, at: usize) -> bool {
        let member = &self.fleet.machines[at];
        let Some(Alert::NoQuorum { missing, .. }) = &member.last_alert else { return false };
        // A new process under a voter's id is no longer that voter, but only if the member has
        // heard it can the operator tell.
        let disk_of = |name: &str| member.voter_set()?.all_voters().find(|voter| voter.name == name)?.disk;
        !self.fleet.running().into_iter().any(|other| {
            let machine = &self.fleet.machines[other];
            let is_hidden = self.fleet.network.cuts.contains(&(at, other));
            missing.contains(&machine.name) && (is_hidden || machine.disk_id() == disk_of(&machine.name))
        })
    }

    /// Deletes the dead pods whose addresses some log names. Returns true if there are any.
    pub(super) fn delete_named_pods(&mut self) -> bool {
        let machines = &self.fleet.machines;
        let mut logs = String::new();
        for machine in self.replicas.iter().map(|at| &machines[*at]) {
            logs.extend(machine.last_alert.as_ref().map(ToString::to_string));
            logs.extend(machine.wait_reason().map(ToString::to_string));
        }

        let named: Vec<_> = self.dead_pods.extract_if(.., |at| machines[*at].is_named_in(&logs)).collect();
        for at in named.iter().copied() {
            self.fleet.note(Some(at), || "is deleted".into());
            self.fleet.dns.remove(self.fleet.machines[at].addr, self.fleet.now);
            self.fleet.excuses.insert("DNS listed dead pods, and the log asked to delete them");
        }
        !named.is_empty()
    }

    /// Makes room on the full disks about which flip complains, because they lack edits or fail a
    /// start.
    pub(super) fn free_disks(&mut self) {
        for at in self.replicas.iter().copied() {
            let machine = &mut self.fleet.machines[at];
            if machine.is_disk_full() && (machine.has_catalog_write_error() || machine.node.is_none()) {
                machine.write_time = Some(WRITE_TIME);
                self.fleet.note(Some(at), || "its disk is freed".into());
                self.fleet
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
            self.fleet.excuses.insert("A7 (an edit was lost with its last copy)");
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
        // A server that was removed by force has stopped for good, even if a snapshot still names
        // it.
        let stopped = self.forced_out.iter().filter(|at| self.fleet.machines[**at].node.is_none());
        let gone: Vec<_> = self.lost.iter().chain(stopped).map(|at| &self.fleet.machines[*at].name).collect();
        let is_gone = |id: &String| gone.contains(&id);

        for at in self.replicas.iter().copied() {
            for step in self.fleet.machines[at].hints(self.fleet.now).into_iter().flat_map(|hint| hint.steps)
            {
                if let HintStep::Type { premise: StepPrecondition::Gone(ids), command, .. } = step
                    && ids.iter().all(is_gone)
                {
                    let request = self.edits.new_request();
                    self.foundings.has_typed_force |= command.split_force().1;
                    return self.command(at, request, command);
                }
            }
        }
    }
}
