//! Drives the servers and the operator of a run, and calls the checkers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use super::Outcome;
use super::checkers::{self, ANSWER_TIMEOUT, Checker, Violation};
use super::fleet::{Fleet, JOB_LOG, addresses};
use super::operator::{Operator, voters};
use crate::cluster::Watch;
use crate::lab::Who;
use crate::probe::Answers;

/// How often processes are looked after.
const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// How often a healed cluster is asked whether it has converged.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long it may take for that. Each change of the voters takes a lease, and they come one by one.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes all runs clean up and end with an error. A signal handler may call this.
pub fn interrupt() {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
}

pub(super) struct Testbed {
    pub(super) operator: Operator,
    pub(super) fleet: Fleet,
    pub(super) violations: Vec<Violation>,
    /// Which hosts have answered at the addresses since the cluster last converged.
    answers: Answers,
    moves: usize,
    slowest_convergence: Duration,
}

impl Testbed {
    pub(super) fn start(flip: &Path, hosts: usize, founders: usize) -> anyhow::Result<Self> {
        let fleet = Fleet::new(flip, hosts, founders)?;
        Ok(Self {
            operator: Operator::default(),
            answers: Answers::start(&fleet.lab, &addresses())?,
            fleet,
            violations: Vec::new(),
            moves: 0,
            slowest_convergence: Duration::ZERO,
        })
    }

    /// Looks after all processes, and lets a moment pass.
    pub(super) fn tick(&mut self) -> anyhow::Result<()> {
        ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        self.violations.extend(self.fleet.supervise()?);
        self.operator.reap(&mut self.fleet)?;
        std::thread::sleep(TICK_INTERVAL);
        Ok(())
    }

    /// Waits until the cluster has converged with voters that `wanted` accepts, and runs all checkers.
    /// Returns the voters; none if it has not converged.
    pub(super) fn converge(
        &mut self,
        wanted: impl Fn(&BTreeSet<String>) -> bool,
    ) -> anyhow::Result<Option<BTreeSet<String>>> {
        let began = Instant::now();
        let agreed = loop {
            let poll_at = Instant::now() + POLL_INTERVAL;
            while Instant::now() < poll_at || !self.operator.is_idle() {
                self.tick()?;
            }
            match self.inspect(&wanted) {
                Ok(agreed) => break agreed,
                Err(problem) if began.elapsed() >= CONVERGENCE_TIMEOUT => {
                    let text = format!("{CONVERGENCE_TIMEOUT:?} after the heal, {problem:#}");
                    self.violations.push(Checker::Convergence.violation(text));
                    self.save_networks()?;
                    break None;
                }
                Err(_) => {}
            }
        };
        // The next observer begins first, so that no moment is missed.
        let next = Answers::start(&self.fleet.lab, &addresses())?;
        let answers = std::mem::replace(&mut self.answers, next).stop()?;
        self.moves += addresses().into_iter().map(|address| answers.moves(address)).sum::<usize>();
        self.violations.extend(checkers::two_holders(&self.fleet, &answers));
        self.violations.extend(checkers::job_twice(&self.fleet.scratch.read(JOB_LOG)));
        if let Some(voters) = &agreed {
            self.slowest_convergence = self.slowest_convergence.max(began.elapsed());
            self.fleet.history.record(format!("converged with the voters {voters:?}"));
            self.fleet.confirm_members();
            self.operator.confirm_changes();
        }
        Ok(agreed)
    }

    /// Returns the voters, or as an error why the cluster has not converged. Returns none if the
    /// servers agree on a wrong catalog, which no waiting would correct.
    fn inspect(
        &mut self,
        wanted: impl Fn(&BTreeSet<String>) -> bool,
    ) -> anyhow::Result<Option<BTreeSet<String>>> {
        let mut views = Vec::new();
        for host in self.fleet.staying() {
            let name = self.fleet.name(host);
            let status = Watch::get(&self.fleet.socket(host), ANSWER_TIMEOUT).context(name.clone())?;
            self.fleet.scratch.write(&format!("{name}.status"), &serde_json::to_string_pretty(&status)?)?;
            views.push((host, name, status));
        }
        // The operator turns to a server that takes edits, if there is one.
        views.sort_by_key(|(.., status)| !status.catalog.as_ref().is_some_and(|catalog| catalog.complete));
        for (host, name, status) in &views {
            if let Some(problem) = self.operator.follow_up(&mut self.fleet, *host, status)? {
                bail!("on {name}, {problem}");
            }
        }
        let sets: Vec<_> = views.iter().map(|(_, name, status)| (name, voters(status))).collect();
        let agreed = &sets.first().context("no server is left")?.1;
        ensure!(sets.iter().all(|(_, own)| own == agreed) && wanted(agreed), "the voters are {sets:?}");
        let catalog = checkers::common_catalog(&self.fleet)?;
        for (name, _) in &sets {
            ensure!(catalog["servers"].get(name).is_some(), "{name} is no member");
        }
        let violations = checkers::audit(&self.fleet, &mut self.operator.ledger, &catalog);
        if !violations.is_empty() {
            self.violations.extend(violations);
            return Ok(None);
        }
        checkers::each_item_is_held_once(&self.fleet)?;
        Ok(Some(agreed.clone()))
    }

    /// Saves what the kernel has on each host and on the client, beside the logs.
    fn save_networks(&self) -> anyhow::Result<()> {
        for who in (0..self.fleet.lab.hosts()).map(Who::Host).chain([Who::Client]) {
            let mut command = self.fleet.lab.command(who, "sh")?;
            command.args([
                "-c",
                "ip address; ip route; ip neighbour; ss -uan; nstat -az | grep -v ' 0 '; nft list ruleset",
            ]);
            let name =
                if let Who::Host(host) = who { format!("host{host}.net") } else { "client.net".into() };
            command.stdout(self.fleet.scratch.log(&name)?).status()?;
        }
        Ok(())
    }

    /// Ends all processes. The files stay if there are violations.
    pub(super) fn finish(self, title: String, figures: &str) -> Outcome {
        let Self { operator, fleet, violations, moves, slowest_convergence, .. } = self;
        let job_starts = fleet.scratch.read(JOB_LOG).lines().collect::<BTreeSet<_>>().len();
        let figures = format!(
            "{figures}, {} of {} commands acknowledged, {moves} moves of addresses, {job_starts} starts of the job, \
             slowest convergence {slowest_convergence:.1?}",
            operator.acknowledged, operator.commands
        );
        let history = fleet.history.text();
        let logs = (!violations.is_empty()).then(|| fleet.keep_files());
        Outcome { title, figures, history, violations, logs }
    }
}
