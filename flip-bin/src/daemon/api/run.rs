//! The daemon's side of `flip run`, which runs a command only while this server holds an item. One
//! long request carries both directions: the response streams events, and the request body carries
//! the client's reports.
//!
//! | event | meaning | data |
//! | --- | --- | --- |
//! | `away` | this server does not hold the item | |
//! | `here` | the command may run | `{"until_ns": T, "lease_ms": 4000, "token": N}` |
//! | `leaving` | the command must stop gracefully | as for `here` |
//! | `unknown` | there is no such item any more | |
//!
//! `until_ns` is the end of the item's lease, in nanoseconds of CLOCK_BOOTTIME, so only this host
//! can use it. `token` is the fencing token.
//!
//! The client sends `gone` when its command has exited. If the connection closes without that, the
//! command counts as running until the last `until_ns`.
//!
//! If its command fails right after the start, the client sends the line `failed REASON`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, extract::Request};
use flip_core::Time;
use flip_core::internal::lease::LeaseStatus;
use flip_systems::internal::clock;
use flip_systems::run::{CommandHandle, CommandRegistration};
use http_body_util::BodyExt as _;

use super::error::{ApiError, ApiResult};
use super::guard::ApiPeer;
use super::json::{PathName, QueryParams};
use super::listen::ConnectionSlot;
use super::stream::{SseClosedError, SseWriter};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::shared::api::{RUN_EXITED_BODY, RunDeadline, RunQuery};

/// The limit on commands that wait or run, separate from other streams: a server may have one for
/// each worker unit.
pub const MAX_RUN_STREAMS: usize = 256;
const MAX_LINE_BYTES: usize = 8 * 1024;

/// Serves one `flip run`.
pub async fn run(
    State(api): State<ApiState>,
    Extension(peer): Extension<ApiPeer>,
    PathName(item): PathName,
    QueryParams(query): QueryParams<RunQuery>,
    request: Request,
) -> ApiResult {
    if !matches!(peer, ApiPeer::Local { .. }) {
        return Err(ApiError::forbidden("`flip run` requires a local daemon").hint("use the Unix socket"));
    }

    let (writer, response) = SseWriter::open(&api.run_streams)?;
    // Commands can wait for days, so they do not count against the connection limit.
    if let Some(ConnectionSlot { permit, .. }) = request.extensions().get()
        && let Ok(mut permit) = permit.lock()
    {
        *permit = None;
    }

    let registration = CommandRegistration {
        grace: Duration::from_millis(query.grace_ms),
        runs: query.runs,
        until: query.until_ns.map(Time::from_nanos),
    };

    // The node refuses a name that it cannot resolve to an item, and that refusal becomes a 404.
    let command = with_timeout(NODE_RESPONSE_TIMEOUT, api.node.register_command(&item, registration)).await;
    let command = command.map_err(|error| match error.status {
        StatusCode::CONFLICT => ApiError::not_found(error.message),
        _ => error,
    })?;
    tokio::spawn(stream_lease_status(command, query, writer, request.into_body()));
    Ok(response)
}

/// Streams the lease status to a client until its command has exited or it disconnects.
async fn stream_lease_status(mut command: CommandHandle, query: RunQuery, writer: SseWriter, body: Body) {
    let mut reports = RunReportReader { body, buffer: Vec::new() };
    let mut status = command.now();
    loop {
        let Ok(event) = lease_event(status, &command, &query) else { return };
        match send_and_wait(&event, &writer, &mut command, &mut reports).await {
            StreamStep::NextStatus(next) => status = next,
            StreamStep::CommandExited => return command.gone(),
            StreamStep::Closed => return,
        }
    }
}

/// One row of the table at the top of this file.
struct LeaseEvent {
    kind: &'static str,
    data: String,
}

fn lease_event(
    status: LeaseStatus,
    command: &CommandHandle,
    query: &RunQuery,
) -> serde_json::Result<LeaseEvent> {
    let (kind, deadline) = match status {
        LeaseStatus::Unknown => ("unknown", None),
        LeaseStatus::Away | LeaseStatus::Coming(_) => ("away", None),
        LeaseStatus::Here(deadline) => ("here", Some(RunDeadline::from(deadline))),
        LeaseStatus::Leaving(deadline) => ("leaving", Some(RunDeadline::from(deadline))),
    };

    // A client that reconnects names the token with which its command runs. That token counts only
    // while the client's last lease lasts. If the event has another token, the command must stop.
    let has_lease_left = query.token.is_some() && query.until_ns > Some(clock::now().as_nanos());
    let token_in_use = if has_lease_left { query.token } else { None };
    let deadline =
        deadline.map(|deadline| RunDeadline { token: command.fencing_token(token_in_use), ..deadline });
    Ok(LeaseEvent { kind, data: serde_json::to_string(&deadline)? })
}

/// The reason why `send_and_wait` has returned.
enum StreamStep {
    NextStatus(LeaseStatus),
    CommandExited,
    /// The client has disconnected, or the node has stopped.
    Closed,
}

/// Sends an event and waits for the next status. Passes the client's reports to the node
/// meanwhile.
async fn send_and_wait(
    event: &LeaseEvent,
    writer: &SseWriter,
    command: &mut CommandHandle,
    reports: &mut RunReportReader,
) -> StreamStep {
    // Each report cancels `next_status`, which must then not send the event twice.
    let mut is_sent = false;
    loop {
        let next_status = async {
            if !is_sent {
                writer.send(None, Some(event.kind), &event.data).await?;
                is_sent = true;
            }
            command.next().await.ok_or(SseClosedError)
        };
        let report = tokio::select! {
            biased;
            report = reports.next() => report,
            status = next_status => return status.map_or(StreamStep::Closed, StreamStep::NextStatus),
        };

        match report {
            Some(RunReport::Failed(why)) => command.report_failure(why),
            Some(RunReport::Exited) => return StreamStep::CommandExited,
            None => return StreamStep::Closed,
        }
    }
}

/// Reads the client's reports from the request body.
struct RunReportReader {
    body: Body,
    buffer: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
enum RunReport {
    Exited,
    Failed(String),
}

impl RunReportReader {
    /// Waits for the next report; `None` if the connection closes or sends anything else. Cancel
    /// safe.
    async fn next(&mut self) -> Option<RunReport> {
        loop {
            if self.buffer == RUN_EXITED_BODY.as_bytes() {
                return Some(RunReport::Exited);
            }
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let line = String::from_utf8_lossy(&line[..end]);
                return line.strip_prefix("failed ").map(|why| RunReport::Failed(why.to_owned()));
            }
            let data = self.body.frame().await?.ok()?.into_data().ok()?;
            self.buffer.extend_from_slice(&data);
            if self.buffer.len() > MAX_LINE_BYTES {
                return None;
            }
        }
    }
}
