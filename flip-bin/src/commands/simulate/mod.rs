//! `flip simulate`: runs the user's own cluster in the simulator.

mod progress;
mod results;

use std::process::ExitCode;

use flip_core::sim;

use crate::cli::SimulateArgs;
use crate::commands::output::{exit_with, print_line};
use crate::config::{self, ConfigLoadError};
use crate::shared::outcome::{Failure, Outcome};

use progress::ProgressBar;
use results::SimulationResults;

pub fn run(args: &SimulateArgs) -> Outcome {
    let read = config::read_on_any_host(&args.config);
    let config = match read.and_then(|read| config::require_cluster_config(&args.config, read)) {
        Ok(bundle) => bundle.config,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };
    if config.servers.len() > sim::MAX_LINK_FAULT_SERVERS {
        let (servers, max) = (config.servers.len(), sim::MAX_LINK_FAULT_SERVERS);
        let error = anyhow::anyhow!("the config has {servers} servers; up to {max} can be simulated");
        return Err(Failure { code: 2, error });
    }
    if config.systems.iter().all(|system| system.items.is_empty()) {
        let error = anyhow::anyhow!("the config has no items to simulate; add `data` to a system");
        return Err(Failure { code: 2, error });
    }
    let mut results = SimulationResults::new(&config);
    let mut progress = ProgressBar::new(args.faults.len() as u64 * args.seeds);
    for kind in &args.faults {
        for seed in 1..=args.seeds {
            if let Some(outcome) = sim::simulate(&config, kind, seed) {
                results.add(kind, &outcome);
            }
            progress.step(kind);
        }
    }
    progress.clear();
    let text = if args.json { results.json()? } else { results.table(args.seeds) };
    print_line(&text)?;
    Ok(ExitCode::from(u8::from(results.has_violations())))
}
