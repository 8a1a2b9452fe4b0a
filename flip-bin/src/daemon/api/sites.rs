//! Routes for a federation.
//!
//! Only the site leader, the server that holds the site's address, runs a node in the federation.
//! So any daemon checks the client's rights, and then forwards the request to that leader. On the
//! leader, `handle_forwarded` passes requests below `/v1/federation` to the normal routes.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use flip_core::status::FederationStatus;
use http_body_util::BodyExt as _;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use super::access::ClientRole;
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::guard::AuditResult;
use super::json::{self, JsonBody, PathName};
use super::{ApiContext, ApiState};
use crate::daemon::federation::{FederationRequest, FederationResponse};
use crate::shared::api::{CommandResponse, FEDERATION_PREFIX, NewSite};

async fn forward_to_leader(
    api: &ApiState,
    role: ClientRole,
    method: &str,
    path: &str,
    body: String,
) -> ApiResult {
    let Some(federation) = &api.federation else {
        let message = "this cluster is not a site: `federation` is not set in its config";
        return Err(ApiError::not_found(message).hint("see docs/federation.md to set up a federation"));
    };

    let request = match role {
        ClientRole::Admin => FederationRequest::new(method, path, body),
        ClientRole::Read => FederationRequest::new_read_only(method, path, body),
    };
    let FederationResponse { status, body } = federation
        .request(request)
        .await
        .map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no_voice", why))?;

    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let audit = audit_result(status, &body).map(Extension);
    Ok((audit, json::raw_response((status, body))).into_response())
}

/// Extracts the result of a change from the leader's response.
fn audit_result(status: StatusCode, body: &str) -> Option<AuditResult> {
    let body: serde_json::Value = serde_json::from_str(body).ok()?;
    if status.is_success() {
        Some(AuditResult(Ok(body["done"].as_str()?.to_owned())))
    } else {
        Some(AuditResult(Err(body["error"]["message"].as_str()?.to_owned())))
    }
}

/// The sites of the federation, as this site sees them.
#[utoipa::path(
    get, path = "/v1/sites", operation_id = "sites", tag = "sites",
    responses((status = 200, body = FederationStatus, description = "the sites"), ErrorResponses),
)]
pub async fn list(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    forward_to_leader(&api, role, "GET", "/v1/sites", String::new()).await
}

/// Adds a site to the federation. Returns when it has joined, or after everything is rolled back.
#[utoipa::path(
    post, path = "/v1/sites", operation_id = "site_add", tag = "sites",
    request_body = NewSite,
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn add(State(api): State<ApiState>, JsonBody(site): JsonBody<NewSite>) -> ApiResult {
    let body = String::from_utf8_lossy(&json::bytes(&site)).into_owned();
    forward_to_leader(&api, ClientRole::Admin, "POST", "/v1/sites", body).await
}

/// Removes a site from the federation, after its global items are elsewhere.
#[utoipa::path(
    delete, path = "/v1/sites/{site}", operation_id = "site_remove", tag = "sites",
    params(("site" = String, Path, description = "the site name")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn remove(State(api): State<ApiState>, PathName(site): PathName) -> ApiResult {
    forward_to_leader(&api, ClientRole::Admin, "DELETE", &format!("/v1/sites/{site}"), String::new()).await
}

/// Passes a request to the node of this site in the federation. Its API is the same, with sites
/// instead of servers.
pub async fn federation(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    request: Request,
) -> ApiResult {
    let method = request.method().to_string();
    let full_path = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
    let path = full_path.strip_prefix(FEDERATION_PREFIX).unwrap_or(&full_path).to_owned();
    let body = json::read_body(request).await?;
    forward_to_leader(&api, role, &method, &path, String::from_utf8_lossy(&body).into_owned()).await
}

impl ApiContext {
    /// Serves a request that the forwarding daemon has authorized already.
    pub async fn handle_forwarded(self: Arc<Self>, request: FederationRequest) -> FederationResponse {
        let FederationRequest { method, path, body, read_only, .. } = request;
        // A forwarded request gets one complete response, so streams are not available.
        let is_stream = ["/v1/status/watch", "/v1/events"].iter().any(|stream| path.starts_with(stream));
        let request = Request::builder()
            .method(method.as_str())
            .uri(&path)
            .extension(if read_only { ClientRole::Read } else { ClientRole::Admin })
            .header("content-type", "application/json")
            .body(axum::body::Body::from(body));

        let response = match request {
            Ok(request) if !is_stream => {
                let Ok(response) = TowerToHyperService::new(self.routes()).call(request).await;
                response
            }
            _ => ApiError::not_found(format!("{path} is not available for the federation")).into_response(),
        };

        let status = response.status().as_u16();
        let body = response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        FederationResponse { status, body: String::from_utf8_lossy(&body).into_owned() }
    }
}
