//! Routes that explain the cluster: why an item is where it is, what would move, and metrics.

use axum::Extension;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use flip_core::internal::outages::FullOutageReport;
use flip_core::plan::{Plan, WhatIf};
use flip_core::why::{ItemExplanation, ItemMoveSummary};
use flip_systems::flip::CommandError;
use flip_systems::internal::clock;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::access::ClientRole;
use super::error::{ApiResult, ErrorResponses};
use super::json::{self, JsonBody, PathName, QueryParams};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::shared::explain;

/// Waits up to [`NODE_RESPONSE_TIMEOUT`] for a query, and responds with its result as JSON.
async fn query_response<T: Serialize + Send + 'static>(
    query: impl Future<Output = Result<T, CommandError>>,
) -> ApiResult {
    let result = with_timeout(NODE_RESPONSE_TIMEOUT, query).await?;
    json::render_blocking(move || Ok(json::response(&result))).await
}

/// The response format.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FormatQuery {
    /// Respond with plain text instead of JSON.
    #[serde(default)]
    pub text: bool,
}

/// Why an item is where it is, step by step.
#[utoipa::path(
    get, path = "/v1/why/{item}", tag = "look",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME"), FormatQuery),
    responses((status = 200, body = ItemExplanation, description = "the placement reasons"), ErrorResponses),
)]
pub async fn why(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    PathName(item): PathName,
    QueryParams(format): QueryParams<FormatQuery>,
) -> ApiResult {
    let why = async { api.node.why(&item).await.map(|why| role.redacted(why)) };
    if format.text {
        return Ok(explain::render(&with_timeout(NODE_RESPONSE_TIMEOUT, why).await?, false).into_response());
    }
    query_response(why).await
}

/// The moves of all items, oldest first, as far as this server remembers them.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Moves)]
pub struct MovesResponse {
    /// The server's wall clock time, in milliseconds since 1970.
    pub wall_ms: u64,
    pub moves: Vec<ItemMoveSummary>,
}

/// The moves of all items.
#[utoipa::path(
    get, path = "/v1/moves", tag = "look",
    responses((status = 200, body = MovesResponse, description = "item moves, oldest first"), ErrorResponses),
)]
pub async fn moves(State(api): State<ApiState>) -> ApiResult {
    query_response(async {
        let moves = api.node.moves().await.ok_or(CommandError::Ended)?;
        Ok(MovesResponse { wall_ms: clock::wall_millis(), moves })
    })
    .await
}

/// Hypothetical changes to plan for.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Question)]
pub struct PlanRequest {
    /// All of them happen at once. At most 256, and fewer with many items.
    pub what_if: Vec<WhatIf>,
}

/// The placement of all items.
#[utoipa::path(
    get, path = "/v1/plan", tag = "look",
    responses((status = 200, body = Plan, description = "the holders and planned moves"), ErrorResponses),
)]
pub async fn plan_now(State(api): State<ApiState>) -> ApiResult {
    query_response(api.node.plan(Vec::new())).await
}

/// The moves that would follow if something happened. Changes nothing.
#[utoipa::path(
    post, path = "/v1/plan", tag = "look",
    request_body = PlanRequest,
    responses((status = 200, body = Plan, description = "the holders and planned moves"), ErrorResponses),
)]
pub async fn plan(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    JsonBody(request): JsonBody<PlanRequest>,
) -> ApiResult {
    query_response(async { api.node.plan(request.what_if).await.map(|plan| role.redacted(plan)) }).await
}

/// The start of the reported period.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct OutagesQuery {
    /// In milliseconds since 1970; by default the beginning of the records.
    #[serde(default)]
    pub since_ms: u64,
}

/// How long each address was on no host, or on two, according to the logs of all reachable servers.
#[utoipa::path(
    get, path = "/v1/outages", tag = "look",
    params(OutagesQuery),
    responses((status = 200, body = FullOutageReport, description = "the outages"), ErrorResponses),
)]
pub async fn outages(
    State(api): State<ApiState>,
    QueryParams(OutagesQuery { since_ms }): QueryParams<OutagesQuery>,
) -> ApiResult {
    let Some(recorder) = &api.recorder else {
        let why = "outages are not recorded for the federation; query an individual site instead";
        return Err(CommandError::Refused(why.to_owned()).into());
    };
    query_response(async { Ok(recorder.report(since_ms).await) }).await
}

/// The metrics of this server in Prometheus' text format.
#[utoipa::path(
    get, path = "/metrics", tag = "health",
    responses(
        (status = 200, body = String, content_type = "application/openmetrics-text", description = "metrics"),
        ErrorResponses,
    ),
)]
pub async fn metrics(State(api): State<ApiState>) -> ApiResult {
    let metrics = async { api.node.metrics().await.ok_or(CommandError::Ended) };
    let text = with_timeout(NODE_RESPONSE_TIMEOUT, metrics).await?;
    let text = match &api.federation {
        // OpenMetrics text must end with this line.
        Some(federation) => text.replace("# EOF\n", &format!("{}# EOF\n", federation.metrics())),
        None => text,
    };
    Ok(([(CONTENT_TYPE, flip_systems::flip::CONTENT_TYPE)], text).into_response())
}
