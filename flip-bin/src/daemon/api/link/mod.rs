//! The HTTP API of LINK, a virtual IP manager that flip can replace, for tools that were written
//! for it: <https://github.com/Scalingo/link>. Bodies and status codes follow LINK's version 2,
//! even where flip's own API differs. [`endpoints`] implements version 3.
//!
//! In LINK, each host has its own list of IPs, and hosts that list the same IP share it. In flip,
//! an IP is an item of the cluster's ip system, and requests become edits of the catalog:
//!
//! | request on server S | edit |
//! | --- | --- |
//! | add a new IP | create an item with S as its home |
//! | add an IP that other servers have added | restrict the item's `servers` to those and S |
//! | remove an IP | remove S from `servers`; remove the item if no server is left |
//! | failover | make another server the item's home |

mod assign;
pub mod endpoints;
mod error;
mod ip;
mod replication;

use std::sync::Arc;

use axum::Extension;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::{AUTHORIZATION, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::Config;
use flip_core::plan::WhatIf;
use serde::{Deserialize, Serialize};
use serde_json::Map;
use utoipa::{IntoParams, ToSchema};

use super::ApiState;
use super::error::{ApiError, ErrorResponses};
use super::guard::{ApiPeer, AuditResult};
use super::json::{self, PathName, QueryParams};
use super::status::current_status;
use assign::{AssignedIp, add_to_this_server};
use error::LinkApiError;
use ip::{LinkIp, LinkIpEnvelope, LinkIpList, NewLinkIp, UpdateChecksRequest};
use replication::{live_holders, submit_edits, wait_for_release};

/// Selects the ip system.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct IpSystemQuery {
    /// The name of the ip system. Optional if there is only one.
    pub system: Option<String>,
}

/// The result of a route's handler.
type LinkResult = Result<Response, LinkApiError>;

/// All IPs, as they are on this server.
#[utoipa::path(
    get, path = "/ips", tag = "link",
    params(IpSystemQuery),
    responses((status = 200, body = LinkIpList, description = "all IPs"), ErrorResponses),
)]
pub async fn list(State(api): State<ApiState>, QueryParams(query): QueryParams<IpSystemQuery>) -> LinkResult {
    list_as::<LinkIpList>(&api, &query).await
}

/// Adds an IP to this server; others take it over if this one fails. Once the same IP is added to
/// several servers, only those may hold it.
///
/// Errors have LINK's form, `{"msg": …}`: 400 with `invalid json`, `invalid IP` or
/// `IP already assigned` (to this server, to another item, or to an interface).
#[utoipa::path(
    post, path = "/ips", tag = "link",
    params(IpSystemQuery),
    request_body = NewLinkIp,
    responses((status = 201, body = ip::AddIpResponse, description = "the IP that was added"), ErrorResponses),
)]
pub async fn add(
    State(api): State<ApiState>,
    QueryParams(query): QueryParams<IpSystemQuery>,
    request: Request,
) -> LinkResult {
    let mut new = NewLinkIp::parse(&json::read_body(request).await?)?;
    let AssignedIp { id, done } = add_to_this_server(&api, &query, &mut new).await?;
    Ok(created(&new.to_response(&id), done))
}

/// Removes an IP from this server, and from the cluster if no other server has it. After a 204,
/// this server no longer holds it.
#[utoipa::path(
    delete, path = "/ips/{id}", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    responses((status = 204, description = "done"), ErrorResponses),
)]
pub async fn remove(target: ItemRequest) -> LinkResult {
    let ItemRequest { api, id, query } = target;
    let config = api.node.config();
    let system = find_ip_system(&config, &query)?;
    let item = ip::find_by_id(&config, system, &id).ok_or_else(LinkApiError::not_found)?;
    let found = &config.systems[system].items[item];

    let me = config.my().id.clone();
    // An item without `servers` is not restricted, so any server may remove it altogether.
    let mut others = ip::allowed_servers(&config, found).unwrap_or_default();
    if !others.is_empty() && !others.contains(&me) {
        return Err(LinkApiError::not_found());
    }
    others.retain(|server| *server != me);

    let stays_in_cluster = !others.is_empty();
    let system = config.systems[system].name.clone();
    let item = found.name.clone();
    let edit = if stays_in_cluster {
        let change = Map::from_iter([("servers".to_owned(), others.into())]);
        Edit::ChangeItem { system: system.clone(), item: item.clone(), change }
    } else {
        Edit::RemoveItem { system: system.clone(), item: item.clone() }
    };
    let done = submit_edits(&api, vec![edit]).await?;

    // If the IP stays in the cluster, only this server has to release it.
    let only_on = stays_in_cluster.then_some(me.as_str());
    wait_for_release(&api, &system, &item, only_on).await?;
    Ok(no_content(done))
}

/// One IP.
///
/// Errors: 400 `invalid ID`, 404 `not found`. LINK's client is recognised by the header
/// `User-Agent: Go-http-client/…`, over TCP and without a bearer token.
#[utoipa::path(
    get, path = "/ips/{id}", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    responses(
        (status = 200, body = LinkIp, description = "the IP; for the LINK client, wrapped as `{\"ip\": …}`"),
        ErrorResponses,
    ),
)]
pub async fn get(Extension(peer): Extension<ApiPeer>, target: ItemRequest, headers: HeaderMap) -> LinkResult {
    let ip = target.current_ip().await?;
    let needs_envelope = matches!(peer, ApiPeer::Remote { .. }) && is_official_link_client(&headers);
    Ok(if needs_envelope { json::response(&LinkIpEnvelope { ip }) } else { json::response(&ip) })
}

/// Returns whether the client is LINK's own. That one needs the envelope and accepts no other key,
/// while other clients expect the bare IP, so one response cannot serve both. It sends Go's default
/// user agent, and never a bearer token.
fn is_official_link_client(headers: &HeaderMap) -> bool {
    let begins = |name, prefix: &[u8]| {
        let start = headers.get(name).and_then(|value| value.as_bytes().get(..prefix.len()));
        start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    begins(USER_AGENT, b"Go-http-client/") && !begins(AUTHORIZATION, b"Bearer ")
}

/// The version of the daemon.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Version)]
pub struct VersionResponse {
    /// The version of flip, in the place of LINK's.
    pub version: &'static str,
}

/// The version of the daemon.
#[utoipa::path(
    get, path = "/version", tag = "link",
    responses((status = 200, body = VersionResponse, description = "the version"), ErrorResponses),
)]
pub async fn version() -> Response {
    json::response(&VersionResponse { version: env!("CARGO_PKG_VERSION") })
}

/// Moves an IP from this server to another one, where it stays.
///
/// Errors: 400 if this server does not hold the IP, or no other server may.
#[utoipa::path(
    post, path = "/ips/{id}/failover", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    responses((status = 204, description = "done"), ErrorResponses),
)]
pub async fn failover(target: ItemRequest) -> LinkResult {
    let FoundItem { config, system, item } = target.find()?;
    let api = target.api;
    let item = config.systems[system].items[item].name.clone();
    let system = config.systems[system].name.clone();
    let me = config.my().id.clone();
    if !live_holders(&*current_status(&api).await?, &system, &item).contains(&me) {
        return Err(LinkApiError::bad_request("this node is not master of this endpoint"));
    }

    // The rules choose the server: the one that would get the item if this server were drained.
    let plan = api.node.plan(vec![WhatIf::Drain(me)]).await.map_err(ApiError::from)?;
    let moved = plan.moves.iter().find(|planned| planned.item.system == system && planned.item.item == item);
    let Some(to) = moved.and_then(|planned| planned.to.first()).cloned() else {
        return Err(LinkApiError::bad_request("no other nodes are listening for this endpoint"));
    };

    let done = submit_edits(&api, vec![Edit::MoveItem { system, item, to }]).await?;
    Ok(no_content(done))
}

/// Retries at once to acquire an IP that failed on this server. An IP without a holder is acquired
/// without this call.
#[utoipa::path(
    post, path = "/ips/{id}/lock", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    responses((status = 204, description = "acquisition is retried if no server holds the \
        IP"), ErrorResponses),
)]
pub async fn lock(target: ItemRequest) -> LinkResult {
    let FoundItem { config, system, item } = target.find()?;
    let item = config.systems[system].items[item].name.clone();
    // The retry is refused if nothing has failed here, which is not an error.
    let retried = target.api.node.command(Command::Retry { item }).await;
    let done = retried.unwrap_or_else(|refusal| refusal.to_string());
    Ok(no_content(done))
}

/// Replaces the checks of an IP that was added by this API.
///
/// The checks change on all servers. For any other IP, the status is 422.
#[utoipa::path(
    patch, path = "/ips/{id}", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    request_body = UpdateChecksRequest,
    responses((status = 200, body = LinkIp, description = "the IP with its new checks"), ErrorResponses),
)]
pub async fn patch(target: ItemRequest, request: Request) -> LinkResult {
    target.replace_checks::<LinkIp>(request).await
}

/// Replaces the checks of an IP that was added by this API, as PATCH does.
#[utoipa::path(
    put, path = "/ips/{id}", tag = "link",
    params(("id" = String, Path, description = "as listed by GET /ips"), IpSystemQuery),
    request_body = UpdateChecksRequest,
    responses((status = 200, body = LinkIp, description = "the IP with its new checks"), ErrorResponses),
)]
pub async fn put(target: ItemRequest, request: Request) -> LinkResult {
    patch(target, request).await
}

/// A request for a single IP, in either version of the API.
pub struct ItemRequest {
    api: ApiState,
    id: String,
    query: IpSystemQuery,
}

impl FromRequestParts<ApiState> for ItemRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        let PathName(id) = PathName::from_request_parts(parts, api).await?;
        let QueryParams(query) = QueryParams::from_request_parts(parts, api).await?;
        Ok(Self { api: api.clone(), id, query })
    }
}

/// The item of a request: `config.systems[system].items[item]`.
struct FoundItem {
    config: Arc<Config>,
    system: usize,
    item: usize,
}

impl ItemRequest {
    fn find(&self) -> Result<FoundItem, LinkApiError> {
        let config = self.api.node.config();
        let system = find_ip_system(&config, &self.query)?;
        if !ip::is_link_id(&self.id) {
            return Err(LinkApiError::bad_request("invalid ID"));
        }
        let item = ip::find_by_id(&config, system, &self.id).ok_or_else(LinkApiError::not_found)?;
        Ok(FoundItem { config, system, item })
    }

    async fn current_ip(&self) -> Result<LinkIp, LinkApiError> {
        let FoundItem { config, system, item } = self.find()?;
        Ok(LinkIp::of(&config, system, item, &*current_status(&self.api).await?))
    }

    /// Replaces the checks of the IP with those in the body, and responds with the IP as a `T`.
    async fn replace_checks<T: From<LinkIp> + Serialize>(&self, request: Request) -> LinkResult {
        let update = UpdateChecksRequest::parse(&json::read_body(request).await?)?;
        let FoundItem { config, system, item } = self.find()?;
        let Some(change) = update.to_item_change(&config.systems[system].items[item]) else {
            let msg = "this IP was not created through this API; change its checks where it is defined";
            return Err(LinkApiError::Msg(StatusCode::UNPROCESSABLE_ENTITY, msg.to_owned()));
        };

        let name = config.systems[system].items[item].name.clone();
        let edit = Edit::ChangeItem { system: config.systems[system].name.clone(), item: name, change };
        let done = submit_edits(&self.api, vec![edit]).await?;

        let old = LinkIp::of(&config, system, item, &*current_status(&self.api).await?);
        let healthcheck_interval = update.interval.seconds().or(old.healthcheck_interval);
        let new = T::from(LinkIp { healthcheck_interval, checks: update.checks, ..old });
        Ok(AuditResult(Ok(done)).attach(json::response(&new)))
    }
}

/// Responds with all IPs of the requested system as a `T`.
async fn list_as<T: From<LinkIpList> + Serialize>(api: &ApiState, query: &IpSystemQuery) -> LinkResult {
    let config = api.node.config();
    let system = find_ip_system(&config, query)?;
    let status = current_status(api).await?;

    let response = json::render_blocking(move || {
        let list = LinkIpList::of(&config, system, &status);
        Ok(json::response(&T::from(list)))
    });
    Ok(response.await?)
}

/// Returns the index of the requested ip system.
fn find_ip_system(config: &Config, query: &IpSystemQuery) -> Result<usize, ApiError> {
    let mut found = Vec::new();
    for (at, system) in config.systems.iter().enumerate() {
        // The first pair in `HANDLERS` is that of the built-in address system.
        let is_ip_system = system.alive == flip_core::config::HANDLERS[0].0;
        let is_requested = query.system.as_ref().is_none_or(|name| system.name == *name);
        if is_ip_system && is_requested {
            found.push(at);
        }
    }

    match found.as_slice() {
        [only] => Ok(*only),
        [] => Err(ApiError::not_found("no such ip system").hint("GET /v1/systems lists all systems")),
        several => {
            let names: Vec<_> = several.iter().map(|at| config.systems[*at].name.as_str()).collect();
            let message = format!("more than one ip system is configured: {}", names.join(", "));
            Err(ApiError::ambiguous(message))
        }
    }
}

// In both functions below, `done` is the node's description of the change. It goes into the audit
// event of the request, not into the body.
fn created(body: &impl Serialize, done: String) -> Response {
    AuditResult(Ok(done)).attach((StatusCode::CREATED, json::response(body)))
}

fn no_content(done: String) -> Response {
    AuditResult(Ok(done)).attach(StatusCode::NO_CONTENT)
}
