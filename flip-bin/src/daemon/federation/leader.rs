//! The site leader: the server that holds the floating address of its site. A site is a cluster
//! that belongs to a federation, and global items can move between the sites.
//!
//! Two nodes (state machines) appear here, and both are often called `node`:
//!
//! - The cluster's node, whose members are servers, runs on every server. Its catalog (replicated
//!   config) also stores the site's state ([`SiteStore`]). The free functions get this node.
//! - The site's node, whose members are sites, runs only on the leader. It is the field `node` of
//!   [`SiteLeader`].
//!
//! Every daemon of a site runs `run`, which has three nested loops:
//!
//! 1. `run` waits until this server holds the site's address.
//! 2. `run_generations` starts the site's node again whenever it stops, until the address is lost.
//!    One run of that node is a generation; joining or leaving a federation starts a new one.
//! 3. `run_generation` answers requests, and calls `tick` for the periodic work.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flip_core::Start;
use flip_core::catalog::{self, Catalog, CatalogKey, Edit, FileLayer, LocalSettings, ResolvedScript};
use flip_core::config::{self, Config, ConfigOverrides, ConfigSource, NamedScript, ScriptFileStatus};
use flip_core::event::ItemState;
use flip_core::internal::federation::{SiteMembership, SiteTransition};
use flip_core::internal::stored::{StoredFlags, StoredKeys};
use flip_core::status::{FederationStatus, MemberState, SiteStatus, Status};
use flip_systems::flip::NodeExit;
use flip_systems::internal::{clock, join};
use flip_systems::{Flip, Handle, Registry};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc};

use super::change::{complete_global_edits, with_default_name};
use super::global_items::{HANDLERS, register};
use super::site_store::{SiteNodeHooks, SiteStore, is_member};
use super::stored_state::StoredSiteState;
use super::{
    FederationHandle, FederationRequest, FederationResponse, STEP_TIMEOUT, SiteMessage, submit_edits,
};
use crate::daemon::api::ApiContext;
use crate::shared::keys::HexKey;
use crate::shared::lock;
use crate::shared::remaining::is_active_on;

/// How often the site's state and the leadership are checked.
const LEADER_TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before publishing a global item is retried.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The lease duration for global items: longer than a failover of the site leader takes.
const LEASE_MS: u64 = 15_000;

/// Acts as site leader whenever this server holds the site's address.
pub async fn run(federation: FederationHandle) {
    let node = federation.0.node.clone();
    let mut events = node.events();
    loop {
        let Some(has_address) = holds_site_address(&federation, &node).await else { return };
        if has_address {
            run_as_leader(&federation, &node).await;
        }
        // Any event may mean that the address has moved.
        let _ = tokio::time::timeout(LEADER_TICK_INTERVAL, events.recv()).await;
    }
}

/// Returns whether this server holds the address of the site; `None` if the node has stopped.
async fn holds_site_address(federation: &FederationHandle, node: &Handle) -> Option<bool> {
    let status = node.status().await?;
    let config = node.config();
    let address = federation.0.settings.address.ip();

    Some(config.systems.iter().any(|system| {
        system.items.iter().any(|item| {
            let has_address = item.ip.as_ref().is_some_and(|ip| ip.has(address));
            has_address && is_active_on(&status, &system.name, &item.name, &config.my().id)
        })
    }))
}

/// Runs the node of the site until this server no longer has its address.
async fn run_as_leader(federation: &FederationHandle, node: &Handle) {
    tracing::info!("this server is now the leader of site {}", federation.0.settings.site);

    let address_lost = async {
        loop {
            tokio::time::sleep(LEADER_TICK_INTERVAL).await;
            if holds_site_address(federation, node).await != Some(true) {
                return;
            }
        }
    };
    tokio::select! {
        () = address_lost => {}
        () = run_generations(federation, node) => {}
    }

    let leader = lock(&federation.0.leader).take();
    if let Some(leader) = leader {
        leader.node.abort();
        leader.node.ended().await;
    }
    tracing::info!("this server is no longer the leader of site {}", federation.0.settings.site);
}

/// Restarts the site's node whenever it stops, as it does when the site joins or leaves a
/// federation.
async fn run_generations(federation: &FederationHandle, node: &Handle) {
    let mut last_error = String::new();
    loop {
        if let Err(why) = run_generation(federation, node).await {
            if why != last_error {
                tracing::warn!("cannot act as leader of site {} yet: {why}", federation.0.settings.site);
            }
            last_error = why;
            tokio::time::sleep(LEADER_TICK_INTERVAL).await;
        }
    }
}

/// Starts the site's node from the stored state, and leads the site until that node stops.
async fn run_generation(federation: &FederationHandle, node: &Handle) -> Result<(), String> {
    let mut stored = StoredSiteState::load(node).await?;
    let now = clock::wall_millis();
    stored.generation = Start::next_generation((stored.generation > 0).then_some(stored.generation), now);
    if !is_member(&stored.site) {
        // Outside a federation, each generation begins with a new catalog, and founds a new voter
        // set.
        stored.reset_voter_state();
    }

    let (catalog, local, config) = site_node_config(federation, &stored)?;
    let mut registry = Registry::default();
    register(&mut registry, node);
    let (request_sender, mut requests) = mpsc::unbounded_channel();

    let state = Arc::new(SiteStore::new(node.clone(), stored.clone()));

    let longest = Duration::from_millis(stored.lease_ms);
    let builder = Flip::builder(Arc::new(config))
        .registry(registry)
        .catalog(catalog, local)
        .generation(stored.generation)
        .keys(stored.keys.decode().and_then(|bytes| StoredKeys::from_bytes(&bytes).ok()))
        .marks(stored.marks.decode().and_then(|bytes| StoredFlags::from_bytes(&bytes).ok()))
        .longest_lease((!longest.is_zero()).then_some(longest))
        .voter_state(stored.voter_state())
        .program(SiteNodeHooks { state: Arc::clone(&state), requests: request_sender });
    let flip = builder.start().await.map_err(|error| error.to_string())?;

    if is_member(&stored.site) {
        // Store the new generation. Generations derive from the clock, and the next leader must use
        // a larger one even if its clock is behind.
        let state = Arc::clone(&state);
        tokio::spawn(async move { state.store().await });
    }

    let leader = Arc::new(SiteLeader {
        federation: federation.clone(),
        state,
        node: flip.handle(),
        restart: Notify::new(),
        published: AsyncMutex::default(),
        change_lock: AsyncMutex::new(()),
    });
    *lock(&federation.0.leader) = Some(Arc::clone(&leader));

    let mut running = tokio::spawn(flip.run());
    let mut ticks = pin!(async {
        loop {
            leader.tick().await;
            tokio::time::sleep(LEADER_TICK_INTERVAL).await;
        }
    });
    loop {
        tokio::select! {
            () = &mut ticks => {}
            exit = &mut running => return match exit {
                // The federation removed this site.
                Ok(Ok(NodeExit::Left)) => leader.state.update(StoredSiteState::leave).await,
                Ok(Ok(NodeExit::Aborted)) => Ok(()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(error) => Err(error.to_string()),
            },
            () = leader.restart.notified() => leader.node.abort(),
            Some(request) = requests.recv() => {
                let leader = Arc::clone(&leader);
                tokio::spawn(async move {
                    let response = serde_json::to_string(&leader.handle_message(&request.text).await);
                    leader.node.answer(&request, response.unwrap_or_default()).await;
                });
            }
        }
    }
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
    let stored_catalog = if is_member(&stored.site) { stored.catalog() } else { None };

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

/// This server's role while it is the site leader.
pub struct SiteLeader {
    pub(super) federation: FederationHandle,
    state: Arc<SiteStore>,
    /// The site's node in the federation.
    pub(super) node: Handle,
    /// Restarts the node from the stored state.
    restart: Notify,
    /// The system and name of each item that this generation has published. An item is published
    /// only once, so that it stays removed if an operator removes it from the federation.
    published: AsyncMutex<BTreeSet<(String, String)>>,
    /// Held while a site is added or removed.
    pub(super) change_lock: AsyncMutex<()>,
}

/// The body of `POST /v1/sites`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SiteToAdd {
    name: String,
    ip: std::net::IpAddr,
    port: u16,
}

impl SiteLeader {
    /// Applies a transition to the site's membership state, and stores it.
    pub(super) async fn apply_step(&self, step: &SiteTransition) -> Result<(), String> {
        let before = self.state.get().site;
        let site = before.clone().after(step, &self.federation.0.settings.site, clock::wall_millis())?;
        if site == before {
            return Ok(());
        }

        tracing::info!("site {} is {} now", self.federation.0.settings.site, site.name());
        // A standalone site has stored no catalog. The catalog of its running node becomes that of
        // the new federation.
        let founds = before == SiteMembership::Standalone && site == SiteMembership::Member;
        let catalog = if founds { self.node.catalog().await.ok() } else { None };
        self.state.set_site(site, catalog.as_ref()).await
    }

    /// Does the periodic work of the current membership state.
    async fn tick(&self) {
        let name = &self.federation.0.settings.site;
        let site = self.state.get().site;
        let now = clock::wall_millis();
        match &site {
            SiteMembership::Invited { members, until_ms, .. } if now < *until_ms => {
                // An invited site is admitted once the federation's catalog lists it.
                if let Ok(catalog) = join::catalog(members, &self.node.config(), Duration::ZERO).await
                    && catalog.value(&CatalogKey::Server(name.clone())).is_some()
                    && let Ok(site) = site.after(&SiteTransition::Admitted, name, now)
                {
                    self.join_federation(site, &catalog).await;
                }
            }
            SiteMembership::CandidateReview { candidate, until_ms } if *until_ms <= now => {
                self.end_candidate_review(candidate).await;
            }
            // The invitation has expired.
            SiteMembership::Invited { .. } => {
                let _ = self.state.set_site(SiteMembership::Standalone, None).await;
            }
            SiteMembership::Member if self.state.maybe_removed.load(Ordering::Relaxed) => {
                self.leave_if_removed().await
            }
            SiteMembership::Member => self.publish_global_items().await,
            SiteMembership::Standalone | SiteMembership::CandidateReview { .. } | SiteMembership::Leaving => {
            }
        }
    }

    /// Ends a review that has expired. A review is the time in which another site adds `candidate`
    /// to the federation. That other site may have died halfway, so this removes the candidate if
    /// it was never heard from.
    async fn end_candidate_review(&self, candidate: &str) {
        let status = self.node.status().await;
        let is_lost = status.is_some_and(|status| {
            status.members.iter().any(|site| site.id == candidate && site.state == MemberState::Unknown)
        });
        if is_lost {
            let edits = vec![Edit::RemoveServer { id: candidate.to_owned() }];
            // Ignore an error: another site may have removed the candidate already.
            let _ = submit_edits(&self.node, edits, STEP_TIMEOUT).await;
        }

        let _ = self.state.set_site(SiteMembership::Member, None).await;
    }

    /// Restarts the site's node with the catalog of a federation that has admitted it.
    async fn join_federation(&self, site: SiteMembership, catalog: &Catalog) {
        let joined = self.state.replace(|stored| {
            // Nothing of the standalone node may remain: its voter set would compete with the
            // federation's.
            stored.leave();
            stored.reset_voter_state();
            stored.site = site;
            stored.set_catalog(catalog);
        });

        let name = &self.federation.0.settings.site;
        match joined.await {
            Ok(()) => tracing::info!("site {name} has joined a federation"),
            Err(why) => tracing::warn!("site {name} cannot store that it has joined a federation: {why}"),
        }
        self.restart.notify_one();
    }

    /// Fetches the catalog of another site, and leaves the federation if that catalog does not list
    /// this site. That happens if this site was offline when it was removed.
    async fn leave_if_removed(&self) {
        let config = self.node.config();
        let own = &self.federation.0.settings.site;
        let others = config.servers.iter().filter(|site| site.id != *own).map(|site| site.addr);
        let found = join::catalog(&others.collect::<Vec<_>>(), &config, STEP_TIMEOUT).await;
        let Ok(catalog) = found else { return };
        self.state.maybe_removed.store(false, Ordering::Relaxed);
        if catalog.value(&CatalogKey::Server(own.clone())).is_none() {
            tracing::warn!("site {own} was removed from its federation while it was offline");
            // If the write fails, the next generation finds out again.
            let _ = self.state.replace(StoredSiteState::leave).await;
            self.restart.notify_one();
        }
    }

    /// Adds the items that this cluster's config marks as `global` to the federation's catalog,
    /// each once.
    async fn publish_global_items(&self) {
        let Ok(catalog) = self.state.node.catalog().await else { return };
        let config = self.node.config();

        for (system, value) in catalog.global_items() {
            let value = with_default_name(value);
            let Some(name) = value["name"].as_str().map(str::to_owned) else { continue };

            if has_item(&config, &system, &name) {
                continue;
            }
            let key = (system.clone(), name.clone());
            let is_first_attempt = self.published.lock().await.insert(key.clone());
            if !is_first_attempt {
                continue;
            }

            let edit = Edit::SetItem { system: system.clone(), value, new: true };
            let edits = complete_global_edits(vec![edit], &config);
            if let Err(why) = submit_edits(&self.node, edits, STEP_TIMEOUT).await {
                tracing::warn!("cannot publish {system}/{name} to the federation yet: {why}");
                tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
                self.published.lock().await.remove(&key);
            }
            // One item per tick: the next may need the system that this edit creates.
            return;
        }
    }

    /// Handles a message from another site, or from another server of this site.
    async fn handle_message(&self, text: &str) -> Result<Value, String> {
        match serde_json::from_str(text) {
            Ok(SiteMessage::Step(step)) => self.apply_step(&step).await.map(|()| Value::Null),
            Ok(SiteMessage::Request(request)) => {
                let reply = self.federation.serve_once(self, request).await;
                serde_json::to_value(reply).map_err(|error| error.to_string())
            }
            Err(error) => Err(format!("the request is not supported by this flip release: {error}")),
        }
    }

    /// Serves an API request.
    pub async fn serve(&self, request: FederationRequest) -> FederationResponse {
        let FederationRequest { method, path, body, .. } = &request;
        match (method.as_str(), path.strip_prefix("/v1/sites")) {
            ("GET", Some("")) => FederationResponse {
                status: 200,
                body: serde_json::to_string(&self.sites().await).unwrap_or_default(),
            },
            ("POST", Some("")) => FederationResponse::from_result(match serde_json::from_str(body) {
                Ok(SiteToAdd { name, ip, port }) => self.add_site(&name, (ip, port).into()).await,
                Err(error) => Err(error.to_string()),
            }),
            ("DELETE", Some(name)) => {
                FederationResponse::from_result(self.remove_site(name.trim_start_matches('/')).await)
            }
            _ => self.forward_to_node(request).await,
        }
    }

    /// Passes a request to the API of the site's node.
    async fn forward_to_node(&self, mut request: FederationRequest) -> FederationResponse {
        if request.path == "/v1/edit"
            && let Ok(mut body) = serde_json::from_str::<Value>(&request.body)
            && let Ok(edits) = Vec::<Edit>::deserialize(&body["edits"])
        {
            let site = self.state.get().site.at(clock::wall_millis());
            let own = &self.federation.0.settings.site;
            if let Some(why) = edits.iter().find_map(|edit| site.refuses(edit, true, own)) {
                return FederationResponse::from_result(Err(why));
            }
            body["edits"] = json!(complete_global_edits(edits, &self.node.config()));
            request.body = body.to_string();
        }
        ApiContext::for_federation(self.node.clone()).handle_forwarded(request).await
    }

    /// Returns the sites as this one sees them.
    async fn sites(&self) -> FederationStatus {
        let site = self.state.get().site.at(clock::wall_millis());
        let Some(status) = self.node.status().await else { return FederationStatus::default() };

        let mut held: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for item in &status.items {
            for holder in item.holders.iter().filter(|holder| holder.state == ItemState::Active) {
                held.entry(&holder.server).or_default().push(format!("{}/{}", item.system, item.item));
            }
        }

        let shown = status.members.iter().filter(|member| !member.retired).map(|member| SiteStatus {
            name: member.id.clone(),
            address: member.address.clone(),
            state: json!(member.state).as_str().unwrap_or_default().to_owned(),
            since_ms: member.since_ms,
            items: held.remove(member.id.as_str()).unwrap_or_default(),
        });
        FederationStatus {
            site: self.federation.0.settings.site.clone(),
            state: site.name().to_owned(),
            voice: self.state.node.config().my().id.clone(),
            hints: hints(&status),
            sites: shown.collect(),
        }
    }
}

fn has_item(config: &Config, system: &str, name: &str) -> bool {
    let mut systems = config.systems.iter().filter(|known| known.name == system);
    systems.any(|known| known.items.iter().any(|item| item.name == name))
}

fn hints(status: &Status) -> Vec<String> {
    let mut hints = Vec::new();
    if status.members.iter().filter(|site| site.votes && !site.retired).count() == 2 {
        hints.push(
            "two sites cannot distinguish a site failure from a network partition, so neither takes over: \
             add a third site as a tiebreaker (a single server without global items is enough)"
                .to_owned(),
        );
    }
    if let Some(why) = no_majority_hint(status) {
        hints.push(format!("{why}. Until a majority is reached, this site cannot acquire global items"));
    }
    hints
}

/// Returns what to do if this site sees no majority of the sites.
pub fn no_majority_hint(status: &Status) -> Option<String> {
    let away = status.members.iter().filter(|site| site.state != MemberState::Up && !site.retired);
    let away: Vec<_> = away.map(|site| site.id.as_str()).collect();
    if status.has_quorum || away.is_empty() {
        return None;
    }

    Some(format!(
        "this site cannot reach a majority of sites, because the following are not responding: {}. \
         Start them or, if they are permanently lost, run `flip server remove --global {} --force`",
        away.join(", "),
        away.join(" ")
    ))
}
