//! `flip simulate`: runs the cluster of a config in flip-core's simulator, in virtual time. Each
//! kind of fault is run once for each seed, and `results` sums up how long the items were affected.

mod results;

use std::io::{IsTerminal, Write, stderr};
use std::process::ExitCode;

use flip_core::internal::ServerFile;
use flip_core::sim;
use flip_systems::flip::files::UnlistedHost;

use crate::cli::SimulateArgs;
use crate::commands::output::{exit_with, print_line};
use crate::config::{ConfigLoadError, EffectiveConfig};
use crate::shared::outcome::{Failure, Outcome};

use results::SimulationResults;

const BAR_WIDTH: u64 = 30;

pub fn run(args: &SimulateArgs) -> Outcome {
    let path = &args.config.config;
    let read = EffectiveConfig::read(&args.config, path, &args.state, UnlistedHost::ReadAsFirstServer);
    let file = match read.and_then(EffectiveConfig::into_cluster_config) {
        Ok(bundle) => ServerFile {
            config: bundle.config,
            layer: bundle.file,
            local: bundle.local,
            entry: None,
            seeds: Vec::new(),
        },
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };

    let config = &file.config;
    if config.servers.len() > sim::MAX_LINK_FAULT_SERVERS {
        let servers = config.servers.len();
        let max = sim::MAX_LINK_FAULT_SERVERS;
        let error = anyhow::anyhow!("the config has {servers} servers; up to {max} can be simulated");
        return Err(Failure { code: 2, error });
    }
    if config.systems.iter().all(|system| system.items.is_empty()) {
        let error = anyhow::anyhow!("the config has no items to simulate; add `data` to a system");
        return Err(Failure { code: 2, error });
    }

    let mut results = SimulationResults::new(config);
    let total = args.faults.len() as u64 * args.seeds;
    let mut done = 0;
    for kind in &args.faults {
        for seed in 1..=args.seeds {
            // There is no outcome if the simulator does not know this kind of fault.
            if let Some(outcome) = sim::simulate_file(&file, kind, seed) {
                results.add(kind, &outcome);
            }
            done += 1;
            let bar = "#".repeat((done * BAR_WIDTH / total) as usize);
            show_progress(&format!("[{bar:width$}] {done}/{total} {kind}", width = BAR_WIDTH as usize));
        }
    }

    show_progress("");
    let text = if args.json { results.json()? } else { results.table(args.seeds) };
    print_line(&text)?;
    Ok(ExitCode::from(u8::from(results.has_violations())))
}

/// Replaces the current line of a terminal; shows nothing elsewhere.
fn show_progress(line: &str) {
    if stderr().is_terminal() {
        // A missing progress bar is no error.
        let _ = write!(stderr(), "\r\x1b[K{line}");
    }
}
