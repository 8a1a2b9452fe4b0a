//! Version 3 of the API of LINK (Scalingo's virtual IP manager). An endpoint with the plugin `arp`
//! is what version 2 calls an IP; flip supports no other plugins.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use flip_core::internal::link_compat::LinkCompatState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::assign::{AssignedIp, add_to_this_server};
use super::ip::{self, LinkHealthCheck, LinkIp, LinkIpList, NewLinkIp, UpdateChecksRequest};
use super::{FoundItem, IpSystemQuery, ItemRequest, LinkApiError, LinkResult, created, list_as};
use crate::daemon::api::ApiState;
use crate::daemon::api::error::ErrorResponses;
use crate::daemon::api::json::{self, QueryParams};
use crate::daemon::api::status::system_servers;

/// The only plugin.
const ARP_PLUGIN: &str = "arp";

/// An endpoint.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Endpoint)]
pub struct LinkEndpoint {
    id: String,
    /// Its state on this server.
    status: LinkCompatState,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<LinkHealthCheck>,
    /// Seconds between two runs of its checks; 0 for the default.
    healthcheck_interval: u64,
    /// `arp`.
    plugin: &'static str,
    /// The address, with `_` before its prefix.
    election_key: String,
}

impl From<LinkIp> for LinkEndpoint {
    fn from(ip: LinkIp) -> Self {
        Self {
            id: ip.id,
            status: ip.status,
            checks: ip.checks,
            healthcheck_interval: ip.healthcheck_interval.unwrap_or_default(),
            plugin: ARP_PLUGIN,
            election_key: ip.ip.replace('/', "_"),
        }
    }
}

/// All endpoints.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Endpoints)]
pub struct LinkEndpointList {
    endpoints: Vec<LinkEndpoint>,
}

impl From<LinkIpList> for LinkEndpointList {
    fn from(list: LinkIpList) -> Self {
        Self { endpoints: list.ips.into_iter().map(LinkEndpoint::from).collect() }
    }
}

/// One endpoint.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OneEndpoint)]
pub struct LinkEndpointEnvelope {
    endpoint: LinkEndpoint,
}

/// The servers that may hold an endpoint.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Hosts)]
pub struct LinkHostList {
    hosts: Vec<LinkHost>,
}

/// A server.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Host)]
pub struct LinkHost {
    /// The server ID.
    hostname: String,
}

/// An endpoint to be added.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = NewEndpoint)]
pub struct NewLinkEndpoint {
    #[serde(default)]
    healthcheck_interval: i64,
    checks: Option<Vec<LinkHealthCheck>>,
    /// `arp`.
    #[serde(default)]
    plugin: String,
    plugin_config: Option<ArpPluginConfig>,
}

/// The settings of the plugin `arp`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Arp)]
pub struct ArpPluginConfig {
    /// The address with its prefix: `10.0.0.1/32`.
    #[serde(default)]
    ip: String,
}

impl NewLinkEndpoint {
    /// Parses a version 3 body into an IP of version 2.
    fn parse(body: &[u8]) -> Result<NewLinkIp, LinkApiError> {
        let new: Self = ip::parse_body(body)?;
        let invalid = |msg: String| LinkApiError::Msg(StatusCode::UNPROCESSABLE_ENTITY, msg);
        if new.plugin != ARP_PLUGIN {
            let plugin = &new.plugin;
            return Err(invalid(format!("plugin {plugin:?} is not supported; use {ARP_PLUGIN:?}")));
        }
        let ip = new.plugin_config.map(|config| config.ip).unwrap_or_default();
        NewLinkIp::new(&ip, new.checks, Some(new.healthcheck_interval)).map_err(|error| match error {
            LinkApiError::Msg(_, msg) => invalid(msg),
            other => other,
        })
    }
}

/// All endpoints, as they are on this server.
#[utoipa::path(
    get, path = "/endpoints", tag = "link",
    operation_id = "endpoints",
    params(IpSystemQuery),
    responses((status = 200, body = LinkEndpointList, description = "all endpoints"), ErrorResponses),
)]
pub async fn list(State(api): State<ApiState>, QueryParams(query): QueryParams<IpSystemQuery>) -> LinkResult {
    list_as::<LinkEndpointList>(&api, &query).await
}

/// Adds an endpoint to this server, as `POST /ips` does.
///
/// An endpoint with the plugin `arp` is an IP with the same id. Errors: 409 if the IP is assigned
/// already, 422 for another plugin or an invalid IP.
#[utoipa::path(
    post, path = "/endpoints", tag = "link",
    operation_id = "add_endpoint",
    params(IpSystemQuery),
    request_body = NewLinkEndpoint,
    responses((status = 201, body = LinkEndpointEnvelope, description = "the endpoint that was added"), ErrorResponses),
)]
pub async fn add(
    State(api): State<ApiState>,
    QueryParams(query): QueryParams<IpSystemQuery>,
    request: Request,
) -> LinkResult {
    let mut new = NewLinkEndpoint::parse(&json::read_body(request).await?)?;
    // Version 2 reports an IP that is already assigned with 400, and version 3 with 409.
    let AssignedIp { id, done } =
        add_to_this_server(&api, &query, &mut new).await.map_err(|error| match error {
            LinkApiError::Msg(StatusCode::BAD_REQUEST, msg) => LinkApiError::Msg(StatusCode::CONFLICT, msg),
            other => other,
        })?;

    let ip = LinkIp {
        id,
        ip: new.net.to_string(),
        status: LinkCompatState::Booting,
        checks: new.checks,
        healthcheck_interval: new.interval.seconds(),
    };
    Ok(created(&LinkEndpointEnvelope { endpoint: ip.into() }, done))
}

/// One endpoint.
#[utoipa::path(
    get, path = "/endpoints/{id}", tag = "link",
    operation_id = "endpoint",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    responses((status = 200, body = LinkEndpointEnvelope, description = "the endpoint"), ErrorResponses),
)]
pub async fn get(target: ItemRequest) -> LinkResult {
    Ok(json::response(&LinkEndpointEnvelope { endpoint: target.current_ip().await?.into() }))
}

/// Removes an endpoint from this server, as `DELETE /ips/{id}` does.
#[utoipa::path(
    delete, path = "/endpoints/{id}", tag = "link",
    operation_id = "remove_endpoint",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    responses((status = 204, description = "done"), ErrorResponses),
)]
pub async fn remove(target: ItemRequest) -> LinkResult {
    super::remove(target).await
}

/// Replaces the checks of an endpoint.
#[utoipa::path(
    patch, path = "/endpoints/{id}", tag = "link",
    operation_id = "patch_endpoint",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    request_body = UpdateChecksRequest,
    responses((status = 200, body = LinkEndpoint, description = "the endpoint with its new checks"), ErrorResponses),
)]
pub async fn patch(target: ItemRequest, request: Request) -> LinkResult {
    target.replace_checks::<LinkEndpoint>(request).await
}

/// Replaces the checks of an endpoint, as PATCH does.
#[utoipa::path(
    put, path = "/endpoints/{id}", tag = "link",
    operation_id = "put_endpoint",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    request_body = UpdateChecksRequest,
    responses((status = 200, body = LinkEndpoint, description = "the endpoint with its new checks"), ErrorResponses),
)]
pub async fn put(target: ItemRequest, request: Request) -> LinkResult {
    patch(target, request).await
}

/// Moves an endpoint from this server to another one, where it stays.
#[utoipa::path(
    post, path = "/endpoints/{id}/failover", tag = "link",
    operation_id = "fail_over_endpoint",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    responses((status = 204, description = "done"), ErrorResponses),
)]
pub async fn failover(target: ItemRequest) -> LinkResult {
    super::failover(target).await
}

/// The servers that may hold an endpoint.
#[utoipa::path(
    get, path = "/endpoints/{id}/hosts", tag = "link",
    operation_id = "endpoint_hosts",
    params(("id" = String, Path, description = "as listed by GET /endpoints"), IpSystemQuery),
    responses((status = 200, body = LinkHostList, description = "the servers"), ErrorResponses),
)]
pub async fn hosts(target: ItemRequest) -> LinkResult {
    let FoundItem { config, system, item } = target.find()?;
    let item = &config.systems[system].items[item];
    let servers = ip::allowed_servers(&config, item).unwrap_or_else(|| system_servers(&config, system));
    let hosts = servers.into_iter().map(|hostname| LinkHost { hostname }).collect();
    Ok(json::response(&LinkHostList { hosts }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_endpoint_of_version_3_is_an_ip_or_refused() {
        let read = |body: &Value| NewLinkEndpoint::parse(body.to_string().as_bytes());
        let body = json!({"healthcheck_interval": 0, "checks": null, "plugin": "arp", "plugin_config": {"ip": "10.0.0.1/32"}});
        assert_eq!(read(&body).unwrap().net.to_string(), "10.0.0.1/32");
        for (key, value, code) in [
            ("plugin", json!("webhook"), 422),
            ("plugin_config", json!({"ip": "10.0.0.1"}), 422),
            ("plugin_config", Value::Null, 422),
            ("checks", json!(7), 400),
        ] {
            let mut wrong = body.clone();
            wrong[key] = value;
            assert!(matches!(read(&wrong), Err(LinkApiError::Msg(found, _)) if found == code), "{wrong}");
        }
    }
}
