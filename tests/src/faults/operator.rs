//! The commands of flip that a run types, several at a time, and what their exit codes promise.

use std::collections::{BTreeMap, BTreeSet};
use std::io::read_to_string;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flip_core::status::Status;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::fleet::{Fleet, NOTES, Role, Server, addresses};
use super::ledger::Ledger;
use crate::lab::Process;

/// After this time a command is killed, and its effect is unknown.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The most items that the operator keeps in the catalog.
const MAX_NOTES: usize = 24;

/// A change of the cluster that the operator sees through after the heal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Vote { server: String, votes: bool },
    Removal { server: String },
}

impl Change {
    fn line(&self) -> String {
        match self {
            Self::Vote { server, votes } => format!("server set {server} votes={votes}"),
            Self::Removal { server } => format!("server remove {server}"),
        }
    }

    fn is_in_effect(&self, status: &Status) -> bool {
        let member = |name: &str| status.members.iter().find(|member| member.id == name);
        match self {
            Self::Vote { server, votes } => member(server).is_some_and(|member| member.votes == *votes),
            Self::Removal { server } => member(server).is_none(),
        }
    }
}

/// What a command is for.
enum Purpose {
    Addition(String),
    Removal(String),
    Change(Change),
    /// Its effect is not checked: it races with another command, or is meant to change nothing.
    Race,
}

struct Call {
    process: Process,
    purpose: Purpose,
    /// The server and the command line.
    text: String,
    deadline: Instant,
}

#[derive(Default)]
pub(super) struct Operator {
    pub(super) ledger: Ledger,
    /// The changes since the cluster last converged, and whether each was acknowledged.
    changes: BTreeMap<Change, bool>,
    calls: Vec<Call>,
    reloads: u64,
    pub(super) commands: usize,
    pub(super) acknowledged: usize,
}

impl Operator {
    /// Adds or removes an item, or changes an address through two servers at once.
    pub(super) fn edit(&mut self, fleet: &mut Fleet, rng: &mut StdRng) -> anyhow::Result<()> {
        let running = fleet.hosts(Server::is_running);
        let Some(&host) = running.choose(rng) else { return Ok(()) };
        let removable = self.ledger.removable();
        if rng.random_ratio(1, 6) {
            let address = addresses()[rng.random_range(0..addresses().len())];
            for host in [host, *running.choose(rng).unwrap_or(&host)] {
                let home = fleet.name(*fleet.staying().choose(rng).unwrap_or(&host));
                self.call(fleet, host, &format!("item set ip {address} prefer={home}"), Purpose::Race)?;
            }
            Ok(())
        } else if let Some(name) = removable.get(rng.random_range(0..MAX_NOTES)) {
            self.ledger.begin_removal(name.clone());
            self.call(fleet, host, &format!("item remove {NOTES} {name}"), Purpose::Removal(name.clone()))
        } else {
            let name = self.ledger.begin_addition();
            self.call(fleet, host, &format!("item add {NOTES} {name}"), Purpose::Addition(name))
        }
    }

    /// Asks the server on `host` for a change.
    pub(super) fn change(&mut self, fleet: &mut Fleet, host: usize, change: Change) -> anyhow::Result<()> {
        self.changes.entry(change.clone()).or_default();
        self.call(fleet, host, &change.line(), Purpose::Change(change))
    }

    /// Removes the server on `leaver` through the one on `host`.
    pub(super) fn remove(&mut self, fleet: &mut Fleet, host: usize, leaver: usize) -> anyhow::Result<()> {
        fleet.server(leaver)?.role = Role::Leaver;
        let server = fleet.name(leaver);
        self.change(fleet, host, Change::Removal { server })
    }

    /// Gives a server a config file of a higher version, and reloads it. That must undo no command.
    pub(super) fn reload(&mut self, fleet: &mut Fleet, host: usize) -> anyhow::Result<()> {
        self.reloads += 1;
        let version = self.reloads + 1;
        fleet.write_full_file(host, version)?;
        self.call(fleet, host, "reload", Purpose::Race)
    }

    fn call(&mut self, fleet: &mut Fleet, host: usize, line: &str, purpose: Purpose) -> anyhow::Result<()> {
        let mut command = fleet.command(host, line.split(' '))?;
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let (process, text) = (fleet.lab.spawn(command)?, format!("{}$ flip {line}", fleet.name(host)));
        fleet.history.record(&text);
        self.calls.push(Call { process, purpose, text, deadline: Instant::now() + COMMAND_TIMEOUT });
        self.commands += 1;
        Ok(())
    }

    /// Records the results of the commands that have ended.
    pub(super) fn reap(&mut self, fleet: &mut Fleet) -> anyhow::Result<()> {
        let is_over = |call: &mut Call| !call.process.running() || Instant::now() >= call.deadline;
        for Call { mut process, purpose, text, .. } in self.calls.extract_if(.., is_over) {
            process.kill()?;
            let child = process.child();
            let status = child.wait()?;
            let output = read_to_string(child.stdout.take().context("no stdout")?)?
                + &read_to_string(child.stderr.take().context("no stderr")?)?;
            let first_line: String = output.lines().next().unwrap_or_default().chars().take(200).collect();
            fleet.history.record(format!("    {text} -> {}: {first_line}", status.code().unwrap_or(-1)));
            self.acknowledged += usize::from(status.success());
            match purpose {
                Purpose::Addition(name) => self.ledger.end_addition(name, status.success()),
                Purpose::Removal(name) => self.ledger.end_removal(name, status.success()),
                Purpose::Change(change) => *self.changes.entry(change).or_default() |= status.success(),
                Purpose::Race => {}
            }
        }
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    /// Returns a change that the server on `host` does not show, and repeats its command unless that
    /// was acknowledged.
    pub(super) fn follow_up(
        &mut self,
        fleet: &mut Fleet,
        host: usize,
        status: &Status,
    ) -> anyhow::Result<Option<String>> {
        let mut open = self.changes.iter().filter(|(change, _)| !change.is_in_effect(status));
        let Some((change, _)) = open.clone().find(|(_, is_acknowledged)| !**is_acknowledged) else {
            return Ok(open
                .next()
                .map(|(change, _)| format!("the acknowledged `{}` has no effect", change.line())));
        };
        let (change, problem) = (change.clone(), format!("`{}` does not succeed", change.line()));
        self.change(fleet, host, change)?;
        Ok(Some(problem))
    }

    /// Records that all changes are in effect.
    pub(super) fn confirm_changes(&mut self) {
        self.changes.clear();
    }
}

/// Returns the names of the servers that vote.
pub(super) fn voters(status: &Status) -> BTreeSet<String> {
    status.members.iter().filter(|member| member.votes).map(|member| member.id.clone()).collect()
}
