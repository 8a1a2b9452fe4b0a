//! The work of a site leader: the server that speaks for its cluster (a site) in a federation of
//! clusters. It runs a second node, `site_node`, whose members are sites, and whose catalog lists
//! the global items.
//!
//! `leadership` calls `handle_message` for each request, and `tick` twice a second. A tick acts on
//! the site's membership state:
//!
//! | state | `tick` |
//! | --- | --- |
//! | `Standalone`, `Leaving` | does nothing |
//! | `Invited` | joins once the federation lists this site, or lets the invitation expire |
//! | `Member` | publishes this cluster's global items, or leaves if this site was removed |
//! | `CandidateReview` | returns to `Member` if the addition of another site has timed out |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flip_core::catalog::{Catalog, CatalogKey, Edit};
use flip_core::config::Config;
use flip_core::internal::federation::{SiteMembership, SiteTransition};
use flip_core::status::MemberState;
use flip_systems::Handle;
use flip_systems::internal::{clock, join};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Mutex as AsyncMutex, Notify};

use super::change::{complete_global_edits, with_default_name};
use super::site_store::SiteStore;
use super::stored_state::StoredSiteState;
use super::{
    FederationHandle, FederationRequest, FederationResponse, STEP_TIMEOUT, SiteMessage, submit_edits,
};
use crate::daemon::api::ApiContext;

/// The delay before publishing a global item is retried.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(10);

/// This server's role while it is the site leader.
pub struct SiteLeader {
    /// The settings of this site, and the cache of responses to repeated requests.
    pub(super) federation: FederationHandle,
    /// The site's state. It is stored in the catalog of this site's own cluster, so that the next
    /// leader can resume from it.
    pub(super) store: Arc<SiteStore>,
    /// The site's node in the federation.
    pub(super) site_node: Handle,
    /// Notified to restart `site_node` from the stored state.
    pub(super) restart: Notify,
    /// The system and name of each item that was published, or found to be, since `site_node`
    /// started. An item is published only once, so that it stays removed if an operator removes it
    /// from the federation.
    published_items: AsyncMutex<BTreeSet<(String, String)>>,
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
    pub(super) fn new(federation: FederationHandle, store: Arc<SiteStore>, site_node: Handle) -> Self {
        Self {
            federation,
            store,
            site_node,
            restart: Notify::new(),
            published_items: AsyncMutex::default(),
            change_lock: AsyncMutex::new(()),
        }
    }

    /// Does the periodic work of the current membership state.
    pub(super) async fn tick(&self) {
        let name = &self.federation.0.settings.site;
        let site = self.store.get().site;
        let now = clock::wall_millis();
        match &site {
            SiteMembership::Invited { members, until_ms, .. } if now < *until_ms => {
                // An invited site is admitted once the federation's catalog lists it.
                if let Ok(catalog) = join::catalog(members, &self.site_node.config(), Duration::ZERO).await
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
                let _ = self.store.set_site(SiteMembership::Standalone, None).await;
            }
            // The flag is set when a site that has a quorum does not list this site.
            SiteMembership::Member if self.store.maybe_removed.load(Ordering::Relaxed) => {
                self.leave_if_removed().await
            }
            // A federation that was just founded must stay empty, so that it can be rolled back.
            SiteMembership::Member if self.is_changing_sites() => {}
            SiteMembership::Member => self.publish_global_items().await,
            SiteMembership::Standalone | SiteMembership::CandidateReview { .. } | SiteMembership::Leaving => {
            }
        }
    }

    /// Ends a review that has expired. A review is the time in which another site adds `candidate`
    /// to the federation. That other site may have died halfway, so this removes the candidate if
    /// it was never heard from.
    async fn end_candidate_review(&self, candidate: &str) {
        let status = self.site_node.status().await;
        let was_never_seen = status.is_some_and(|status| {
            status.members.iter().any(|site| site.id == candidate && site.state == MemberState::Unknown)
        });
        if was_never_seen {
            let edits = vec![Edit::RemoveServer { id: candidate.to_owned() }];
            // Ignore an error: another site may have removed the candidate already.
            let _ = submit_edits(&self.site_node, edits, STEP_TIMEOUT).await;
        }

        let _ = self.store.set_site(SiteMembership::Member, None).await;
    }

    /// Restarts the site's node with the catalog of a federation that has admitted it.
    async fn join_federation(&self, site: SiteMembership, catalog: &Catalog) {
        let joined = self.store.update_for_restart(|stored| {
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
        let config = self.site_node.config();
        let own = &self.federation.0.settings.site;
        let others = config.servers.iter().filter(|site| site.id != *own).map(|site| site.addr);
        let found = join::catalog(&others.collect::<Vec<_>>(), &config, STEP_TIMEOUT).await;
        let Ok(catalog) = found else { return };
        self.store.maybe_removed.store(false, Ordering::Relaxed);
        if catalog.value(&CatalogKey::Server(own.clone())).is_none() {
            tracing::warn!("site {own} was removed from its federation while it was offline");
            // If the write fails, the restarted node finds out again that it was removed.
            let _ = self.store.update_for_restart(StoredSiteState::leave).await;
            self.restart.notify_one();
        }
    }

    /// Adds the items that this cluster's config marks as `global` to the federation's catalog,
    /// each once.
    async fn publish_global_items(&self) {
        let config = self.site_node.config();
        for (key, value) in self.own_global_items().await {
            let (system, name) = &key;
            let is_first_attempt = self.published_items.lock().await.insert(key.clone());
            if !is_first_attempt || has_item(&config, system, name) {
                continue;
            }

            let edit = Edit::SetItem { system: system.clone(), value, new: true };
            let edits = complete_global_edits(vec![edit], &config);
            if let Err(why) = submit_edits(&self.site_node, edits, STEP_TIMEOUT).await {
                tracing::warn!("cannot publish {system}/{name} to the federation yet: {why}");
                tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
                self.published_items.lock().await.remove(&key);
            }
            // One item per tick: the next may need the system that this edit creates.
            return;
        }
    }

    /// Records which of this cluster's global items a new config of the federation has. Ticks are
    /// too rare for that: an item that another site adds and an operator removes between two of
    /// them would be published again.
    pub(super) async fn note_published_items(&self, config: &Config) {
        let keys = self.own_global_items().await.into_iter().map(|(key, _)| key);
        self.published_items
            .lock()
            .await
            .extend(keys.filter(|(system, name)| has_item(config, system, name)));
    }

    /// Returns the items that this cluster's config marks as `global`, with their system and name.
    async fn own_global_items(&self) -> Vec<((String, String), Value)> {
        let Ok(catalog) = self.store.cluster_node.catalog().await else { return Vec::new() };
        let named = catalog.global_items().into_iter().filter_map(|(system, value)| {
            let value = with_default_name(value);
            Some(((system, value["name"].as_str()?.to_owned()), value))
        });
        named.collect()
    }

    /// Handles a message from another site, or from another server of this site.
    pub(super) async fn handle_message(&self, text: &str) -> Result<Value, String> {
        match serde_json::from_str(text) {
            Ok(SiteMessage::Step(step)) => self.apply_transition(&step).await.map(|()| Value::Null),
            Ok(SiteMessage::Request(request)) => {
                let reply = self.federation.0.response_cache.serve_once(self, request).await;
                serde_json::to_value(reply).map_err(|error| error.to_string())
            }
            Err(error) => Err(format!("the request is not supported by this flip release: {error}")),
        }
    }

    /// Applies a transition to the site's membership state, and stores it.
    pub(super) async fn apply_transition(&self, step: &SiteTransition) -> Result<(), String> {
        let before = self.store.get().site;
        let site = self.state_for(step, &before)?.after(
            step,
            &self.federation.0.settings.site,
            clock::wall_millis(),
        )?;
        if site == before {
            return Ok(());
        }

        tracing::info!("site {} is {} now", self.federation.0.settings.site, site.name());
        // A standalone site has stored no catalog. The catalog of its running node becomes that of
        // the new federation.
        let founds_federation = before == SiteMembership::Standalone && site == SiteMembership::Member;
        let catalog = if founds_federation { self.site_node.catalog().await.ok() } else { None };
        self.store.set_site(site, catalog.as_ref()).await
    }

    /// Returns the state to which a transition applies. For an invitation, the only site of a
    /// federation counts as standalone, unless it would lose global items.
    fn state_for(&self, step: &SiteTransition, stored: &SiteMembership) -> Result<SiteMembership, String> {
        let state = stored.clone().at(clock::wall_millis());
        let invites_member = matches!(step, SiteTransition::Invite { .. }) && state == SiteMembership::Member;
        if !invites_member || !self.is_only_site() || self.is_changing_sites() {
            return Ok(state);
        }

        if self.has_global_items() {
            let own = &self.federation.0.settings.site;
            return Err(format!(
                "site {own} is the only site of a federation that has global items: remove them there \
                 with `flip item remove --global ITEM`, and try again"
            ));
        }
        Ok(SiteMembership::Standalone)
    }

    /// Returns whether the federation has no other site.
    pub(super) fn is_only_site(&self) -> bool {
        // A site that has just joined still runs its standalone node.
        !self.store.is_node_obsolete()
            && self.site_node.config().servers.iter().filter(|site| !site.retired).count() == 1
    }

    /// Returns whether the federation has an item, even a removed one that is not released yet.
    pub(super) fn has_global_items(&self) -> bool {
        self.site_node.config().systems.iter().any(|system| !system.items.is_empty())
    }

    fn is_changing_sites(&self) -> bool {
        self.change_lock.try_lock().is_err()
    }

    /// Serves an API request.
    pub async fn serve(&self, request: FederationRequest) -> FederationResponse {
        let FederationRequest { method, path, body, .. } = &request;
        match (method.as_str(), path.strip_prefix("/v1/sites")) {
            ("GET", Some("")) => FederationResponse {
                status: 200,
                body: serde_json::to_string(&self.federation_status().await).unwrap_or_default(),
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

    /// Passes a request to the API of the site's node. Edits are first checked against the
    /// membership state, and preceded by the edits that create an item's system if the federation
    /// lacks it.
    async fn forward_to_node(&self, mut request: FederationRequest) -> FederationResponse {
        if request.path == "/v1/edit"
            && let Ok(mut body) = serde_json::from_str::<Value>(&request.body)
            && let Ok(edits) = Vec::<Edit>::deserialize(&body["edits"])
        {
            let site = self.store.get().site.at(clock::wall_millis());
            let own = &self.federation.0.settings.site;
            let is_global = true;
            if let Some(why) = edits.iter().find_map(|edit| site.refuses(edit, is_global, own)) {
                return FederationResponse::from_result(Err(why));
            }
            body["edits"] = json!(complete_global_edits(edits, &self.site_node.config()));
            request.body = body.to_string();
        }
        ApiContext::for_federation(self.site_node.clone()).handle_forwarded(request).await
    }
}

fn has_item(config: &Config, system: &str, name: &str) -> bool {
    let mut systems = config.systems.iter().filter(|known| known.name == system);
    systems.any(|known| known.items.iter().any(|item| item.name == name))
}
