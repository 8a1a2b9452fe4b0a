//! Gets this server into its cluster before its node starts. flip-runtime does the joining itself;
//! this module tells the operator what the server waits for, and completes the config.
//!
//! There are two kinds of config files. One lists all `servers`. The other is a file for joining
//! (`bundle.joining`): it has only this server's settings, and the server gets the catalog from a
//! seed, which may be any running member.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use flip_core::catalog::{self, Catalog};
use flip_core::config::{BIND, ConfigProblem, Severity};
use flip_core::internal::host::nat_hint;
use flip_core::internal::{JoinError, ServerFile, WaitReason, secrets_in_arguments};
use flip_runtime::environment::{Host, HostSockets, Sockets};
use flip_runtime::internal::{EnterError, LifecycleHost, StartingServer};
use flip_runtime::net::stream::listen_freebind;
use flip_runtime::net::udp::UdpPort;
use flip_runtime::state::StateDir;
use flip_systems::flip::files::ConfigBundle;
use flip_systems::internal::host;
use flip_systems::internal::udp::is_local_address;

use super::startup_wait::{self, WaitOutcome, WaitReporter};
use super::{EXIT_INVALID_CONFIG, privileges};
use crate::cli::DaemonArgs;
use crate::paths::DaemonPaths;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::outcome::Failure;

/// How long a server that must not begin a cluster looks for one, for each other server.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_ASKED_MEMBERS: usize = 10;

/// Returns whether this host has an address.
pub fn is_local(addr: SocketAddr) -> bool {
    is_local_address(addr.ip())
}

/// Locks the state dir, joins the cluster or waits for an address if necessary, and completes
/// `bundle` with the cluster's config. Returns `None` if a signal stopped the wait.
///
/// This runs before the log or any other thread starts: privileges are dropped later, and which
/// ones depends on the cluster's config.
pub fn enter_cluster(
    bundle: &mut ConfigBundle,
    args: &DaemonArgs,
    paths: &DaemonPaths,
) -> Result<Option<StartingServer>, Failure> {
    let file = server_file(bundle, args)?;
    privileges::prepare_state_dirs(&bundle.config.privilege_plan(), paths)?;

    let mut notes = Vec::new();
    let mut server = StartingServer::load(file, Some(StateDir::open(&paths.server_dir)?), &mut notes)?;
    for note in &notes {
        journal::log(SyslogPriority::Warning, note);
    }
    // `load` has filled in the last known addresses of servers with host names, so copy its result.
    bundle.config.clone_from(&server.server().file.config);
    bundle.local.clone_from(&server.server().file.local);

    // A server that has lost its state dir cannot tell whether its cluster runs. So it asks the
    // others before it refuses.
    let would_begin = server.server().stored.catalog.is_none()
        && (!server.server().needs_catalog() || bundle.local.bootstrap().is_some());
    if would_begin && let Some(fault) = fault_of_new_cluster(bundle) {
        server.forbid_new_cluster();
        let others = bundle.config.servers.len() - 1 + bundle.members.len();
        let timeout = MEMBER_TIMEOUT * others.min(MAX_ASKED_MEMBERS) as u32;

        let refusal = || Failure {
            code: EXIT_INVALID_CONFIG,
            error: anyhow!("cannot begin a new cluster with {}: {fault}", bundle.files.file()),
        };
        let result = startup_wait::serve_while_waiting(&bundle.config, &paths.socket, async |_| {
            let mut host = DaemonHost { bundle, reporter: None, sockets: None };
            server.enter(&Host::default(), &mut host, Some(timeout)).await
        })?;
        let Some(result) = result else { return Ok(None) };
        result.map_err(|_| refusal())?;
    }

    // True if the server joins in this run, and not if it has joined in an earlier one.
    let is_joining = bundle.joining.is_some() && server.server().needs_catalog();
    // Most starts resume at once. They skip the wait with its runtime, signal handlers and
    // temporary API.
    if !server.server().can_resume(&is_local)
        && wait_until_startable(&mut server, bundle, args, paths)? == WaitOutcome::StoppedBySignal
    {
        return Ok(None);
    }

    if bundle.joining.is_some()
        && let Some(catalog) = &server.server().stored.catalog
    {
        if is_joining {
            print_voter_status(catalog, bundle);
        }
        adopt_cluster_config(bundle, catalog)?;
    }
    Ok(Some(server))
}

/// Returns the fault that only a cluster may have which has it already.
fn fault_of_new_cluster(bundle: &ConfigBundle) -> Option<String> {
    // The file of vippy need not have a secret.
    let missing_key = bundle.config.missing_key_fault().filter(|_| !bundle.files.is_converted());
    missing_key.or_else(|| secrets_in_arguments(&bundle.config).pop_first())
}

/// Returns the config file with the effects of `--join`, which replaces its seeds, and of
/// `--empty`, with which the server joins without systems and thus gets no items.
fn server_file(bundle: &ConfigBundle, args: &DaemonArgs) -> anyhow::Result<ServerFile> {
    if bundle.joining.is_none() && !args.join.is_empty() {
        let file = bundle.files.file();
        bail!("--join requires a config with `bind` and without `servers`, but {file} has `servers`");
    }

    let mut entry = bundle.joining.clone();
    if args.empty
        && let Some(entry) = &mut entry
    {
        entry.remove("systems");
    }
    let seeds = if args.join.is_empty() { bundle.members.clone() } else { args.join.clone() };
    Ok(ServerFile {
        config: bundle.config.clone(),
        layer: bundle.file.clone(),
        local: bundle.local.clone(),
        entry,
        seeds,
    })
}

/// Joins the cluster, or waits until this host has the address of the server.
fn wait_until_startable(
    server: &mut StartingServer,
    bundle: &ConfigBundle,
    args: &DaemonArgs,
    paths: &DaemonPaths,
) -> anyhow::Result<WaitOutcome> {
    let join_timeout = args.join_timeout;
    let result = startup_wait::serve_while_waiting(&bundle.config, &paths.socket, async |reporter| {
        let mut host = DaemonHost { bundle, reporter: Some(reporter), sockets: None };
        server.enter(&Host::default(), &mut host, join_timeout).await
    })?;

    match result {
        None => Ok(WaitOutcome::StoppedBySignal),
        Some(Ok(())) => Ok(WaitOutcome::Ready),
        Some(Err(EnterError::Io(error))) => Err(error.into()),
        Some(Err(EnterError::Join(JoinError::Failed(why)))) => bail!("cannot join: {why}"),
        Some(Err(EnterError::Join(JoinError::NoSeeds))) => bail!(
            "server {} has not joined a cluster yet: start it with --join HOST[:PORT] (the address of any \
             member), or add \"join\": [\"HOST\"] to {}",
            bundle.config.my().id,
            bundle.files.file()
        ),
    }
}

/// The host as flip-runtime sees it during the wait. Its sockets are not passed on to the node,
/// because the cluster may list this server at another address than the file does.
struct DaemonHost<'a> {
    bundle: &'a ConfigBundle,
    /// None if the operator is to hear only the result.
    reporter: Option<&'a WaitReporter>,
    sockets: Option<HostSockets>,
}

impl LifecycleHost for DaemonHost<'_> {
    fn is_local(&self, addr: SocketAddr) -> bool {
        is_local(addr)
    }

    fn sockets(&mut self) -> Result<&mut dyn Sockets, String> {
        let addr = self.bundle.config.my().addr;
        let sockets = match self.sockets.take() {
            Some(sockets) => sockets,
            None => bind(addr).map_err(|why| format!("cannot listen on {addr}: {why}"))?,
        };
        Ok(self.sockets.insert(sockets))
    }

    fn report(&mut self, reason: &WaitReason) {
        let Some(reporter) = self.reporter else { return };
        let WaitReason::AddressMissing { ip, .. } = reason else {
            return reporter.report(&reason.to_string());
        };

        let file = self.bundle.files.file();
        let remedy = match nat_hint(&host::read().unwrap_or_default(), *ip) {
            Some(remedy) => format!("correct the address in {file}; {remedy}"),
            None => format!("add the address to an interface, or correct the address in {file}"),
        };
        reporter.report(&format!("{reason}: {remedy}"));
    }
}

/// Binds both ports, even if the host does not have the address yet.
fn bind(addr: SocketAddr) -> std::io::Result<HostSockets> {
    let listener = listen_freebind(addr)?;
    let port = UdpPort::bind_freebind(addr).map_err(|error| error.source)?;
    HostSockets::new(port, listener)
}

/// Prints whether the server that has just joined votes.
fn print_voter_status(catalog: &Catalog, bundle: &ConfigBundle) {
    let Ok(config) = catalog::config(catalog, &bundle.local) else { return };
    let Some(me) = config.servers.get(config.me) else { return };
    let voters: Vec<_> = config.voters.iter().map(|voter| config.servers[*voter].id.as_str()).collect();
    let id = &me.id;

    let line = if config.voters.contains(&config.me) {
        let quorum = config.quorum;
        let count = voters.len();
        format!("server {id} has joined as a voter: the quorum is {quorum} of {count} voters")
    } else if catalog.promises_vote(id) {
        format!("server {id} has joined, and will become a voter in a few seconds")
    } else {
        let promote = format!("to make it a voter, run `flip server set {id} votes=true`");
        format!("server {id} has joined as a non-voter (voters: {}); {promote}", voters.join(", "))
    };
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Replaces the config and the scripts of the file by those of the cluster.
fn adopt_cluster_config(bundle: &mut ConfigBundle, catalog: &Catalog) -> anyhow::Result<()> {
    let scripts = bundle.files.with_catalog(catalog, &mut bundle.local);
    bundle.scripts = scripts.map_err(|problems| anyhow!("{}", problems.join("\n")))?;
    bundle.known = bundle.local.resolved_scripts().to_vec();
    let startup = catalog::load_at_start(&bundle.file, &bundle.local, Some(catalog.clone()));
    let config = startup.context("cannot use the cluster config on this server")?.config;

    let in_file = bundle.config.my().addr;
    let in_cluster = config.my().addr;
    let id = &config.my().id;
    // The address in the cluster's config wins over that in the file, so warn about the file.
    if in_file != in_cluster && config.my().host.is_none() && is_local_address(in_cluster.ip()) {
        let registered = format!("{in_cluster} is registered in the cluster for {id}");
        let message =
            format!("this file specifies the address {in_file}, but {registered}; using {in_cluster}");
        let help = format!("update this file, or run `flip server set {id} ip=... port=...`");
        let file = bundle.files.file();
        let source = bundle.files.source(&file);
        let problem = ConfigProblem::at(&source, Severity::Warning, &[BIND], &message, Some(&help));
        bundle.warnings.push(problem);
    }

    bundle.config = config;
    Ok(())
}
