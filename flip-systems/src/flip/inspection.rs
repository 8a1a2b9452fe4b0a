//! Carries out `Effect::InspectHost`: finds what this host lacks for the items of a config that is
//! not in use yet. It changes nothing, and runs no hook but the `preflight` of a group of
//! resources, or of an item with a fence.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use flip_core::config::CheckKind;
use flip_core::config::Config;
use flip_core::id::ItemRef;
use flip_core::internal::{HostFindings, HostInspection, HostProblem, without_arguments};
use tokio::task::{JoinSet, spawn_blocking};

use crate::check::Checks;
#[cfg(feature = "ip")]
use crate::ip::{HostNetwork, find_addresses_in_use};
use crate::linux::privileges::why_unreadable;
use crate::lua::{Engine, try_out_group};
use crate::process::spawn_error::check_executable;

/// Carries out an inspection. `runner` runs the checks of the config in use.
pub(super) async fn carry_out(
    inspection: HostInspection,
    runner: Checks,
    engine: Option<Arc<Engine>>,
) -> HostFindings {
    let HostInspection { config, items, checks, addresses } = inspection;
    let has_preflight = |at: &ItemRef| {
        let system = &config.systems[at.system];
        system.hooks.runs_groups || system.items[at.item].needs_watchdog
    };
    let groups: Vec<_> = items.iter().copied().filter(has_preflight).collect();
    let has_trial = !checks.is_empty() || !addresses.is_empty() || !groups.is_empty();

    // Reading files, and copying a large config, would hold up the event loop.
    let inspected =
        spawn_blocking(move || (inspect(&config, &items), has_trial.then(|| Arc::clone(&config))));
    // After a panic, nothing is known against the items.
    let (problems, config) = inspected.await.unwrap_or_default();
    let mut findings = HostFindings { problems, ..HostFindings::default() };
    let Some(config) = config else { return findings };

    let mut runs = JoinSet::new();
    for check in checks {
        let run = runner.try_out(&config, check);
        let run = async { run.await.map_err(flip_core::CheckFault::text) };
        runs.spawn(async move { run.await.err().map(|error| (check, error)) });
    }

    let mut preflights = JoinSet::new();
    for (item, engine) in groups.into_iter().zip(engine.iter().cycle()) {
        preflights.spawn(try_out_group(Arc::clone(engine), Arc::clone(&config), item));
    }

    #[cfg(feature = "ip")]
    findings.problems.extend(find_addresses_in_use(config, addresses).await);
    while let Some(failure) = runs.join_next().await {
        findings.failed_checks.extend(failure.ok().flatten());
    }
    while let Some(problems) = preflights.join_next().await {
        findings.problems.extend(problems.unwrap_or_default());
    }
    findings
}

/// Returns the first problem of each item that has one.
fn inspect(config: &Config, items: &[ItemRef]) -> Vec<HostProblem> {
    // Without the kernel's lists, nothing is known against an address.
    #[cfg(feature = "ip")]
    let mut network = {
        let has_addresses = items.iter().any(|at| config.systems[at.system].items[at.item].ip.is_some());
        has_addresses.then(HostNetwork::read).and_then(Result::ok)
    };
    let mut files = HostFiles::default();

    let mut problems = Vec::new();
    for at in items.iter().copied() {
        let item = &config.systems[at.system].items[at.item];
        #[cfg(feature = "ip")]
        if let Some(reason) = item.ip.as_ref().and_then(|ip| network.as_mut()?.obstacle(ip)) {
            problems.push(HostProblem { item: at, reason, is_fatal: true });
            continue;
        }

        if let Err(reason) = files.check_item(config, at) {
            problems.push(HostProblem { item: at, reason, is_fatal: true });
        } else if let Some(reason) =
            item.notify.as_ref().and_then(|notify| files.check_program(&notify.path).err())
        {
            problems.push(HostProblem { item: at, reason, is_fatal: false });
        }
    }
    problems
}

/// The programs and files that have been looked at. Thousands of items may share one.
#[derive(Default)]
struct HostFiles<'c> {
    programs: BTreeMap<&'c str, Result<(), String>>,
    files: BTreeMap<&'c str, Result<(), String>>,
}

impl<'c> HostFiles<'c> {
    /// Checks what an item's hooks and health checks need.
    fn check_item(&mut self, config: &'c Config, at: ItemRef) -> Result<(), String> {
        let system = &config.systems[at.system];
        if let Some(programs) = &system.hooks.programs {
            self.check_program(&programs.alive.path)?;
            self.check_program(&programs.down.path)?;
        }

        for check in system.checks.iter().chain(&system.items[at.item].checks) {
            if let CheckKind::Exec { command, .. } = &check.kind {
                self.check_program(command)?;
            }
            for path in check.kind.files() {
                self.check_file(path)?;
            }
        }
        Ok(())
    }

    fn check_program(&mut self, path: &'c str) -> Result<(), String> {
        // A whole command line may have been written as the path.
        let describe = |why| format!("{} {why}", without_arguments(path));
        let check = || check_executable(Path::new(path)).map_err(describe);
        self.programs.entry(path).or_insert_with(check).clone()
    }

    fn check_file(&mut self, path: &'c str) -> Result<(), String> {
        let describe = |error| format!("{path} cannot be read: {}", why_unreadable(&error));
        self.files.entry(path).or_insert_with(|| File::open(path).map(drop).map_err(describe)).clone()
    }
}
