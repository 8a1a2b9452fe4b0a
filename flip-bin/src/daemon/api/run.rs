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
use flip_core::lease::Tenure;
use flip_systems::run::{Progress, Seat, Start};
use http_body_util::BodyExt as _;

use super::error::ApiError;
use super::guard::Peer;
use super::json::{AskedQuery, Name};
use super::listen::Slot;
use super::stream::{Gone, StreamWriter};
use super::{Api, LIMIT, in_time};
use crate::shared::api::{GONE, Running, Until};

/// The number of commands that may wait or run at a time, beside all other streams: each worker
/// unit of a server has one.
pub const COMMANDS: usize = 256;
/// The longest line.
const LINE: usize = 8 * 1024;

/// Serves one `flip run`.
pub async fn run(
    State(api): State<Api>,
    Extension(peer): Extension<Peer>,
    Name(item): Name,
    AskedQuery(asked): AskedQuery<Running>,
    request: Request,
) -> Result<Response, ApiError> {
    if !matches!(peer, Peer::Local { .. }) {
        let message = "a command runs on the host of its daemon";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", message).hint("use the Unix socket"));
    }
    let (writer, response) = StreamWriter::begin(&api.commands)?;
    // Commands wait for days. They must not take the connections of everybody else.
    if let Some(Slot { permit, .. }) = request.extensions().get() {
        drop(permit.lock().ok().and_then(|mut permit| permit.take()));
    }
    let start = Start {
        grace: Duration::from_millis(asked.grace_ms),
        runs: asked.runs,
        until: asked.until_ns.map(Time::from_nanos),
        first: asked.first.then_some(if asked.ready { Progress::Ready } else { Progress::Waits }),
    };
    let seat = in_time(LIMIT, api.node.seat(&item, start)).await.map_err(|error| match error.status {
        StatusCode::CONFLICT => ApiError::not_found(error.message),
        _ => error,
    })?;
    tokio::spawn(tell(seat, writer, request.into_body()));
    Ok(response)
}

/// Tells a command what it may do, until it is gone.
async fn tell(mut seat: Seat, writer: StreamWriter, body: Body) {
    let mut words = Words { body, unread: Vec::new() };
    let mut first = seat.first();
    let mut tenure = seat.now();
    loop {
        if let (Tenure::Here(_), Some(_)) = (tenure, &first) {
            // The newest ones: it may have waited for days.
            first = None;
            let Ok(data) = serde_json::to_string(&seat.first().as_deref()) else { return };
            if writer.send(None, Some("first"), &data).await.is_err() {
                return;
            }
        }
        let (kind, term) = match tenure {
            Tenure::Unknown => ("unknown", None),
            Tenure::Away | Tenure::Coming(_) => ("away", None),
            Tenure::Here(term) => ("here", Some(Until::from(term))),
            Tenure::Leaving(term) => ("leaving", Some(Until::from(term))),
        };
        let Ok(data) = serde_json::to_string(&term) else { return };
        let mut told = false;
        tenure = loop {
            let next = async {
                if !told {
                    writer.send(None, Some(kind), &data).await?;
                    told = true;
                }
                seat.next().await.ok_or(Gone)
            };
            let word = tokio::select! {
                biased;
                word = words.next() => word,
                next = next => match next {
                    Ok(next) => break next,
                    Err(Gone) => return,
                },
            };
            match word {
                Some(Word::Gone) => return seat.gone(),
                Some(Word::Progress(progress)) => seat.report(progress),
                None => return,
            }
        };
    }
}

/// What a command says in the body of its request.
struct Words {
    body: Body,
    unread: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
enum Word {
    Gone,
    Progress(Progress),
}

impl Words {
    /// Waits for the next word; `None` if the connection has ended, or says something else. Cancel
    /// safe.
    async fn next(&mut self) -> Option<Word> {
        loop {
            if self.unread == GONE.as_bytes() {
                return Some(Word::Gone);
            }
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                return progress(String::from_utf8_lossy(&line[..end]).as_ref()).map(Word::Progress);
            }
            let data = self.body.frame().await?.ok()?.into_data().ok()?;
            self.unread.extend_from_slice(&data);
            if self.unread.len() > LINE {
                return None;
            }
        }
    }
}

fn progress(line: &str) -> Option<Progress> {
    match line.split_once(' ') {
        None if line == "ready" => Some(Progress::Ready),
        None if line == "clean" => Some(Progress::Clean),
        Some(("starts", what)) => Some(Progress::Starts(what.to_owned())),
        Some(("failed", why)) => Some(Progress::Failed(why.to_owned())),
        Some(("stuck", why)) => Some(Progress::Stuck(why.to_owned())),
        _ => None,
    }
}
