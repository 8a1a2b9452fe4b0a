//! The admin's small fleet. Its network has no faults: an accident is something that happens to a
//! machine.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::catalog::Edit;
use crate::interface::{CommandFailure, FailureKind, Input};
use crate::io::Command;
use crate::node::Node;
use crate::sim::fleet::files::address_of;
use crate::sim::fleet::{Disk, Fleet, Mode, Observation, SERVICE_NAME};

/// Ids of the machines.
pub(super) const MACHINE_IDS: [&str; 4] = ["a", "b", "c", "d"];
/// The machine that a cluster may get later.
pub(super) const SPARE_MACHINE: usize = 3;
/// The items of the config file.
pub(super) const ITEMS: [&str; 2] = ["x", "y"];
/// The item of the config file that must never be on two servers.
pub(super) const LEASED_ITEM: &str = "y";

/// How long somebody waits for the answer to a command.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// All machines, and what was seen of them.
pub(super) struct AdminCluster {
    pub(super) fleet: Fleet,
    /// By machine, a copy of its disk.
    pub(super) snapshots: BTreeMap<usize, Disk>,
    answers: BTreeMap<u64, Result<String, CommandFailure>>,
    asked: u64,
}

/// Why a command has had no effect, as far as anybody can tell.
#[derive(Debug)]
pub(super) enum CommandError {
    NoDaemon,
    NoAnswer,
    Refused(String),
}

impl std::fmt::Display for CommandError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoDaemon => f.write_str("no daemon runs here"),
            Self::NoAnswer => f.write_str("no answer"),
            Self::Refused(why) => write!(f, "refused: {why}"),
        }
    }
}

/// Returns the config file of a machine for a cluster of the first three, with this version.
pub(super) fn file(id: &str, version: u64, items: &[&str]) -> String {
    let item = |name: &&str| match *name == LEASED_ITEM {
        true => format!(r#"{{"name": "{name}", "isolated": "drop"}}"#),
        false => format!("\"{name}\""),
    };
    let items: Vec<_> = items.iter().map(item).collect();
    format!(
        r#"{{"id": "{id}", "version": {version}, "profile": "fast", "servers": {{
            "a": {{"ip": "10.0.0.1", "systems": ["job"]}},
            "b": {{"ip": "10.0.0.2", "systems": ["job"]}},
            "c": {{"ip": "10.0.0.3", "systems": ["job"]}}
        }}, "cluster": {{"system": {{"job": {{"alive": "memory_up", "down": "memory_down", "data": [{}]}}}}}}}}"#,
        items.join(", ")
    )
}

impl AdminCluster {
    pub(super) fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        for (at, id) in MACHINE_IDS.into_iter().enumerate() {
            let addr = address_of(at);
            let text = match at {
                SPARE_MACHINE => {
                    json!({ "id": id, "bind": addr.ip(), "systems": ["job"], "join": SERVICE_NAME })
                        .to_string()
                }
                _ => file(id, 1, &ITEMS),
            };
            fleet.add_machine(id.into(), addr, text);
        }
        Self { fleet, snapshots: BTreeMap::new(), answers: BTreeMap::new(), asked: 0 }
    }

    pub(super) fn node(&self, at: usize) -> Option<&Node> {
        self.fleet.machines[at].node.as_ref()
    }

    pub(super) fn is_gone(&self, at: usize) -> bool {
        self.fleet.machines[at].is_gone
    }

    /// Returns whether a machine has the cluster's config. The spare's file has only a seed.
    pub(super) fn knows_cluster(&self, at: usize) -> bool {
        at != SPARE_MACHINE || self.fleet.machines[at].disk.catalog().is_some()
    }

    /// Switches a machine off and on.
    pub(super) fn reboot(&mut self, at: usize) {
        self.fleet.power_off(at);
        self.fleet.start(at);
    }

    /// Writes the present addresses of these servers into the config file of a machine.
    pub(super) fn write_addresses_to_file(&mut self, at: usize, servers: &[usize]) {
        let machines = &mut self.fleet.machines;
        let mut file: Value = serde_json::from_str(&machines[at].file).expect("the file is JSON");
        for &server in servers {
            let entry = json!({ "ip": machines[server].addr.ip(), "systems": ["job"] });
            file["servers"][MACHINE_IDS[server]] = entry;
        }
        machines[at].file = format!("{file:#}");
    }

    /// Removes all other servers from the config file of a machine, and deletes its state dir.
    pub(super) fn reset_to_single_server(&mut self, at: usize) {
        let machine = &mut self.fleet.machines[at];
        let mut file: Value = serde_json::from_str(&machine.file).expect("the file is JSON");
        file["servers"] = json!({ MACHINE_IDS[at]: file["servers"][MACHINE_IDS[at]] });
        machine.file = format!("{file:#}");
        machine.disk = Disk::EMPTY;
    }

    /// Returns the version of the config file that a machine runs.
    pub(super) fn version(&self, at: usize) -> u64 {
        self.node(at).and_then(Node::catalog).map_or(0, |catalog| catalog.file().version)
    }

    /// Returns the machines that the config of one names.
    pub(super) fn named(&self, at: usize) -> Vec<usize> {
        let members = self.fleet.machines[at].members();
        (0..MACHINE_IDS.len()).filter(|other| members.contains(MACHINE_IDS[*other])).collect()
    }

    /// Types a command on a machine, and waits for its answer.
    pub(super) fn command(&mut self, at: usize, command: Command) -> Result<String, CommandError> {
        if self.node(at).is_none() {
            return Err(CommandError::NoDaemon);
        }

        self.asked += 1;
        let request = self.asked;
        let deadline = self.fleet.now + ANSWER_TIMEOUT;
        self.fleet.feed(at, Input::Command { request, command });
        self.take_observations();
        while !self.answers.contains_key(&request) && self.fleet.now < deadline && self.node(at).is_some() {
            self.pass_time(Duration::from_millis(50));
        }

        match self.answers.remove(&request).ok_or(CommandError::NoAnswer)? {
            Ok(done) => Ok(done),
            // It is in effect, and the others get it when they are back.
            Err(late) if late.kind == FailureKind::Late => Ok(late.message),
            Err(failure) => Err(CommandError::Refused(failure.message)),
        }
    }

    pub(super) fn edit(&mut self, at: usize, edits: Vec<Edit>) -> Result<String, CommandError> {
        let timeout = Duration::from_secs(3);
        self.command(at, Command::Edit { edits, local: false, force: false, timeout })
    }
}

impl Mode for AdminCluster {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, _: usize, observation: Observation) {
        // The admin reads only answers and hints.
        if let Observation::Response { request, result } = observation {
            self.answers.insert(request, result);
        }
    }
}
