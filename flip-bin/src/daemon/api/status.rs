//! Routes for the status, whole and in parts: this server's view of the servers, items and keys.
//!
//! Admins get everything. Readers get a redacted copy, without the texts that may quote a setting.
//! Watchers are the clients of `/v1/status/watch`.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use axum::Extension;
use axum::extract::State;
use bytes::Bytes;
use flip_core::Time;
use flip_core::config::ItemMode;
use flip_core::config::{Config, SystemKind};
use flip_core::hint::OperatorHint;
use flip_core::internal::StopProgress;
use flip_core::internal::{HealthSummary, ItemSelection, PartialStatus};
use flip_core::status::{HealthLevel, ItemStatus, KeyStatus, MemberStatus, Status};
use flip_systems::flip::CommandError;
use flip_systems::internal::clock;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::access::ClientRole;
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::json::{self, PathName, QueryParams};
use super::stream::{self, SseWriter};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::daemon::pool::PoolHint;
use crate::shared::api::ItemModes;

/// The status with a summary of the cluster's health.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = FullStatus)]
pub struct StatusResponse<'a> {
    /// Whether the items are served, and would be after one more failure.
    level: HealthLevel,
    /// The worst condition, with which `summary` begins: `healthy`, `paused`, `healthy, frozen`,
    /// `healthy, cannot fail over`, `degraded`, `isolated` or `not served`.
    headline: &'static str,
    /// The items that no server is known to serve, each as `system/item`.
    unserved: Vec<String>,
    /// The first step towards serving them, if the hints do not have it.
    remedy: Option<String>,
    #[serde(flatten)]
    modes: ItemModes,
    #[serde(flatten)]
    status: &'a Status,
}

impl<'a> StatusResponse<'a> {
    pub fn new(status: &'a Status, modes: ItemModes) -> Self {
        let HealthSummary { level, headline, unserved, remedy, .. } = HealthSummary::of(status);
        let unserved = unserved.iter().map(|item| format!("{}/{}", item.system, item.item)).collect();
        Self { level, headline: headline.text(), unserved, remedy, modes, status }
    }
}

/// A status and the hints about pools, which depend on the client's role. For watchers, it is
/// serialized at most once per role.
pub struct PublishedStatus {
    status: Arc<Status>,
    pool_hints: Vec<PoolHint>,
    /// As [`ItemModes::stopping`].
    stopping: Vec<String>,
    /// The status is no older than this.
    taken_at: Time,
    for_admins: OnceLock<Bytes>,
    for_readers: OnceLock<Bytes>,
}

impl PublishedStatus {
    pub(crate) fn new(
        status: Arc<Status>,
        pool_hints: Vec<PoolHint>,
        stopping: Vec<String>,
        taken_at: Time,
    ) -> Arc<Self> {
        Arc::new(Self {
            status,
            pool_hints,
            stopping,
            taken_at,
            for_admins: OnceLock::new(),
            for_readers: OnceLock::new(),
        })
    }

    async fn current(api: &ApiState) -> Result<Arc<Self>, ApiError> {
        let asked_at = clock::now();
        let status = current_status(api).await?;

        let mut stopping = Vec::new();
        let modes = ItemModes::of(&api.node.config(), Vec::new()).modes;
        for (item, _) in modes.into_iter().filter(|(_, mode)| *mode == ItemMode::Stopped) {
            if api.node.why(&item).await.is_ok_and(|why| StopProgress::of(&why) == StopProgress::Pending) {
                stopping.push(item);
            }
        }
        Ok(Self::new(status, api.pool_problems.hints(), stopping, asked_at))
    }

    /// Returns the status as a client with this role gets it.
    fn for_role(&self, role: ClientRole) -> Cow<'_, Status> {
        let mut status = match role {
            ClientRole::Admin => Cow::Borrowed(&*self.status),
            ClientRole::Read => Cow::Owned(role.redacted(Status::clone(&self.status))),
        };
        for PoolHint { summary, error } in &self.pool_hints {
            let text = format!("{summary}: {}", role.redacted(error.clone()));
            status.to_mut().add_hint(&OperatorHint::new(text));
        }
        status
    }

    /// Returns the status as an event of a stream.
    fn event(&self, role: ClientRole, config: &Config) -> Bytes {
        let cached = match role {
            ClientRole::Admin => &self.for_admins,
            ClientRole::Read => &self.for_readers,
        };
        let event = cached.get_or_init(|| {
            let status = self.for_role(role);
            // Serializing a status cannot fail.
            let line = serde_json::to_string(&StatusResponse::new(
                &status,
                ItemModes::of(config, self.stopping.clone()),
            ))
            .unwrap_or_default();
            stream::format_event(None, None, &line)
        });
        event.clone()
    }
}

/// Returns the current status, not redacted.
pub async fn current_status(api: &ApiState) -> Result<Arc<Status>, ApiError> {
    with_timeout(NODE_RESPONSE_TIMEOUT, async { api.node.status().await.ok_or(CommandError::Ended) }).await
}

/// Returns the servers and some items, not redacted.
pub async fn partial_status(api: &ApiState, selection: ItemSelection) -> Result<PartialStatus, ApiError> {
    let status = async { api.node.partial_status(selection).await.ok_or(CommandError::Ended) };
    with_timeout(NODE_RESPONSE_TIMEOUT, status).await
}

/// Responds with a part of the current status.
async fn respond_with_part<T: Serialize, F>(api: &ApiState, role: ClientRole, part: F) -> ApiResult
where
    F: FnOnce(&Status) -> Result<T, ApiError> + Send + 'static,
{
    let snapshot = PublishedStatus::current(api).await?;
    json::render_blocking(move || {
        let part = part(&snapshot.for_role(role))?;
        Ok(json::response(&part))
    })
    .await
}

/// The whole status.
#[utoipa::path(
    get, path = "/v1/status", tag = "look",
    responses((status = 200, body = StatusResponse, description = "the status"), ErrorResponses),
)]
pub async fn status(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    let snapshot = PublishedStatus::current(&api).await?;
    json::render_blocking(move || {
        let modes = ItemModes::of(&api.node.config(), snapshot.stopping.clone());
        Ok(json::response(&StatusResponse::new(&snapshot.for_role(role), modes)))
    })
    .await
}

/// The whole status, at once and after every change.
///
/// Server-sent events: the data of each is a status as from `/v1/status`. Changes are coalesced
/// while the client has not read the previous event. Ages, countdowns, counters, `rtt_us` and
/// `loss` change all the time, and cause no event.
#[utoipa::path(
    get, path = "/v1/status/watch", tag = "look",
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "one event for each change"),
        ErrorResponses,
    ),
)]
pub async fn watch(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    // Subscribe before the first status is made, so that no change is lost in between.
    let opened_at = clock::now();
    let mut changes = api.status_updates.clone();
    changes.mark_unchanged();

    let (writer, response) = SseWriter::open(api.stream_slots(role))?;
    let mut next = Some(PublishedStatus::current(&api).await?);

    tokio::spawn(async move {
        while let Some(snapshot) = next {
            // A status that was under way when the client came may be older than the client's
            // first.
            if snapshot.taken_at >= opened_at {
                let config = api.node.config();
                let Ok(event) = tokio::task::spawn_blocking(move || snapshot.event(role, &config)).await
                else {
                    return;
                };
                if writer.send_chunk(event).await.is_err() {
                    return;
                }
            }
            match writer.with_keepalive(changes.changed()).await {
                Ok(Ok(())) => next = changes.borrow_and_update().clone(),
                Ok(Err(_)) => return writer.close_with_error(&ApiError::shutting_down()),
                Err(_) => return,
            }
        }
    });
    Ok(response)
}

/// All servers, in listed order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Members)]
pub struct MembersResponse {
    pub members: Vec<MemberStatus>,
}

/// All servers.
#[utoipa::path(
    get, path = "/v1/members", tag = "look",
    responses((status = 200, body = MembersResponse, description = "all servers"), ErrorResponses),
)]
pub async fn members(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    let members = role.redacted(partial_status(&api, ItemSelection::None).await?.members);
    json::render_blocking(move || Ok(json::response(&MembersResponse { members }))).await
}

/// One server.
#[utoipa::path(
    get, path = "/v1/members/{server}", tag = "look",
    params(("server" = String, Path, description = "the server ID")),
    responses((status = 200, body = MemberStatus, description = "the server"), ErrorResponses),
)]
pub async fn member(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    PathName(server): PathName,
) -> ApiResult {
    let members = partial_status(&api, ItemSelection::None).await?.members;
    let Some(member) = members.into_iter().find(|member| member.id == server) else {
        let hint = "GET /v1/members lists all servers";
        return Err(ApiError::not_found(format!("server {server} not found")).hint(hint));
    };
    Ok(json::response(&role.redacted(member)))
}

/// Selects items.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ItemFilter {
    /// Return only the items of this system.
    pub system: Option<String>,
    /// Return only the items that this server holds, is about to take, or is releasing.
    pub holder: Option<String>,
}

impl ItemFilter {
    fn select<'a>(&'a self, items: &'a [ItemStatus]) -> impl Iterator<Item = &'a ItemStatus> {
        items.iter().filter(|item| self.matches_system(item) && self.matches_holder(item))
    }

    fn matches_system(&self, item: &ItemStatus) -> bool {
        self.system.as_ref().is_none_or(|system| item.system == *system)
    }

    fn matches_holder(&self, item: &ItemStatus) -> bool {
        self.holder.as_ref().is_none_or(|id| item.holders.iter().any(|holder| holder.server == *id))
    }
}

/// Items, in listed order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Items)]
pub struct ItemsResponse {
    pub items: Vec<ItemStatus>,
}

/// All items, or those that match.
#[utoipa::path(
    get, path = "/v1/items", tag = "look",
    params(ItemFilter),
    responses((status = 200, body = ItemsResponse, description = "the items"), ErrorResponses),
)]
pub async fn items(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    QueryParams(filter): QueryParams<ItemFilter>,
) -> ApiResult {
    respond_with_part(&api, role, move |status| {
        Ok(ItemsResponse { items: filter.select(&status.items).cloned().collect() })
    })
    .await
}

/// One item.
#[utoipa::path(
    get, path = "/v1/items/{item}", tag = "look",
    params(("item" = String, Path, description = "the item name"), ItemFilter),
    responses((status = 200, body = ItemStatus, description = "the item"), ErrorResponses),
)]
pub async fn item(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    PathName(name): PathName,
    QueryParams(filter): QueryParams<ItemFilter>,
) -> ApiResult {
    let items = role.redacted(partial_status(&api, ItemSelection::Named(name.clone())).await?.items);
    let mut found = filter.select(&items);
    match (found.next(), found.next()) {
        (Some(item), None) => Ok(json::response(item)),
        (None, _) => {
            let place = filter.holder.as_ref().map(|id| format!(" on {id}")).unwrap_or_default();
            Err(ApiError::not_found(format!("item {name} not found{place}")).hint("see GET /v1/items"))
        }
        (Some(one), Some(other)) => {
            let message = format!("item {name} exists in systems {} and {}", one.system, other.system);
            Err(ApiError::ambiguous(message))
        }
    }
}

/// All systems, in listed order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Systems)]
pub struct SystemsResponse {
    pub systems: Vec<SystemInfo>,
}

/// A system: a list of items and how they are placed and acted on.
#[derive(Debug, Serialize, ToSchema)]
pub struct SystemInfo {
    /// The system name.
    pub name: String,
    /// How its items are placed: `shard` on one server each, `replicate` on all.
    pub placement: &'static str,
    /// The handler that runs when an item arrives.
    pub alive: String,
    /// The handler that runs when an item leaves.
    pub down: String,
    /// Its settings, as they are on the answering server. Empty for readers.
    pub config: serde_json::Map<String, serde_json::Value>,
    /// The number of its items.
    pub items: usize,
    /// Ids of the servers that take part in it.
    pub servers: Vec<String>,
}

/// All systems.
#[utoipa::path(
    get, path = "/v1/systems", tag = "look",
    responses((status = 200, body = SystemsResponse, description = "all systems"), ErrorResponses),
)]
pub async fn systems(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    let config = api.node.config();
    json::render_blocking(move || {
        let systems = config.systems.iter().enumerate().map(|(at, system)| SystemInfo {
            name: system.name.clone(),
            placement: match system.kind {
                SystemKind::Shard => "shard",
                SystemKind::Replicate => "replicate",
            },
            alive: system.alive.clone(),
            down: system.down.clone(),
            config: role.redacted(system.config.clone()),
            items: system.items.iter().filter(|item| !item.retired).count(),
            servers: system_servers(&config, at),
        });
        Ok(json::response(&SystemsResponse { systems: systems.collect() }))
    })
    .await
}

/// Returns the ids of the servers of a system.
pub(super) fn system_servers(config: &Config, system: usize) -> Vec<String> {
    let members = (0..config.servers.len()).filter(|server| config.takes_part(*server, system));
    members.map(|server| config.servers[server].id.clone()).collect()
}

/// The keys of the cluster, by their ids.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Keys)]
pub struct KeysResponse {
    pub keys: Vec<KeyStatus>,
}

/// The keys of the cluster, and the servers that know them.
#[utoipa::path(
    get, path = "/v1/keys", tag = "keys",
    responses((status = 200, body = KeysResponse, description = "the keys, listed by ID"), ErrorResponses),
)]
pub async fn keys(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    respond_with_part(&api, role, |status| Ok(KeysResponse { keys: status.keys.clone() })).await
}
