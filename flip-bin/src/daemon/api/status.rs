//! Routes for the status, whole and in parts.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use flip_core::config::SystemKind;
use flip_core::status::{ItemStatus, KeyStatus, MemberStatus, Status};
use flip_systems::flip::Refusal;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::access::Role;
use super::error::{ApiError, Refusals};
use super::json::{self, AskedQuery, Name};
use super::stream::{self, StreamWriter};
use super::{Api, LIMIT, in_time};

/// A status for watchers. It is written once for all of them that have the same role.
pub struct Snapshot {
    status: Arc<Status>,
    for_admins: OnceLock<Bytes>,
    for_readers: OnceLock<Bytes>,
}

impl Snapshot {
    pub fn new(status: Arc<Status>) -> Arc<Self> {
        Arc::new(Self { status, for_admins: OnceLock::new(), for_readers: OnceLock::new() })
    }

    /// Returns the status as an event of a stream.
    fn event(&self, role: Role) -> Bytes {
        let written = match role {
            Role::Admin => &self.for_admins,
            Role::Read => &self.for_readers,
        };
        let write = || {
            // A status can always be written as JSON.
            let line = serde_json::to_string(&shown(&self.status, role)).unwrap_or_default();
            stream::event(None, None, &line)
        };
        written.get_or_init(write).clone()
    }
}

/// Returns the status as a client with this role gets it.
fn shown(status: &Status, role: Role) -> Cow<'_, Status> {
    match role {
        Role::Admin => Cow::Borrowed(status),
        Role::Read => Cow::Owned(role.shown(status.clone())),
    }
}

/// Returns the current status, with everything that only clients with full rights may get.
pub async fn current_status(api: &Api) -> Result<Arc<Status>, ApiError> {
    in_time(LIMIT, async { api.node.status().await.ok_or(Refusal::Ended) }).await
}

/// Answers with a part of the current status.
async fn answer<T, F>(api: &Api, role: Role, part: F) -> Result<Response, ApiError>
where
    T: Serialize,
    F: FnOnce(&Status) -> Result<T, ApiError> + Send + 'static,
{
    let status = current_status(api).await?;
    let written = move || part(&shown(&status, role)).map(|part| json::response(&part));
    json::written(written).await
}

/// The whole status.
#[utoipa::path(
    get, path = "/v1/status", tag = "look",
    responses((status = 200, body = Status, description = "the whole picture"), Refusals),
)]
pub async fn status(State(api): State<Api>, Extension(role): Extension<Role>) -> Result<Response, ApiError> {
    let status = current_status(&api).await?;
    json::written(move || Ok(json::response(&shown(&status, role)))).await
}

/// The whole status, at once and after every change.
///
/// Server-sent events: the data of each is a status as of `/v1/status`. Changes that
/// happen before the client has read the last event come as one.
#[utoipa::path(
    get, path = "/v1/status/watch", tag = "look",
    responses(
        (
            status = 200,
            body = String,
            content_type = "text/event-stream",
            description = "one event for each change",
        ),
        Refusals,
    ),
)]
pub async fn watch(State(api): State<Api>, Extension(role): Extension<Role>) -> Result<Response, ApiError> {
    // Subscribe before the first status is made, so that no change is lost in between.
    let mut changes = api.changes.clone();
    changes.mark_unchanged();
    let (writer, response) = StreamWriter::begin(api.streams(role))?;
    let mut next = Some(Snapshot::new(current_status(&api).await?));
    tokio::spawn(async move {
        while let Some(snapshot) = next {
            let Ok(event) = tokio::task::spawn_blocking(move || snapshot.event(role)).await else { return };
            if writer.put(event).await.is_err() {
                return;
            }
            match writer.wait(changes.changed()).await {
                Ok(Ok(())) => next = changes.borrow_and_update().clone(),
                Ok(Err(_)) => return writer.end(&ApiError::ending()),
                Err(_) => return,
            }
        }
    });
    Ok(response)
}

/// All servers, in listed order.
#[derive(Debug, Serialize, ToSchema)]
pub struct Members {
    pub members: Vec<MemberStatus>,
}

/// All servers.
#[utoipa::path(
    get, path = "/v1/members", tag = "look",
    responses((status = 200, body = Members, description = "all servers"), Refusals),
)]
pub async fn members(State(api): State<Api>, Extension(role): Extension<Role>) -> Result<Response, ApiError> {
    answer(&api, role, |status| Ok(Members { members: status.members.clone() })).await
}

/// One server.
#[utoipa::path(
    get, path = "/v1/members/{server}", tag = "look",
    params(("server" = String, Path, description = "its id")),
    responses((status = 200, body = MemberStatus, description = "the server"), Refusals),
)]
pub async fn member(
    State(api): State<Api>,
    Extension(role): Extension<Role>,
    Name(server): Name,
) -> Result<Response, ApiError> {
    answer(&api, role, move |status| {
        let found = status.members.iter().find(|member| member.id == server).cloned();
        found.ok_or_else(|| {
            ApiError::not_found(format!("there is no server {server}")).hint("GET /v1/members lists them")
        })
    })
    .await
}

/// Selects items.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ItemFilter {
    /// Only those of this system.
    pub system: Option<String>,
    /// Only those that this server holds, is about to take, or is releasing.
    pub holder: Option<String>,
}

/// Items, in listed order.
#[derive(Debug, Serialize, ToSchema)]
pub struct Items {
    pub items: Vec<ItemStatus>,
}

/// All items, or those that match.
#[utoipa::path(
    get, path = "/v1/items", tag = "look",
    params(ItemFilter),
    responses((status = 200, body = Items, description = "the items"), Refusals),
)]
pub async fn items(
    State(api): State<Api>,
    Extension(role): Extension<Role>,
    AskedQuery(filter): AskedQuery<ItemFilter>,
) -> Result<Response, ApiError> {
    answer(&api, role, move |status| {
        let wanted = |item: &&ItemStatus| {
            filter.system.as_ref().is_none_or(|system| item.system == *system)
                && filter
                    .holder
                    .as_ref()
                    .is_none_or(|id| item.holders.iter().any(|holder| holder.server == *id))
        };
        Ok(Items { items: status.items.iter().filter(wanted).cloned().collect() })
    })
    .await
}

/// One item.
#[utoipa::path(
    get, path = "/v1/items/{item}", tag = "look",
    params(("item" = String, Path, description = "its name"), ItemFilter),
    responses((status = 200, body = ItemStatus, description = "the item"), Refusals),
)]
pub async fn item(
    State(api): State<Api>,
    Extension(role): Extension<Role>,
    Name(name): Name,
    AskedQuery(filter): AskedQuery<ItemFilter>,
) -> Result<Response, ApiError> {
    answer(&api, role, move |status| {
        let in_system =
            |item: &&ItemStatus| filter.system.as_ref().is_none_or(|system| item.system == *system);
        let mut found = status.items.iter().filter(in_system).filter(|item| item.item == name);
        match (found.next(), found.next()) {
            (Some(item), None) => Ok(item.clone()),
            (None, _) => {
                Err(ApiError::not_found(format!("there is no item {name}")).hint("GET /v1/items lists them"))
            }
            (Some(one), Some(other)) => {
                let message = format!("the systems {} and {} have an item {name}", one.system, other.system);
                Err(ApiError::new(axum::http::StatusCode::CONFLICT, "ambiguous", message)
                    .hint("add ?system=NAME"))
            }
        }
    })
    .await
}

/// All systems, in listed order.
#[derive(Debug, Serialize, ToSchema)]
pub struct Systems {
    pub systems: Vec<SystemInfo>,
}

/// A system: a list of items and how they are placed and acted on.
#[derive(Debug, Serialize, ToSchema)]
pub struct SystemInfo {
    /// Its name.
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
    responses((status = 200, body = Systems, description = "all systems"), Refusals),
)]
pub async fn systems(State(api): State<Api>, Extension(role): Extension<Role>) -> Result<Response, ApiError> {
    let config = api.node.config();
    json::written(move || {
        let systems = config.systems.iter().enumerate().map(|(at, system)| SystemInfo {
            name: system.name.clone(),
            placement: match system.kind {
                SystemKind::Shard => "shard",
                SystemKind::Replicate => "replicate",
            },
            alive: system.alive.clone(),
            down: system.down.clone(),
            config: role.shown(system.config.clone()),
            items: system.items.iter().filter(|item| !item.retired).count(),
            servers: (0..config.servers.len())
                .filter(|server| config.takes_part(*server, at))
                .map(|server| config.servers[server].id.clone())
                .collect(),
        });
        Ok(json::response(&Systems { systems: systems.collect() }))
    })
    .await
}

/// The keys of the cluster, by their ids.
#[derive(Debug, Serialize, ToSchema)]
pub struct Keys {
    pub keys: Vec<KeyStatus>,
}

/// The keys of the cluster, and the servers that know them.
#[utoipa::path(
    get, path = "/v1/keys", tag = "keys",
    responses((status = 200, body = Keys, description = "the keys, by their ids"), Refusals),
)]
pub async fn keys(State(api): State<Api>, Extension(role): Extension<Role>) -> Result<Response, ApiError> {
    answer(&api, role, |status| Ok(Keys { keys: status.keys.clone() })).await
}
