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
use flip_core::config::{BIND, Peer, Problem, Severity};
use flip_core::host::translated;
use flip_systems::files::Read;
use flip_systems::host;
use flip_systems::lookup::look_up_with_port;
use flip_systems::udp::is_here;
use tokio::time::{sleep, timeout};

use super::moved;
use super::outside::{self, WaitsFor};
use super::privileges;
use super::state::State;
use crate::cli::DaemonArgs;
use crate::shared::journal::{self, Priority};

/// How long to wait for the catalog of one member.
const BRIEFLY: Duration = Duration::from_secs(3);
/// How long a start may wait for the addresses of members.
const LOOKUPS: Duration = Duration::from_secs(2);
/// The pause between two questions.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause between two looks at the addresses of this host.
const LOOK: Duration = Duration::from_millis(200);

/// Finds the place of the server that `read` describes, and completes its config. `dirs` are the
/// state dir and this server's folder in it. Returns where members may be; none if the daemon was
/// asked to end.
///
/// This happens before there is a log or a second thread: privileges are given up later, and which
/// ones depends on what the cluster runs.
pub fn enter(
    read: &mut Read,
    args: &DaemonArgs,
    dirs: [&Path; 2],
    socket: &Path,
) -> anyhow::Result<Option<OtherMembers>> {
    if read.joining.is_none() && !args.join.is_empty() {
        bail!(
            "--join needs a config with `bind` and without `servers`, but {} has `servers`",
            read.files.file()
        );
    }
    let named = if args.join.is_empty() { read.members.clone() } else { args.join.clone() };
    privileges::prepare(&read.config.privilege_plan(), dirs)?;
    let answers = moved::last_answers(dirs[1]);
    answers.apply(&mut read.config);
    read.local = read.local.clone().with_answers(answers);
    let state = State::open(dirs[1])?;
    let mut notes = Vec::new();
    let mut known = state.catalog(&mut notes)?;
    notes.iter().for_each(|note| journal::say(Priority::Warning, note));
    if read.joining.is_some() {
        // A server that was removed asks to enter again.
        known = known.filter(|known| !catalog::is_outside(&read.file, &read.local, known));
        if known.is_none() {
            let Some(catalog) = join(read, args, &named, socket)? else { return Ok(None) };
            state.store_catalog(&catalog)?;
            say_vote(&catalog, read);
            known = Some(catalog);
        }
    }
    let last = moved::last_address(dirs[1]);
    if lacks(read, known.as_ref(), last).is_some() {
        let present =
            outside::wait(&read.config, socket, async |lack| present(read, known, last, lack).await)?;
        let Some(present) = present else { return Ok(None) };
        present.iter().try_for_each(|present| state.store_catalog(present))?;
        known = present;
    }
    let others = read.config.servers.iter().filter(|server| server.is_found()).map(|server| server.addr);
    let others: Vec<_> = others.filter(|addr| *addr != read.config.my().addr).collect();
    if read.joining.is_some()
        && let Some(known) = &known
    {
        complete(read, known)?;
    }
    Ok(Some(OtherMembers { at: [others, moved::last_members(dirs[1])].concat(), named }))
}

/// Asks the members to let this server in, until one does. Returns none if the daemon was asked to
/// end.
fn join(read: &Read, args: &DaemonArgs, named: &[Peer], socket: &Path) -> anyhow::Result<Option<Catalog>> {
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
    let joined = outside::wait(&read.config, socket, async |lack| {
        let told = |why: &str| lack.tell(&format!("joining: {why}; trying again"));
        flip_systems::join::join_by_name(named, &read.config, &entry, patience, told).await
    })?;
    joined.transpose().map_err(|why| anyhow!("cannot join: {why}"))
}

/// The reason why a server cannot take its place, and the addresses that would do.
struct Lacking {
    why: String,
    addresses: Vec<SocketAddr>,
}

/// Returns what keeps this server from its place, if anything does.
fn lacks(read: &Read, known: Option<&Catalog>, last: Option<SocketAddr>) -> Option<Lacking> {
    let own = read.config.my();
    if known.is_some_and(|known| catalog::is_outside(&read.file, &read.local, known)) {
        let systems: Vec<_> = own.systems.iter().map(|at| read.config.systems[*at].name.as_str()).collect();
        let systems =
            if systems.is_empty() { String::new() } else { format!(" --systems {}", systems.join(",")) };
        let why = format!(
            "server {id} was removed from the cluster, and holds nothing; to use it again, run `flip server add {id} \
             {}{systems}` on another server",
            own.place(),
            id = own.id
        );
        return Some(Lacking { why, addresses: Vec::new() });
    }
    // The start reports a config that cannot be used.
    let config = catalog::begin(&read.file, &read.local, known.cloned()).ok()?.config;
    let known = config.my().addr;
    let mut addresses: Vec<_> = [known, own.addr].into_iter().chain(last).collect();
    addresses.extend(&config.my().more);
    addresses.dedup();
    if addresses.iter().copied().any(|addr| is_here(addr.ip())) {
        return None;
    }
    let file = read.files.file();
    let remedy = match translated(&host::read().unwrap_or_default(), known.ip()) {
        Some(remedy) => format!("correct it in {file}; {remedy}"),
        None => format!("bring it up, or correct it in {file}"),
    };
    let (id, ip) = (&own.id, known.ip());
    let why =
        format!("server {id} waits for its address {ip}, which is not an address of this host: {remedy}");
    Some(Lacking { why, addresses })
}

/// Waits until this server can take its place, and returns the catalog with which it starts.
/// Meanwhile, somebody may add it again or correct its address.
async fn present(
    read: &Read,
    known: Option<Catalog>,
    last: Option<SocketAddr>,
    lack: &WaitsFor,
) -> Option<Catalog> {
    let (mut known, mut turn) = (known, 0);
    while let Some(Lacking { why, addresses }) = lacks(read, known.as_ref(), last) {
        lack.tell(&why);
        let here = async {
            while !addresses.iter().copied().any(|addr| is_here(addr.ip())) {
                sleep(LOOK).await;
            }
        };
        tokio::select! {
            present = ask(read, known.as_ref(), turn) => {
                turn += 1;
                known = present.map(|present| merged(known.take(), &present)).or(known);
            }
            () = here => {}
        }
    }
    known
}

/// Asks one of the members for its catalog, in turn.
async fn ask(read: &Read, known: Option<&Catalog>, turn: usize) -> Option<Catalog> {
    sleep(PAUSE).await;
    let known = known.and_then(|known| catalog::config(known, &read.local).ok());
    let servers = read.config.servers.iter().chain(known.iter().flat_map(|known| &known.servers));
    let others = servers.filter(|server| server.id != read.local.id && server.is_found());
    let mut members: Vec<_> = others.map(|server| server.addr).collect();
    members.sort_unstable();
    members.dedup();
    let member = *members.get(turn % members.len().max(1))?;
    flip_systems::join::catalog(&[member], &read.config, BRIEFLY).await.ok()
}

/// Merges the present catalog into the stored one. Nothing stored is dropped: this server may be
/// one of the majority that acknowledged it.
fn merged(known: Option<Catalog>, present: &Catalog) -> Catalog {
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
fn say_vote(catalog: &Catalog, read: &Read) {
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
pub struct OtherMembers {
    at: Vec<SocketAddr>,
    /// The members that the command line or the config names.
    named: Vec<Peer>,
}

impl OtherMembers {
    /// Returns all addresses, those of names as far as the resolver knows them at once: a server
    /// that has joined also knows the others by its catalog.
    pub async fn find(self) -> Vec<SocketAddr> {
        let Self { at: mut all, named } = self;
        let lookups = async {
            for Peer { host, port } in &named {
                all.extend(look_up_with_port(host, *port).await.unwrap_or_default());
            }
        };
        let _ = timeout(LOOKUPS, lookups).await;
        all
    }
}

/// Replaces the config and the scripts of the file by those of the cluster.
fn complete(read: &mut Read, catalog: &Catalog) -> anyhow::Result<()> {
    let scripts = read.files.with_catalog(catalog, &mut read.local);
    read.scripts = scripts.map_err(|problems| anyhow!("{}", problems.join("\n")))?;
    read.known = read.local.known().to_vec();
    let begun = catalog::begin(&read.file, &read.local, Some(catalog.clone()));
    let config = begun.context("cannot use the config of the cluster here")?.config;
    let (own, known, id) = (read.config.my().addr, config.my().addr, &config.my().id);
    if own != known && config.my().host.is_none() && is_here(known.ip()) {
        let message = format!("this file says {own}, but the cluster has {known} for {id}, and uses that");
        let help =
            format!("change it there (flip server set {id} ip=... port=...), or bring this file up to date");
        let file = read.files.file();
        let source = read.files.source(&file);
        let problem = Problem::at(&source, Severity::Warning, &[BIND], &message, Some(&help));
        read.warnings.push(problem);
    }
    read.config = config;
    Ok(())
}
