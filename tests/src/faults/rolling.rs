//! A fixed scenario without faults: all five members are replaced, one by one, by servers with new
//! names and empty disks, while a client probes the addresses.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::Outcome;
use super::checkers::{ANSWER_TIMEOUT, Checker};
use super::fleet::addresses;
use super::testbed::Testbed;
use crate::probe::Probe;

const MEMBERS: usize = 5;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

/// Runs the scenario with the daemon at `flip`. Beside the usual checkers, no lease may be lost. The
/// figures have the longest time for which the client got no answer.
///
/// # Errors
/// When the lab fails, or after [`super::interrupt`].
pub fn run(flip: &Path) -> anyhow::Result<Outcome> {
    let title = "rolling replacement".to_owned();
    let mut testbed = Testbed::start(flip, MEMBERS + 1, MEMBERS)?;
    if !converge(&mut testbed)? {
        return Ok(testbed.finish(title, "no start"));
    }
    let mut probes = Vec::new();
    for address in addresses() {
        let probe = Probe::start(&testbed.fleet.lab, address, PROBE_INTERVAL)?;
        probe.wait_answered(ANSWER_TIMEOUT)?;
        probes.push(probe);
    }
    let (began, mut replaced) = (Instant::now(), 0);
    while replaced < MEMBERS && replace(&mut testbed, replaced)? {
        replaced += 1;
    }
    let (took, mut gap) = (began.elapsed(), Duration::ZERO);
    for probe in probes {
        gap = gap.max(probe.stop()?.outage_since(began));
    }
    for (name, log) in testbed.fleet.logs() {
        let lost = log.lines().filter(|line| line.contains("lease_lost"));
        testbed.violations.extend(lost.map(|line| Checker::LostLease.violation(format!("{name}: {line}"))));
    }
    Ok(testbed.finish(title, &format!("{replaced} members replaced in {took:.0?}, longest gap {gap:.0?}")))
}

/// Lets a new server join through the one on `old`, and removes that. Returns false if the cluster has
/// not converged.
fn replace(testbed: &mut Testbed, old: usize) -> anyhow::Result<bool> {
    let new = testbed.fleet.free_host().context("no host is free")?;
    testbed.fleet.join(new, old, true)?;
    if !converge(testbed)? {
        return Ok(false);
    }
    testbed.operator.remove(&mut testbed.fleet, new, old)?;
    converge(testbed)
}

/// Waits until the cluster has converged, and all servers that stay vote.
fn converge(testbed: &mut Testbed) -> anyhow::Result<bool> {
    let all: BTreeSet<_> = testbed.fleet.staying().into_iter().map(|host| testbed.fleet.name(host)).collect();
    Ok(testbed.converge(|voters| *voters == all)?.is_some())
}
