//! Reads the config that the command line names, for the daemon and for commands such as
//! `flip check`, and warns about what does not fit this host, such as a missing interface.
//!
//! The result is a `ConfigBundle`: the config with its scripts and warnings. `joining` is set if
//! the file lists no servers and only says how to join a cluster. `elsewhere` is true if this host
//! is none of the servers, and then nothing is checked against the host.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::IpAddr;
use std::path::Path;

use flip_core::catalog::{Catalog, disk};
use flip_core::config::{self, Config, ConfigProblem, ConfigSource, Interface, Severity};
use flip_core::internal::host::HostFinding;
use flip_systems::Registry;
use flip_systems::flip::files::{self, ConfigBundle, ReadError};

use crate::cli::ConfigArgs;
use crate::import;

/// Why the config could not be loaded, formatted for printing.
pub struct ConfigLoadError(pub String);

/// Reads the config of a whole cluster.
pub fn read_cluster_config(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    require_cluster_config(args, read_any(args)?)
}

/// Reads the catalog in a server's directory without locking it, so also while its daemon runs.
pub fn stored_catalog(server_dir: &Path) -> Option<Catalog> {
    let bytes = std::fs::read(server_dir.join("catalog")).ok()?;
    disk::read(&bytes).ok().map(|(catalog, _)| catalog)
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

/// Reads the config that the command line names, also that of a server that joins, and checks that
/// its interfaces exist.
pub fn read_any(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    let id = args.id.as_deref();
    let read = files::read_with(&args.config, id, &Registry::default(), false, import::read_config_text);
    check_interfaces(read)
}

/// Like [`read_any`], but also works on a host that is none of the servers. Its interfaces do not
/// matter then.
pub fn read_on_any_host(args: &ConfigArgs) -> Result<ConfigBundle, ConfigLoadError> {
    read_as_if_at(args, &args.config)
}

/// Like [`read_on_any_host`], for a file that will be installed at `place`.
pub fn read_as_if_at(args: &ConfigArgs, place: &Path) -> Result<ConfigBundle, ConfigLoadError> {
    let id = args.id.as_deref();
    let read = files::inspect_copy(&args.config, place, id, &Registry::default(), import::read_config_text);
    let mut bundle = check_interfaces(read)?;
    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(host_warnings(&bundle.files.source(&file), &bundle.config));
    }
    Ok(bundle)
}

/// Finds settings of this host that keep clients from reaching the items. A running daemon repeats
/// this check.
fn host_warnings(source: &ConfigSource, config: &Config) -> Vec<ConfigProblem> {
    let findings = flip_systems::internal::host::findings(config);
    findings.iter().map(|finding| host_warning(source, config, finding)).collect()
}

/// Places a finding at its item or, if it has none, at this server's address.
fn host_warning(source: &ConfigSource, config: &Config, finding: &HostFinding) -> ConfigProblem {
    let path: &[&str] = match finding.item {
        Some((system, item)) => {
            &["cluster", "system", &config.systems[system].name, "data", &item.to_string()]
        }
        None => &["servers", &config.my().id, "ip"],
    };
    ConfigProblem::at(source, Severity::Warning, path, &finding.text, Some(&finding.help))
}

fn check_interfaces(read: Result<ConfigBundle, ReadError>) -> Result<ConfigBundle, ConfigLoadError> {
    let mut bundle = read.map_err(|error| match error {
        ReadError::File(why) => ConfigLoadError(format!("error: {why}")),
        ReadError::Config(problems) => ConfigLoadError(format_problems(&problems)),
    })?;

    if !bundle.elsewhere {
        let file = bundle.files.file();
        bundle.warnings.extend(missing_interfaces(&bundle.files.source(&file), &bundle.config));
    }
    Ok(bundle)
}

fn missing_interfaces(source: &ConfigSource, config: &Config) -> Vec<ConfigProblem> {
    // Without the list of interfaces there is nothing to compare, so there are no warnings.
    let Ok(present) = flip_systems::internal::interfaces::interfaces() else { return Vec::new() };
    let names: Vec<_> = present.iter().map(|interface| interface.name.as_str()).collect();
    let host = flip_systems::internal::host::read().unwrap_or_default();

    let mut problems = Vec::new();
    for system in config.my().systems.iter().map(|at| &config.systems[*at]) {
        let setting = system.config.get("interface").and_then(|name| name.as_str());
        // One warning per interface, because each warning reads the file again to find its place.
        let mut warned = BTreeSet::new();
        let mut auto_warning = None;

        for (index, item) in system.items.iter().enumerate() {
            let index = index.to_string();
            let item_path = ["cluster", "system", &system.name, "data", &index];
            for part in item.ip.iter().flat_map(|ip| &ip.parts) {
                let Interface::Name(name) = &part.interface else {
                    if auto_warning.is_none() {
                        let matching =
                            flip_systems::internal::interfaces::with_network_of(&present, part.net.addr());
                        auto_warning = auto_interface_warning(source, &matching, part.net.addr(), &item_path);
                    }
                    continue;
                };

                let exists = names.contains(&name.as_str()) || host.nic(name).is_some();
                if exists || !warned.insert(name) {
                    continue;
                }

                // Point to where the name is written: the system's setting, or else the item.
                let path = if setting == Some(name) {
                    interface_path(source, &config.my().id, &system.name)
                } else {
                    item_path.to_vec()
                };
                problems.push(missing_interface_warning(source, name, &names, &path));
            }
        }

        if let Some(warning) = auto_warning {
            problems.push(warning);
        }
    }
    problems
}

/// Warns that the interface `name` is not among those that are `present`.
fn missing_interface_warning(
    source: &ConfigSource,
    name: &str,
    present: &[&str],
    path: &[&str],
) -> ConfigProblem {
    let message = format!("interface \"{name}\" is not on this host, so no address can be assigned to it");
    let help = format!("this host has: {}", present.join(", "));
    ConfigProblem::at(source, Severity::Warning, path, &message, Some(&help))
}

/// Warns about an address with interface `auto`, unless exactly one interface is in its network.
fn auto_interface_warning(
    source: &ConfigSource,
    matching: &[&str],
    address: IpAddr,
    path: &[&str],
) -> Option<ConfigProblem> {
    let found = match matching {
        [_] => return None,
        [] => "no interface of this host is currently in the same subnet".to_owned(),
        _ => format!("several interfaces ({}) are in its subnet", matching.join(" and ")),
    };
    let message = format!("the interface of {address} is `auto`, but {found}");
    let help = "specify the interface; ignore this warning if exactly one interface will be in that subnet \
        by the time the item moves to this server";
    Some(ConfigProblem::at(source, Severity::Warning, path, &message, Some(help)))
}

/// Returns where the interface of a system is set for this server: in the server's config, the
/// system's or the cluster's.
fn interface_path<'a>(source: &ConfigSource, server: &'a str, system: &'a str) -> Vec<&'a str> {
    let candidates = [
        vec!["servers", server, "config", "interface"],
        vec!["cluster", "system", system, "config", "interface"],
        vec!["cluster", "systems", system, "config", "interface"],
        vec!["cluster", "config", "interface"],
    ];
    let found = candidates.into_iter().find(|path| config::has_key(source, path));
    found.unwrap_or_else(|| vec!["cluster"])
}

fn format_problems(problems: &[ConfigProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n\n")
}

/// Prints problems to standard error, with an empty line between them.
pub fn print_problems(problems: &[ConfigProblem]) {
    // Ignore a closed standard error.
    let _ = writeln!(std::io::stderr(), "{}", format_problems(problems));
}
