//! Health checks for monitoring: does the daemon run, and is this server ready?

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use flip_core::event::ItemState;
use flip_core::internal::{ItemSelection, PartialStatus};
use flip_core::status::{ItemStatus, MemberState};
use serde::Serialize;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::error::{ApiError, ApiResult, ErrorResponses};
use super::status::partial_status;
use super::{ApiState, json};

/// How long the loop may take to answer.
const HEALTHZ_TIMEOUT: Duration = Duration::from_secs(1);

/// The event loop is responsive.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Healthy)]
pub struct HealthResponse {
    /// Always true.
    pub healthy: bool,
}

/// Checks whether the daemon answers at all.
///
/// The status is 200 if its event loop answers within a second. Load balancers may request this
/// path and `/readyz` with HEAD or OPTIONS too, with any `Host`, and without a token.
#[utoipa::path(
    get, path = "/healthz", tag = "health",
    responses((status = 200, body = HealthResponse, description = "the daemon is responsive"), ErrorResponses),
)]
pub async fn healthz(State(api): State<ApiState>) -> ApiResult {
    let ping_event_loop = api.node.is_responsive();
    match timeout(HEALTHZ_TIMEOUT, ping_event_loop).await {
        Ok(true) => Ok(json::response(&HealthResponse { healthy: true })),
        Ok(false) => Err(ApiError::shutting_down()),
        Err(_) => Err(ApiError::timed_out(HEALTHZ_TIMEOUT)),
    }
}

/// The readiness of this server.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Ready)]
pub struct ReadinessResponse {
    /// True if `reasons` is empty.
    pub ready: bool,
    /// `alone`: it sees no quorum. `not_joined`: the others do not see it as an up server.
    /// `failing`: it cannot take an item that it should have, or cannot release one.
    pub reasons: Vec<&'static str>,
}

/// Checks whether this server has joined, sees a quorum, and has no failing item. If not, the code
/// is 503, with the same body.
#[utoipa::path(
    get, path = "/readyz", tag = "health",
    responses(
        (status = 200, body = ReadinessResponse, description = "ready"),
        (status = 503, body = ReadinessResponse, description = "not ready; the body lists the reasons"),
        ErrorResponses,
    ),
)]
pub async fn readyz(State(api): State<ApiState>) -> ApiResult {
    let ready = readiness(&partial_status(&api, ItemSelection::InTrouble).await?);
    let code = if ready.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((code, json::response(&ready)).into_response())
}

fn readiness(status: &PartialStatus) -> ReadinessResponse {
    let own = status.members.iter().find(|member| member.is_self);
    // `immature_ms` is set while a server that has just started accepts no items.
    let joined = own.is_some_and(|own| own.state == MemberState::Up && own.immature_ms.is_none());

    let mut reasons = Vec::new();
    if !status.has_quorum {
        reasons.push("alone");
    }
    if !joined {
        reasons.push("not_joined");
    }
    if status.items.iter().any(|item| fails_on(item, &status.node)) {
        reasons.push("failing");
    }
    ReadinessResponse { ready: reasons.is_empty(), reasons }
}

/// Returns whether `server`, whose status lists `item`, cannot take or release it.
fn fails_on(item: &ItemStatus, server: &str) -> bool {
    let has_bad_state = item.holders.iter().any(|holder| {
        holder.server == server && matches!(holder.state, ItemState::Failing | ItemState::Unclean)
    });
    has_bad_state || (item.failure.is_some() && !item.is_deferred(server))
}
