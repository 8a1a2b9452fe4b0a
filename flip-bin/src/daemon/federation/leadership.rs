//! Makes this server the leader of its site for as long as it holds the site's floating address.
//!
//! Two nodes appear here:
//!
//! - The cluster node, whose members are servers, runs on every server. Its catalog also stores the
//!   site's state, so that the next leader can resume from it.
//! - The site's node, whose members are sites, runs only on the leader. This file starts it.
//!
//! Every daemon of a site runs `run`, which has three nested loops:
//!
//! 1. `run` waits until this server holds the site's address.
//! 2. `run_generations` starts the site's node again whenever it stops, until the address is lost.
//!    One run of that node is a generation; joining or leaving a federation starts a new one.
//! 3. `run_generation` passes requests and timer ticks to the [`SiteLeader`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Start;
use flip_core::catalog::{self, Catalog, FileLayer, LocalSettings, ResolvedScript};
use flip_core::config::{self, Config, ConfigOverrides, ConfigSource, NamedScript, ScriptFileStatus};
use flip_core::event::Event;
use flip_core::internal::stored::{StoredFlags, StoredKeys};
use flip_core::internal::{HostSetup, NodeSetup, Protocol};
use flip_runtime::internal::RestoredNode;
use flip_systems::flip::{NodeEvent, NodeExit, ProgramRequest};
use flip_systems::internal::clock;
use flip_systems::{Flip, Handle, Registry};
use serde_json::json;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;

use super::FederationHandle;
use super::global_items::{self, HANDLERS};
use super::leader::SiteLeader;
use super::site_store::{SiteNodeHooks, SiteStore, is_in_federation};
use super::stored_state::StoredSiteState;
use crate::shared::keys::HexKey;
use crate::shared::lock;
use crate::shared::status_queries::is_active_on;

/// How often the site's state and the leadership are checked.
const LEADER_TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The lease duration for global items. It is longer than a failover of the site leader takes.
const LEASE_MS: u64 = 15_000;

/// Acts as site leader whenever this server holds the site's address.
pub async fn run(federation: FederationHandle) {
    let cluster_node = federation.0.cluster_node.clone();
    let mut events = cluster_node.events();
    loop {
        let Some(has_address) = holds_site_address(&federation, &cluster_node).await else { return };
        if has_address {
            run_as_leader(&federation, &cluster_node).await;
        }
        // Any event may mean that the address has moved.
        let _ = tokio::time::timeout(LEADER_TICK_INTERVAL, events.recv()).await;
    }
}

/// Returns whether this server holds the address of the site; `None` if the node has stopped.
async fn holds_site_address(federation: &FederationHandle, cluster_node: &Handle) -> Option<bool> {
    let status = cluster_node.status().await?;
    let config = cluster_node.config();
    let address = federation.0.settings.address.ip();

    Some(config.systems.iter().any(|system| {
        system.items.iter().any(|item| {
            let has_address = item.ip.as_ref().is_some_and(|ip| ip.has(address));
            has_address && is_active_on(&status, &system.name, &item.name, &config.my().id)
        })
    }))
}

/// Runs the node of the site until this server no longer has its address.
async fn run_as_leader(federation: &FederationHandle, cluster_node: &Handle) {
    tracing::info!("this server is now the leader of site {}", federation.0.settings.site);

    tokio::select! {
        () = wait_until_address_lost(federation, cluster_node) => {}
        () = run_generations(federation, cluster_node) => {}
    }

    let leader = lock(&federation.0.leader).take();
    if let Some(leader) = leader {
        // The node is aborted instead of leaving, because the site keeps its items and its place in
        // the federation. The next leader resumes from the stored state.
        leader.site_node.abort();
        leader.site_node.ended().await;
    }
    tracing::info!("this server is no longer the leader of site {}", federation.0.settings.site);
}

async fn wait_until_address_lost(federation: &FederationHandle, cluster_node: &Handle) {
    loop {
        tokio::time::sleep(LEADER_TICK_INTERVAL).await;
        if holds_site_address(federation, cluster_node).await != Some(true) {
            return;
        }
    }
}

/// Restarts the site's node whenever it stops, as it does when the site joins or leaves a
/// federation.
async fn run_generations(federation: &FederationHandle, cluster_node: &Handle) {
    let mut last_error = String::new();
    loop {
        if let Err(why) = run_generation(federation, cluster_node).await {
            if why != last_error {
                tracing::warn!("cannot act as leader of site {} yet: {why}", federation.0.settings.site);
            }
            last_error = why;
            tokio::time::sleep(LEADER_TICK_INTERVAL).await;
        }
    }
}

/// Starts the site's node from the stored state, and leads the site until that node stops.
async fn run_generation(federation: &FederationHandle, cluster_node: &Handle) -> Result<(), String> {
    let stored = load_for_next_generation(cluster_node).await?;
    let (catalog, local, config) = site_node_config(federation, &stored)?;
    let mut registry = Registry::default();
    global_items::register(&mut registry, cluster_node);
    let (request_sender, mut requests) = mpsc::unbounded_channel();
    let store = Arc::new(SiteStore::new(cluster_node.clone(), stored.clone()));

    // `SiteNodeHooks` saves the changes of the state in `store`, and passes on the requests of
    // other nodes.
    let config = Arc::new(config);
    let protocol = Protocol::Agreement { catalog, local, voter_state: stored.voter_state() };
    let setup = site_node_setup(Arc::clone(&config), protocol, &stored)?;
    let builder = Flip::builder(config)
        .registry(registry)
        .restored(RestoredNode { setup, store: None })
        .program(SiteNodeHooks { store: Arc::clone(&store), requests: request_sender });
    let site_node = builder.handle();
    let flip = builder.assemble().await.map_err(|error| error.to_string())?;

    if is_in_federation(&stored.site) {
        // Store the new generation. Generations derive from the clock, and the next leader must use
        // a larger one even if its clock is behind.
        let store = Arc::clone(&store);
        tokio::spawn(async move { store.save().await });
    }

    let leader = Arc::new(SiteLeader::new(federation.clone(), store, site_node));
    *lock(&federation.0.leader) = Some(Arc::clone(&leader));

    let mut running = tokio::spawn(flip.run());
    let mut ticks = pin!(tick_forever(&leader));
    let mut config_changes = pin!(follow_config(&leader));
    loop {
        tokio::select! {
            () = &mut ticks => {}
            () = &mut config_changes => {}
            exit = &mut running => return match exit {
                // The federation removed this site.
                Ok(Ok(NodeExit::Left)) => leader.store.update(StoredSiteState::leave).await,
                Ok(Ok(NodeExit::Aborted)) => Ok(()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(error) => Err(error.to_string()),
            },
            // The leader asks for a new generation. The abort ends `running`, and so this loop.
            () = leader.restart.notified() => leader.site_node.abort(),
            Some(request) = requests.recv() => {
                tokio::spawn(respond(Arc::clone(&leader), request));
            }
        }
    }
}

/// Loads the state that the last run of the site's node has left, and advances its generation.
async fn load_for_next_generation(cluster_node: &Handle) -> Result<StoredSiteState, String> {
    let mut stored = StoredSiteState::load(cluster_node).await?;
    let now = clock::wall_millis();
    stored.generation = Start::next_generation((stored.generation > 0).then_some(stored.generation), now);
    if !is_in_federation(&stored.site) {
        // Outside a federation, each generation begins with a new catalog, and founds a new voter
        // set.
        stored.reset_voter_state();
    }
    Ok(stored)
}

/// Lets the site's node resume with what an ordinary node would read from its disk.
fn site_node_setup(
    config: Arc<Config>,
    protocol: Protocol,
    stored: &StoredSiteState,
) -> Result<NodeSetup, String> {
    let mut seed = [0; 32];
    flip_runtime::os::entropy(&mut seed).map_err(|error| format!("cannot get random bytes: {error}"))?;

    Ok(NodeSetup {
        config,
        seed,
        generation: stored.generation,
        wall_clock_ms: clock::wall_millis(),
        founder_since: None,
        protocol,
        keys: stored.keys.decode().and_then(|bytes| StoredKeys::from_bytes(&bytes).ok()),
        flags: stored.marks.decode().and_then(|bytes| StoredFlags::from_bytes(&bytes).ok()),
        longest_lease: (stored.lease_ms > 0).then(|| Duration::from_millis(stored.lease_ms)),
        host: HostSetup::in_process(),
        is_federation: true,
    })
}

/// Returns the catalog, the local settings and the config of the site's node.
fn site_node_config(
    federation: &FederationHandle,
    stored: &StoredSiteState,
) -> Result<(Catalog, LocalSettings, Config), String> {
    let settings = &federation.0.settings;
    // Declare the federation's handlers as scripts that exist, so that the config accepts their
    // names.
    let scripts = HANDLERS.map(|name| NamedScript { name, found: ScriptFileStatus::Body });
    let known = scripts.iter().map(ResolvedScript::of).collect();
    let stored_catalog = if is_in_federation(&stored.site) { stored.catalog() } else { None };

    // A member takes its config from the stored catalog. A standalone site makes up a config file.
    let file =
        if stored_catalog.is_some() { FileLayer::default() } else { standalone_file(federation, &scripts)? };

    let local = LocalSettings::alone(&settings.site, federation.0.key.clone()).with_scripts(known);
    let startup =
        catalog::load_at_start(&file, &local, stored_catalog).map_err(|invalid| invalid.to_string())?;
    Ok((startup.catalog, local, startup.config))
}

/// Returns the config file of a federation whose only site is this one.
fn standalone_file(federation: &FederationHandle, scripts: &[NamedScript<'_>]) -> Result<FileLayer, String> {
    let settings = &federation.0.settings;
    let text = json!({
        "id": settings.site,
        "key": String::from(HexKey(federation.0.key.clone())),
        "profile": "wan",
        "lease": LEASE_MS,
        "servers": { &settings.site: { "ip": settings.address.ip(), "port": settings.address.port() } },
    })
    .to_string();

    let source = ConfigSource { file: "federation", text: &text };
    let overrides = ConfigOverrides { scripts, ..ConfigOverrides::default() };
    let loaded = config::load(&source, &overrides).map_err(|problems| {
        problems.iter().map(|problem| problem.message.clone()).collect::<Vec<_>>().join("; ")
    })?;
    Ok(catalog::open(&text, &loaded.config, scripts).0)
}

async fn tick_forever(leader: &SiteLeader) {
    loop {
        leader.tick().await;
        tokio::time::sleep(LEADER_TICK_INTERVAL).await;
    }
}

/// Tells the leader of each new config of the site's node. Never returns.
async fn follow_config(leader: &SiteLeader) {
    let mut events = leader.site_node.events();
    loop {
        match events.recv().await {
            Ok(NodeEvent { event: Event::ConfigChanged { .. }, config }) => {
                leader.note_published_items(&config).await
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

async fn respond(leader: Arc<SiteLeader>, request: ProgramRequest) {
    let response = serde_json::to_string(&leader.handle_message(&request.text).await);
    leader.site_node.answer(&request, response.unwrap_or_default()).await;
}
