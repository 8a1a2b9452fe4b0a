//! Routes that explain the cluster: why an item is where it is, what would move, and metrics.

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use flip_core::outages::FullReport;
use flip_core::plan::{Plan, WhatIf};
use flip_core::why::{ItemMoved, Why};
use flip_systems::clock;
use flip_systems::flip::Refusal;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::access::Role;
use super::error::{ApiError, Refusals};
use super::json::{self, AskedQuery, Json, Name};
use super::{Api, LIMIT, in_time};
use crate::shared::explain;

/// Waits for `question`, but no longer than [`LIMIT`], and answers the request with its result.
async fn answer<T: Serialize + Send + 'static>(
    question: impl Future<Output = Result<T, Refusal>>,
) -> Result<Response, ApiError> {
    let result = in_time(LIMIT, question).await?;
    json::written(move || Ok(json::response(&result))).await
}

/// The form of the answer.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Format {
    /// Answers with sentences instead of JSON.
    #[serde(default)]
    pub text: bool,
}

/// Why an item is where it is, step by step.
#[utoipa::path(
    get, path = "/v1/why/{item}", tag = "look",
    params(
        ("item" = String, Path, description = "its name, one of its addresses, or system/name"),
        Format,
    ),
    responses((status = 200, body = Why, description = "the reasons"), Refusals),
)]
pub async fn why(
    State(api): State<Api>,
    Extension(role): Extension<Role>,
    Name(item): Name,
    AskedQuery(format): AskedQuery<Format>,
) -> Result<Response, ApiError> {
    let why = async { api.node.why(&item).await.map(|why| role.shown(why)) };
    if format.text {
        return Ok(explain::show(&in_time(LIMIT, why).await?).into_response());
    }
    answer(why).await
}

/// The moves of all items, oldest first, as far as this server remembers them.
#[derive(Debug, Serialize, ToSchema)]
pub struct Moves {
    /// The time of the answer by the host's clock: milliseconds since 1970.
    pub wall_ms: u64,
    pub moves: Vec<ItemMoved>,
}

/// The moves of all items.
#[utoipa::path(
    get, path = "/v1/moves", tag = "look",
    responses((status = 200, body = Moves, description = "what happened, oldest first"), Refusals),
)]
pub async fn moves(State(api): State<Api>) -> Result<Response, ApiError> {
    answer(async {
        api.node
            .moves()
            .await
            .map(|moves| Moves { wall_ms: clock::wall_millis(), moves })
            .ok_or(Refusal::Ended)
    })
    .await
}

/// Changes that could happen.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// All of them happen at once. At most 256, and fewer with many items.
    pub what_if: Vec<WhatIf>,
}

/// The places of all items.
#[utoipa::path(
    get, path = "/v1/plan", tag = "look",
    responses(
        (status = 200, body = Plan, description = "who holds what, and what would move"),
        Refusals,
    ),
)]
pub async fn plan_now(State(api): State<Api>) -> Result<Response, ApiError> {
    answer(api.node.plan(Vec::new())).await
}

/// The moves that would follow if something happened. Changes nothing.
#[utoipa::path(
    post, path = "/v1/plan", tag = "look",
    request_body = Question,
    responses(
        (status = 200, body = Plan, description = "who holds what, and what would move"),
        Refusals,
    ),
)]
pub async fn plan(
    State(api): State<Api>,
    Extension(role): Extension<Role>,
    Json(question): Json<Question>,
) -> Result<Response, ApiError> {
    answer(async { api.node.plan(question.what_if).await.map(|plan| role.shown(plan)) }).await
}

/// The time that a report begins with.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Since {
    /// In milliseconds since 1970; by default the beginning of the records.
    #[serde(default)]
    pub since_ms: u64,
}

/// For how long no host had an address, and for how long two had it, from the records of all
/// servers that answer.
#[utoipa::path(
    get, path = "/v1/outages", tag = "look",
    params(Since),
    responses((status = 200, body = FullReport, description = "the outages"), Refusals),
)]
pub async fn outages(
    State(api): State<Api>,
    AskedQuery(Since { since_ms }): AskedQuery<Since>,
) -> Result<Response, ApiError> {
    answer(async {
        match &api.recorder {
            Some(recorder) => Ok(recorder.report(since_ms).await),
            None => Err(Refusal::Refused("the node of a site records nothing; ask its cluster".to_owned())),
        }
    })
    .await
}

/// The metrics of this server in Prometheus' text format.
#[utoipa::path(
    get, path = "/metrics", tag = "health",
    responses(
        (
            status = 200,
            body = String,
            content_type = "application/openmetrics-text",
            description = "metrics",
        ),
        Refusals,
    ),
)]
pub async fn metrics(State(api): State<Api>) -> Result<Response, ApiError> {
    let text = in_time(LIMIT, async { api.node.metrics().await.ok_or(Refusal::Ended) }).await?;
    let text = match &api.federation {
        // The text ends with this mark.
        Some(federation) => text.replace("# EOF\n", &format!("{}# EOF\n", federation.metrics())),
        None => text,
    };
    let mut response = text.into_response();
    let kind = HeaderValue::from_static(flip_systems::flip::CONTENT_TYPE);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}
