//! Reads the config that the command line names, for the daemon and for commands such as
//! `flip check`, and warns about what does not fit this host, such as a missing interface.
//!
//! The result is a `ConfigBundle`: the config with its scripts and warnings. `joining` is set if
//! the file lists no servers and only says how to join a cluster. `elsewhere` is true if this host
//! is none of the servers, and then nothing is checked against the host.

mod effective;
mod host_warnings;

use std::io::Write;
use std::path::{Path, PathBuf};

use flip_core::config::{Config, ConfigProblem};
use flip_systems::Registry;
use flip_systems::flip::files::{self, ConfigBundle, ConfigFiles, ReadError, UnlistedHost};
use flip_systems::internal::HostMark;

use crate::cli::{ConfigArgs, StateArgs};
use crate::{import, paths};
pub use effective::{EffectiveConfig, drop_outdated_warnings};
use host_warnings::{interface_warnings, reachability_warnings};

/// Why the config could not be loaded, formatted for printing.
pub struct ConfigLoadError(pub String);

/// Reads the file of this host's daemon, which may be one for joining. It is an error if this host
/// is not one of its servers.
pub fn read_for_this_server(args: &ConfigArgs, state: &StateArgs) -> Result<ConfigBundle, ConfigLoadError> {
    let mut files = open(args, &args.config, UnlistedHost::ReadAsItself)?;
    if let Some(dir) = server_dir(&files, state) {
        files.set_server_dir(dir);
    }

    let mut bundle = read(&files)?;
    add_interface_warnings(&mut bundle);
    Ok(bundle)
}

/// Reads a file alone, also on a host that is none of its servers.
pub fn read_alone(args: &ConfigArgs, place: &Path) -> Result<ConfigBundle, ConfigLoadError> {
    read(&open(args, place, UnlistedHost::ReadAsFirstServer)?)
}

/// Opens a file that is, or will be, installed at `place`.
fn open(args: &ConfigArgs, place: &Path, unlisted: UnlistedHost) -> Result<ConfigFiles, ConfigLoadError> {
    let (path, id) = (&args.config, args.id.as_deref());
    let opened = files::open(path, place, id, &Registry::default(), unlisted, import::read_config_text);

    opened.map_err(|error| {
        let is_missing = matches!(path.try_exists(), Ok(false));
        let help =
            if is_missing { "\nhelp: `flip init` writes a first config; see `flip init --help`" } else { "" };
        ConfigLoadError(format!("error: {error}{help}"))
    })
}

fn read(files: &ConfigFiles) -> Result<ConfigBundle, ConfigLoadError> {
    files.read().map_err(|error| match error {
        ReadError::File(why) => ConfigLoadError(format!("error: {why}")),
        ReadError::Config(problems) => ConfigLoadError(format_problems(&problems)),
    })
}

/// Returns the folder in the state dir that belongs to the server of a config.
fn server_dir(files: &ConfigFiles, state: &StateArgs) -> Option<PathBuf> {
    Some(paths::server_dir(&paths::state_dir(state).ok()?, &files.server_id()?))
}

/// Returns the mark under which the daemon of a config has last added addresses.
pub fn last_mark(config: &Config, state: &StateArgs) -> usize {
    let dir = paths::state_dir(state).map(|dir| paths::server_dir(&dir, &config.my().id));
    dir.ok().and_then(|dir| HostMark::stored(&dir)).unwrap_or_else(|| config.position_on_host())
}

/// Warns of interfaces that this host lacks, and of servers that it cannot reach.
pub fn add_network_warnings(bundle: &mut ConfigBundle) {
    add_interface_warnings(bundle);
    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(reachability_warnings(&bundle.files.source(&file), &bundle.config));
    }
}

fn add_interface_warnings(bundle: &mut ConfigBundle) {
    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(interface_warnings(&bundle.files.source(&file), &bundle.config));
    }
}

fn format_problems(problems: &[ConfigProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n\n")
}

/// Prints problems to standard error, with an empty line between them.
pub fn print_problems(problems: &[ConfigProblem]) {
    if !problems.is_empty() {
        // Ignore a closed standard error.
        let _ = writeln!(std::io::stderr(), "{}", format_problems(problems));
    }
}

fn print_note(text: &str) {
    // Ignore a closed standard error.
    let _ = writeln!(std::io::stderr(), "note: {text}");
}
