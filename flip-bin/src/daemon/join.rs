//! Gets this server into its cluster before its node starts. flip-runtime does the joining itself;
//! this module tells the operator what the server waits for, and completes the config.
//!
//! There are two kinds of config files. One lists all `servers`. The other is a file for joining
//! (`bundle.joining`): it has only this server's settings, and the server gets the catalog from a
//! seed, which may be any running member.

use std::io::Write;
use std::net::SocketAddr;

use anyhow::{anyhow, bail};
use flip_core::catalog::{self, Catalog};
use flip_core::internal::host::nat_hint;
use flip_core::internal::{JoinError, ServerFile, WaitReason};
use flip_runtime::environment::{Host, HostSockets, Sockets};
use flip_runtime::internal::{EnterError, LifecycleHost, StartingServer};
use flip_runtime::state::StateDir;
use flip_systems::flip::files::{ConfigBundle, NewClusterFault, bind_while_waiting, is_local};
use flip_systems::internal::host;

use super::startup_wait::{self, WaitOutcome, WaitReporter};
use super::{EXIT_INVALID_CONFIG, privileges};
use crate::cli::DaemonArgs;
use crate::paths::DaemonPaths;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::outcome::Failure;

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

    if let Some(NewClusterFault { why, search_timeout }) =
        NewClusterFault::of(server.server(), !bundle.files.is_converted())
    {
        server.forbid_new_cluster();
        let refusal = || Failure {
            code: EXIT_INVALID_CONFIG,
            error: anyhow!("cannot begin a new cluster with {}: {why}", bundle.files.file()),
        };
        let result = startup_wait::serve_while_waiting(&bundle.config, &paths.socket, async |_| {
            let mut host = DaemonHost { bundle, reporter: None, sockets: None };
            server.enter(&Host::default(), &mut host, Some(search_timeout)).await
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
        bundle.adopt_cluster_config(catalog).map_err(|why| anyhow!(why))?;
    }
    Ok(Some(server))
}

/// Returns the config file with the effects of `--join`, which replaces its seeds, and of
/// `--empty`, with which the server joins without systems and thus gets no items.
fn server_file(bundle: &ConfigBundle, args: &DaemonArgs) -> anyhow::Result<ServerFile> {
    if bundle.joining.is_none() && !args.join.is_empty() {
        let file = bundle.files.file();
        bail!("--join requires a config with `bind` and without `servers`, but {file} has `servers`");
    }

    let mut file = bundle.server_file();
    if args.empty
        && let Some(entry) = &mut file.entry
    {
        entry.remove("systems");
    }
    if !args.join.is_empty() {
        file.seeds.clone_from(&args.join);
    }
    Ok(file)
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
        let sockets = self.sockets.take().map_or_else(|| bind_while_waiting(addr), Ok)?;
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
