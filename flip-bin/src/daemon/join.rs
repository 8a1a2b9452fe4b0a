//! Makes sure that this server is a cluster member before its node starts. If its config file or
//! stored catalog lists it at an address of this host, it just starts. Otherwise it contacts the
//! members until that is so.
//!
//! ```text
//!  named, and at an address of this host ────────────────────────────────────────────────► start
//!  a file with `bind`, no catalog ──► sends a join request ───────────────────────────┐      ▲
//!  the same with `bootstrap_expect` ──► joins, or founds it with the other seeds ─────┤      │
//!  the sole voter of its file, with `join`, no catalog ──► fetches the catalog ───────┤      │
//!  removed, or none of its addresses is here ──► fetches the current catalog ──► named ┴──────┘
//! ```

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use flip_core::catalog::{self, Catalog};
use flip_core::config::{BIND, ConfigProblem, JoinConfig, SeedAddress, Severity};
use flip_core::host::nat_hint;
use flip_core::limits::MAX_JOIN_REQUEST_LEN;
use flip_runtime::environment::Host;
use flip_runtime::net::stream;
use flip_systems::files::ConfigBundle;
use flip_systems::host;
use flip_systems::join::{catalog_by_name, join_by_name, join_or_bootstrap};
use flip_systems::lookup::resolve_with_port;
use flip_systems::udp::is_local_address;
use tokio::time::{sleep, timeout};

use super::address_cache;
use super::privileges;
use super::startup_wait::{self, WaitReporter};
use crate::cli::DaemonArgs;
use crate::paths::DaemonPaths;
use crate::shared::journal::{self, SyslogPriority};
use flip_runtime::state::{BOOTSTRAP_FILE, StateDir};

/// How long to wait for the catalog of one member.
const CATALOG_FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long startup waits for the members' host names to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
const CATALOG_FETCH_INTERVAL: Duration = Duration::from_secs(1);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Joins the cluster or waits for an address if necessary, and completes `bundle` with the
/// cluster's config. Returns where members may be; `None` if a signal stopped the wait.
///
/// This runs before the log or any other thread starts: privileges are dropped later, and which
/// ones depends on the cluster's config.
pub fn ensure_membership(
    bundle: &mut ConfigBundle,
    args: &DaemonArgs,
    paths: &DaemonPaths,
) -> anyhow::Result<Option<MemberAddressSources>> {
    if bundle.joining.is_none() && !args.join.is_empty() {
        let file = bundle.files.file();
        bail!("--join requires a config with `bind` and without `servers`, but {file} has `servers`");
    }
    let seeds = if args.join.is_empty() { bundle.members.clone() } else { args.join.clone() };
    privileges::prepare_state_dirs(&bundle.config.privilege_plan(), paths)?;
    let resolved_hosts = address_cache::last_resolved_hosts(&paths.server_dir);
    resolved_hosts.apply(&mut bundle.config);
    bundle.local = bundle.local.clone().with_answers(resolved_hosts);
    let state = StateDir::open(&paths.server_dir)?;
    let mut notes = Vec::new();
    let mut known = state.load_catalog(&mut notes)?;
    for note in &notes {
        journal::log(SyslogPriority::Warning, note);
    }
    if bundle.joining.is_some() {
        // A server that was removed joins again. It knows of a cluster, so it founds none.
        let state_of_seed = known.is_none().then_some(&state);
        known = known.filter(|known| !catalog::is_removed_from_cluster(&bundle.file, &bundle.local, known));
        if known.is_none() {
            let Some(catalog) = join_cluster(bundle, args, &seeds, &paths.socket, state_of_seed)? else {
                return Ok(None);
            };
            state.store_catalog(&catalog)?;
            print_voter_status(&catalog, bundle);
            known = Some(catalog);
        }
    } else if known.is_none() && !seeds.is_empty() && bundle.config.voters == [bundle.config.me] {
        known = join_cluster(bundle, args, &seeds, &paths.socket, None)?;
        let Some(catalog) = &known else { return Ok(None) };
        state.store_catalog(catalog)?;
    }
    let last_address = address_cache::last_address(&paths.server_dir);
    if start_blocker(bundle, known.as_ref(), last_address).is_some() {
        let current = startup_wait::serve_while_waiting(&bundle.config, &paths.socket, async |reporter| {
            wait_until_startable(bundle, known, last_address, reporter).await
        })?;
        let Some(current) = current else { return Ok(None) };
        if let Some(current) = &current {
            state.store_catalog(current)?;
        }
        known = current;
    }
    let others = bundle.config.servers.iter().filter(|server| server.is_resolved()).map(|server| server.addr);
    let others: Vec<_> = others.filter(|addr| *addr != bundle.config.my().addr).collect();
    if bundle.joining.is_some()
        && let Some(known) = &known
    {
        adopt_cluster_config(bundle, known)?;
    }
    let addresses = [others, address_cache::last_members(&paths.server_dir)].concat();
    Ok(Some(MemberAddressSources { addresses, peers: seeds }))
}

/// Sends join requests until a member accepts. With a `state` for its vote, a server whose file has
/// `bootstrap_expect` may found the cluster instead. Returns `None` if a signal stopped the wait.
fn join_cluster(
    bundle: &ConfigBundle,
    args: &DaemonArgs,
    seeds: &[SeedAddress],
    socket: &Path,
    state: Option<&StateDir>,
) -> anyhow::Result<Option<Catalog>> {
    let (config, id) = (&bundle.config, &bundle.config.my().id);
    if seeds.is_empty() {
        bail!(
            "server {id} has not joined a cluster yet: start it with --join HOST[:PORT] (the address of any \
             member), or add \"join\": [\"HOST\"] to {}",
            bundle.files.file()
        );
    }
    let mut entry = bundle.joining.clone().unwrap_or_default();
    if args.empty {
        entry.remove("systems");
    }
    let join_timeout = args.join_timeout.map_or(Duration::from_secs(u32::MAX.into()), Duration::from_secs);
    let joined = startup_wait::serve_while_waiting(&bundle.config, socket, async |reporter| {
        let report_retry = |why: &str| reporter.report(&format!("joining: {why}; trying again"));
        if bundle.joining.is_none() {
            return catalog_by_name(seeds, config, join_timeout, report_retry).await;
        }
        let Some((state, settings)) = state.zip(bundle.local.bootstrap()) else {
            return join_by_name(seeds, config, &entry, join_timeout, report_retry).await;
        };
        let stored = state.read(BOOTSTRAP_FILE, MAX_JOIN_REQUEST_LEN).map_err(|why| format!("{why:#}"))?;
        let (stored, store) = (stored.unwrap_or_default(), |vote: &[u8]| state.write(BOOTSTRAP_FILE, vote));
        let file = JoinConfig { config: config.clone(), entry, members: seeds.into(), warnings: Vec::new() };
        let addr = config.my().addr;
        let listener =
            stream::listen_freebind(addr).map_err(|why| format!("cannot listen on {addr}: {why}"))?;
        let serve = |filter, frames| Box::pin(stream::serve(listener, filter, frames)) as _;
        let joining =
            join_or_bootstrap(&Host { source: None }, serve, &file, settings, &stored, store, report_retry);
        timeout(join_timeout, joining).await.map_err(|_| "timed out waiting for the seeds".to_owned())?
    })?;
    joined.transpose().map_err(|why| anyhow!("cannot join: {why}"))
}

/// Why a server cannot start yet, and the addresses of which one would unblock it.
struct StartBlocker {
    reason: String,
    addresses: Vec<SocketAddr>,
}

/// Returns what keeps this server from starting, if anything.
fn start_blocker(
    bundle: &ConfigBundle,
    known: Option<&Catalog>,
    last_address: Option<SocketAddr>,
) -> Option<StartBlocker> {
    let own = bundle.config.my();
    if known.is_some_and(|known| catalog::is_removed_from_cluster(&bundle.file, &bundle.local, known)) {
        let systems: Vec<_> = own.systems.iter().map(|at| bundle.config.systems[*at].name.as_str()).collect();
        let systems =
            if systems.is_empty() { String::new() } else { format!(" --systems {}", systems.join(",")) };
        let reason = format!(
            "server {id} was removed from the cluster and holds no items; to add it again, run `flip server \
             add {id} {}{systems}` on another server",
            own.place(),
            id = own.id
        );
        return Some(StartBlocker { reason, addresses: Vec::new() });
    }
    // An invalid config is reported later, by the startup itself.
    let config = catalog::load_at_start(&bundle.file, &bundle.local, known.cloned()).ok()?.config;
    let known = config.my().addr;
    let mut addresses: Vec<_> = [known, own.addr].into_iter().chain(last_address).collect();
    addresses.extend(&config.my().more);
    addresses.dedup();
    if addresses.iter().copied().any(|addr| is_local_address(addr.ip())) {
        return None;
    }
    let file = bundle.files.file();
    let remedy = match nat_hint(&host::read().unwrap_or_default(), known.ip()) {
        Some(remedy) => format!("correct the address in {file}; {remedy}"),
        None => format!("add the address to an interface, or correct the address in {file}"),
    };
    let id = &own.id;
    let ip = known.ip();
    let reason =
        format!("server {id} is waiting for its address {ip}, which is not assigned to this host: {remedy}");
    Some(StartBlocker { reason, addresses })
}

/// Waits until this server can start, and returns the catalog to start with. Meanwhile, an operator
/// may add it again or correct its address.
async fn wait_until_startable(
    bundle: &ConfigBundle,
    mut known: Option<Catalog>,
    last_address: Option<SocketAddr>,
    reporter: &WaitReporter,
) -> Option<Catalog> {
    let mut attempt = 0;
    while let Some(StartBlocker { reason, addresses }) = start_blocker(bundle, known.as_ref(), last_address) {
        reporter.report(&reason);
        let address_appears = async {
            while !addresses.iter().copied().any(|addr| is_local_address(addr.ip())) {
                sleep(ADDRESS_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            current = fetch_catalog(bundle, known.as_ref(), attempt) => {
                attempt += 1;
                known = current.map(|current| merge_catalogs(known.take(), &current)).or(known);
            }
            () = address_appears => {}
        }
    }
    known
}

/// Fetches the catalog from one member, chosen round-robin by `attempt`.
async fn fetch_catalog(bundle: &ConfigBundle, known: Option<&Catalog>, attempt: usize) -> Option<Catalog> {
    sleep(CATALOG_FETCH_INTERVAL).await;
    let known = known.and_then(|known| catalog::config(known, &bundle.local).ok());
    let servers = bundle.config.servers.iter().chain(known.iter().flat_map(|known| &known.servers));
    let others = servers.filter(|server| server.id != bundle.local.id && server.is_resolved());
    let mut members: Vec<_> = others.map(|server| server.addr).collect();
    members.sort_unstable();
    members.dedup();
    let member = *members.get(attempt % members.len().max(1))?;
    flip_systems::join::catalog(&[member], &bundle.config, CATALOG_FETCH_TIMEOUT).await.ok()
}

/// Merges a member's catalog with the stored one. The one with the higher floor is the base, so an
/// entry whose tombstone it has purged stays removed. Nothing else is dropped: this server may be
/// one of the majority that acknowledged it.
fn merge_catalogs(known: Option<Catalog>, current: &Catalog) -> Catalog {
    let known = known.unwrap_or_default();
    let (base, other) = if current.floor() > known.floor() { (current, &known) } else { (&known, current) };
    let file = if current.file().rank() > known.file().rank() { current.file() } else { known.file() };
    let mut all = base.clone();
    all.set_file(file.clone());
    all.set_complete(known.is_complete());
    for (key, record) in other.records() {
        all.merge(key.clone(), record.clone());
    }
    all
}

/// Prints whether the server that has just joined votes.
fn print_voter_status(catalog: &Catalog, bundle: &ConfigBundle) {
    let Ok(config) = catalog::config(catalog, &bundle.local) else { return };
    let Some(me) = config.servers.get(config.me) else { return };
    let voters: Vec<_> = config.voters.iter().map(|voter| config.servers[*voter].id.as_str()).collect();
    let id = &me.id;
    let line = if config.voters.contains(&config.me) {
        let (quorum, count) = (config.quorum, voters.len());
        format!("server {id} has joined as a voter: the quorum is {quorum} of {count} voters")
    } else if catalog.promises_vote(id) {
        format!("server {id} has joined, and will become a voter in a few seconds")
    } else {
        let promote = format!("to make it a voter, run `flip server set {id} votes=true`");
        format!("server {id} has joined as a non-voter (voters: {}); {promote}", voters.join(", "))
    };
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Where members may be, beside the addresses in the cluster's config.
pub struct MemberAddressSources {
    addresses: Vec<SocketAddr>,
    /// The members that the command line or the config names.
    peers: Vec<SeedAddress>,
}

impl MemberAddressSources {
    /// Returns all addresses, including those of names that resolve in time. The rest can be
    /// skipped: a member also knows its peers from the catalog.
    pub async fn resolve(self) -> Vec<SocketAddr> {
        let Self { addresses: mut all, peers: seeds } = self;
        let lookups = async {
            for SeedAddress { host, port } in &seeds {
                all.extend(resolve_with_port(host, *port).await.unwrap_or_default());
            }
        };
        let _ = timeout(RESOLVE_TIMEOUT, lookups).await;
        all
    }
}

/// Replaces the config and the scripts of the file by those of the cluster.
fn adopt_cluster_config(bundle: &mut ConfigBundle, catalog: &Catalog) -> anyhow::Result<()> {
    let scripts = bundle.files.with_catalog(catalog, &mut bundle.local);
    bundle.scripts = scripts.map_err(|problems| anyhow!("{}", problems.join("\n")))?;
    bundle.known = bundle.local.resolved_scripts().to_vec();
    let startup = catalog::load_at_start(&bundle.file, &bundle.local, Some(catalog.clone()));
    let config = startup.context("cannot use the cluster config on this server")?.config;
    let own = bundle.config.my().addr;
    let known = config.my().addr;
    let id = &config.my().id;
    if own != known && config.my().host.is_none() && is_local_address(known.ip()) {
        let registered = format!("{known} is registered in the cluster for {id}");
        let message = format!("this file specifies the address {own}, but {registered}; using {known}");
        let help = format!("update this file, or run `flip server set {id} ip=... port=...`");
        let file = bundle.files.file();
        let source = bundle.files.source(&file);
        let problem = ConfigProblem::at(&source, Severity::Warning, &[BIND], &message, Some(&help));
        bundle.warnings.push(problem);
    }
    bundle.config = config;
    Ok(())
}
