//! Routes that show and change the catalog, with its servers, systems and items.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use flip_core::Command;
use flip_core::catalog::{Edit, Listing};
use flip_core::internal::limits::MAX_EDITS_PER_COMMAND;
use flip_core::internal::{ChangeMode, ChangeOptions};
use serde::Deserialize;
use utoipa::ToSchema;

use super::commands::{MAX_RESTART_TIME, await_change};
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::json::{self, JsonBody};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::shared::api::CommandResponse;

/// The default of `timeout_ms`.
pub const DEFAULT_EDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest `timeout_ms`.
const MAX_EDIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Extra time for the event loop to respond, on top of an edit's timeout.
pub const EDIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// Edits that take effect together or not at all.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Edits)]
pub struct EditRequestBody {
    /// The edits, in this order.
    pub edits: Vec<Edit>,
    /// Respond as soon as this server has stored the edits, without waiting for a majority of the
    /// voters.
    #[serde(default)]
    pub local: bool,
    /// Change voters without their agreement, and several at once.
    #[serde(default)]
    pub force: bool,
    /// With `force`: proceed even if most addresses in `join` do not answer.
    #[serde(default)]
    pub without_seeds: bool,
    /// Make the edits even if no server could hold an item that is served now, and do not wait for
    /// the items.
    #[serde(default)]
    pub allow_unserved: bool,
    /// The time to wait until a majority has saved the edits and their items are served again, in ms:
    /// 1 to 60000. By default 10000, and for the items also the `timeout` of their `down` and
    /// `alive` hooks.
    pub timeout_ms: Option<u64>,
}

/// Changes the catalog of the cluster. The response shows whether a majority has saved the change,
/// or only this server. The error `unserved` means that the change is in effect, and has left an
/// item without a holder.
///
/// ```json
/// {"edits": [
/// {"set_item": {"system": "ip", "value": "192.0.2.9/24@eth0", "new": true}},
/// {"move_item": {"system": "ip", "item": "192.0.2.9/24", "to": "web2"}}
/// ]}
/// ```
#[utoipa::path(
    post, path = "/v1/edit", tag = "edit",
    request_body = EditRequestBody,
    responses((status = 200, body = CommandResponse, description = "the command result"), ErrorResponses),
)]
pub async fn edit(State(api): State<ApiState>, JsonBody(body): JsonBody<EditRequestBody>) -> ApiResult {
    let EditRequestBody { edits, local, force, without_seeds, allow_unserved, timeout_ms } = body;
    let invalid = |message: String| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", message);

    if edits.is_empty() || edits.len() > MAX_EDITS_PER_COMMAND {
        let found = edits.len();
        let max = MAX_EDITS_PER_COMMAND;
        return Err(invalid(format!("invalid number of edits: found {found}, expected 1 to {max}")));
    }
    let timeout = timeout_ms.map_or(DEFAULT_EDIT_TIMEOUT, Duration::from_millis);
    if timeout.is_zero() || timeout > MAX_EDIT_TIMEOUT {
        let max_ms = MAX_EDIT_TIMEOUT.as_millis();
        return Err(invalid(format!("timeout_ms: found {}, expected 1 to {max_ms}", timeout.as_millis())));
    }

    if without_seeds && !force {
        return Err(invalid("without_seeds requires force".to_owned()));
    }

    // Some edits must wait while this cluster joins or leaves a federation of clusters.
    if let Some(federation) = &api.federation
        && let Some(why) = federation.refusal_reason(&edits).await
    {
        return Err(ApiError::new(StatusCode::CONFLICT, "refused", why));
    }

    if without_seeds {
        api.node.vouch_for_seeds().await;
    }
    let command = Command::Edit { edits, local, force, timeout };
    let mode = if local { ChangeMode::Apply } else { ChangeMode::ApplyAndVerify };
    let awaits_hooks = timeout_ms.is_none();
    let options =
        ChangeOptions { mode, allows_unserved: allow_unserved, awaits_hooks, ..ChangeOptions::default() };

    let hook_time = if awaits_hooks { MAX_RESTART_TIME } else { Duration::ZERO };
    await_change(timeout + hook_time + EDIT_TIMEOUT_MARGIN, api.node.change(command, options)).await
}

/// The catalog of the cluster: servers, systems and items in the form of a config file, and the
/// origin of each. Not for readers.
#[utoipa::path(
    get, path = "/v1/catalog", tag = "edit",
    responses((status = 200, body = Listing, description = "servers, systems and items"), ErrorResponses),
)]
pub async fn catalog(State(api): State<ApiState>) -> ApiResult {
    let catalog = with_timeout(NODE_RESPONSE_TIMEOUT, api.node.catalog()).await?;
    json::render_blocking(move || Ok(json::response(&catalog.list()))).await
}
