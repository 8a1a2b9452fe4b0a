//! The kinds of simulation. `README.md` describes each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use flip_core::Time;
use flip_core::internal::sim::{Conditions, draw_scale, run_admin, with_scale};
use flip_core::sim::{
    self, AdminCase, ChurnCase, Disruption, OrchestratorCase, SimCase, SimProtocol, Violation,
};
use serde::Serialize;

use crate::mode::{Mode, Report};

/// The most runs that may be spent on shrinking a case of the main world.
const MAX_SHRINK_RUNS: u32 = 400;

/// The situations that need a change of the servers. Beside a kernel, only nodes without a catalog
/// get one.
const FIXED_CONFIG_SITUATIONS: [&str; 6] = [
    "config: a server was added",
    "config: the local server was removed",
    "config: the voter set changed",
    "refused: sender",
    "removal: a removed server released its items",
    "removal: this server is no longer a cluster member",
];

/// The beginning of the names of the situations that only the orchestrator reaches.
const ORCHESTRATOR_PREFIX: &str = "large library cluster: ";

/// The main world, which has kernels.
#[derive(Clone, Copy, Default)]
pub struct World {
    /// The protocol of the daemons.
    pub protocol: SimProtocol,
    /// True for federations.
    pub has_sites: bool,
    /// True to skip the seeds whose catalogs are not edited.
    pub needs_edits: bool,
    /// Skips the seeds with another number of servers.
    pub servers: Option<usize>,
}

/// A case of the main world.
#[derive(Clone, Serialize)]
pub struct WorldCase {
    /// The cluster and its faults.
    #[serde(flatten)]
    pub case: SimCase,
    #[serde(flatten)]
    conditions: Conditions,
}

impl WorldCase {
    /// Reads a file of the corpus, or one that a failure has printed.
    ///
    /// # Errors
    /// If the file cannot be read, or is no case.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        // `flatten` cannot read a map with numbers as its keys.
        let parse = || {
            anyhow::Ok(Self { case: serde_json::from_str(&text)?, conditions: serde_json::from_str(&text)? })
        };
        parse().with_context(|| format!("{} is not a case of the simulator", path.display()))
    }
}

impl Mode for World {
    type Case = WorldCase;

    fn draw(&self, seed: u64) -> Option<WorldCase> {
        let mut case =
            if self.has_sites { sim::draw_sites(seed) } else { sim::draw_for(self.protocol, seed) };
        let has_size = self.servers.is_none_or(|servers| servers == case.plan.servers);
        let is_taken = has_size && (!self.needs_edits || case.plan.catalog.is_some());

        // Sites have their own slow links.
        let conditions = if self.has_sites { Conditions::default() } else { Conditions::draw(&mut case) };
        is_taken.then_some(WorldCase { case, conditions })
    }

    fn run(&self, WorldCase { case, conditions }: &WorldCase, with_timeline: bool) -> Report {
        let mut outcome = conditions.run(self.protocol, case, with_timeline);
        if case.seed.is_multiple_of(100) && conditions.run(self.protocol, case, false).trace != outcome.trace
        {
            outcome.violations.push(violation("P12", "a second run of the same case was another one".into()));
        }

        let counts =
            [("verdicts", outcome.verdicts), ("moves", outcome.moves), ("datagrams", outcome.datagrams)];
        Report {
            violations: outcome.violations,
            excuses: outcome.excused,
            counts: counts.map(|(name, count)| (name, count as usize)).into(),
            timeline: outcome.timeline,
            digest: Some(outcome.trace),
        }
    }

    fn describe(&self, case: &WorldCase) -> String {
        format!("for --case and the corpus: {}", serde_json::json!(case))
    }

    fn shrink(&self, WorldCase { case, mut conditions }: WorldCase, promise: &'static str) -> WorldCase {
        let fails = |case: &SimCase, conditions| {
            self.broken_promise(&WorldCase { case: case.clone(), conditions }) == Some(promise)
        };
        if fails(&case, Conditions::default()) {
            conditions = Conditions::default();
        }
        WorldCase {
            case: sim::shrink(&case, |smaller| fails(smaller, conditions), MAX_SHRINK_RUNS),
            conditions,
        }
    }

    fn should_reach(&self, situation: &str) -> bool {
        let is_fixed = self.protocol == SimProtocol::FixedConfig;
        FIXED_CONFIG_SITUATIONS.contains(&situation) == is_fixed
            && !situation.starts_with(ORCHESTRATOR_PREFIX)
    }
}

/// Clusters whose members come and go.
pub struct Churn;

impl Mode for Churn {
    type Case = ChurnCase;

    fn draw(&self, seed: u64) -> Option<ChurnCase> {
        Some(ChurnCase::draw(seed))
    }

    fn run(&self, case: &ChurnCase, with_timeline: bool) -> Report {
        let outcome = with_scale(draw_scale(case.plan.seed), || case.run(with_timeline));
        Report {
            violations: outcome.violations,
            excuses: without_overlaps(outcome.excuses),
            counts: vec![("voter sets", outcome.sets), ("lost disks", outcome.lost_disks)],
            timeline: outcome.timeline,
            digest: None,
        }
    }

    fn describe(&self, case: &ChurnCase) -> String {
        format!("{case:?}")
    }

    fn shrink(&self, case: ChurnCase, promise: &'static str) -> ChurnCase {
        case.shrink(|shorter| self.broken_promise(shorter) == Some(promise))
    }
}

/// Workloads under an orchestrator.
pub struct Orchestrator {
    /// The kinds of disruptions that are not drawn.
    pub left_out: Vec<Disruption>,
}

impl Mode for Orchestrator {
    type Case = OrchestratorCase;

    fn draw(&self, seed: u64) -> Option<OrchestratorCase> {
        Some(OrchestratorCase::draw(seed, &self.left_out))
    }

    fn run(&self, case: &OrchestratorCase, with_timeline: bool) -> Report {
        let outcome = with_scale(draw_scale(case.plan.seed), || case.run(with_timeline));
        Report {
            violations: outcome.violations,
            excuses: without_overlaps(outcome.excuses),
            counts: vec![("steps", case.steps.len())],
            timeline: outcome.timeline,
            digest: None,
        }
    }

    fn describe(&self, case: &OrchestratorCase) -> String {
        format!("{case:?}")
    }

    fn shrink(&self, case: OrchestratorCase, promise: &'static str) -> OrchestratorCase {
        case.shrink(|shorter| self.broken_promise(shorter) == Some(promise))
    }

    fn should_reach(&self, situation: &str) -> bool {
        situation.starts_with(ORCHESTRATOR_PREFIX)
    }
}

/// Clusters that somebody repairs who knows nothing but what flip says.
pub struct Admin;

impl Mode for Admin {
    type Case = AdminCase;

    fn draw(&self, seed: u64) -> Option<AdminCase> {
        Some(AdminCase::draw(seed))
    }

    fn run(&self, case: &AdminCase, with_timeline: bool) -> Report {
        let (outcome, excuses) = with_scale(draw_scale(case.seed), || run_admin(case, with_timeline));
        let has_lost = !outcome.lost.is_empty();
        let counts = vec![
            ("accidents", case.accidents.len()),
            ("repair steps", outcome.steps),
            ("lost a change", has_lost.into()),
            ("were warned of that loss", (has_lost && outcome.said).into()),
        ];
        let excuses = without_overlaps(excuses);
        Report { violations: outcome.violations, excuses, counts, timeline: outcome.story, digest: None }
    }

    fn shrink(&self, case: AdminCase, promise: &'static str) -> AdminCase {
        // It cannot catch a panic.
        if promise == "panic" { case } else { with_scale(draw_scale(case.seed), || case.shrink(promise)) }
    }
}

/// The modes that draw while they run, so that a case is nothing but its seed.
#[derive(Clone, Copy)]
pub enum Week {
    /// A server dies whenever a daemon says that the cluster would survive that.
    Survival,
    /// The causes and levels that daemons report, beside the truth.
    Story,
    /// An admin edits config files.
    Files,
    /// Services on shared disks, whose stops take time, fail or hang.
    Services,
    /// Daemons and programs with one config file.
    Mixed,
}

impl Mode for Week {
    type Case = u64;

    fn draw(&self, seed: u64) -> Option<u64> {
        Some(seed)
    }

    fn run(&self, seed: &u64, with_timeline: bool) -> Report {
        let mut excuses = BTreeMap::new();
        let (failure, timeline, counts) = with_scale(draw_scale(*seed), || match self {
            Self::Survival => {
                let outcome = sim::run_survival(*seed, with_timeline);
                (outcome.failure, outcome.timeline, vec![("claims", outcome.claims)])
            }
            Self::Story => {
                let outcome = sim::run_story(*seed, with_timeline);
                let shared = ("items in shared faults", outcome.shared_faults);
                (
                    outcome.failure,
                    outcome.timeline,
                    vec![("causes", outcome.moves), ("levels", outcome.levels), shared],
                )
            }
            Self::Services => {
                let outcome = sim::run_services(*seed, with_timeline);
                excuses = without_overlaps(outcome.excuses);
                (outcome.failure, outcome.timeline, vec![("resets", outcome.resets)])
            }
            Self::Mixed => {
                let outcome = sim::run_mixed(*seed, with_timeline);
                (outcome.failure, outcome.timeline, vec![("failovers", outcome.failovers)])
            }
            Self::Files => {
                let (outcome, typos) = sim::run_file_edits_counting_typos(*seed, with_timeline);
                if outcome.refusals > 0 {
                    excuses.insert("a file came again or out of order, and needed --replace", Duration::ZERO);
                }
                if typos.lost_in_split > 0 {
                    excuses.insert("P9 (both halves of a split pair changed one key)", Duration::ZERO);
                }
                let counts = vec![
                    ("comparisons", outcome.comparisons),
                    ("typos", typos.made),
                    ("refused typos", typos.refused),
                ];
                (outcome.failure, outcome.timeline, counts)
            }
        });

        let violations = Vec::from_iter(failure.map(|what| violation("week", what)));
        Report { violations, excuses, counts, timeline, digest: None }
    }
}

const fn violation(promise: &'static str, what: String) -> Violation {
    Violation { promise, at: Time::ZERO, what }
}

fn without_overlaps(excuses: BTreeSet<&'static str>) -> BTreeMap<&'static str, Duration> {
    excuses.into_iter().map(|excuse| (excuse, Duration::ZERO)).collect()
}
