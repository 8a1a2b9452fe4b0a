//! A server that cannot take its place yet: it has not joined a cluster, it was removed, or its host
//! has none of its addresses. Its daemon runs all the same. It holds nothing, answers `flip status`
//! with what it waits for, and goes on when it is there.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use flip_core::config::Config;
use flip_core::hint::OperatorHint;
use flip_core::{Node, Start};
use flip_systems::clock;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::api::{ApiError, UnixApiListener, json};
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::service::ServiceNotifier;

/// How long the service manager waits for this server. After that, the start counts as done, because
/// the manager would end the daemon.
const READY_NOTIFY_TIMEOUT: Duration = Duration::from_secs(45);
/// The time between two messages to the service manager.
const STATUS_NOTIFY_INTERVAL: Duration = Duration::from_secs(3);

/// What the server waits for, as the last line that was written about it.
pub struct WaitReporter(watch::Sender<String>);

impl WaitReporter {
    /// Tells the operator what the server waits for, unless that was the last message.
    pub fn report(&self, why: &str) {
        if *self.0.borrow() != why {
            self.0.send_replace(why.to_owned());
            journal::log(SyslogPriority::Warning, why);
        }
    }
}

/// Answers commands until `enter` is done, which gets the place for its messages. Returns none if
/// the daemon was asked to end. `config` names this server.
pub fn serve_while_waiting<T>(
    config: &Config,
    socket: &Path,
    enter: impl AsyncFnOnce(&WaitReporter) -> T,
) -> anyhow::Result<Option<T>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (lack, waits) = watch::channel(String::new());
        let mut socket = UnixApiListener::bind(socket)?;
        let place = StartupApiState { config: Arc::new(config.clone()), wait_reason: waits.clone() };
        let router = Router::new().route("/v1/status", get(status)).fallback(refuse).with_state(place);
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let lack = WaitReporter(lack);
        let mut enter = pin!(enter(&lack));
        tokio::select! {
            biased;
            _ = terminate.recv() => Ok(None),
            _ = interrupt.recv() => Ok(None),
            done = &mut enter => Ok(Some(done)),
            () = socket.serve(router) => Ok(None),
            () = notify_service_manager(waits) => Ok(None),
        }
    })
}

/// Tells the service manager what this server waits for.
async fn notify_service_manager(waits: watch::Receiver<String>) {
    let Ok(Some(mut service)) = ServiceNotifier::from_environment() else {
        return std::future::pending().await;
    };
    let began = clock::now();
    loop {
        let line = waits.borrow().clone();
        service.notify_waiting(&line, clock::now().since(began) >= READY_NOTIFY_TIMEOUT);
        tokio::time::sleep(STATUS_NOTIFY_INTERVAL).await;
    }
}

#[derive(Clone)]
struct StartupApiState {
    config: Arc<Config>,
    wait_reason: watch::Receiver<String>,
}

/// Returns the status of a node that has heard nobody and holds nothing.
async fn status(State(place): State<StartupApiState>) -> Response {
    let start = Start { generation: 1, seed: [0; 32], keys: None };
    let node = Node::new(place.config, start, clock::now());
    let mut status = node.status(clock::now());
    status.hints.clear();
    status.hint_details.clear();
    status.add_hint(&OperatorHint::new(place.wait_reason.borrow().as_str()));
    json::response(&status)
}

async fn refuse(State(place): State<StartupApiState>) -> ApiError {
    let message = format!("this server is in no cluster yet: {}", place.wait_reason.borrow().as_str());
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "outside", message)
}
