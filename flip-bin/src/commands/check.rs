//! `flip check`: validates a config without starting anything.
//!
//! The parser finds the errors in the file itself. This module adds the problems that depend on this host:
//! missing programs, users and certificates, and addresses that are already configured. These are skipped
//! if this host is not one of the servers (`elsewhere`).

mod downgrade;
mod names;
mod reload;

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use flip_core::catalog::Catalog;
use flip_core::config::{
    AdminConfig, CheckKind, Config, ConfigProblem, EDITION, Executable, IpItemAddress, IsolationPolicy,
    Severity, edition_changes,
};
use flip_core::placement::overloaded_server;
use flip_runtime::internal::LOADED_FILE;
use flip_systems::flip::files::{ConfigBundle, host_name};
use flip_systems::internal::{privileges, tls};
use flip_systems::ip::{self, HostItem};
use flip_systems::lua::Scripts;
use rustls::pki_types::{ServerName, UnixTime};

use crate::cli::CheckArgs;
use crate::commands::output::{exit_with, pluralize};
use crate::config::{self, ConfigLoadError};
use crate::daemon::api::AccessControl;
use crate::paths::DaemonPaths;
use crate::shared::certificates::read_certificates;
use crate::shared::lint;
use crate::shared::outcome::Outcome;
use crate::shared::programs::{check_executable, programs};

pub fn run(args: &CheckArgs) -> Outcome {
    let install_path = args.place.as_ref().unwrap_or(&args.config.config);
    let mut bundle = match config::read_as_if_at(&args.config, install_path) {
        Ok(bundle) => bundle,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };
    let (resolved_lines, mut problems) =
        names::resolve_hosts(&mut bundle.config, &bundle.members, bundle.elsewhere)?;
    if !bundle.elsewhere {
        let config_dir = install_path.parent().unwrap_or(Path::new(""));
        problems.splice(..0, host_problems(&bundle.config, &bundle.scripts, config_dir));
    }
    let file = bundle.files.file();
    for HostProblem { severity, key_path, message, help } in problems {
        let path: Vec<_> = key_path.iter().map(String::as_str).collect();
        let problem = ConfigProblem::at(&bundle.files.source(&file), severity, &path, &message, Some(&help));
        bundle.warnings.push(problem);
    }
    bundle.warnings.extend(bundle.script_errors());
    if bundle.warnings.iter().any(|problem| problem.severity == Severity::Error) {
        config::print_problems(&bundle.warnings);
        return Ok(ExitCode::from(2));
    }

    let stored = stored_catalog(args, &bundle);
    let mut effect = reload::effect(&bundle, stored.as_ref(), &args.state);
    if let Ok(effect) = &mut effect {
        bundle.warnings.append(&mut effect.warnings);
    }
    if !bundle.warnings.is_empty() {
        config::print_problems(&bundle.warnings);
    }
    if let Some(release) = &args.downgrade_to {
        return downgrade::run(release, &file, bundle.files.text(), stored.as_ref());
    }

    let effect = match effect {
        Ok(effect) => effect,
        Err(refusal) => return exit_with(2, &refusal),
    };
    print_summary(args, &bundle, &resolved_lines)?;
    if let Some(summary) = effect.summary.filter(|_| bundle.joining.is_none()) {
        writeln!(io::stdout(), "{summary}")?;
    }
    Ok(ExitCode::from(u8::from(args.strict && !bundle.warnings.is_empty())))
}

/// Returns the catalog of this host's server, if this user may read its state dir.
fn stored_catalog(args: &CheckArgs, bundle: &ConfigBundle) -> Option<Catalog> {
    if bundle.elsewhere {
        return None;
    }

    let paths = DaemonPaths::new(&args.state, &bundle.config.my().id).ok()?;
    let mut catalog = config::stored_catalog(&paths.server_dir)?;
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
        let (id, addr) = (&me.id, me.addr);
        let or = bundle.local.bootstrap().map_or("", |_| ", or bootstrap one with its seeds,");
        return writeln!(
            out,
            "{file}: {verdict} for server {id}, which will join an existing cluster{or} and listen on {addr}"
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
    let takes_alone =
        config.systems.iter().flat_map(|it| &it.items).any(|it| it.policy.isolated == IsolationPolicy::Take);
    if config.servers.len() > 1 && (config.quorum < config.voters.len() || takes_alone) {
        writeln!(out, "{}", config.trade())?;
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
    if bundle.elsewhere {
        let hint = "this host is not one of the configured servers, so its interfaces and programs were not \
         checked; use --id to select a server";
        writeln!(out, "{hint}")?;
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

/// Returns the path of a key in the config of a system.
fn system_key(system: &str, keys: &[&str]) -> Vec<String> {
    ["cluster", "system", system].iter().chain(keys).map(ToString::to_string).collect()
}

fn host_problems(config: &Config, scripts: &Scripts, config_dir: &Path) -> Vec<HostProblem> {
    let mut problems = Vec::new();
    let me = config.my();
    if let Some(Err(error)) = config.admin.as_ref().map(|admin| AccessControl::read(admin, config_dir)) {
        let (severity, help) = if error.chain().any(|cause| cause.is::<io::Error>()) {
            (Severity::Warning, "the daemon cannot start unless it can read this file")
        } else {
            (Severity::Error, "the daemon cannot start until this error is fixed")
        };
        let problem = HostProblem::warning(vec!["admin".into()], format!("{error:#}"), help);
        problems.push(HostProblem { severity, ..problem });
    }
    if let Some(why) =
        config.admin.as_ref().and_then(|admin| certificate_problem(admin, config_dir, &me.id, me.addr.ip()))
    {
        let help = "clients will reject this certificate: create one with the correct subjectAltName (see \
            docs/checks.md)";
        problems.push(HostProblem::warning(["admin", "tls", "cert"].map(str::to_owned).to_vec(), why, help));
    }
    if let Some(Err(error)) = config.privileges.user.as_deref().map(privileges::find_user) {
        let help = "the daemon cannot start unless this user exists";
        problems.push(HostProblem::warning(vec!["user".into()], error.to_string(), help));
    }
    check_host_items(config, &mut problems);
    check_prefixes_on_lo(config, &mut problems);
    for system in &config.systems {
        for (key, name) in [("alive", &system.alive), ("down", &system.down)] {
            if let Some(message) = scripts.get(name).and_then(|script| script.problem()) {
                let path = system_key(&system.name, &[key]);
                let help = "the item will fail on this server until this is fixed";
                problems.push(HostProblem::warning(path, message, help));
            }
        }
        for (key, program, consequence) in programs(system) {
            let path = || system_key(&system.name, &[key]);
            if let Err(why) = check_executable(Path::new(&program.path)) {
                let message = format!("{} {why}", program.path);
                problems.push(HostProblem::warning(path(), message, consequence));
                continue;
            }
            for warning in lint::check_program(program, false) {
                problems.push(HostProblem::warning(path(), warning.message, warning.help));
            }
        }
        let own = system.checks.iter().enumerate();
        let own = own.map(|check| (system_key(&system.name, &[]), check));
        let items = system.items.iter().enumerate().flat_map(|(item, spec)| {
            let owner = system_key(&system.name, &["data", &item.to_string()]);
            spec.checks.iter().enumerate().map(move |check| (owner.clone(), check))
        });
        for (owner, (n, check)) in own.chain(items) {
            let CheckKind::Exec { command, args } = &check.kind else { continue };
            let path = [owner, vec!["checks".into(), n.to_string(), "command".into()]].concat();
            let program = Executable { path: command.clone(), args: args.clone() };
            if let Err(why) = check_executable(Path::new(command)) {
                let message = format!("check command {command} {why}");
                let help = "the check will fail until the command can be executed";
                problems.push(HostProblem::warning(path, message, help));
                continue;
            }
            for warning in lint::check_program(&program, true) {
                problems.push(HostProblem::warning(path.clone(), warning.message, warning.help));
            }
        }
    }
    problems
}

/// Returns why a client would refuse the certificate of the API, even if it trusts that certificate
/// or the authority that signed it. None if the certificate is good for one of the names that
/// clients may use. Files that cannot be read are reported elsewhere.
fn certificate_problem(
    admin: &AdminConfig,
    config_dir: &Path,
    id: &str,
    own_address: IpAddr,
) -> Option<String> {
    let certificates = read_certificates(&config_dir.join(&admin.tls.as_ref()?.cert)).ok()?;
    let own = certificates.first()?;
    let verifier = tls::verifier(vec![own.clone()]).ok()?;
    let address = if admin.listen.ip().is_unspecified() { own_address } else { admin.listen.ip() };
    let names = admin.hosts.iter().cloned().chain([address.to_string(), id.to_owned(), host_name()]);
    let names = names.chain(["localhost".to_owned()]);
    let mut first = None;
    for name in names.filter_map(|name| ServerName::try_from(name).ok()) {
        match verifier.verify_server_cert(own, &certificates[1..], &name, &[], UnixTime::now()) {
            Ok(_) => return None,
            Err(error) => first = first.or(Some(error)),
        }
    }
    first.map(|error| tls::explain(&io::Error::other(error)))
}

/// Finds items whose addresses are set up on this host outside of flip, and a kernel that cannot
/// remove the addresses of expired leases in time.
fn check_host_items(config: &Config, problems: &mut Vec<HostProblem>) {
    // Without the kernel's list there is nothing to compare.
    for HostItem { system, item, found } in ip::host_items(config).unwrap_or_default() {
        let spec = &config.systems[system];
        if spec.trial {
            continue;
        }
        let path = system_key(&spec.name, &["data", &item.to_string()]);
        let name = &spec.items[item].name;
        let message = format!("{found} of item {name} is already set up on this host outside of flip");
        let help = "no server can acquire the item until this address is removed. If another tool manages \
            the address, see docs/keepalived.md; otherwise remove it from the host's network configuration, \
            or remove the item";
        problems.push(HostProblem::warning(path, message, help));
    }
    let mut systems = config.my().systems.iter().map(|system| &config.systems[*system]);
    let leased = systems.find(|system| {
        system.items.iter().any(|item| item.policy.isolated == IsolationPolicy::Drop && item.ip.is_some())
    });
    if let Some(system) = leased
        && rustix::process::geteuid().is_root()
        && let Err(why) = ip::can_fence()
    {
        let path = system_key(&system.name, &[]);
        let message = format!("cannot fence the \"drop\" addresses of this system: {why}");
        let help = "duplicate addresses are possible: if the daemon is killed, the kernel may remove its \
         addresses seconds to minutes late. Without fencing, this server uses leases of 4 s or more";
        problems.push(HostProblem::warning(path, message, help));
    }
}

/// Finds addresses on `lo` that have a network prefix: the kernel would treat that whole network as
/// local.
fn check_prefixes_on_lo(config: &Config, problems: &mut Vec<HostProblem>) {
    for system in config.my().systems.iter().map(|system| &config.systems[*system]) {
        for (at, item) in system.items.iter().enumerate().filter(|(_, item)| !item.has_neighbours()) {
            let has_route = |part: &&IpItemAddress| {
                part.net.prefix_len() < part.net.max_prefix_len() && !part.noprefixroute
            };
            let Some(part) = item.ip.iter().flat_map(|ip| &ip.parts).find(has_route) else { continue };
            let path = system_key(&system.name, &["data", &at.to_string()]);
            let (net, subnet) = (part.net, part.net.trunc());
            let message =
                format!("{net} is on `lo`: this prefix length makes all other hosts in {subnet} unreachable");
            problems.push(HostProblem::warning(path, message, "remove the prefix"));
        }
    }
}

#[cfg(test)]
mod tests {
    use flip_core::config::AdminTls;

    use super::*;

    #[test]
    fn a_certificate_is_read_as_clients_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let admin = |names: &[&str], last_year| {
            let mut params =
                rcgen::CertificateParams::new(names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>())
                    .unwrap();
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            let key = rcgen::KeyPair::generate().unwrap();
            std::fs::write(dir.path().join("cert.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
            let tls = AdminTls { cert: "cert.pem".into(), key: "key.pem".into(), client_ca: None };
            let hosts = vec!["flip.example.org".to_owned()];
            let listen = ([10, 0, 0, 1], 7600).into();
            let admin =
                AdminConfig { listen, token_file: None, read_token_file: None, tls: Some(tls), hosts };
            certificate_problem(&admin, dir.path(), "web1", [10, 0, 0, 2].into())
        };
        assert_eq!(admin(&["flip.example.org"], 2999), None);
        assert_eq!(admin(&["10.0.0.1"], 2999), None);
        assert_eq!(admin(&["web1"], 2999), None);
        let other = admin(&["other.example.org"], 2999).unwrap();
        assert!(other.contains("is valid for other.example.org, not for flip.example.org"), "{other}");
        assert!(admin(&["flip.example.org"], 2021).is_some_and(|why| why.contains("expired")));
    }
}
