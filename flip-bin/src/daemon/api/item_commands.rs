//! Routes that stop, start, restart, pause and resume one item, and that report on the resources
//! and stops of services.

use axum::Extension;
use axum::extract::State;
use flip_core::internal::ItemAction;
use flip_systems::flip::CommandError;
use serde::Deserialize;
use utoipa::IntoParams;

use super::ApiState;
use super::access::ClientRole;
use super::commands::command_response;
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::json::{self, PathName, QueryParams};
use crate::daemon::item_commands::ItemCommands;
use crate::shared::api::{CommandResponse, ResourcesResponse, StopsResponse};

fn commands(api: &ApiState) -> Result<&ItemCommands, ApiError> {
    let why = "the federation does not run items itself; send this to the site that has the item";
    api.item_commands.as_ref().ok_or_else(|| CommandError::Refused(why.to_owned()).into())
}

async fn set_mode(api: &ApiState, item: &str, action: ItemAction) -> ApiResult {
    Ok(command_response(commands(api)?.set_mode(item, action).await?))
}

/// Stops an item until it is started again. Returns when no server has it.
#[utoipa::path(
    post, path = "/v1/stop/{item}", tag = "operate",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn stop(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    set_mode(&api, &item, ItemAction::Stop).await
}

/// Starts an item that was stopped. Returns when it is active.
#[utoipa::path(
    post, path = "/v1/start/{item}", tag = "operate",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn start(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    set_mode(&api, &item, ItemAction::Start).await
}

/// Ends the checks and repairs of an item until it is resumed. It still fails over.
#[utoipa::path(
    post, path = "/v1/pause/{item}", tag = "operate",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn pause(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    set_mode(&api, &item, ItemAction::Pause).await
}

/// Watches and repairs a paused item again.
#[utoipa::path(
    post, path = "/v1/resume/{item}", tag = "operate",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn resume(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    set_mode(&api, &item, ItemAction::Resume).await
}

/// The part of an item to restart.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RestartQuery {
    /// Restart only this resource of a service, and those after it.
    resource: Option<String>,
}

/// Restarts an item on the server that has it. Returns when it is active again.
#[utoipa::path(
    post, path = "/v1/restart/{item}", tag = "operate",
    params(("item" = String, Path, description = "the item's name, address, or SYSTEM/NAME"), RestartQuery),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn restart(
    State(api): State<ApiState>,
    PathName(item): PathName,
    QueryParams(query): QueryParams<RestartQuery>,
) -> ApiResult {
    Ok(command_response(commands(&api)?.restart(&item, query.resource).await?))
}

/// The resources of services, from the live servers that run them or on which they have failed.
#[utoipa::path(
    get, path = "/v1/resources", tag = "look",
    responses((status = 200, body = ResourcesResponse, description = "the resources"), ErrorResponses),
)]
pub async fn resources(State(api): State<ApiState>, Extension(role): Extension<ClientRole>) -> ApiResult {
    Ok(json::response(&role.redacted(commands(&api)?.resources().await)))
}

/// How long the items with a `stop_timeout` have last taken to stop on a server.
#[utoipa::path(
    get, path = "/v1/stops/{server}", tag = "look",
    params(("server" = String, Path, description = "The server's id.")),
    responses((status = 200, body = StopsResponse, description = "the stops"), ErrorResponses),
)]
pub async fn stops(State(api): State<ApiState>, PathName(server): PathName) -> ApiResult {
    Ok(json::response(&commands(&api)?.stops(&server).await.map_err(CommandError::Refused)?))
}
