//! `flip check`: validates a config without starting anything.
//!
//! 1. The parser finds the errors in the config as it would run ([`EffectiveConfig`]).
//! 2. `names` resolves the host names.
//! 3. [`host`] finds the problems that depend on this host. This is skipped if this host is not one
//!    of the servers (`elsewhere`).
//! 4. `upgrade` names the steps that this release needs.
//! 5. `reload` asks the daemon what a reload would do with the file, and a summary is printed.
//!
//! Despite its name, `bundle.warnings` collects all problems, errors included.

mod host;
mod names;
mod reload;
mod units;
mod upgrade;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use flip_core::config::{Config, ConfigProblem, IsolationPolicy, Item, Severity};
use flip_core::internal::lease::down_budget;
use flip_core::internal::secrets_in_arguments;
use flip_core::placement::overloaded_server;
use flip_core::time::format_duration;
use flip_systems::flip::files::{ConfigBundle, UnlistedHost};

use crate::cli::CheckArgs;
use crate::commands::output::{exit_with, pluralize};
use crate::config::{self, ConfigLoadError, EffectiveConfig};
use crate::shared::outcome::Outcome;
use names::NameReport;

/// Runs `flip check`. Exit code: 0 valid, 1 warnings with `--strict`, 2 errors or a file that a
/// reload would refuse.
pub fn run(args: &CheckArgs) -> Outcome {
    let place = args.place.as_ref().unwrap_or(&args.config.config);
    let mut config =
        match EffectiveConfig::read(&args.config, place, &args.state, UnlistedHost::ReadAsFirstServer) {
            Ok(config) => config,
            Err(ConfigLoadError(text)) => return exit_with(2, &text),
        };
    let resolved_lines = match inspect(config.running_mut(), place) {
        Ok(lines) => lines,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };

    let problems = config.running().warnings.clone();
    config::print_problems(&problems);
    let steps = upgrade::missing_steps(&config, &args.state);
    if !steps.is_empty() {
        return exit_with(2, &steps.join("\n"));
    }
    if problems.iter().any(|problem| problem.severity == Severity::Error) {
        return Ok(ExitCode::from(2));
    }

    let effect = match reload::effect(&config.file, config.stored.as_ref(), &args.state) {
        Ok(effect) => effect,
        Err(refusal) => return exit_with(2, &refusal),
    };
    print_summary(args, &config, problems.len(), &resolved_lines)?;

    if config.file.joining.is_none()
        && let Some(summary) = effect
    {
        writeln!(io::stdout(), "{summary}")?;
    }

    let has_failed = args.strict && !problems.is_empty();
    Ok(ExitCode::from(u8::from(has_failed)))
}

/// Adds the problems that a config has on this host to its warnings. Returns a line about each host
/// name that it has resolved.
pub(super) fn inspect(bundle: &mut ConfigBundle, place: &Path) -> Result<Vec<String>, ConfigLoadError> {
    config::add_network_warnings(bundle);

    let names = names::resolve_hosts(bundle).map_err(|error| ConfigLoadError(format!("error: {error}")))?;
    let NameReport { resolved_lines, mut problems } = names;
    if !bundle.elsewhere {
        let config_dir = place.parent().unwrap_or(Path::new(""));
        problems.splice(..0, host::problems(&bundle.config, config_dir));
    }
    problems.extend(units::problems(&bundle.config));
    for message in secrets_in_arguments(&bundle.config) {
        let help = "flip begins no new cluster with it";
        problems.push(HostProblem::warning(vec!["cluster".to_owned(), "system".to_owned()], message, help));
    }

    let file = bundle.files.file();
    for HostProblem { severity, key_path, message, help } in problems {
        let path: Vec<_> = key_path.iter().map(String::as_str).collect();
        let problem = ConfigProblem::at(&bundle.files.source(&file), severity, &path, &message, Some(&help));
        bundle.warnings.push(problem);
    }
    bundle.warnings.extend(bundle.script_errors());
    Ok(resolved_lines)
}

/// Describes a config that has no errors.
fn print_summary(
    args: &CheckArgs,
    effective: &EffectiveConfig,
    warnings: usize,
    resolved_lines: &[String],
) -> io::Result<()> {
    let bundle = effective.running();
    let ConfigBundle { config, scripts, files, .. } = bundle;
    let mut out = io::stdout();
    let file = args.config.config.display();
    let verdict = if warnings == 0 { "fine".to_owned() } else { pluralize(warnings, "warning") };
    let me = config.my();

    if bundle.joining.is_some() {
        let id = &me.id;
        let addr = me.addr;
        let or_bootstrap =
            if bundle.local.bootstrap().is_some() { ", or bootstrap one with its seeds," } else { "" };
        return writeln!(
            out,
            "{file}: {verdict} for server {id}, which will join an existing cluster{or_bootstrap} and \
             listen on {addr}"
        );
    }

    let script_count =
        scripts.each().filter(|script| files.names().iter().any(|name| *name == script.name)).count();
    writeln!(
        out,
        "{file}: {verdict}{}: {}, {}, quorum {}, {}, {}{}",
        if bundle.elsewhere { String::new() } else { format!(" as {}", me.id) },
        pluralize(config.servers.len(), "server"),
        pluralize(config.voters.len(), "voter"),
        config.quorum,
        pluralize(config.systems.len(), "system"),
        pluralize(config.item_count(), "item"),
        if script_count == 0 { String::new() } else { format!(", {}", pluralize(script_count, "script")) },
    )?;

    if !bundle.elsewhere {
        writeln!(out, "checked the file {}", effective.basis)?;
    }
    for line in resolved_lines {
        writeln!(out, "{line}")?;
    }

    print_advice(config)?;
    print_stop_times(config)?;

    if bundle.elsewhere {
        let hint = "this host is not one of the configured servers, so the file was checked alone, and its \
            interfaces and programs were not checked; use --id to select a server";
        writeln!(out, "{hint}")?;
    }
    Ok(())
}

/// Names the services that have only a part of the lease to stop. That is no warning, because
/// `--strict` has accepted such configs.
fn print_stop_times(config: &Config) -> io::Result<()> {
    let lacks_time =
        |item: &Item| item.policy.isolated == IsolationPolicy::Drop && item.stop_timeout.is_none();
    for system in config.systems.iter().filter(|it| it.hooks.runs_services && it.items.iter().any(lacks_time))
    {
        writeln!(
            io::stdout(),
            "hint: when a server loses its lease, a service of system {} has {} to stop, and may then run twice; \
             give it more with `stop_timeout`",
            system.name,
            format_duration(down_budget(config.lease))
        )?;
    }
    Ok(())
}

/// Prints what is worth knowing about a valid config: its timing and its balance.
fn print_advice(config: &Config) -> io::Result<()> {
    let mut out = io::stdout();

    let mut items = config.systems.iter().flat_map(|system| &system.items);
    let moves_without_quorum = items.any(|item| item.policy.isolated == IsolationPolicy::Take);
    // If items can fail over at all, show what the timing settings gain and cost.
    if config.servers.len() > 1 && (config.quorum < config.voters.len() || moves_without_quorum) {
        let timing_tradeoff = config.timing_tradeoff();
        writeln!(out, "{timing_tradeoff}")?;
    }

    if let Some(server) = overloaded_server(config) {
        let id = &config.servers[server].id;
        let hint = "because placement starts at that server in every system; set `\"spread_systems\": true` to \
             balance the items";
        writeln!(out, "{id} gets more items than other servers, {hint}")?;
    }

    Ok(())
}

/// Something that the config refers to and that is missing on this host, or inaccessible to this
/// user.
struct HostProblem {
    severity: Severity,
    /// The key that names it.
    key_path: Vec<String>,
    message: String,
    help: String,
}

impl HostProblem {
    fn warning(key_path: Vec<String>, message: String, help: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, key_path, message, help: help.into() }
    }
}
