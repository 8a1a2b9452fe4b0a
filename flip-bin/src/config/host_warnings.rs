//! Warns about what in a config does not fit this host, such as a missing interface. Each warning
//! points to a place in the file by its key path, such as `["servers", "web1", "ip"]`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use flip_core::config::{self, Config, ConfigProblem, ConfigSource, Interface, Severity};
use flip_core::internal::host::HostFinding;
use flip_systems::internal::interfaces;

/// Finds settings of this host that keep clients from reaching the items. A running daemon repeats
/// this check.
pub(super) fn reachability_warnings(source: &ConfigSource, config: &Config) -> Vec<ConfigProblem> {
    let findings = flip_systems::internal::host::findings(config);
    findings.iter().map(|finding| finding_to_warning(source, config, finding)).collect()
}

/// Places a finding at its item or, if it has none, at this server's address.
fn finding_to_warning(source: &ConfigSource, config: &Config, finding: &HostFinding) -> ConfigProblem {
    let path: &[&str] = match finding.item {
        Some((system, item)) => {
            &["cluster", "system", &config.systems[system].name, "data", &item.to_string()]
        }
        None => &["servers", &config.my().id, "ip"],
    };
    ConfigProblem::at(source, Severity::Warning, path, &finding.text, Some(&finding.help))
}

/// Warns about each interface that this server's addresses need and that this host lacks.
pub(super) fn interface_warnings(source: &ConfigSource, config: &Config) -> Vec<ConfigProblem> {
    // Without the list of interfaces there is nothing to compare, so there are no warnings.
    let Ok(present) = interfaces::interfaces() else { return Vec::new() };
    let names: Vec<_> = present.iter().map(|interface| interface.name.as_str()).collect();
    let host = flip_systems::internal::host::read().unwrap_or_default();
    // `host.nic` also finds an interface by one of its alternative names.
    let exists = |name: &str| names.contains(&name) || host.nic(name).is_some();

    let mut problems = Vec::new();
    for system in config.my().systems.iter().map(|at| &config.systems[*at]) {
        let system_interface = system.config.get("interface").and_then(|name| name.as_str());
        // One warning per interface, because each warning reads the file again to find its place.
        let mut warned = BTreeSet::new();
        let mut auto_warning = None;

        for (index, item) in system.items.iter().enumerate() {
            let index = index.to_string();
            let item_path = ["cluster", "system", &system.name, "data", &index];
            // An item may have several addresses (`parts`), each with its own interface.
            for part in item.ip.iter().flat_map(|ip| &ip.parts) {
                let Interface::Name(name) = &part.interface else {
                    // The interface is `auto`: the one in the subnet of the address.
                    if auto_warning.is_none() {
                        let matching = interfaces::with_network_of(&present, part.net.addr());
                        auto_warning = auto_interface_warning(source, &matching, part.net.addr(), &item_path);
                    }
                    continue;
                };
                if exists(name) || !warned.insert(name) {
                    continue;
                }

                // Point to where the name is written: the system's setting, or else the item.
                let path = if system_interface == Some(name) {
                    interface_path(source, &config.my().id, &system.name)
                } else {
                    item_path.to_vec()
                };
                problems.push(missing_interface_warning(source, name, &names, &path));
            }
        }
        problems.extend(auto_warning);
    }
    problems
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
