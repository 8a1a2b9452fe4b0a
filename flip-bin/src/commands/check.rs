//! `flip check`: validates a config without starting anything.
//!
//! 1. The parser finds the errors in the file itself.
//! 2. `names` resolves the host names.
//! 3. [`host`] finds the problems that depend on this host. This is skipped if this host is not one
//!    of the servers (`elsewhere`).
//! 4. `reload` asks the daemon what a reload would do with the file.
//! 5. A summary is printed or, with `--downgrade-to`, the result of `downgrade`.
//!
//! Despite its name, `bundle.warnings` collects all problems, errors included.

mod downgrade;
mod host;
mod names;
mod reload;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use flip_core::catalog::Catalog;
use flip_core::config::{ConfigProblem, EDITION, IsolationPolicy, Severity, edition_changes};
use flip_core::placement::overloaded_server;
use flip_runtime::internal::LOADED_FILE;
use flip_systems::flip::files::ConfigBundle;

use crate::cli::{CheckArgs, ConfigArgs};
use crate::commands::output::{exit_with, pluralize};
use crate::config::{self, ConfigLoadError};
use crate::paths::DaemonPaths;
use crate::shared::outcome::Outcome;
use names::NameReport;

/// Runs `flip check`. Exit code: 0 valid, 1 warnings with `--strict`, 2 errors or a file that a
/// reload would refuse.
pub fn run(args: &CheckArgs) -> Outcome {
    let install_path = args.place.as_ref().unwrap_or(&args.config.config);
    let (mut bundle, resolved_lines) = match inspect(&args.config, install_path) {
        Ok(inspected) => inspected,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };
    if bundle.warnings.iter().any(|problem| problem.severity == Severity::Error) {
        config::print_problems(&bundle.warnings);
        return Ok(ExitCode::from(2));
    }

    let stored = stored_catalog(args, &bundle);
    if let Some(release) = &args.downgrade_to {
        if !bundle.warnings.is_empty() {
            config::print_problems(&bundle.warnings);
        }
        return downgrade::run(release, &bundle, stored.as_ref());
    }

    let mut effect = reload::effect(&bundle, stored.as_ref(), &args.state);
    if let Ok(effect) = &mut effect {
        bundle.warnings.append(&mut effect.warnings);
    }
    if !bundle.warnings.is_empty() {
        config::print_problems(&bundle.warnings);
    }

    let effect = match effect {
        Ok(effect) => effect,
        Err(refusal) => return exit_with(2, &refusal),
    };
    print_summary(args, &bundle, &resolved_lines)?;

    if bundle.joining.is_none()
        && let Some(summary) = effect.summary
    {
        writeln!(io::stdout(), "{summary}")?;
    }

    let has_failed = args.strict && !bundle.warnings.is_empty();
    Ok(ExitCode::from(u8::from(has_failed)))
}

/// Reads a config, and adds its problems on this host to its warnings. Also returns a line about
/// each host name that it has resolved.
pub(super) fn inspect(
    args: &ConfigArgs,
    install_path: &Path,
) -> Result<(ConfigBundle, Vec<String>), ConfigLoadError> {
    let mut bundle = config::read_as_if_at(args, install_path)?;

    let names =
        names::resolve_hosts(&mut bundle).map_err(|error| ConfigLoadError(format!("error: {error}")))?;
    let NameReport { resolved_lines, mut problems } = names;
    if !bundle.elsewhere {
        let config_dir = install_path.parent().unwrap_or(Path::new(""));
        problems.splice(..0, host::problems(&bundle.config, &bundle.scripts, config_dir));
    }

    let file = bundle.files.file();
    for HostProblem { severity, key_path, message, help } in problems {
        let path: Vec<_> = key_path.iter().map(String::as_str).collect();
        let problem = ConfigProblem::at(&bundle.files.source(&file), severity, &path, &message, Some(&help));
        bundle.warnings.push(problem);
    }
    bundle.warnings.extend(bundle.script_errors());
    Ok((bundle, resolved_lines))
}

/// Returns the catalog of this host's server, if this user may read its state dir.
fn stored_catalog(args: &CheckArgs, bundle: &ConfigBundle) -> Option<Catalog> {
    if bundle.elsewhere {
        return None;
    }

    let paths = DaemonPaths::new(&args.state, &bundle.config.my().id).ok()?;
    let mut catalog = config::stored_catalog(&paths.server_dir)?;
    // A reload applies only what has changed since the file that was merged last, so add that file.
    let loaded = std::fs::read(paths.server_dir.join(LOADED_FILE)).unwrap_or_default();
    catalog.restore_loaded_file(&loaded, &bundle.local);
    Some(catalog)
}

/// Describes a config that has no errors.
fn print_summary(args: &CheckArgs, bundle: &ConfigBundle, resolved_lines: &[String]) -> io::Result<()> {
    let ConfigBundle { config, warnings, scripts, files, .. } = bundle;
    let mut out = io::stdout();
    let file = args.config.config.display();
    let verdict = if warnings.is_empty() { "fine".to_owned() } else { pluralize(warnings.len(), "warning") };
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

    let script_count = files.names().iter().filter(|name| scripts.get(name).is_some()).count();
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

    for line in resolved_lines {
        writeln!(out, "{line}")?;
    }

    print_advice(bundle)?;

    if bundle.elsewhere {
        let hint = "this host is not one of the configured servers, so its interfaces and programs were not \
         checked; use --id to select a server";
        writeln!(out, "{hint}")?;
    }
    Ok(())
}

/// Prints what is worth knowing about a valid config: its timing, its balance and its edition.
fn print_advice(bundle: &ConfigBundle) -> io::Result<()> {
    let ConfigBundle { config, files, .. } = bundle;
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

    let changes = edition_changes(&files.source(&files.file()));
    if !changes.is_empty() {
        writeln!(
            out,
            "with \"edition\": {EDITION}, these defaults would differ:\n  {}",
            changes.join("\n  ")
        )?;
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
