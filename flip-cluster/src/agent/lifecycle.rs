//! Takes a member from its settings into the cluster, and back into it after it was forgotten.
//!
//! ```text
//!  bind ─► a stored catalog names it ────────────────────────► run ─► left, aborted, failed
//!    ├───► it was a member, or hears of members ─► join ────────┤ ▲
//!    └───► else ─► join, or found with the other seeds ─────────┘ └─ forgotten: join
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::{self, Catalog, FileLayer, LocalSettings};
use flip_core::config::{JoinConfig, SeedAddress};
use flip_core::limits::MAX_JOIN_REQUEST_LEN;
use flip_core::stored::StoredVoterState;
use flip_core::{Node, Start};
use flip_runtime::driver::{Driver, Exit};
use flip_runtime::environment::{Endpoint, Environment};
use flip_runtime::join;
use flip_runtime::net::udp::{RECV_BUFFER_SIZE, UdpEvent};
use flip_runtime::state::{BOOTSTRAP_FILE, PendingStateWrites, StateDir};
use serde_json::json;
use tracing::Instrument as _;

use super::{Agent, SEED_BEACON_INTERVAL, Settings, Storage};
use crate::error::{Error, ErrorKind};

/// How long a sole seed listens for its former cluster, before it founds a new one.
const SOLE_SEED_DELAY: Duration = SEED_BEACON_INTERVAL.saturating_mul(4);

/// Runs a member until it leaves, is aborted or fails.
pub(super) async fn run(mut agent: Agent, settings: Settings) -> Result<(), Error> {
    let mut endpoint = settings.bind().await?;
    let (mut file, local) = settings.join_config(endpoint.addr)?;
    let (id, seed_count) = (file.config.my().id.clone(), file.members.len());
    let mut was_member = false;
    loop {
        let state = settings.state_dir.as_ref().map(|dir| StateDir::open_as(&dir.join(&id), "`state_dir`"));
        let state = state.transpose().map_err(Error::io)?;
        let entering = async {
            let seeds = join::resolve(&*endpoint.env, &file.members[..seed_count]).await.unwrap_or_default();
            let catalog = enter(&mut endpoint, &file, &local, state.as_ref(), was_member, &seeds).await?;
            Ok::<_, Error>((catalog, seeds))
        };
        let (catalog, seeds) = tokio::select! {
            biased;
            _ = agent.leave.changed() => return Ok(()),
            entered = entering => entered?,
        };
        // Beacons that came meanwhile are not for the node.
        while endpoint.sockets.try_recv(&mut [0; RECV_BUFFER_SIZE]).is_some() {}
        agent.sole_seed = seeds.first().copied().filter(|_| seeds.len() == 1);
        let (node, storage) = start_node(&endpoint, catalog, local.clone().with_members(seeds), state)?;
        let mut driver = Driver::new(node, Arc::clone(&endpoint.env), endpoint.sockets);
        agent.attach(&mut driver, storage);
        let exit = driver
            .run(&mut agent)
            .instrument(tracing::info_span!("flip", member = id))
            .await
            .map_err(Error::io);
        agent.detach(&driver.node);
        let error = match exit? {
            Exit::Left | Exit::Aborted => return Ok(()),
            Exit::Late => {
                Error::new(ErrorKind::TimedOut, "left the cluster before all items were handed over")
            }
            Exit::Duplicate(other) => Error::new(
                ErrorKind::Conflict,
                format!("the member at {other} has the id {id} too; set `id`"),
            ),
            Exit::Forgotten => {
                tracing::warn!("the cluster has forgotten this member while it was away; joining again");
                let others = driver.node.config().servers.iter().filter(|server| server.id != id);
                file.members.truncate(seed_count);
                file.members.extend(others.map(|server| seed_at(server.addr)));
                file.entry.insert("systems".into(), json!(Vec::from_iter(agent.systems.keys())));
                (endpoint.sockets, was_member) = (driver.sockets, true);
                continue;
            }
        };
        tracing::error!("{error}");
        return Err(error);
    }
}

/// Returns a catalog that names this member. `seeds` are the present addresses of the seeds.
async fn enter(
    endpoint: &mut Endpoint,
    file: &JoinConfig,
    local: &LocalSettings,
    state: Option<&StateDir>,
    was_member: bool,
    seeds: &[SocketAddr],
) -> Result<Catalog, Error> {
    let mut notes = Vec::new();
    let stored = state.map(|state| state.load_catalog(&mut notes)).transpose().map_err(Error::io)?.flatten();
    notes.iter().for_each(|note| tracing::warn!("{note}"));
    let knows_cluster = was_member || stored.is_some();
    let is_named = |stored: &Catalog| !catalog::is_removed_from_cluster(&FileLayer::default(), local, stored);
    if let Some(stored) = stored.filter(|stored| !was_member && is_named(stored)) {
        return Ok(stored);
    }
    let (mut file, mut last_reason) = (file.clone(), String::new());
    let log_wait = |why: &str| {
        if std::mem::replace(&mut last_reason, why.to_owned()) != why {
            tracing::warn!("joining: {why}; trying again");
        }
    };
    let heard = if seeds == [endpoint.addr] { listen_for_members(endpoint).await } else { Vec::new() };
    let Endpoint { env, sockets, addr } = &*endpoint;
    let joined = match local.bootstrap().filter(|_| !knows_cluster && heard.is_empty()) {
        Some(settings) => {
            let vote = state.map(|state| state.read(BOOTSTRAP_FILE, MAX_JOIN_REQUEST_LEN)).transpose();
            let vote = vote.map_err(Error::io)?.flatten().unwrap_or_default();
            let store = |vote: &[u8]| state.map_or(Ok(()), |state| state.write(BOOTSTRAP_FILE, vote));
            let serve = |filter, frames| sockets.serve(filter, frames);
            join::join_or_bootstrap(&**env, serve, &file, settings, &vote, store, log_wait).await
        }
        None => {
            file.members.splice(0..0, heard);
            file.members.retain(|seed| *seed != seed_at(*addr));
            join::join_in(&**env, &file, log_wait).await
        }
    };
    let catalog = joined.map_err(|why| Error::new(ErrorKind::Conflict, format!("cannot join: {why}")))?;
    state.map_or(Ok(()), |state| state.store_catalog(&catalog)).map_err(Error::io)?;
    Ok(catalog)
}

/// Returns the senders of the datagrams that reach a sole seed: members of a cluster that it was in.
async fn listen_for_members(Endpoint { env, sockets, .. }: &mut Endpoint) -> Vec<SeedAddress> {
    let (deadline, mut heard) = (env.now() + SOLE_SEED_DELAY, Vec::new());
    while heard.is_empty() && env.now() < deadline && sockets.wait(Some(deadline)).await.is_ok() {
        while let Some(UdpEvent::Datagram { from, .. }) = sockets.try_recv(&mut [0; RECV_BUFFER_SIZE]) {
            heard.push(seed_at(from));
        }
    }
    heard
}

fn seed_at(addr: SocketAddr) -> SeedAddress {
    SeedAddress { host: addr.ip().to_string(), port: addr.port() }
}

/// Creates the node, with all that the state dir has of its previous run.
fn start_node(
    endpoint: &Endpoint,
    catalog: Catalog,
    mut local: LocalSettings,
    state: Option<StateDir>,
) -> Result<(Node, Option<Storage>), Error> {
    let env: &dyn Environment = &*endpoint.env;
    let mut startup = catalog::load_at_start(&FileLayer::default(), &local, Some(catalog))
        .map_err(|why| Error::new(ErrorKind::Conflict, format!("cannot use the cluster's config: {why}")))?;
    startup.listen(&mut local, endpoint.addr, None, |addr| addr == endpoint.addr);
    let seed = join::random(env).map_err(|why| Error::new(ErrorKind::Io, why))?;
    let mut start = Start { generation: env.generation(), seed, keys: None };
    let (mut voter_state, mut lease, mut flags) = (StoredVoterState::Empty, None, None);
    let storage = state.map(|state| {
        (voter_state, lease, flags) =
            (state.load_voter_state()?, state.longest_lease()?, state.load_flags()?);
        (start.generation, start.keys) = (state.next_generation()?, state.load_keys()?);
        let pending = PendingStateWrites::start(&state, start.generation, lease, &startup.config);
        Ok(Storage { writer: state.spawn_writer()?, pending, state })
    });
    let storage = storage.transpose().map_err(Error::io)?;
    let mut node = Node::new(Arc::new(startup.config), start, env.now());
    lease.inspect(|lease| node.set_longest_lease(*lease));
    flags.inspect(|flags| node.set_flags(flags));
    node.set_catalog(startup.catalog, local);
    node.set_voter_state(&voter_state);
    // A handler is not polled after its lease, so that may be as short as that of a fenced address.
    node.set_fenced(true);
    Ok((node, storage))
}
