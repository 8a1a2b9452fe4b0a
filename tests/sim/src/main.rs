//! Sweeps the simulator, replays what failed, and looks for planted bugs. `scripts/dev/sim` builds
//! it.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use flip_core::sim::planted::{self, Bug};
use flip_core::sim::{Disruption, MARKS, SimProtocol};
use flip_sim::modes::{Admin, Churn, Orchestrator, Week, World, WorldCase};
use flip_sim::{Figure, Limit, Measured, Mode, Sweep};

/// The simulation allocates and frees a little memory at every step.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the real core of flip through simulated clusters in which everything goes wrong.
///
/// Exit code: 0 when all promises hold (or all planted bugs were caught), 1 when not.
#[derive(Parser)]
#[command(name = "flip-sim")]
struct Cli {
    /// How many seeds to sweep.
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    seeds: u64,
    /// Sweeps for so many hours instead.
    #[arg(long, value_name = "H", conflicts_with_all = ["seeds", "planted"])]
    hours: Option<f64>,
    /// The first seed of the sweep.
    #[arg(long, value_name = "S", default_value_t = 1)]
    from: u64,
    /// How many threads. Default: one per processor.
    #[arg(long, value_name = "J")]
    jobs: Option<usize>,
    /// Replays one seed, with its timeline. If it fails, only the faults that it needs are left.
    #[arg(long, value_name = "S", conflicts_with_all = ["hours", "case"])]
    seed: Option<u64>,
    /// Replays a case from a file, with its timeline.
    #[arg(long, value_name = "FILE", conflicts_with = "mode")]
    case: Option<PathBuf>,
    /// Looks for the planted bugs and prints the table.
    #[arg(long)]
    planted: bool,
    /// Only these planted bugs; in a sweep or a replay, the one that is planted.
    #[arg(long, value_name = "BUG", value_parser = bug)]
    bug: Vec<Bug>,
    /// Ends as soon as all named situations were reached, and fails if the seeds do not reach them.
    #[arg(long)]
    marks: bool,
    /// Runs only seeds whose catalogs are edited.
    #[arg(long)]
    catalogs: bool,
    /// Runs only clusters of so many servers.
    #[arg(long, value_name = "N")]
    servers: Option<usize>,
    /// Runs small clusters that somebody mends who knows nothing but what flip says.
    #[arg(long, group = "mode")]
    admin: bool,
    /// Runs clusters whose members come and go, and whose voters change by agreement.
    #[arg(long, group = "mode")]
    churn: bool,
    /// Runs the library and daemons as Kubernetes and an autoscaler do.
    #[arg(long, group = "mode", conflicts_with_all = ["planted", "fixed_config"])]
    orchestrator: bool,
    /// Kills a server whenever a daemon says that the cluster would survive that.
    #[arg(long, group = "mode", conflicts_with = "planted")]
    survival: bool,
    /// Edits config files, rolls them out and types commands, and compares the cluster with what was asked for.
    #[arg(long, group = "mode", conflicts_with = "planted")]
    files: bool,
    /// Compares the causes and levels that daemons report with what really happens.
    #[arg(long, group = "mode", conflicts_with = "planted")]
    story: bool,
    /// Runs services on shared disks, whose stops take time, fail or hang.
    #[arg(long, group = "mode", conflicts_with = "planted")]
    services: bool,
    /// Runs daemons and programs with one config file.
    #[arg(long, group = "mode", conflicts_with = "planted")]
    mixed: bool,
    /// With --orchestrator: draws only these kinds of disruptions.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = disruption, requires = "orchestrator")]
    only: Vec<Disruption>,
    /// The nodes have no catalog, and are given whole configs.
    #[arg(long, conflicts_with_all = ["admin", "planted", "churn", "catalogs"])]
    fixed_config: bool,
    /// Runs federations, whose servers are sites far from each other.
    #[arg(long)]
    sites: bool,
    /// Also prints the digest of each seed. Two builds that behave alike print the same digests.
    #[arg(long)]
    digests: bool,
    /// Without the corpus of cases that once failed.
    #[arg(long)]
    no_corpus: bool,
    /// Measures the speed for clusters of these sizes, and for five servers under each profile.
    #[arg(long, value_name = "SIZES", value_delimiter = ',')]
    speed: Vec<usize>,
    /// Measures clusters of these sizes in which nothing happens: processor time, memory,
    /// datagrams.
    #[arg(long, value_name = "SIZES", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(10..=60_000))]
    at_rest: Vec<u64>,
    /// Measures how soon three servers find out that one is gone, what they send, and for how long
    /// one may be away: profiles, or `gossip_interval`/`ping_timeout` in milliseconds.
    #[arg(long, value_name = "TIMINGS", value_delimiter = ',', num_args = 0.., default_missing_value = "lan,balanced,fast,turbo", value_parser = flip_sim::timing)]
    detection: Vec<Measured>,
    /// Takes figures of long and large runs: loss, deaf, leases.
    #[arg(long, value_name = "FIGURES", value_delimiter = ',', value_parser = figure)]
    figures: Vec<Figure>,
}

impl Cli {
    const fn protocol(&self) -> SimProtocol {
        if self.fixed_config { SimProtocol::FixedConfig } else { SimProtocol::Agreement }
    }

    fn jobs(&self) -> usize {
        self.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
    }

    fn sweep(&self) -> Sweep {
        let time = self.hours.map(|hours| Limit::Time(Duration::from_secs_f64(hours * 3600.0)));
        Sweep {
            from: self.from,
            limit: time.unwrap_or(Limit::Count(self.seeds)),
            must_reach_all: self.marks,
            jobs: self.jobs(),
            bug: self.bug.first().copied(),
        }
    }
}

fn figure(name: &str) -> Result<Figure, String> {
    let found = Figure::ALL.iter().find(|(each, _)| *each == name);
    found.map(|(_, figure)| *figure).ok_or_else(|| {
        let names: Vec<_> = Figure::ALL.iter().map(|(name, _)| *name).collect();
        format!("expected one of {}", names.join(", "))
    })
}

fn disruption(name: &str) -> Result<Disruption, String> {
    let found = Disruption::KINDS.iter().copied().find(|kind| format!("{kind:?}") == name);
    found.ok_or_else(|| format!("expected one of {:?}", Disruption::KINDS))
}

fn bug(name: &str) -> Result<Bug, String> {
    let names = || Bug::ALL.iter().map(|bug| format!("{bug:?}")).collect::<Vec<_>>().join(", ");
    let found = Bug::ALL.iter().copied().find(|bug| format!("{bug:?}") == name);
    found.ok_or_else(|| format!("no such bug; there are {}", names()))
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    let jobs = cli.jobs();
    if !cli.speed.is_empty() {
        print!("{}", flip_sim::speed(&cli.speed, Duration::from_secs(5)));
        return Ok(ExitCode::SUCCESS);
    }
    if !cli.at_rest.is_empty() {
        let sizes: Vec<_> = cli.at_rest.iter().filter_map(|size| usize::try_from(*size).ok()).collect();
        let (table, fine) = flip_sim::at_rest(&sizes);
        print!("{table}");
        return Ok(code(fine));
    }
    if !cli.detection.is_empty() {
        let (table, fine) = flip_sim::detection(&cli.detection, cli.servers.unwrap_or(3), jobs);
        print!("{table}");
        return Ok(code(fine));
    }
    if !cli.figures.is_empty() {
        let mut fine = true;
        for figure in &cli.figures {
            let (table, good) = figure.take(jobs);
            println!("{table}");
            fine &= good;
        }
        return Ok(code(fine));
    }
    if (cli.planted || !cli.bug.is_empty()) && !planted::IN_NODE {
        anyhow::bail!("this build has no planted bugs; scripts/dev/sim --planted makes one that has them");
    }
    if cli.marks && MARKS.is_empty() {
        anyhow::bail!("this build records no situations; scripts/dev/sim makes one that does");
    }

    let (report, has_passed) = simulate(&cli)?;
    println!("{report}");
    Ok(code(has_passed))
}

fn code(fine: bool) -> ExitCode {
    ExitCode::from(u8::from(!fine))
}

/// Runs the mode that the options name. Returns its report, and whether it has passed.
fn simulate(cli: &Cli) -> anyhow::Result<(String, bool)> {
    if cli.orchestrator {
        let is_left_out = |kind: &Disruption| !cli.only.is_empty() && !cli.only.contains(kind);
        let left_out = Disruption::KINDS.iter().copied().filter(is_left_out).collect();
        replay_or_sweep(cli, &Orchestrator { left_out })
    } else if cli.churn && cli.planted {
        Ok(flip_sim::hunt_churn(cli.seeds, cli.jobs()))
    } else if cli.churn {
        replay_or_sweep(cli, &Churn)
    } else if cli.survival {
        replay_or_sweep(cli, &Week::Survival)
    } else if cli.story {
        replay_or_sweep(cli, &Week::Story)
    } else if cli.services {
        replay_or_sweep(cli, &Week::Services)
    } else if cli.mixed {
        replay_or_sweep(cli, &Week::Mixed)
    } else if cli.files {
        replay_or_sweep(cli, &Week::Files)
    } else if cli.admin && !cli.planted {
        replay_or_sweep(cli, &Admin)
    } else {
        simulate_main_world(cli)
    }
}

fn simulate_main_world(cli: &Cli) -> anyhow::Result<(String, bool)> {
    let world = World {
        protocol: cli.protocol(),
        has_sites: cli.sites,
        needs_edits: cli.catalogs,
        servers: cli.servers,
    };
    let bug = cli.bug.first().copied();

    if let Some(file) = &cli.case {
        planted::plant(bug);
        return Ok(world.replay(&WorldCase::read(file)?));
    }

    let corpus = if cli.no_corpus || cli.seed.is_some() { Vec::new() } else { flip_sim::corpus()? };
    if cli.planted {
        let bugs = if cli.bug.is_empty() { Bug::ALL } else { &cli.bug };
        return Ok(flip_sim::hunt(bugs, cli.seeds, cli.jobs(), &corpus));
    }

    let failures = flip_sim::failures_in(&corpus, &world, bug, cli.jobs());
    failures.iter().for_each(|line| println!("{line}"));
    let (report, has_passed) = replay_or_sweep(cli, &world)?;
    if failures.is_empty() {
        return Ok((report, has_passed));
    }
    Ok((format!("{report}\nFAILED: {} of {} cases of the corpus", failures.len(), corpus.len()), false))
}

fn replay_or_sweep(cli: &Cli, mode: &impl Mode) -> anyhow::Result<(String, bool)> {
    if let Some(seed) = cli.seed {
        let mut case =
            mode.draw(seed).context("these options skip that seed; leave out --catalogs and --servers")?;
        planted::plant(cli.bug.first().copied());
        if let Some(promise) = mode.broken_promise(&case) {
            case = mode.shrink(case, promise);
        }
        return Ok(mode.replay(&case));
    }

    let summary = cli.sweep().run(mode);
    if cli.digests {
        summary.digests.iter().for_each(|(seed, digest)| println!("{seed} {digest:016x}"));
    }
    Ok((summary.to_string(), summary.has_passed()))
}
