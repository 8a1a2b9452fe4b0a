//! The waiting state of a server that cannot start its node yet: it has not joined a cluster, it
//! was removed, or its host lacks its address. The daemon still runs, holds nothing, and shows in
//! `flip status` what it waits for.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use flip_core::Node;
use flip_core::config::Config;
use flip_core::hint::OperatorHint;
use flip_systems::internal::clock;
use tokio::sync::watch;

use super::api::{ApiError, StatusResponse, UnixApiListener, json};
use super::stop_signals::StopSignals;
use crate::shared::api::ItemModes;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::service::ServiceNotifier;

/// After this time, READY is sent anyway, because the service manager would otherwise kill the
/// daemon.
const READY_NOTIFY_TIMEOUT: Duration = Duration::from_secs(45);
/// The time between two messages to the service manager.
const STATUS_NOTIFY_INTERVAL: Duration = Duration::from_secs(3);

/// The way in which a wait at startup has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WaitOutcome {
    Ready,
    StoppedBySignal,
}

/// Publishes what the server waits for.
pub struct WaitReporter(watch::Sender<String>);

impl WaitReporter {
    /// Logs and publishes the reason, unless it is unchanged.
    pub fn report(&self, why: &str) {
        if *self.0.borrow() != why {
            self.0.send_replace(why.to_owned());
            journal::log(SyslogPriority::Warning, why);
        }
    }
}

/// Serves a minimal API on `socket` until `wait` completes. Returns `None` if SIGTERM or SIGINT
/// arrives first.
pub fn serve_while_waiting<T>(
    config: &Config,
    socket: &Path,
    wait: impl AsyncFnOnce(&WaitReporter) -> T,
) -> anyhow::Result<Option<T>> {
    let runtime = crate::shared::runtime()?;
    runtime.block_on(async {
        let (reporter, wait_reason) = watch::channel(String::new());
        let mut socket = UnixApiListener::bind(socket)?;
        let state = StartupApiState { config: Arc::new(config.clone()), wait_reason: wait_reason.clone() };
        let router = Router::new().route("/v1/status", get(status)).fallback(refuse).with_state(state);

        let mut stop = StopSignals::install()?;
        let reporter = WaitReporter(reporter);
        let mut wait = pin!(wait(&reporter));
        tokio::select! {
            biased;
            Some(()) = stop.recv() => Ok(None),
            done = &mut wait => Ok(Some(done)),
            () = socket.serve(router) => Ok(None),
            () = notify_service_manager(wait_reason) => Ok(None),
        }
    })
}

/// Keeps reporting to the service manager what this server waits for.
async fn notify_service_manager(wait_reason: watch::Receiver<String>) {
    let Ok(Some(mut service)) = ServiceNotifier::from_environment() else {
        return std::future::pending().await;
    };
    let began = clock::now();
    loop {
        let line = wait_reason.borrow().clone();
        let report_ready = clock::now().since(began) >= READY_NOTIFY_TIMEOUT;
        service.notify_waiting(&line, report_ready);
        tokio::time::sleep(STATUS_NOTIFY_INTERVAL).await;
    }
}

#[derive(Clone)]
struct StartupApiState {
    config: Arc<Config>,
    wait_reason: watch::Receiver<String>,
}

/// Returns the status of a node that knows no peer and holds nothing.
async fn status(State(state): State<StartupApiState>) -> Response {
    let node = Node::detached(state.config, clock::now());
    let mut status = node.status(clock::now());
    status.hints.clear();
    status.hint_details.clear();
    status.add_hint(&OperatorHint::new(state.wait_reason.borrow().as_str()));
    json::response(&StatusResponse::new(&status, ItemModes::default()))
}

async fn refuse(State(state): State<StartupApiState>) -> ApiError {
    let message =
        format!("this server has not joined the cluster yet: {}", state.wait_reason.borrow().as_str());
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "outside", message)
}
