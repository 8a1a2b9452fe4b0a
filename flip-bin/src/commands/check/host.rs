//! Finds the problems of a config that depend on this host: missing programs, users and
//! certificates, and addresses that are already configured.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use flip_core::config::{
    AdminConfig, Check, CheckKind, Config, Executable, HookContext, IsolationPolicy, Severity, System,
};
use flip_systems::flip::files::host_name;
use flip_systems::internal::{privileges, tls};
use flip_systems::ip::{self, HostItem};
use rustls::pki_types::{ServerName, UnixTime};

use super::HostProblem;
use crate::daemon::api::AccessControl;
use crate::shared::certificates::read_certificates;
use crate::shared::lint;
use crate::shared::programs::{check_executable, programs};

/// Returns all problems. Paths in the config are relative to `config_dir`.
pub(super) fn problems(config: &Config, config_dir: &Path) -> Vec<HostProblem> {
    let mut problems = Vec::new();
    check_admin_files(config, config_dir, &mut problems);

    if let Some(user) = &config.privileges.user
        && let Err(error) = privileges::find_user(user)
    {
        let help = "the daemon cannot start unless this user exists";
        problems.push(HostProblem::warning(vec!["user".into()], error.to_string(), help));
    }

    check_unmanaged_addresses(config, &mut problems);
    check_fencing(config, &mut problems);
    check_prefixes_on_lo(config, &mut problems);

    for system in &config.systems {
        check_hooks(system, &mut problems);
        check_commands(&system.checks, system.hooks.context, &system_key(&system.name, &[]), &mut problems);
        for (at, item) in system.items.iter().enumerate() {
            check_commands(
                &item.checks,
                system.hooks.context,
                &system_key(&system.name, &["data", &at.to_string()]),
                &mut problems,
            );
        }
    }
    problems
}

/// Checks the tokens and certificates of the API.
fn check_admin_files(config: &Config, config_dir: &Path, problems: &mut Vec<HostProblem>) {
    let Some(admin) = &config.admin else { return };

    if let Err(error) = AccessControl::read(admin, config_dir) {
        // An unreadable file is only a warning, because the daemon may run as another user than
        // this check.
        let (severity, help) = if error.chain().any(|cause| cause.is::<io::Error>()) {
            (Severity::Warning, "the daemon cannot start unless it can read this file")
        } else {
            (Severity::Error, "the daemon cannot start until this error is fixed")
        };
        let problem = HostProblem::warning(vec!["admin".into()], format!("{error:#}"), help);
        problems.push(HostProblem { severity, ..problem });
    }

    let me = config.my();
    if let Some(why) = certificate_problem(admin, config_dir, &me.id, me.addr.ip()) {
        let help = "clients will reject this certificate: create one with the correct subjectAltName (see \
            docs/security.md)";
        problems.push(HostProblem::warning(["admin", "tls", "cert"].map(str::to_owned).to_vec(), why, help));
    }
}

/// Returns why a client would refuse the certificate of the API, even if the client trusts that
/// certificate or the authority that signed it. Returns `None` if the certificate is good for one
/// of the names that clients may use. `check_admin_files` reports files that cannot be read.
fn certificate_problem(
    admin: &AdminConfig,
    config_dir: &Path,
    id: &str,
    own_address: IpAddr,
) -> Option<String> {
    let certificates = read_certificates(&config_dir.join(&admin.tls.as_ref()?.cert)).ok()?;
    let leaf = certificates.first()?;
    let verifier = tls::verifier(vec![leaf.clone()]).ok()?;

    let address = if admin.listen.ip().is_unspecified() { own_address } else { admin.listen.ip() };
    let names = admin.hosts.iter().cloned().chain([address.to_string(), id.to_owned(), host_name()]);
    let names = names.chain(["localhost".to_owned()]);

    let mut first_error = None;
    for name in names.filter_map(|name| ServerName::try_from(name).ok()) {
        match verifier.verify_server_cert(leaf, &certificates[1..], &name, &[], UnixTime::now()) {
            Ok(_) => return None,
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map(|error| tls::explain(&io::Error::other(error)))
}

/// Finds items whose addresses are set up on this host outside of flip.
fn check_unmanaged_addresses(config: &Config, problems: &mut Vec<HostProblem>) {
    // Without the kernel's list there is nothing to compare.
    for HostItem { system, item, found } in ip::host_items(config).unwrap_or_default() {
        let spec = &config.systems[system];
        // In a trial, another tool is expected to have the addresses.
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
}

/// Reports a kernel that cannot fence. Only root can test for it.
fn check_fencing(config: &Config, problems: &mut Vec<HostProblem>) {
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
        // An item has no neighbours if all its addresses are on `lo`.
        let items_on_lo = system.items.iter().enumerate().filter(|(_, item)| !item.has_neighbours());
        for (at, item) in items_on_lo {
            let with_route = item
                .ip
                .iter()
                .flat_map(|ip| &ip.parts)
                .find(|part| part.net.prefix_len() < part.net.max_prefix_len() && !part.noprefixroute);
            let Some(part) = with_route else { continue };

            let path = system_key(&system.name, &["data", &at.to_string()]);
            let net = part.net;
            let subnet = net.trunc();
            let message =
                format!("{net} is on `lo`: this prefix length makes all other hosts in {subnet} unreachable");
            problems.push(HostProblem::warning(path, message, "remove the prefix"));
        }
    }
}

/// Checks the programs that a system runs as hooks.
fn check_hooks(system: &System, problems: &mut Vec<HostProblem>) {
    for (key, program, consequence) in programs(system) {
        let path = || system_key(&system.name, &[key]);
        if let Err(why) = check_executable(Path::new(&program.path)) {
            let message = format!("{program} {why}");
            problems.push(HostProblem::warning(path(), message, consequence));
            continue;
        }
        let is_check = false;
        for warning in lint::check_program(program, system.hooks.context, is_check) {
            problems.push(HostProblem::warning(path(), warning.message, warning.help));
        }
    }
}

/// Checks the programs of health checks. `owner` is the key path of their system or item.
fn check_commands(checks: &[Check], context: HookContext, owner: &[String], problems: &mut Vec<HostProblem>) {
    for (at, check) in checks.iter().enumerate() {
        let CheckKind::Exec { command, args } = &check.kind else { continue };
        let path = [owner, &["checks".into(), at.to_string(), "command".into()]].concat();

        let program = Executable { path: command.clone(), args: args.clone() };
        if let Err(why) = check_executable(Path::new(command)) {
            let message = format!("check command {program} {why}");
            let help = "the check will fail until the command can be executed";
            problems.push(HostProblem::warning(path, message, help));
            continue;
        }

        let is_check = true;
        for warning in lint::check_program(&program, context, is_check) {
            problems.push(HostProblem::warning(path.clone(), warning.message, warning.help));
        }
    }
}

/// Returns the path of a key in the config of a system.
pub(super) fn system_key(system: &str, keys: &[&str]) -> Vec<String> {
    ["cluster", "system", system].iter().chain(keys).map(ToString::to_string).collect()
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
