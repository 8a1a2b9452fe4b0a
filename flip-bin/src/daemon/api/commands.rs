//! Routes for operator commands: drain, retry, announce, reload and key rotation. Each passes a
//! [`Command`] to the event loop, and responds with its one-line result.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use flip_core::Command;
use flip_core::catalog::MergeScope;
use flip_core::config::bounds;
use flip_core::internal::CommandFailure;
use flip_systems::flip::CommandError;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::error::{ApiError, ApiResult, ErrorResponses};
use super::guard::AuditResult;
use super::json::{self, JsonBody, PathName, QueryParams};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::daemon::reload::{ConfigReloader, ReloadOptions};
use crate::shared::api::CommandResponse;
use crate::shared::keys::{HexKey, KeyId, KeyToAdd};

/// How long plugins may take to stop and to start.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(80);
/// The longest that the hooks of any config may take to restart an item.
pub const MAX_RESTART_TIME: Duration = Duration::from_millis(2 * *bounds::HOOK_TIMEOUT.end());

/// Waits up to `limit` for a command, and turns its result into a response.
pub async fn await_command(
    limit: Duration,
    command: impl Future<Output = Result<String, CommandError>>,
) -> ApiResult {
    with_timeout(limit, command).await.map(command_response)
}

/// Like [`await_command`], for a change of the config. Its result is none if the server has ended.
pub async fn await_change(
    limit: Duration,
    change: impl Future<Output = Option<Result<String, CommandFailure>>>,
) -> ApiResult {
    let result = with_timeout(limit, async { change.await.ok_or(CommandError::Ended) }).await?;
    Ok(command_response(result?))
}

/// Responds with `done`, and passes it to the guard for the audit event.
pub fn command_response(done: String) -> Response {
    AuditResult(Ok(done.clone())).attach(json::response(&CommandResponse { done }))
}

async fn run_command(api: &ApiState, command: Command) -> ApiResult {
    await_command(NODE_RESPONSE_TIMEOUT, api.node.command(command)).await
}

/// Whether to proceed without unreachable servers.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ForceQuery {
    /// Proceed even if servers whose agreement is needed are unreachable.
    #[serde(default)]
    pub force: bool,
}

impl ForceQuery {
    fn apply(&self, command: Command) -> Command {
        if self.force { Command::ByForce(Box::new(command)) } else { command }
    }
}

/// The treatment of connections that are still draining on the server (`finish`).
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DrainQuery {
    /// Reset the connections that the server still serves.
    #[serde(default)]
    pub reset: bool,
}

/// Moves all items off a server, and gives it none until it is undrained. Returns before the items
/// have moved.
#[utoipa::path(
    post, path = "/v1/drain/{server}", tag = "operate",
    params(("server" = String, Path, description = "the server ID"), DrainQuery),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn drain(
    State(api): State<ApiState>,
    PathName(server): PathName,
    QueryParams(query): QueryParams<DrainQuery>,
) -> ApiResult {
    let drained = run_command(&api, Command::Drain { server: server.clone() }).await?;
    if query.reset {
        // If the node has stopped, there is nothing left to reset.
        let _ = api.node.end_older_connections(&server).await;
    }
    Ok(drained)
}

/// Lets a drained server have items again.
#[utoipa::path(
    post, path = "/v1/undrain/{server}", tag = "operate",
    params(("server" = String, Path, description = "the server ID")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn undrain(State(api): State<ApiState>, PathName(server): PathName) -> ApiResult {
    run_command(&api, Command::Undrain { server }).await
}

/// Confirms that an unclean item is released. Make sure that it is, because flip does not check it.
#[utoipa::path(
    post, path = "/v1/confirm-released/{item}", tag = "operate",
    params(("item" = String, Path, description = "the name or an address of the item")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn confirm_released(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    run_command(&api, Command::ConfirmReleased { item }).await
}

/// Forgets the failures of an item on all servers, and runs its failed hooks again.
#[utoipa::path(
    post, path = "/v1/retry/{item}", tag = "operate",
    params(("item" = String, Path, description = "the name or an address of the item")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn retry(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    match &api.item_commands {
        Some(commands) => {
            await_change(NODE_RESPONSE_TIMEOUT, async { Some(commands.retry(&item).await) }).await
        }
        None => run_command(&api, Command::Retry { item }).await,
    }
}

/// Announces an item of this server again.
#[utoipa::path(
    post, path = "/v1/announce/{item}", tag = "operate",
    params(("item" = String, Path, description = "the name or an address of the item")),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn announce(State(api): State<ApiState>, PathName(item): PathName) -> ApiResult {
    run_command(&api, Command::Announce { item: Some(item) }).await
}

/// Announces all items of this server again.
#[utoipa::path(
    post, path = "/v1/announce", tag = "operate",
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn announce_all(State(api): State<ApiState>) -> ApiResult {
    run_command(&api, Command::Announce { item: None }).await
}

/// The flags of a reload.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReloadQuery {
    /// Proceed even if servers whose agreement is needed are unreachable.
    #[serde(default)]
    force: bool,
    /// With `force`: proceed even if most addresses in `join` do not answer.
    #[serde(default)]
    without_seeds: bool,
    /// Make the running config equal to the file.
    #[serde(default)]
    replace: bool,
    /// Apply the file even if no server could hold an item that is served now, and do not wait for
    /// the items.
    #[serde(default)]
    allow_unserved: bool,
}

impl ReloadQuery {
    const fn options(&self) -> ReloadOptions {
        let scope = if self.replace { MergeScope::Everything } else { MergeScope::Changes };
        ReloadOptions {
            force: self.force,
            without_seeds: self.without_seeds,
            allows_unserved: self.allow_unserved,
            scope,
        }
    }
}

/// Reads the config, scripts, tokens and certificates again. All files are checked first: if one
/// has an error, nothing changes.
#[utoipa::path(
    post, path = "/v1/reload", tag = "operate",
    params(ReloadQuery),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn reload(State(api): State<ApiState>, QueryParams(query): QueryParams<ReloadQuery>) -> ApiResult {
    if query.without_seeds && !query.force {
        return Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "invalid",
            "without_seeds requires force",
        ));
    }

    // Spawned, so that the reload continues if the client disconnects.
    let reload = reloader(&api)?;
    let run = tokio::spawn(async move { reload.run(query.options()).await });
    await_change(RELOAD_TIMEOUT + MAX_RESTART_TIME, async { run.await.ok().flatten() }).await
}

/// Shows what `POST` would change, or fails as it would, without changing anything. Not for readers.
#[utoipa::path(
    get, path = "/v1/reload", tag = "operate",
    params(ReloadQuery),
    responses((status = 200, body = CommandResponse, description = "the pending changes"), ErrorResponses),
)]
pub async fn reload_preview(
    State(api): State<ApiState>,
    QueryParams(query): QueryParams<ReloadQuery>,
) -> ApiResult {
    let reloader = reloader(&api)?;
    let preview = async {
        Some(reloader.dry_run(None, query.options()).await?.map(|effect| format!("flip reload {effect}")))
    };
    await_change(RELOAD_TIMEOUT, preview).await
}

/// A config file that is not installed.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfigText {
    /// The content of the file.
    text: String,
}

/// Shows what a reload would change if the config file had this text, or fails as it would, without
/// changing anything.
#[utoipa::path(
    post, path = "/v1/check", tag = "operate",
    request_body = ConfigText,
    responses((status = 200, body = CommandResponse, description = "the pending changes"), ErrorResponses),
)]
pub async fn check(State(api): State<ApiState>, JsonBody(body): JsonBody<ConfigText>) -> ApiResult {
    await_change(RELOAD_TIMEOUT, reloader(&api)?.dry_run(Some(body.text), ReloadOptions::default())).await
}

fn reloader(api: &ApiState) -> Result<Arc<ConfigReloader>, ApiError> {
    // The same routes also serve a site's node in a federation of clusters, which has no reloader.
    api.reload.clone().ok_or_else(|| ApiError::not_found("the federation has no config files to reload"))
}

/// A new key.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    /// 64 hexadecimal digits, or `config` for the key in the daemon's config file.
    #[schema(value_type = String)]
    pub key: KeyToAdd,
}

/// Adds a key to the cluster. All servers accept it, and none uses it yet.
#[utoipa::path(
    post, path = "/v1/keys", tag = "keys",
    params(ForceQuery),
    request_body = NewKey,
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn key_add(
    State(api): State<ApiState>,
    QueryParams(query): QueryParams<ForceQuery>,
    JsonBody(body): JsonBody<NewKey>,
) -> ApiResult {
    let add = match body.key {
        KeyToAdd::OfConfig => Command::KeyAddOwn,
        KeyToAdd::Given(HexKey(key)) => Command::KeyAdd { key },
    };
    run_command(&api, query.apply(add)).await
}

/// Makes all servers use this key.
#[utoipa::path(
    post, path = "/v1/keys/{key}/use", tag = "keys",
    params(("key" = String, Path, description = "the key ID: two hexadecimal digits"), ForceQuery),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn key_use(
    State(api): State<ApiState>,
    PathName(key): PathName,
    QueryParams(query): QueryParams<ForceQuery>,
) -> ApiResult {
    run_command(&api, query.apply(Command::KeyUse { id: parse_key_id(&key)?.0 })).await
}

/// Removes a key that is not in use.
#[utoipa::path(
    delete, path = "/v1/keys/{key}", tag = "keys",
    params(("key" = String, Path, description = "the key ID: two hexadecimal digits"), ForceQuery),
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn key_remove(
    State(api): State<ApiState>,
    PathName(key): PathName,
    QueryParams(query): QueryParams<ForceQuery>,
) -> ApiResult {
    run_command(&api, query.apply(Command::KeyRemove { id: parse_key_id(&key)?.0 })).await
}

fn parse_key_id(text: &str) -> Result<KeyId, ApiError> {
    text.parse().map_err(|why: String| ApiError::not_found(why))
}
