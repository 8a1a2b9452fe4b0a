//! Makes this cluster a site of a federation. A federation is a cluster whose members are clusters
//! (sites), and its global items can move from one site to another.
//!
//! Each site has one floating address (`federation.ip`), and the server that holds it is the site
//! leader. Besides its normal node, the leader runs a second node with the federation's key. The
//! catalog of that second node lists sites as its servers, and the global items.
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
mod leadership;
mod messages;
mod monitor;
mod response_cache;
mod site_status;
mod site_store;
mod stored_state;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::{ClusterKey, Config, FederationConfig};
use flip_core::internal::federation::{ADDITION_TIMEOUT_MS, SiteMembership};
use flip_core::status::FederationStatus;
use flip_systems::Handle;
use flip_systems::internal::{clock, join};
use serde_json::Value;

use self::leader::SiteLeader;
use self::messages::SiteMessage;
pub use self::messages::{FederationRequest, FederationResponse};
use self::response_cache::ResponseCache;
use self::stored_state::StoredSiteState;
use crate::shared::{keys, lock};

/// Every federation uses the default cluster id; only its key separates it from other clusters.
const CLUSTER_ID: &str = "flip";
/// How long the site leader may take for a request.
const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_millis(ADDITION_TIMEOUT_MS + 10_000);
/// How long another site may take for one step of a change, such as a `SiteTransition`.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Access to the federation from any server of this site.
#[derive(Clone)]
pub struct FederationHandle(Arc<FederationInner>);

struct FederationInner {
    settings: FederationConfig,
    key: ClusterKey,
    /// The node of this cluster, whose members are servers.
    cluster_node: Handle,
    /// Set while this server is the site leader.
    leader: Mutex<Option<Arc<SiteLeader>>>,
    /// The result of the last poll.
    last_sites: Mutex<Option<FederationStatus>>,
    /// The cache is here and not in `SiteLeader`, because a request may stop the site's node, as
    /// the removal of this site does.
    response_cache: ResponseCache,
}

/// Reads the key of the federation from its file; `None` if this cluster is not a site.
pub fn read_key(config: &Config, config_dir: &Path) -> anyhow::Result<Option<ClusterKey>> {
    let Some(settings) = &config.federation else { return Ok(None) };
    let key = keys::read(&config_dir.join(&settings.key_file)).context("cannot load the federation key")?;
    Ok(Some(key.0))
}

impl FederationHandle {
    pub fn new(settings: FederationConfig, key: ClusterKey, cluster_node: Handle) -> Self {
        Self(Arc::new(FederationInner {
            settings,
            key,
            cluster_node,
            leader: Mutex::default(),
            last_sites: Mutex::default(),
            response_cache: ResponseCache::default(),
        }))
    }

    /// Polls the sites, and acts as site leader when it holds the address, until the node stops.
    pub async fn run(self) {
        tokio::select! {
            () = self.clone().poll_sites() => {}
            () = leadership::run(self) => {}
        }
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
        let stored = StoredSiteState::load(&self.0.cluster_node).await.ok()?;
        let site = stored.site.at(clock::wall_millis());
        if site == SiteMembership::Standalone || site == SiteMembership::Member {
            return None;
        }
        let is_global = false;
        edits.iter().find_map(|edit| site.refuses(edit, is_global, &self.0.settings.site))
    }
}

/// Makes edits that take effect together, and waits until a majority has them on disk.
async fn submit_edits(node: &Handle, edits: Vec<Edit>, timeout: Duration) -> Result<(), String> {
    let edit = Command::Edit { edits, local: false, force: false, timeout };
    node.command(edit).await.map(drop).map_err(|refusal| refusal.to_string())
}
