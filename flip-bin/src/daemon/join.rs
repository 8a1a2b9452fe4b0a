//! The way of this server to its place in the cluster, before its node starts. Its own file or its
//! disk names it, and then it just starts. Otherwise it is outside, and asks the members until they
//! let it in.
//!
//! ```text
//!  named, and at an address of this host ────────────────────────────────────────────────► start
//!  a file with `bind`, no catalog ──► asks to enter ──────────────────────────────────┐      ▲
//!  removed, or none of its addresses is here ──► asks for the present config ──► named ┴──────┘
//! ```

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use flip_core::catalog::{self, Catalog};
use flip_core::config::{BIND, ConfigProblem, SeedAddress, Severity};
use flip_core::host::nat_hint;
use flip_systems::files::ConfigBundle;
use flip_systems::host;
use flip_systems::lookup::resolve_with_port;
use flip_systems::udp::is_local_address;
use tokio::time::{sleep, timeout};

use super::address_cache;
use super::privileges;
use super::startup_wait::{self, WaitReporter};
use super::state::StateDir;
use crate::cli::DaemonArgs;
use crate::paths::DaemonPaths;
use crate::shared::journal::{self, SyslogPriority};

/// How long to wait for the catalog of one member.
const CATALOG_FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start may wait for the addresses of members.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two questions.
const CATALOG_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two looks at the addresses of this host.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Finds the place of the server that `read` describes, and completes its config. `dirs` are the
/// state dir and this server's folder in it. Returns where members may be; none if the daemon was
/// asked to end.
///
/// This happens before there is a log or a second thread: privileges are given up later, and which
/// ones depends on what the cluster runs.
pub fn ensure_membership(
    read: &mut ConfigBundle,
    args: &DaemonArgs,
    paths: &DaemonPaths,
) -> anyhow::Result<Option<MemberAddressSources>> {
    if read.joining.is_none() && !args.join.is_empty() {
        bail!(
            "--join needs a config with `bind` and without `servers`, but {} has `servers`",
            read.files.file()
        );
    }
    let named = if args.join.is_empty() { read.members.clone() } else { args.join.clone() };
    privileges::prepare_state_dirs(&read.config.privilege_plan(), paths)?;
    let answers = address_cache::last_resolved_hosts(&paths.server_dir);
    answers.apply(&mut read.config);
    read.local = read.local.clone().with_answers(answers);
    let state = StateDir::open(&paths.server_dir)?;
    let mut notes = Vec::new();
    let mut known = state.load_catalog(&mut notes)?;
    for note in &notes {
        journal::log(SyslogPriority::Warning, note);
    }
    if read.joining.is_some() {
        // A server that was removed asks to enter again.
        known = known.filter(|known| !catalog::is_removed_from_cluster(&read.file, &read.local, known));
        if known.is_none() {
            let Some(catalog) = join_cluster(read, args, &named, &paths.socket)? else { return Ok(None) };
            state.store_catalog(&catalog)?;
            print_voter_status(&catalog, read);
            known = Some(catalog);
        }
    }
    let last = address_cache::last_address(&paths.server_dir);
    if start_blocker(read, known.as_ref(), last).is_some() {
        let present = startup_wait::serve_while_waiting(&read.config, &paths.socket, async |lack| {
            wait_until_startable(read, known, last, lack).await
        })?;
        let Some(present) = present else { return Ok(None) };
        if let Some(present) = &present {
            state.store_catalog(present)?;
        }
        known = present;
    }
    let others = read.config.servers.iter().filter(|server| server.is_resolved()).map(|server| server.addr);
    let others: Vec<_> = others.filter(|addr| *addr != read.config.my().addr).collect();
    if read.joining.is_some()
        && let Some(known) = &known
    {
        adopt_cluster_config(read, known)?;
    }
    Ok(Some(MemberAddressSources {
        addresses: [others, address_cache::last_members(&paths.server_dir)].concat(),
        peers: named,
    }))
}

/// Asks the members to let this server in, until one does. Returns none if the daemon was asked to
/// end.
fn join_cluster(
    read: &ConfigBundle,
    args: &DaemonArgs,
    named: &[SeedAddress],
    socket: &Path,
) -> anyhow::Result<Option<Catalog>> {
    let id = &read.config.my().id;
    if named.is_empty() {
        bail!(
            "server {id} has not joined a cluster yet: start it with --join HOST[:PORT] of any member, or add \"join\": \
             [\"HOST\"] to {}",
            read.files.file()
        );
    }
    let mut entry = read.joining.clone().unwrap_or_default();
    if args.empty {
        entry.remove("systems");
    }
    let patience = args.join_timeout.map_or(Duration::from_secs(u32::MAX.into()), Duration::from_secs);
    let joined = startup_wait::serve_while_waiting(&read.config, socket, async |lack| {
        let told = |why: &str| lack.report(&format!("joining: {why}; trying again"));
        flip_systems::join::join_by_name(named, &read.config, &entry, patience, told).await
    })?;
    joined.transpose().map_err(|why| anyhow!("cannot join: {why}"))
}

/// The reason why a server cannot take its place, and the addresses that would do.
struct StartBlocker {
    reason: String,
    addresses: Vec<SocketAddr>,
}

/// Returns what keeps this server from its place, if anything does.
fn start_blocker(
    read: &ConfigBundle,
    known: Option<&Catalog>,
    last: Option<SocketAddr>,
) -> Option<StartBlocker> {
    let own = read.config.my();
    if known.is_some_and(|known| catalog::is_removed_from_cluster(&read.file, &read.local, known)) {
        let systems: Vec<_> = own.systems.iter().map(|at| read.config.systems[*at].name.as_str()).collect();
        let systems =
            if systems.is_empty() { String::new() } else { format!(" --systems {}", systems.join(",")) };
        let why = format!(
            "server {id} was removed from the cluster, and holds nothing; to use it again, run `flip server add {id} \
             {}{systems}` on another server",
            own.place(),
            id = own.id
        );
        return Some(StartBlocker { reason: why, addresses: Vec::new() });
    }
    // The start reports a config that cannot be used.
    let config = catalog::load_at_start(&read.file, &read.local, known.cloned()).ok()?.config;
    let known = config.my().addr;
    let mut addresses: Vec<_> = [known, own.addr].into_iter().chain(last).collect();
    addresses.extend(&config.my().more);
    addresses.dedup();
    if addresses.iter().copied().any(|addr| is_local_address(addr.ip())) {
        return None;
    }
    let file = read.files.file();
    let remedy = match nat_hint(&host::read().unwrap_or_default(), known.ip()) {
        Some(remedy) => format!("correct it in {file}; {remedy}"),
        None => format!("bring it up, or correct it in {file}"),
    };
    let id = &own.id;
    let ip = known.ip();
    let why =
        format!("server {id} waits for its address {ip}, which is not an address of this host: {remedy}");
    Some(StartBlocker { reason: why, addresses })
}

/// Waits until this server can take its place, and returns the catalog with which it starts.
/// Meanwhile, somebody may add it again or correct its address.
async fn wait_until_startable(
    read: &ConfigBundle,
    mut known: Option<Catalog>,
    last: Option<SocketAddr>,
    lack: &WaitReporter,
) -> Option<Catalog> {
    let mut turn = 0;
    while let Some(StartBlocker { reason: why, addresses }) = start_blocker(read, known.as_ref(), last) {
        lack.report(&why);
        let here = async {
            while !addresses.iter().copied().any(|addr| is_local_address(addr.ip())) {
                sleep(ADDRESS_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            present = fetch_catalog(read, known.as_ref(), turn) => {
                turn += 1;
                known = present.map(|present| merge_catalogs(known.take(), &present)).or(known);
            }
            () = here => {}
        }
    }
    known
}

/// Asks one of the members for its catalog, in turn.
async fn fetch_catalog(read: &ConfigBundle, known: Option<&Catalog>, turn: usize) -> Option<Catalog> {
    sleep(CATALOG_FETCH_INTERVAL).await;
    let known = known.and_then(|known| catalog::config(known, &read.local).ok());
    let servers = read.config.servers.iter().chain(known.iter().flat_map(|known| &known.servers));
    let others = servers.filter(|server| server.id != read.local.id && server.is_resolved());
    let mut members: Vec<_> = others.map(|server| server.addr).collect();
    members.sort_unstable();
    members.dedup();
    let member = *members.get(turn % members.len().max(1))?;
    flip_systems::join::catalog(&[member], &read.config, CATALOG_FETCH_TIMEOUT).await.ok()
}

/// Merges the present catalog into the stored one. Nothing stored is dropped: this server may be
/// one of the majority that acknowledged it.
fn merge_catalogs(known: Option<Catalog>, present: &Catalog) -> Catalog {
    let mut all = known.unwrap_or_default();
    if present.file().rank() > all.file().rank() {
        all.set_file(present.file().clone());
    }
    for (key, record) in present.records() {
        all.merge(key.clone(), record.clone());
    }
    all
}

/// Prints whether the server that has just joined votes.
fn print_voter_status(catalog: &Catalog, read: &ConfigBundle) {
    let Ok(config) = catalog::config(catalog, &read.local) else { return };
    let Some(me) = config.servers.get(config.me) else { return };
    let voters: Vec<_> = config.voters.iter().map(|voter| config.servers[*voter].id.as_str()).collect();
    let line = if config.voters.contains(&config.me) {
        format!(
            "server {} has joined and votes: {} of {} voters are a quorum",
            me.id,
            config.quorum,
            voters.len()
        )
    } else if catalog.promises_vote(&me.id) {
        format!("server {} has joined, and votes some seconds from now", me.id)
    } else {
        format!(
            "server {} has joined and does not vote; {} do. To give it a vote: flip server set {} votes=true",
            me.id,
            voters.join(", "),
            me.id
        )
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
    /// Returns all addresses, those of names as far as the resolver knows them at once: a server
    /// that has joined also knows the others by its catalog.
    pub async fn resolve(self) -> Vec<SocketAddr> {
        let Self { addresses: mut all, peers: named } = self;
        let lookups = async {
            for SeedAddress { host, port } in &named {
                all.extend(resolve_with_port(host, *port).await.unwrap_or_default());
            }
        };
        let _ = timeout(RESOLVE_TIMEOUT, lookups).await;
        all
    }
}

/// Replaces the config and the scripts of the file by those of the cluster.
fn adopt_cluster_config(read: &mut ConfigBundle, catalog: &Catalog) -> anyhow::Result<()> {
    let scripts = read.files.with_catalog(catalog, &mut read.local);
    read.scripts = scripts.map_err(|problems| anyhow!("{}", problems.join("\n")))?;
    read.known = read.local.resolved_scripts().to_vec();
    let begun = catalog::load_at_start(&read.file, &read.local, Some(catalog.clone()));
    let config = begun.context("cannot use the config of the cluster here")?.config;
    let own = read.config.my().addr;
    let known = config.my().addr;
    let id = &config.my().id;
    if own != known && config.my().host.is_none() && is_local_address(known.ip()) {
        let message = format!("this file says {own}, but the cluster has {known} for {id}, and uses that");
        let help =
            format!("change it there (flip server set {id} ip=... port=...), or bring this file up to date");
        let file = read.files.file();
        let source = read.files.source(&file);
        let problem = ConfigProblem::at(&source, Severity::Warning, &[BIND], &message, Some(&help));
        read.warnings.push(problem);
    }
    read.config = config;
    Ok(())
}
