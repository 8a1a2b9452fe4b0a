//! The checkers. None of them believes what flip says about items or health: they ask the kernels, a
//! client and the job, and compare what the servers export with what their commands acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::read_to_string;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::fleet::{Fleet, JOB_LOG, NOTES, addresses};
use super::history::time_of_day;
use super::ledger::Ledger;
use crate::lab::Who;
use crate::probe::{HoldersReport, Probe};

/// Hosts are sampled every 4 ms, each by its own thread. A shorter overlap proves nothing.
const MIN_OVERLAP: Duration = Duration::from_millis(10);
/// How long a daemon, an address or the job may be silent in a cluster that has converged.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a checker looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Checker {
    /// Two hosts answer at a `drop` address (P3).
    TwoHolders,
    /// The job runs on two servers at once (P13).
    JobTwice,
    /// An acknowledged addition is gone (P9).
    LostEdit,
    /// A removed item or server is back (P9).
    ReturnedEntry,
    /// After the heal, catalogs or voters differ, or an item is not held once (P6).
    Convergence,
    /// A daemon ends unasked.
    Crash,
    /// A change of the members costs a lease without any fault (V7).
    #[value(hide = true)]
    LostLease,
}

impl Checker {
    pub(super) const fn violation(self, text: String) -> Violation {
        Violation { checker: self, text }
    }
}

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Violation {
    pub(super) checker: Checker,
    text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = clap::ValueEnum::to_possible_value(&self.checker).ok_or(fmt::Error)?;
        write!(f, "violation of {}: {}", value.get_name(), self.text)
    }
}

/// Finds the times at which several hosts answered at one address.
pub(super) fn two_holders(fleet: &Fleet, answers: &HoldersReport) -> Vec<Violation> {
    let (observed, mut violations) = (answers.observed(), Vec::new());
    for address in addresses() {
        let spans = answers.contested(address, observed.from, observed.to);
        for span in spans.iter().filter(|span| span.length() >= MIN_OVERLAP) {
            let hosts = answers.holders_at(address, span.from);
            let names: Vec<_> = hosts.iter().map(|host| fleet.name(*host)).collect();
            let (from, length) = (time_of_day(span.from), span.length());
            let text =
                format!("hosts {hosts:?} (now {names:?}) answered at {address} from {from} for {length:.0?}");
            violations.push(Checker::TwoHolders.violation(text));
        }
    }
    violations
}

/// Finds the first start of the job that wrote a line after a later start on another server had
/// written one. The kernel orders the lines, so no clock is needed.
pub(super) fn job_twice(log: &str) -> Option<Violation> {
    let server = |start| str::split(start, ' ').next();
    let (mut seen, mut newest) = (BTreeSet::new(), "");
    for (index, start) in log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).enumerate() {
        if seen.insert(start) {
            newest = start;
        } else if server(start) != server(newest) {
            let text =
                format!("`{start}` still ran after `{newest}` had begun: line {} of {JOB_LOG}", index + 1);
            return Some(Checker::JobTwice.violation(text));
        }
    }
    None
}

/// Returns what `flip export` prints on all servers that stay, or an error if they differ.
pub(super) fn common_catalog(fleet: &Fleet) -> anyhow::Result<Value> {
    let mut exports: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for host in fleet.staying() {
        let mut command = fleet.command(host, ["export"])?;
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let (name, mut process) = (fleet.name(host), fleet.lab.spawn(command)?);
        ensure!(process.wait(ANSWER_TIMEOUT)?.success(), "flip export fails on {name}");
        let text = read_to_string(process.child().stdout.take().context("no stdout")?)?;
        fleet.scratch.write(&format!("{name}.export"), &text)?;
        exports.entry(text).or_default().push(name);
    }
    let groups: Vec<_> = exports.values().collect();
    ensure!(groups.len() == 1, "the catalogs differ between {groups:?}: see the files *.export");
    Ok(serde_json::from_str(exports.keys().next().context("no server is left")?)?)
}

/// Compares the catalog of all servers with what the operator has done.
pub(super) fn audit(fleet: &Fleet, ledger: &mut Ledger, catalog: &Value) -> Vec<Violation> {
    let notes = catalog["cluster"]["system"][NOTES]["data"].as_array().into_iter().flatten();
    let mut violations = ledger.audit(&notes.filter_map(Value::as_str).collect());
    let staying: Vec<_> = fleet.staying().into_iter().map(|host| fleet.name(host)).collect();
    let listed = catalog["servers"].as_object().into_iter().flat_map(|servers| servers.keys());
    for name in listed.filter(|name| !staying.contains(name)) {
        violations.push(Checker::ReturnedEntry.violation(format!("server {name} is back after its removal")));
    }
    violations
}

/// Returns an error unless each address is in the kernel of one server that stays, a client reaches
/// it, and the job runs.
pub(super) fn each_item_is_held_once(fleet: &Fleet) -> anyhow::Result<()> {
    for address in addresses() {
        let mut holders = Vec::new();
        for host in 0..fleet.lab.hosts() {
            if fleet.lab.addresses(Who::Host(host))?.contains(&address) {
                holders.push(host);
            }
        }
        let is_held_once = matches!(holders[..], [host] if fleet.staying().contains(&host));
        ensure!(is_held_once, "{address} is on the hosts {holders:?}");
        let probe = Probe::start(&fleet.lab, address, Duration::from_millis(20))?;
        probe
            .wait_answered(ANSWER_TIMEOUT)
            .with_context(|| format!("the client does not reach {address}"))?;
    }
    let written = fleet.scratch.path().join(JOB_LOG).metadata().and_then(|file| file.modified());
    let is_fresh = written.is_ok_and(|at| at.elapsed().unwrap_or_default() < ANSWER_TIMEOUT);
    ensure!(is_fresh, "the job runs nowhere");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_may_move_and_return_but_not_overlap() {
        let table = [
            ("a 1,a 1,b 2,b 2,a 3,", false),
            ("b 2,a 1,a 1,", false),
            ("a 1,a 2,a 1,", false),
            ("a 1,b 2,a 1", false),
            ("a 1,b 2,a 1,", true),
            ("a 1,b 2,c 3,b 2,", true),
        ];
        for (log, expected) in table {
            assert_eq!(job_twice(&log.replace(',', "\n")).is_some(), expected, "{log}");
        }
    }
}
