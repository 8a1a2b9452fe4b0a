//! Reads the config that the command line names, for the daemon and for commands such as
//! `flip check`, and warns about what does not fit this host, such as a missing interface.
//!
//! The result is a `ConfigBundle`: the config with its scripts and warnings. `joining` is set if
//! the file lists no servers and only says how to join a cluster. `elsewhere` is true if this host
//! is none of the servers, and then nothing is checked against the host.

mod host_warnings;

use std::io::Write;
use std::path::Path;

use flip_core::catalog::{Catalog, disk};
use flip_core::config::ConfigProblem;
use flip_systems::Registry;
use flip_systems::flip::files::{self, ConfigBundle, ReadError};

use crate::cli::ConfigArgs;
use crate::import;
use host_warnings::{interface_warnings, reachability_warnings};

/// Why the config could not be loaded, formatted for printing.
pub struct ConfigLoadError(pub String);

/// Reads the config, which may be one for joining. It is an error if this host is not one of its
/// servers.
pub fn read_for_this_server(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    let id = args.id.as_deref();
    let on_any_host = false;
    let read =
        files::read_with(&args.config, id, &Registry::default(), on_any_host, import::read_config_text);
    with_interface_warnings(&args.config, read)
}

/// Like [`read_for_this_server`], but also works on a host that is none of the servers. Its
/// interfaces do not matter then.
pub fn read_on_any_host(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    read_as_if_at(args, &args.config)
}

/// Like [`read_on_any_host`], for a file that will be installed at `place`.
pub fn read_as_if_at(args: &ConfigArgs, place: &Path) -> Result<ConfigBundle, ConfigLoadError> {
    let id = args.id.as_deref();
    let read = files::inspect_copy(&args.config, place, id, &Registry::default(), import::read_config_text);
    let mut bundle = with_interface_warnings(&args.config, read)?;
    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(reachability_warnings(&bundle.files.source(&file), &bundle.config));
    }
    Ok(bundle)
}

/// Reads the config of a whole cluster.
pub fn read_cluster_config(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    require_cluster_config(args, read_for_this_server(args)?)
}

/// Rejects the config of a joining server, which does not list the cluster's servers.
pub fn require_cluster_config(
    args: &ConfigArgs,
    bundle: ConfigBundle,
) -> Result<ConfigBundle, ConfigLoadError> {
    if bundle.joining.is_some() {
        return Err(ConfigLoadError(format!(
            "error: {} is a config for joining a cluster (it has `bind` but no `servers`); \
             expected a config with `servers`",
            args.config.display()
        )));
    }
    Ok(bundle)
}

/// Reads the catalog in a server's directory. This takes no lock, so it also works while the daemon
/// runs.
pub fn stored_catalog(server_dir: &Path) -> Option<Catalog> {
    let bytes = std::fs::read(server_dir.join("catalog")).ok()?;
    disk::read(&bytes).ok().map(|(catalog, _)| catalog)
}

fn with_interface_warnings(
    path: &Path,
    read: Result<ConfigBundle, ReadError>,
) -> Result<ConfigBundle, ConfigLoadError> {
    let mut bundle = read.map_err(|error| match error {
        ReadError::File(why) if matches!(path.try_exists(), Ok(false)) => ConfigLoadError(format!(
            "error: {why}\nhelp: `flip init` writes a first config; see `flip init --help`"
        )),
        ReadError::File(why) => ConfigLoadError(format!("error: {why}")),
        ReadError::Config(problems) => ConfigLoadError(format_problems(&problems)),
    })?;

    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(interface_warnings(&bundle.files.source(&file), &bundle.config));
    }
    Ok(bundle)
}

fn format_problems(problems: &[ConfigProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n\n")
}

/// Prints problems to standard error, with an empty line between them.
pub fn print_problems(problems: &[ConfigProblem]) {
    // Ignore a closed standard error.
    let _ = writeln!(std::io::stderr(), "{}", format_problems(problems));
}
