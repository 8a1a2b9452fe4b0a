//! Sites: this cluster as a member of a federation.
//!
//! ```text
//!  flip dc ─► any daemon ─► the server with the site's address: Voice ◄─► the voices of other sites
//!                                │ a node of its own, whose servers are sites
//!                                ▼
//!                           GlobalItems ─► edits of this cluster's catalog
//! ```
//!
//! The server that holds the site's address (`federation.ip`) speaks for the site. It runs a second
//! node, with the federation's key, whose catalog lists sites and global items. The state of that
//! node is a note in this cluster's own catalog, so the next server goes on where the last one
//! ended.

mod change;
mod global_items;
mod leader;
mod stored_state;

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::{ClusterKey, Config, FederationConfig};
use flip_core::federation::{ADDITION_TIMEOUT_MS, SiteMembership, SiteTransition};
use flip_core::record::Record;
use flip_core::status::{FederationStatus, SiteStatus};
use flip_systems::{Handle, clock, join};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::leader::SiteLeader;
use self::stored_state::StoredSiteState;
use crate::shared::keys;

/// The id of every federation, which is the default of clusters: its key keeps it apart.
const CLUSTER_ID: &str = "flip";
/// How long the voice of this site may take for a request.
const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_millis(ADDITION_TIMEOUT_MS + 10_000);
/// How long another site may take for a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of answers that are kept.
const MAX_CACHED_RESPONSES: usize = 64;
/// The time between two looks at the answer to a request that was asked again.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two looks at the sites, for `flip status`.
const SITES_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A question to the voice of a site.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SiteMessage {
    /// From another site: take this step.
    Step(SiteTransition),
    /// From a server of the same site: a request of the API.
    Request(FederationRequest),
}

/// A request to the API of the federation.
#[derive(Debug, Serialize, Deserialize)]
pub struct FederationRequest {
    /// Distinguishes requests, so that a repeated one is carried out once. Zero for those that may be
    /// carried out again.
    #[serde(default)]
    pub id: u64,
    pub method: String,
    pub path: String,
    pub body: String,
    /// True if a reader asks, so that the answer is redacted.
    #[serde(default)]
    pub read_only: bool,
}

impl FederationRequest {
    /// Returns a request that is carried out once, however often it is repeated.
    pub fn new(method: &str, path: &str, body: String) -> Self {
        let mut id = [0; 8];
        // Without random bytes, a repeated request is carried out again.
        let _ = flip_systems::entropy(&mut id);
        Self { id: u64::from_be_bytes(id), read_only: false, ..Self::new_read_only(method, path, body) }
    }

    /// Returns a request of a reader. It may be carried out again, so no answer is kept for it.
    pub fn new_read_only(method: &str, path: &str, body: String) -> Self {
        Self { id: 0, method: method.to_owned(), path: path.to_owned(), body, read_only: true }
    }
}

/// The answer to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FederationResponse {
    pub status: u16,
    pub body: String,
}

impl FederationResponse {
    /// Returns an answer with a line about what was done, or the reason why not.
    fn from_result(result: Result<String, String>) -> Self {
        let (status, body) = match result {
            Ok(done) => (200, serde_json::json!({ "done": done })),
            Err(why) => (409, serde_json::json!({"error": {"code": "refused", "message": why, "hint": ""}})),
        };
        Self { status, body: body.to_string() }
    }

    /// Returns what [`FederationResponse::from_result`] got.
    fn to_result(&self) -> Result<String, String> {
        let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or(&self.body).to_owned();
        if self.status == 200 { Ok(text(&body["done"])) } else { Err(text(&body["error"]["message"])) }
    }
}

/// This site, for the API of any of its servers.
#[derive(Clone)]
pub struct FederationHandle(Arc<FederationInner>);

struct FederationInner {
    settings: FederationConfig,
    key: ClusterKey,
    node: Handle,
    /// Some while this server speaks for the site.
    leader: Mutex<Option<Arc<SiteLeader>>>,
    /// The sites at the last look.
    last_sites: Mutex<Option<FederationStatus>>,
    /// The last requests with their answers, for clients that ask again: the node that they asked
    /// may have ended meanwhile, because its site left.
    response_cache: Mutex<VecDeque<(u64, Option<FederationResponse>)>>,
}

/// Returns the sites that went up or down between two looks. A site that is new is not one of them
/// until it is up.
fn changed_sites<'a>(
    before: Option<&FederationStatus>,
    now: Option<&'a FederationStatus>,
) -> Vec<&'a SiteStatus> {
    let was_up = |name: &str| {
        let mut sites = before.iter().flat_map(|sites| &sites.sites);
        sites.any(|site| site.name == name && site.is_up())
    };
    let (Some(_), Some(now)) = (before, now) else { return Vec::new() };
    now.sites.iter().filter(|site| site.name != now.site && site.is_up() != was_up(&site.name)).collect()
}

/// Makes edits that take effect together, and waits until a majority has them on disk.
async fn submit_edits(node: &Handle, edits: Vec<Edit>, timeout: Duration) -> Result<(), String> {
    let edit = Command::Edit { edits, local: false, force: false, timeout };
    node.command(edit).await.map(drop).map_err(|refusal| refusal.to_string())
}

/// Reads the key of the federation. The daemon may not be able to do so later.
pub fn read_key(config: &Config, beside: &Path) -> anyhow::Result<Option<ClusterKey>> {
    let Some(own) = &config.federation else { return Ok(None) };
    keys::read(&beside.join(&own.key_file)).map(|key| Some(key.0)).context("the key of the federation")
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

    /// Speaks for the site whenever this server has its address, for as long as the node runs.
    pub async fn run(self) {
        tokio::select! {
            () = self.clone().poll_sites() => {}
            () = leader::run(self) => {}
        }
    }

    /// Follows the sites, for `flip status`.
    async fn poll_sites(self) {
        let mut looks = tokio::time::interval(SITES_POLL_INTERVAL);
        let mut known: Option<FederationStatus> = None;
        loop {
            looks.tick().await;
            let request = FederationRequest::new_read_only("GET", "/v1/sites", String::new());
            let reply = self.request_with_timeout(request, SITES_POLL_INTERVAL).await;
            let seen: Option<FederationStatus> =
                reply.ok().and_then(|reply| serde_json::from_str(&reply.body).ok());
            let before = std::mem::replace(&mut *self.lock_last_sites(), seen.clone());
            // While nobody speaks for this site, nothing is known of the others.
            let before = before.or(known);
            for site in changed_sites(before.as_ref(), seen.as_ref()) {
                self.0.node.report(Record::site(&site.name, site.is_up())).await;
            }
            known = seen.or(before);
        }
    }

    fn lock_last_sites(&self) -> MutexGuard<'_, Option<FederationStatus>> {
        self.0.last_sites.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the sites at the last look, for `flip status`; none while nobody speaks for this one.
    pub fn sites(&self) -> Option<FederationStatus> {
        self.lock_last_sites().clone()
    }

    /// Returns the metrics of the sites, in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        let seen = self.lock_last_sites();
        let sites = || seen.iter().flat_map(|sites| &sites.sites);
        let mut text = String::from("# HELP flip_site_up 1 if the site is up\n# TYPE flip_site_up gauge\n");
        // Writing to a string does not fail.
        for site in sites() {
            let _ = writeln!(text, "flip_site_up{{site=\"{}\"}} {}", site.name, u8::from(site.is_up()));
        }
        text.push_str(
            "# HELP flip_site_items global items that the site holds\n# TYPE flip_site_items gauge\n",
        );
        for site in sites() {
            let _ = writeln!(text, "flip_site_items{{site=\"{}\"}} {}", site.name, site.items.len());
        }
        text
    }

    /// Returns what `flip status` says of the sites.
    pub fn hints(&self) -> Vec<String> {
        let seen = self.lock_last_sites();
        let Some(sites) = &*seen else {
            return vec![format!(
                "nobody speaks for site {}: no server has its address {}",
                self.0.settings.site,
                self.0.settings.address.ip()
            )];
        };
        let away = sites.sites.iter().filter(|site| site.state != "up");
        let away =
            away.map(|site| format!("site {} is {}; `flip dc status` says more", site.name, site.state));
        away.chain(sites.hints.iter().cloned()).collect()
    }

    /// Carries out a request, or returns the answer to it if it was asked before.
    async fn serve_once(&self, voice: &SiteLeader, request: FederationRequest) -> FederationResponse {
        let id = request.id;
        if id == 0 {
            return voice.serve(request).await;
        }
        while let Some(answer) = self.get_or_register_request(id) {
            if let Some(reply) = answer {
                return reply;
            }
            tokio::time::sleep(RESPONSE_POLL_INTERVAL).await;
        }
        let reply = voice.serve(request).await;
        let mut answers = self.0.response_cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, answer)) = answers.iter_mut().find(|(known, _)| *known == id) {
            *answer = Some(reply.clone());
        }
        reply
    }

    /// Notes that a request is being carried out. If it was before, returns its answer, as far as
    /// there is one.
    fn get_or_register_request(&self, id: u64) -> Option<Option<FederationResponse>> {
        let mut answers = self.0.response_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let known = answers.iter().find(|(known, _)| *known == id).map(|(_, answer)| answer.clone());
        if known.is_none() {
            answers.push_back((id, None));
            if answers.len() > MAX_CACHED_RESPONSES {
                answers.pop_front();
            }
        }
        known
    }

    /// Passes a request to the server that speaks for this site.
    pub async fn request(&self, request: FederationRequest) -> Result<FederationResponse, String> {
        self.request_with_timeout(request, LEADER_REQUEST_TIMEOUT).await
    }

    async fn request_with_timeout(
        &self,
        request: FederationRequest,
        patience: Duration,
    ) -> Result<FederationResponse, String> {
        let voice = self.0.leader.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(voice) = voice {
            return Ok(voice.serve(request).await);
        }
        let answer =
            self.send_to_leader(self.0.settings.address, &SiteMessage::Request(request), patience).await;
        let answer = answer.map_err(|why| {
            let FederationConfig { site, address, .. } = &self.0.settings;
            format!("nobody speaks for site {site} at {address}: {why}")
        })?;
        serde_json::from_value(answer).map_err(|error| error.to_string())
    }

    /// Asks the voice of any site.
    async fn send_to_leader(
        &self,
        to: SocketAddr,
        question: &SiteMessage,
        patience: Duration,
    ) -> Result<Value, String> {
        let text = serde_json::to_string(question).map_err(|error| error.to_string())?;
        let answer = join::ask_program(to, (&self.0.key, CLUSTER_ID), &text, patience).await?;
        serde_json::from_str::<Result<Value, String>>(&answer).map_err(|error| error.to_string())?
    }

    /// Returns why this site may not make these edits at present; none if it may.
    pub async fn refusal_reason(&self, edits: &[Edit]) -> Option<String> {
        let saved = StoredSiteState::load(&self.0.node).await.ok()?;
        let site = saved.site.at(clock::wall_millis());
        if site == SiteMembership::Standalone || site == SiteMembership::Member {
            return None;
        }
        edits.iter().find_map(|edit| site.refuses(edit, false, &self.0.settings.site))
    }
}
