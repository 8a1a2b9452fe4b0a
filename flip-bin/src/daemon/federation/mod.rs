//! Makes this cluster a site of a federation. A federation is a cluster whose members are clusters
//! (sites), and its global items can move from one site to another.
//!
//! Each site has one floating address (`federation.ip`), and the server that holds it is the site
//! leader. Besides its normal node, the leader runs a second node with the federation's key. The
//! catalog (replicated config) of that second node lists sites as its servers, and the global
//! items.
//!
//! 1. Every daemon of the site has a `FederationHandle`, which forwards API requests such as those
//!    of `flip dc` to the site leader, and polls the leader for `flip status`.
//! 2. The leader (`leader`) serves these requests, and talks to the leaders of the other sites.
//! 3. When the site gets a global item, the leader adds the item to this cluster's own catalog
//!    (`global_items`), and the cluster places it on a server.
//! 4. The second node's state is stored in this cluster's catalog too (`stored_state`), so that the
//!    next leader resumes from it.

mod change;
mod global_items;
mod leader;
mod site_store;
mod stored_state;

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::{ClusterKey, Config, FederationConfig};
use flip_core::internal::federation::{ADDITION_TIMEOUT_MS, SiteMembership, SiteTransition};
use flip_core::record::Record;
use flip_core::status::{FederationStatus, SiteStatus};
use flip_systems::Handle;
use flip_systems::internal::{clock, join};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::leader::SiteLeader;
use self::stored_state::StoredSiteState;
use crate::shared::{keys, lock};

/// Every federation uses the default cluster id; only its key separates it from other clusters.
const CLUSTER_ID: &str = "flip";
/// How long the site leader may take for a request.
const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_millis(ADDITION_TIMEOUT_MS + 10_000);
/// How long another site may take for one step of a change, such as a `SiteTransition`.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CACHED_RESPONSES: usize = 64;
/// How often a duplicate request checks whether the original has its response.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the sites are polled for `flip status`.
const SITES_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A message to a site leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SiteMessage {
    /// From another site: apply this transition.
    Step(SiteTransition),
    /// From a server of the same site: a request of the API.
    Request(FederationRequest),
}

/// A request to the API of the federation.
#[derive(Debug, Serialize, Deserialize)]
pub struct FederationRequest {
    /// A random number by which the leader recognizes a repeated request, and carries it out only
    /// once. Zero marks a request that may be carried out again.
    #[serde(default)]
    pub id: u64,
    pub method: String,
    pub path: String,
    pub body: String,
    /// True if the client may only read. The response is then redacted.
    #[serde(default)]
    pub read_only: bool,
}

impl FederationRequest {
    /// Returns a request that is carried out once, however often it is repeated.
    pub fn new(method: &str, path: &str, body: String) -> Self {
        let mut id = [0; 8];
        // Without random bytes, a repeated request is carried out again.
        let _ = flip_runtime::os::entropy(&mut id);
        Self { id: u64::from_be_bytes(id), read_only: false, ..Self::new_read_only(method, path, body) }
    }

    /// Returns a request of a client that may only read. Such a request is harmless to repeat, so
    /// its response is not cached.
    pub fn new_read_only(method: &str, path: &str, body: String) -> Self {
        Self { id: 0, method: method.to_owned(), path: path.to_owned(), body, read_only: true }
    }
}

/// The response to a [`FederationRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FederationResponse {
    pub status: u16,
    pub body: String,
}

impl FederationResponse {
    /// Builds a 200 response from a success message, or a 409 from an error.
    fn from_result(result: Result<String, String>) -> Self {
        let (status, body) = match result {
            Ok(done) => (200, serde_json::json!({ "done": done })),
            Err(why) => (409, serde_json::json!({"error": {"code": "refused", "message": why, "hint": ""}})),
        };
        Self { status, body: body.to_string() }
    }

    /// Parses the reply of a site's leader.
    fn from_value(reply: Value) -> Result<Self, String> {
        serde_json::from_value(reply).map_err(|error| error.to_string())
    }

    /// The inverse of [`FederationResponse::from_result`].
    fn to_result(&self) -> Result<String, String> {
        let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or(&self.body).to_owned();
        if self.status == 200 { Ok(text(&body["done"])) } else { Err(text(&body["error"]["message"])) }
    }
}

/// Access to the federation from any server of this site.
#[derive(Clone)]
pub struct FederationHandle(Arc<FederationInner>);

struct FederationInner {
    settings: FederationConfig,
    key: ClusterKey,
    node: Handle,
    /// Set while this server is the site leader.
    leader: Mutex<Option<Arc<SiteLeader>>>,
    /// The result of the last poll.
    last_sites: Mutex<Option<FederationStatus>>,
    /// The ids of recent requests, each with its response (`None` while it is being served), for
    /// clients that retry. The cache is here and not in `SiteLeader`, because a request may stop
    /// the site's node, as the removal of this site does.
    response_cache: Mutex<VecDeque<(u64, Option<FederationResponse>)>>,
}

/// The state of a request in the response cache.
enum RequestState {
    New,
    /// A duplicate whose original has no response yet.
    InProgress,
    /// A duplicate whose original has this response.
    Done(FederationResponse),
}

/// Returns the sites that went up or down between two polls. A new site counts only once it is up.
fn changed_sites<'a>(
    before: Option<&FederationStatus>,
    now: Option<&'a FederationStatus>,
) -> Vec<&'a SiteStatus> {
    let (Some(before), Some(now)) = (before, now) else { return Vec::new() };

    let mut changed = Vec::new();
    for site in now.sites.iter().filter(|site| site.name != now.site) {
        let was_up = before.sites.iter().any(|old| old.name == site.name && old.is_up());
        if site.is_up() != was_up {
            changed.push(site);
        }
    }
    changed
}

/// Makes edits that take effect together, and waits until a majority has them on disk.
async fn submit_edits(node: &Handle, edits: Vec<Edit>, timeout: Duration) -> Result<(), String> {
    let edit = Command::Edit { edits, local: false, force: false, timeout };
    node.command(edit).await.map(drop).map_err(|refusal| refusal.to_string())
}

/// Reads the key of the federation from its file; `None` if this cluster is not a site.
pub fn read_key(config: &Config, config_dir: &Path) -> anyhow::Result<Option<ClusterKey>> {
    let Some(settings) = &config.federation else { return Ok(None) };
    let key = keys::read(&config_dir.join(&settings.key_file)).context("cannot load the federation key")?;
    Ok(Some(key.0))
}

impl FederationHandle {
    pub fn new(settings: FederationConfig, key: ClusterKey, node: Handle) -> Self {
        Self(Arc::new(FederationInner {
            settings,
            key,
            node,
            leader: Mutex::default(),
            last_sites: Mutex::default(),
            response_cache: Mutex::default(),
        }))
    }

    /// Polls the sites, and acts as site leader when it holds the address, until the node stops.
    pub async fn run(self) {
        tokio::select! {
            () = self.clone().poll_sites() => {}
            () = leader::run(self) => {}
        }
    }

    /// Polls the sites for `flip status`, and reports those that go up or down.
    async fn poll_sites(self) {
        let mut ticks = tokio::time::interval(SITES_POLL_INTERVAL);
        let mut known: Option<FederationStatus> = None;
        loop {
            ticks.tick().await;
            let request = FederationRequest::new_read_only("GET", "/v1/sites", String::new());
            let reply = self.request_with_timeout(request, SITES_POLL_INTERVAL).await;
            let current: Option<FederationStatus> =
                reply.ok().and_then(|reply| serde_json::from_str(&reply.body).ok());

            let before = std::mem::replace(&mut *lock(&self.0.last_sites), current.clone());
            // A poll fails while the site has no leader. After such a gap, compare with the last
            // successful poll, so that a change during the gap is still reported.
            let before = before.or(known);
            for site in changed_sites(before.as_ref(), current.as_ref()) {
                self.0.node.report(Record::site(&site.name, site.is_up())).await;
            }
            known = current.or(before);
        }
    }

    /// Returns the sites from the last poll; `None` while this site has no leader.
    pub fn sites(&self) -> Option<FederationStatus> {
        lock(&self.0.last_sites).clone()
    }

    /// Returns the metrics of the sites, in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        let current = lock(&self.0.last_sites);
        let sites = || current.iter().flat_map(|sites| &sites.sites);

        let mut text =
            String::from("# HELP flip_site_up 1 if the site is up, by site\n# TYPE flip_site_up gauge\n");
        // Writing to a string does not fail.
        for site in sites() {
            let _ = writeln!(text, "flip_site_up{{site=\"{}\"}} {}", site.name, u8::from(site.is_up()));
        }

        text += "# HELP flip_site_items Global items held, by site\n# TYPE flip_site_items gauge\n";
        for site in sites() {
            let _ = writeln!(text, "flip_site_items{{site=\"{}\"}} {}", site.name, site.items.len());
        }
        text
    }

    /// Returns the hints about sites for `flip status`.
    pub fn hints(&self) -> Vec<String> {
        let current = lock(&self.0.last_sites);
        let Some(sites) = &*current else {
            let FederationConfig { site, address, .. } = &self.0.settings;
            let ip = address.ip();
            return vec![format!("site {site} has no leader: no server holds the site address {ip}")];
        };

        let mut hints = Vec::new();
        for site in sites.sites.iter().filter(|site| site.state != "up") {
            hints.push(format!("site {} is {}; see `flip dc status`", site.name, site.state));
        }
        hints.extend_from_slice(&sites.hints);
        hints
    }

    /// Serves a request, or returns the cached response if it is a duplicate.
    async fn serve_once(&self, leader: &SiteLeader, request: FederationRequest) -> FederationResponse {
        let id = request.id;
        if id == 0 {
            return leader.serve(request).await;
        }

        loop {
            match self.register_request(id) {
                RequestState::New => break,
                RequestState::InProgress => tokio::time::sleep(RESPONSE_POLL_INTERVAL).await,
                RequestState::Done(reply) => return reply,
            }
        }

        let reply = leader.serve(request).await;
        let mut cache = lock(&self.0.response_cache);
        if let Some((_, response)) = cache.iter_mut().find(|(known, _)| *known == id) {
            *response = Some(reply.clone());
        }
        reply
    }

    /// Looks up a request in the cache, and adds it if it is new.
    fn register_request(&self, id: u64) -> RequestState {
        let mut cache = lock(&self.0.response_cache);
        if let Some((_, response)) = cache.iter().find(|(known, _)| *known == id) {
            return response.clone().map_or(RequestState::InProgress, RequestState::Done);
        }

        cache.push_back((id, None));
        if cache.len() > MAX_CACHED_RESPONSES {
            cache.pop_front();
        }
        RequestState::New
    }

    /// Forwards a request to this site's leader.
    pub async fn request(&self, request: FederationRequest) -> Result<FederationResponse, String> {
        self.request_with_timeout(request, LEADER_REQUEST_TIMEOUT).await
    }

    async fn request_with_timeout(
        &self,
        request: FederationRequest,
        timeout: Duration,
    ) -> Result<FederationResponse, String> {
        let leader = lock(&self.0.leader).clone();
        if let Some(leader) = leader {
            return Ok(leader.serve(request).await);
        }

        let response =
            self.send_to_leader(self.0.settings.address, &SiteMessage::Request(request), timeout).await;
        let response = response.map_err(|why| {
            let FederationConfig { site, address, .. } = &self.0.settings;
            format!("cannot reach the leader of site {site} at {address}: {why}")
        })?;
        FederationResponse::from_value(response)
    }

    /// Sends a message to the leader of any site, and waits for the response.
    async fn send_to_leader(
        &self,
        to: SocketAddr,
        message: &SiteMessage,
        timeout: Duration,
    ) -> Result<Value, String> {
        let text = serde_json::to_string(message).map_err(|error| error.to_string())?;
        let response = join::ask_program(to, (&self.0.key, CLUSTER_ID), &text, timeout).await?;
        serde_json::from_str::<Result<Value, String>>(&response).map_err(|error| error.to_string())?
    }

    /// Returns why these edits of this cluster's catalog must wait, because a site is joining or
    /// leaving the federation. Returns `None` if they may be made, or if the site's state cannot be
    /// loaded.
    pub async fn refusal_reason(&self, edits: &[Edit]) -> Option<String> {
        let stored = StoredSiteState::load(&self.0.node).await.ok()?;
        let site = stored.site.at(clock::wall_millis());
        if site == SiteMembership::Standalone || site == SiteMembership::Member {
            return None;
        }
        edits.iter().find_map(|edit| site.refuses(edit, false, &self.0.settings.site))
    }
}
