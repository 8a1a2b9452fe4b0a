//! `GET /v1/events`: streams the node's numbered events from a given number on. Events that are no
//! longer kept are reported as `lost`, so a client never misses one unnoticed.

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use flip_systems::flip::{HistoryEntry, HistoryReader};
use serde::Deserialize;
use utoipa::IntoParams;

use super::ApiState;
use super::access::ClientRole;
use super::error::{ApiError, ApiResult, ErrorResponses};
use super::json::QueryParams;
use super::stream::SseWriter;
use crate::shared::api::LostEvents;

/// The part of the stream that the client wants.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventsQuery {
    /// The number of the first event; 0 is the oldest that is kept. Without it, the stream has only
    /// new events. The header `Last-Event-ID` has priority: it names the last event that the client
    /// got.
    pub from: Option<u64>,
    /// If false, the stream closes after the past events.
    pub follow: Option<bool>,
}

/// Events from a given number on, followed by new ones.
///
/// Server-sent events: the id is the event's number, and the data is its record as JSON. A `lost`
/// event, `{"lost": 12}`, reports how many were dropped because they were too old or the client too
/// slow; it has `null` if the requested number is from before the daemon's last start. The daemon
/// keeps the last 4096 events, up to 4 MiB.
///
/// For all streams: an `error` event reports why the stream closes, such as `slow_reader` if the
/// client has read nothing for 5 s. An idle stream sends a comment every 15 s. Readers may have 64
/// streams open, and so may admins.
#[utoipa::path(
    get, path = "/v1/events", tag = "look",
    params(
        EventsQuery,
        ("Last-Event-ID" = Option<u64>, Header, description = "the number of the last event received"),
    ),
    responses(
        (status = 200, body = flip_core::record::Record, content_type = "text/event-stream",
         description = "one event for each record"),
        ErrorResponses,
    ),
)]
pub async fn events(
    State(api): State<ApiState>,
    Extension(role): Extension<ClientRole>,
    QueryParams(query): QueryParams<EventsQuery>,
    headers: HeaderMap,
) -> ApiResult {
    let from = match last_event_id(&headers)? {
        Some(last) => last.saturating_add(1),
        None => query.from.unwrap_or_else(|| api.node.newest() + 1),
    };
    let follow = query.follow.unwrap_or(true);
    let history = api.node.history(from);
    let (writer, response) = SseWriter::open(api.stream_slots(role))?;

    tokio::spawn(send_events(history, writer, role, follow));
    Ok(response)
}

/// Sends the past events and, if `follow`, the new ones, until the client disconnects.
async fn send_events(mut history: HistoryReader, writer: SseWriter, role: ClientRole, follow: bool) {
    loop {
        let entry = if follow { writer.with_keepalive(history.next()).await } else { Ok(history.ready()) };
        let (id, kind, line) = match entry {
            Ok(Some(HistoryEntry::Record(record))) => {
                (Some(record.seq), None, serde_json::to_string(&role.redacted((*record).clone())))
            }
            Ok(Some(HistoryEntry::Lost { records })) => {
                (None, Some("lost"), serde_json::to_string(&LostEvents { lost: records }))
            }
            Ok(None) if follow => return writer.close_with_error(&ApiError::shutting_down()),
            Ok(None) | Err(_) => return,
        };
        let Ok(line) = line else { return };
        if writer.send(id, kind, &line).await.is_err() {
            return;
        }
    }
}

/// Parses the header `Last-Event-ID`; `None` if the request has none.
fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(header) = headers.get("last-event-id") else { return Ok(None) };
    let Some(id) = header.to_str().ok().and_then(|id| id.parse().ok()) else {
        let message = "the Last-Event-ID header must be an event number";
        return Err(ApiError::bad_request("bad_header", message)
            .hint("omit the header, or send the id of the last event received"));
    };
    Ok(Some(id))
}
