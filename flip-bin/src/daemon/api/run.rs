//! The stream that tells a `flip run` on this host when its command may run.
//!
//! ```text
//!  POST /v1/run/ITEM?grace_ms=10000          ─▶
//!                                            ◀─  event: away
//!                                            ◀─  event: here      {"until_ns": T, "lease_ms": 4000}
//!                                            ◀─  event: leaving   the same: end in peace
//!                                            ◀─  event: unknown   there is no such item any more
//!  its body: `gone`, when nothing runs       ─▶
//! ```
//!
//! With `first=true`, it is for what has to run before an address comes (`first`). Then `event:
//! first` brings the commands before `here`, and the body also has lines:
//!
//! ```text
//!  starts COMMAND    failed REASON    ready    stuck REASON    clean
//! ```
//!
//! `stuck` means that a `stop` fails: what it should have stopped may go on. `clean` ends that.
//!
//! Times are nanoseconds of CLOCK_BOOTTIME, so only this host can use them. If the connection ends
//! without the body, the command counts as running until the last `until_ns`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, extract::Request};
use flip_core::Time;
use flip_core::lease::LeaseStatus;
use flip_systems::run::{CommandHandle, CommandRegistration, PrerequisiteProgress};
use http_body_util::BodyExt as _;

use super::error::ApiError;
use super::guard::ApiPeer;
use super::json::{PathName, QueryParams};
use super::listen::ConnectionSlot;
use super::stream::{SseClosedError, SseWriter};
use super::{ApiState, NODE_RESPONSE_TIMEOUT, with_timeout};
use crate::shared::api::{RUN_EXITED_BODY, RunDeadline, RunQuery};

/// The number of commands that may wait or run at a time, beside all other streams: each worker
/// unit of a server has one.
pub const MAX_RUN_STREAMS: usize = 256;
/// The longest line.
const MAX_LINE_BYTES: usize = 8 * 1024;

/// Serves one `flip run`.
pub async fn run(
    State(api): State<ApiState>,
    Extension(peer): Extension<ApiPeer>,
    PathName(item): PathName,
    QueryParams(asked): QueryParams<RunQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    if !matches!(peer, ApiPeer::Local { .. }) {
        let message = "a command runs on the host of its daemon";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", message).hint("use the Unix socket"));
    }
    let (writer, response) = SseWriter::open(&api.run_streams)?;
    // Commands wait for days. They must not take the connections of everybody else.
    if let Some(ConnectionSlot { permit, .. }) = request.extensions().get() {
        drop(permit.lock().ok().and_then(|mut permit| permit.take()));
    }
    let start = CommandRegistration {
        grace: Duration::from_millis(asked.grace_ms),
        runs: asked.runs,
        until: asked.until_ns.map(Time::from_nanos),
        first: asked.first.then_some(if asked.ready {
            PrerequisiteProgress::Ready
        } else {
            PrerequisiteProgress::Waits
        }),
    };
    let seat = with_timeout(NODE_RESPONSE_TIMEOUT, api.node.seat(&item, start)).await;
    let seat = seat.map_err(|error| match error.status {
        StatusCode::CONFLICT => ApiError::not_found(error.message),
        _ => error,
    })?;
    tokio::spawn(stream_lease_status(seat, writer, request.into_body()));
    Ok(response)
}

/// Tells a command what it may do, until it is gone.
async fn stream_lease_status(mut seat: CommandHandle, writer: SseWriter, body: Body) {
    let mut words = RunReportReader { body, buffer: Vec::new() };
    let mut first = seat.first();
    let mut tenure = seat.now();
    loop {
        if let (LeaseStatus::Here(_), Some(_)) = (tenure, &first) {
            // The newest ones: it may have waited for days.
            first = None;
            let Ok(data) = serde_json::to_string(&seat.first().as_deref()) else { return };
            if writer.send(None, Some("first"), &data).await.is_err() {
                return;
            }
        }
        let (kind, term) = match tenure {
            LeaseStatus::Unknown => ("unknown", None),
            LeaseStatus::Away | LeaseStatus::Coming(_) => ("away", None),
            LeaseStatus::Here(term) => ("here", Some(RunDeadline::from(term))),
            LeaseStatus::Leaving(term) => ("leaving", Some(RunDeadline::from(term))),
        };
        let Ok(data) = serde_json::to_string(&term) else { return };
        let mut told = false;
        tenure = loop {
            let next = async {
                if !told {
                    writer.send(None, Some(kind), &data).await?;
                    told = true;
                }
                seat.next().await.ok_or(SseClosedError)
            };
            let word = tokio::select! {
                biased;
                word = words.next() => word,
                next = next => match next {
                    Ok(next) => break next,
                    Err(SseClosedError) => return,
                },
            };
            match word {
                Some(RunReport::Exited) => return seat.gone(),
                Some(RunReport::Progress(progress)) => seat.report(progress),
                None => return,
            }
        };
    }
}

/// What a command says in the body of its request.
struct RunReportReader {
    body: Body,
    buffer: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
enum RunReport {
    Exited,
    Progress(PrerequisiteProgress),
}

impl RunReportReader {
    /// Waits for the next word; `None` if the connection has ended, or says something else. Cancel
    /// safe.
    async fn next(&mut self) -> Option<RunReport> {
        loop {
            if self.buffer == RUN_EXITED_BODY.as_bytes() {
                return Some(RunReport::Exited);
            }
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return parse_progress(String::from_utf8_lossy(&line[..end]).as_ref())
                    .map(RunReport::Progress);
            }
            let data = self.body.frame().await?.ok()?.into_data().ok()?;
            self.buffer.extend_from_slice(&data);
            if self.buffer.len() > MAX_LINE_BYTES {
                return None;
            }
        }
    }
}

fn parse_progress(line: &str) -> Option<PrerequisiteProgress> {
    match line.split_once(' ') {
        None if line == "ready" => Some(PrerequisiteProgress::Ready),
        None if line == "clean" => Some(PrerequisiteProgress::Clean),
        Some(("starts", what)) => Some(PrerequisiteProgress::Starts(what.to_owned())),
        Some(("failed", why)) => Some(PrerequisiteProgress::Failed(why.to_owned())),
        Some(("stuck", why)) => Some(PrerequisiteProgress::Stuck(why.to_owned())),
        _ => None,
    }
}
