//! Routes that show and change the catalog, with its servers, systems and items.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use flip_core::Command;
use flip_core::catalog::{Edit, Listing};
use flip_core::internal::limits::MAX_EDITS_PER_COMMAND;
use flip_systems::internal::privileges::why_unreadable;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::commands::await_command;
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::json::{self, JsonBody};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::shared::api::CommandResponse;
use crate::shared::programs::check_executable;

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
    /// The time to wait until a majority has saved the edits, in ms: 1 to 60000, default 10000.
    pub timeout_ms: Option<u64>,
}

/// Changes the catalog of the cluster. The response shows whether a majority has saved the change,
/// or only this server.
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
    let EditRequestBody { edits, local, force, without_seeds, timeout_ms } = body;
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

    let config = api.node.config();
    let me = &config.my().id;
    let warning = warn_about_interfaces(&edits, me) + &warn_about_files(&edits, me);

    if without_seeds {
        api.node.vouch_for_seeds().await;
    }
    let command = Command::Edit { edits, local, force, timeout };
    let result = async { api.node.command(command).await.map(|done| done + &warning) };
    await_command(timeout + EDIT_TIMEOUT_MARGIN, result).await
}

/// Returns a warning about interfaces that the edits name and that this host (`me`) lacks. Like all
/// warnings here, it is appended to the result of the edit, and is empty if all is well.
fn warn_about_interfaces(edits: &[Edit], me: &str) -> String {
    let named: BTreeSet<_> = edits.iter().flat_map(|edit| edit.interfaces(me)).collect();
    if named.is_empty() {
        return String::new();
    }

    // Without a list, there is nothing to warn about.
    let Ok(host) = flip_systems::internal::host::read() else { return String::new() };
    let missing: Vec<_> = named.into_iter().filter(|name| host.nic(name).is_none()).collect();
    if missing.is_empty() {
        return String::new();
    }

    let present: Vec<_> = host.nics.iter().map(|nic| nic.name.as_str()).collect();
    format!("; warning: {me} has no interface {}; available: {}", missing.join(" and "), present.join(", "))
}

/// Warns about programs and files that edits name and that this daemon cannot run or read.
fn warn_about_files(edits: &[Edit], me: &str) -> String {
    // Serializing edits cannot fail.
    let edits = serde_json::to_value(edits).unwrap_or_default();
    let program_keys = ["alive", "down", "notify", "command"];
    let file_keys = ["ca_file", "cert_file", "key_file", "password_file"];
    warn_about_paths(&edits, &program_keys, check_executable, me)
        + &warn_about_paths(&edits, &file_keys, check_readable, me)
}

/// Warns about the paths under these keys that fail `check`.
fn warn_about_paths(
    edits: &Value,
    keys: &[&str],
    check: fn(&Path) -> Result<(), String>,
    me: &str,
) -> String {
    let mut paths = BTreeSet::new();
    collect_paths(edits, keys, &mut paths);

    let mut warnings = String::new();
    for path in paths {
        if let Err(why) = check(Path::new(&path)) {
            warnings += &format!("; warning: on {me}, {path} {why}");
        }
    }
    warnings
}

fn check_readable(path: &Path) -> Result<(), String> {
    File::open(path).map(drop).map_err(|error| format!("cannot be read: {}", why_unreadable(&error)))
}

/// Collects the absolute paths under these keys: a string, or the first element of an array.
fn collect_paths(value: &Value, path_keys: &[&str], found: &mut BTreeSet<String>) {
    match value {
        Value::Object(keys) => {
            for (key, value) in keys {
                let first = value.as_array().and_then(|words| words.first()).unwrap_or(value);
                if path_keys.contains(&key.as_str())
                    && let Some(path) = first.as_str()
                    && path.starts_with('/')
                {
                    found.insert(path.to_owned());
                }
                collect_paths(value, path_keys, found);
            }
        }
        Value::Array(values) => values.iter().for_each(|value| collect_paths(value, path_keys, found)),
        _ => {}
    }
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
