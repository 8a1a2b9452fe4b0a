//! A seeded fault tester against real daemons, in the manner of Jepsen.
//!
//! ```text
//!  one round:  nemesis and workload ─► heal ─► the operator finishes ─► checkers
//! ```
//!
//! The `nemesis` causes faults and changes the members, within assumptions A6 to A8 of
//! `docs/internals/guarantees.md`. The workload is two `drop` addresses, a job under `flip run`, and
//! the edits of the `operator`. The `checkers` ask the kernels and the clients. A seed repeats the
//! draws, but not the timing.

mod checkers;
mod fleet;
mod history;
mod ledger;
mod nemesis;
mod operator;
pub mod rolling;
mod testbed;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub use checkers::{Checker, Violation};
use nemesis::Nemesis;
use testbed::Testbed;
pub use testbed::interrupt;

/// The hosts of the lab, and so the most servers at a time.
const HOSTS: usize = 7;
/// How often the nemesis acts between two heals.
const STEPS_PER_ROUND: usize = 12;
/// The longest pause between two edits.
const MAX_EDIT_INTERVAL_MS: u64 = 1200;

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Decides all draws.
    pub seed: u64,
    /// No round begins after this time.
    pub duration: Duration,
    /// Ignores the violations that the other checkers find.
    pub only: Option<Checker>,
}

/// The result of a run. It is displayed with its history if it has failed.
#[derive(Debug)]
pub struct Outcome {
    title: String,
    figures: String,
    history: String,
    violations: Vec<Violation>,
    /// The folder with logs, configs and state dirs, which only a failed run leaves behind.
    logs: Option<PathBuf>,
}

impl Outcome {
    /// Returns whether no checker has found anything.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }

    /// Returns the latest events, one in each line.
    #[must_use]
    pub fn history(&self) -> &str {
        &self.history
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(logs) = &self.logs else { return write!(f, "{}: ok; {}", self.title, self.figures) };
        writeln!(f, "{}\n{}: FAILED; {}", self.history, self.title, self.figures)?;
        for violation in &self.violations {
            writeln!(f, "{violation}")?;
        }
        write!(f, "logs: {}", logs.display())
    }
}

/// Tests the daemon at `flip` in rounds, until the time is over or a checker finds a violation.
///
/// # Errors
/// When the lab fails, or after [`interrupt`].
pub fn run(flip: &Path, options: Options) -> anyhow::Result<Outcome> {
    let end = Instant::now() + options.duration;
    let mut rng = StdRng::seed_from_u64(options.seed);
    loop {
        let outcome = test_new_cluster(flip, options, end, &mut rng)?;
        // A run that passes before its time has met an ignored violation from which the cluster
        // did not recover.
        if !outcome.passed() || Instant::now() >= end {
            return Ok(outcome);
        }
    }
}

/// Starts a cluster, and plays rounds until `end`, a violation, or a failure to converge.
fn test_new_cluster(
    flip: &Path,
    options: Options,
    end: Instant,
    rng: &mut StdRng,
) -> anyhow::Result<Outcome> {
    let founders = if rng.random() { 3 } else { 5 };
    let mut testbed = Testbed::start(flip, HOSTS, founders)?;
    let mut nemesis = Nemesis::default();
    let mut rounds = 0;

    loop {
        let agreed = testbed.converge(|_| true)?;
        testbed.violations.retain(|violation| options.only.is_none_or(|only| only == violation.checker));
        let Some(voters) = agreed else { break };
        if !testbed.violations.is_empty() || rounds > 0 && Instant::now() >= end {
            break;
        }

        rounds += 1;
        testbed.fleet.history.record(format!("== round {rounds}"));
        nemesis.begin_round(voters);
        play_round(&mut testbed, &mut nemesis, rng)?;
        testbed.fleet.heal()?;
    }

    let figures = format!("{rounds} rounds, {}", nemesis.summary());
    Ok(testbed.finish(format!("seed {}", options.seed), &figures))
}

fn play_round(testbed: &mut Testbed, nemesis: &mut Nemesis, rng: &mut StdRng) -> anyhow::Result<()> {
    // How much a step or an edit draws depends on the timing, so each has a generator of its own.
    let mut edits = StdRng::seed_from_u64(rng.random());
    let mut edit_at = Instant::now();
    for _ in 0..STEPS_PER_ROUND {
        nemesis.step(&mut testbed.fleet, &mut testbed.operator, &mut StdRng::seed_from_u64(rng.random()))?;
        let step_at = Instant::now() + nemesis::pause(rng);
        while Instant::now() < step_at {
            if Instant::now() >= edit_at {
                edit_at = Instant::now() + Duration::from_millis(edits.random_range(0..MAX_EDIT_INTERVAL_MS));
                testbed.operator.edit(&mut testbed.fleet, &mut StdRng::seed_from_u64(edits.random()))?;
            }
            testbed.tick()?;
        }
    }
    Ok(())
}
