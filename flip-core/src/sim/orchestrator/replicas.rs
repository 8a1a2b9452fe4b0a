//! Creates, starts and stops the replicas of a workload.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Map;

use super::Orchestrator;
use super::draw::{Group, Stop, Workload};
use super::judge::role;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::config::DEFAULT_PORT;
use crate::embedded::{MemberSettings, MemberTiming};
use crate::interface::StopReason;
use crate::sim::fleet::files::{
    address_of, colliding_name_of, colliding_pod_addresses, founder_file, joiner_file, name_of,
};
use crate::sim::fleet::{Exit, Program, Role, SERVICE_NAME};

const ZONES: u8 = 3;
/// As the manual has it.
const RECOVER_AFTER: Duration = Duration::from_secs(30);
/// As `terminationGracePeriodSeconds`.
const TERMINATION_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long the kubelet waits before it restarts a container that has failed.
const CRASH_LOOP_DELAY: Duration = Duration::from_secs(10);
/// How long a rollout waits for a replica to become ready.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

impl Orchestrator {
    /// Starts the first replicas within a few seconds, and waits until they are ready.
    pub fn deploy(&mut self) {
        self.fleet.note(None, || format!("== {:?} with {} replicas", self.workload, self.first_replicas));
        for _ in 0..self.first_replicas {
            self.add_replica(self.usual_role);
            let pause = Duration::from_millis(self.fleet.rng.random_range(0..1000));
            self.run_for(pause);
        }
        self.await_ready(&self.replicas.clone());
    }

    /// Starts one more replica. Returns its machine.
    pub(super) fn add_replica(&mut self, role: Role) -> usize {
        let at = match self.workload {
            Workload::Deployment { .. } => self.new_pod(),
            Workload::StatefulSet | Workload::ListedSeeds { .. } => {
                let next = self.fleet.machines.len();
                self.add_library_machine(self.name_of(next), address_of(next))
            }
            Workload::Daemons => self.add_daemon_machine(),
        };
        self.start_replica(at, role);
        at
    }

    /// Brings back a replica that has stopped. A Deployment makes a new pod instead. Returns the
    /// machine.
    pub(super) fn recreate(&mut self, at: usize, role: Role) -> usize {
        if self.workload.is_deployment() {
            return self.add_replica(role);
        }
        self.start_replica(at, role);
        at
    }

    /// Returns machines with their roles, before a new pod can take the place of one of them.
    pub(super) fn with_roles(&self, machines: Vec<usize>) -> Vec<(usize, Role)> {
        machines.into_iter().map(|at| (at, role(&self.fleet.machines[at]))).collect()
    }

    fn start_replica(&mut self, at: usize, role: Role) {
        if self.workload == Workload::StatefulSet {
            self.fleet.machines[at].addr = self.pod_address();
        }
        if self.workload != Workload::Daemons {
            self.install_program(at, role);
        }

        self.replicas.push(at);
        self.fleet.machines[at].is_gone = false;
        self.fleet.start(at);
    }

    fn add_daemon_machine(&mut self) -> usize {
        let at = self.fleet.machines.len();
        let mut keys = Map::new();
        if self.lists_voters {
            keys.insert("voters".into(), (0..AUTO_VOTER_TARGET).map(name_of).collect());
        }

        let mut file = match self.replicas.first() {
            Some(via) if at >= self.first_replicas => joiner_file(at, *via),
            _ => founder_file(at, self.first_replicas, &keys, 1),
        };
        for machine in 0..self.first_replicas.max(at + 1) {
            let (usual, own) = (name_of(machine), self.name_of(machine));
            file = file.replace(&format!("{usual:?}"), &format!("{own:?}"));
        }
        self.fleet.add_machine(self.name_of(at), address_of(at), file)
    }

    fn name_of(&self, machine: usize) -> String {
        if self.has_colliding_ids { colliding_name_of(machine) } else { name_of(machine) }
    }

    pub(super) fn add_library_machine(&mut self, name: String, addr: SocketAddr) -> usize {
        let at = self.fleet.add_machine(name, addr, String::new());
        self.fleet.machines[at].has_state_dir = self.workload.has_disks();
        at
    }

    pub(super) fn install_program(&mut self, at: usize, role: Role) {
        let has_recover_after = self.workload == Workload::Deployment { has_recover_after: true };
        let mut program =
            Program::new(role, self.version, &self.shards, has_recover_after.then_some(RECOVER_AFTER));
        program.behavior = self.behavior;
        self.fleet.machines[at].program = Some(program);
        self.fleet.machines[at].file = self.library_file(at);
    }

    /// Leaves a lost pod in DNS, with its address, until the operator deletes it.
    pub(super) fn keep_in_dns(&mut self, at: usize) {
        let addr = self.fleet.machines[at].addr;
        self.fleet.dns.cancel_removal(addr);
        self.dead_pods.push(at);
        if let Some(free) = &mut self.free_addresses {
            free.retain(|other| *other != addr);
        }
    }

    /// Returns the addresses that the seeds of the library have now.
    pub(super) fn seed_addresses(&self) -> Vec<SocketAddr> {
        if self.workload.has_pods() {
            return Vec::from_iter(self.fleet.dns.addresses(self.fleet.now));
        }
        (0..self.first_replicas.min(MemberSettings::DEFAULT_EXPECT)).map(address_of).collect()
    }

    /// Returns the machine for a pod of a Deployment. Its id follows from its address.
    fn new_pod(&mut self) -> usize {
        let addr = self.pod_address();
        let predecessor = self.fleet.machines.iter().position(|machine| machine.addr == addr);
        predecessor.unwrap_or_else(|| self.add_library_machine(MemberSettings::default_id(addr), addr))
    }

    /// Returns an address that no pod has. Each zone has a subnet.
    pub(super) fn pod_address(&mut self) -> SocketAddr {
        if let Some(addr) = self.free_addresses.as_mut().and_then(Vec::pop) {
            return addr;
        }

        if self.has_colliding_ids {
            let mut unused = colliding_pod_addresses().filter(|addr| !self.fleet.has_used(*addr));
            return unused.next().expect("a case has few pods");
        }

        let zone = self.fleet.rng.random_range(0..ZONES);
        let subnet = (2..=250).map(|host| SocketAddr::from(([10, 1, zone, host], DEFAULT_PORT)));
        let unused: Vec<_> = subnet.filter(|addr| !self.fleet.has_used(*addr)).collect();
        *unused.choose(&mut self.fleet.rng).expect("a case has few pods")
    }

    fn library_file(&self, at: usize) -> String {
        let expect = self.first_replicas.min(MemberSettings::DEFAULT_EXPECT);
        let seeds = match self.workload.has_pods() {
            true => vec![SERVICE_NAME.to_owned()],
            false => self.seed_addresses().iter().map(SocketAddr::to_string).collect(),
        };

        let machine = &self.fleet.machines[at];
        let settings = MemberSettings {
            priority: None,
            id: &machine.name,
            cluster: "sim",
            addr: machine.addr,
            seeds: &seeds,
            expect,
            timing: MemberTiming::DEFAULT,
        };
        settings.config_text()
    }

    /// Stops these machines at once, and waits until they are off.
    pub(super) fn stop(&mut self, machines: &[usize], stop: Stop) {
        self.replicas.retain(|at| !machines.contains(at));
        let has_heir = self.replicas.iter().any(|at| role(&self.fleet.machines[*at]) != Role::Abstainer);
        self.judge.may_lose_quorum |= stop == Stop::Kill || !has_heir;
        self.excuse_unknown_tokens(machines);
        for at in machines.iter().copied() {
            self.fleet.machines[at].is_gone = true;
            if stop == Stop::Leave && self.fleet.machines[at].node.is_some() {
                self.fleet.note(Some(at), || "is told to leave".into());
                self.terminating.insert(at);
                self.fleet.leave(at);
            } else {
                self.switch_off(at);
            }
        }

        self.run_until(TERMINATION_GRACE_PERIOD, |orchestrator| orchestrator.terminating.is_empty());
        for at in std::mem::take(&mut self.terminating) {
            self.switch_off(at);
        }
    }

    fn switch_off(&mut self, at: usize) {
        self.fleet.power_off(at);
        if let Some(free) = &mut self.free_addresses {
            free.push(self.fleet.machines[at].addr);
        }
        self.excuse_lost_edits();
    }

    /// Waits until these replicas are ready. Returns false if that takes too long.
    pub(super) fn await_ready(&mut self, replicas: &[usize]) -> bool {
        self.run_until(PROGRESS_TIMEOUT, |orchestrator| {
            replicas.iter().all(|at| orchestrator.fleet.machines[*at].is_ready())
        })
    }

    /// Waits until a rollout may go on after a new replica. Returns false if that takes too long.
    pub(super) fn await_probe(&mut self, at: usize) -> bool {
        if !self.has_probe && !self.behavior.fails {
            return self.await_ready(&[at]);
        }
        self.run_until(PROGRESS_TIMEOUT, |orchestrator| orchestrator.fleet.machines[at].passes_probe())
    }

    pub(super) fn on_exit(&mut self, at: usize, exit: &Exit) {
        if self.terminating.remove(&at) {
            return self.switch_off(at);
        }

        // One of the two has to stop, and the operator then deletes it.
        let is_twin = self.twins.is_some_and(|twins| twins.contains(&at));
        if is_twin && matches!(exit, Exit::Stopped(StopReason::Duplicate(_)) | Exit::StartFailed(_)) {
            return;
        }

        match exit {
            // Nobody restarts what has ended without an error.
            Exit::Stopped(StopReason::Left | StopReason::Removed) => {}
            Exit::Stopped(StopReason::Duplicate(_)) | Exit::StartFailed(_) => {
                self.fleet.start_after(at, CRASH_LOOP_DELAY);
            }
        }
        self.check_exit(at, exit);
        self.excuse_lost_edits();
    }

    /// Returns the machines of a group.
    pub(super) fn select(&self, group: Group) -> Vec<usize> {
        let mut replicas = self.replicas.clone();
        replicas.sort_unstable();
        match group {
            Group::One(number) => vec![replicas[number % replicas.len()]],
            Group::Seeds => replicas.into_iter().take(MemberSettings::DEFAULT_EXPECT).collect(),
            Group::Zone(number) => {
                let zone = self.zone_of(replicas[number % replicas.len()]);
                replicas.into_iter().filter(|at| self.zone_of(*at) == zone).collect()
            }
            Group::Some(mask) => replicas.into_iter().filter(|at| mask >> (at % 32) & 1 == 1).collect(),
            Group::All => [replicas, self.forced_out.clone()].concat(),
        }
    }

    fn zone_of(&self, at: usize) -> usize {
        match self.fleet.machines[at].addr {
            SocketAddr::V4(addr) if self.workload.has_pods() => addr.ip().octets()[2].into(),
            _ => at % usize::from(ZONES),
        }
    }
}
