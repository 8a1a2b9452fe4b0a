//! The HTTP API: on two Unix sockets, and over TCP if it is configured. `docs/api.md` is generated
//! from the OpenAPI document, and so from the doc comments of the handlers and their types.
//!
//! A client is an admin, who has full rights, or a reader. A request takes this way:
//!
//! 1. `listen` accepts the connection.
//! 2. `guard` authenticates the client and checks its rights.
//! 3. A reader's request waits in a `queue`, so that readers cannot overload the daemon.
//! 4. The route's handler asks the node's event loop ("the loop") through its `Handle`.
//! 5. If the request was a change, `guard` emits an audit event.
//!
//! Admin requests run on the event loop's thread: handlers only wait for its replies, and slow work
//! (files, large responses) goes to other threads. Readers' requests have their own thread.
//!
//! In a federation, the leader of a site runs a second node. That node gets the same routes, with
//! sites in the place of servers.

mod access;
mod authorize;
mod commands;
mod edit;
mod error;
mod events;
mod explain;
mod guard;
mod health;
mod item_commands;
pub mod json;
mod link;
mod listen;
mod page;
mod queue;
mod readers;
pub mod run;
mod sites;
mod status;
mod stream;
mod write_timeout;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::Router;
use axum::routing::{any, get, options, post};
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub use access::AccessControl;
pub use error::ApiError;
pub use listen::{TcpApiListener, UnixApiListener, serve_readers};
pub use status::{PublishedStatus, StatusResponse};

use self::access::ClientRole;
use self::link::endpoints;
use super::federation::FederationHandle;
use super::item_commands::ItemCommands;
use super::outages::OutageRecorder;
use super::pool::PoolProblems;
use super::reload::ConfigReloader;
use crate::shared::api::{ErrorBody, ErrorDetail};

/// How long the loop may take to answer.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits up to `limit` for a reply from the event loop.
async fn with_timeout<T>(
    limit: Duration,
    reply: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, ApiError> {
    timeout(limit, reply).await.map_err(|_| ApiError::timed_out(limit))?.map_err(ApiError::from)
}

/// The state that all handlers share.
pub type ApiState = Arc<ApiContext>;

pub struct ApiContext {
    node: Handle,
    /// `None` for a site's node in a federation.
    reload: Option<Arc<ConfigReloader>>,
    /// `None` unless this cluster is a site of a federation.
    federation: Option<FederationHandle>,
    /// `None` for a site's node in a federation.
    recorder: Option<OutageRecorder>,
    /// `None` for a site's node in a federation.
    item_commands: Option<ItemCommands>,
    pool_problems: PoolProblems,
    /// The runtime of the loop.
    runtime: tokio::runtime::Handle,
    /// The status after each change.
    status_updates: watch::Receiver<Option<Arc<PublishedStatus>>>,
    /// Free slots for the streams of clients with full rights.
    admin_streams: Arc<Semaphore>,
    /// Free slots for the streams of readers.
    reader_streams: Arc<Semaphore>,
    queues: queue::ReaderQueues,
    /// Each change holds a read lock until it has its response.
    in_flight_changes: tokio::sync::RwLock<()>,
    /// Free slots for the streams of `flip run`.
    run_streams: Arc<Semaphore>,
    /// The number of requests that the guard has refused.
    refused_requests: AtomicU64,
}

impl ApiContext {
    /// Returns the API of a site's node in its federation.
    pub fn for_federation(node: Handle) -> ApiState {
        Self::new(node, None, None, None, None, PoolProblems::default(), watch::channel(None).1)
    }

    pub fn new(
        node: Handle,
        reload: Option<Arc<ConfigReloader>>,
        federation: Option<FederationHandle>,
        recorder: Option<OutageRecorder>,
        item_commands: Option<ItemCommands>,
        pool_problems: PoolProblems,
        status_updates: watch::Receiver<Option<Arc<PublishedStatus>>>,
    ) -> ApiState {
        Arc::new(Self {
            node,
            reload,
            federation,
            recorder,
            item_commands,
            pool_problems,
            runtime: tokio::runtime::Handle::current(),
            status_updates,
            admin_streams: Arc::new(Semaphore::new(stream::MAX_STREAMS)),
            reader_streams: Arc::new(Semaphore::new(stream::MAX_STREAMS)),
            queues: queue::ReaderQueues::default(),
            in_flight_changes: tokio::sync::RwLock::default(),
            run_streams: Arc::new(Semaphore::new(run::MAX_RUN_STREAMS)),
            refused_requests: AtomicU64::new(0),
        })
    }

    /// Waits briefly for pending responses to changes: one of them may have stopped the daemon.
    pub async fn wait_for_in_flight_changes(&self) {
        const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
        let _ = timeout(ANSWER_TIMEOUT, self.in_flight_changes.write()).await;
    }

    fn stream_slots(&self, role: ClientRole) -> &Arc<Semaphore> {
        match role {
            ClientRole::Admin => &self.admin_streams,
            ClientRole::Read => &self.reader_streams,
        }
    }

    /// Returns the router of all paths, behind the guard.
    pub fn router(self: Arc<Self>) -> Router {
        let guard = axum::middleware::from_fn_with_state(self.clone(), guard::guard);
        self.routes().layer(guard)
    }

    /// Returns the router without the guard, for requests that are authorized already.
    fn routes(self: Arc<Self>) -> Router {
        let (router, document) = documented_routes().split_for_parts();
        let document = json::bytes(&document);
        router
            .route("/openapi.json", get(move || std::future::ready(json::raw_response(document.clone()))))
            // Probes of load balancers.
            .route("/healthz", options(health::healthz))
            .route("/readyz", options(health::readyz))
            .route("/healthz/", get(health::healthz).options(health::healthz))
            .route("/readyz/", get(health::readyz).options(health::readyz))
            // Names of items have slashes, and nginx decodes `%2F` when it rewrites a path.
            .route("/v1/items/{item}/{*rest}", get(status::item))
            .route("/v1/why/{item}/{*rest}", get(explain::why))
            .route("/v1/confirm-released/{item}/{*rest}", post(commands::confirm_released))
            .route("/v1/retry/{item}/{*rest}", post(commands::retry))
            .route("/v1/stop/{item}/{*rest}", post(item_commands::stop))
            .route("/v1/start/{item}/{*rest}", post(item_commands::start))
            .route("/v1/restart/{item}/{*rest}", post(item_commands::restart))
            .route("/v1/pause/{item}/{*rest}", post(item_commands::pause))
            .route("/v1/resume/{item}/{*rest}", post(item_commands::resume))
            .route("/v1/announce/{item}/{*rest}", post(commands::announce))
            .route("/v1/run/{*item}", post(run::run))
            .route("/v1/federation/{*rest}", any(sites::federation))
            .fallback(error::path_not_found)
            .method_not_allowed_fallback(error::method_not_allowed)
            .with_state(self)
    }
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "flip",
        description = "Each response shows the view of the server that sends it. Names in a path are \
            percent-encoded; the name of an item may also have a plain `/`. Every requested change is \
            recorded as an `asked` event.\n\n\
            With the prefix `/v1/federation`, a request goes to the federation instead of this cluster, \
            except for streams. `POST /v1/run/{item}` is internal to `flip run`, and may change.\n\n\
            Each socket accepts 128 connections. When TCP is at that limit, connections older than 1 s are \
            closed, except streams and those with an admin token. The head of a request may have about \
            64 KiB and must arrive within 5 s. A client that reads nothing for 10 s is disconnected.",
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    components(schemas(ErrorBody, ErrorDetail))
)]
struct ApiDoc;

/// Returns all paths that are in the OpenAPI document.
fn documented_routes() -> OpenApiRouter<ApiState> {
    let mut document = ApiDoc::openapi();
    document.info.version = env!("CARGO_PKG_VERSION").to_owned();
    OpenApiRouter::with_openapi(document)
        .routes(routes!(health::healthz))
        .routes(routes!(health::readyz))
        .routes(routes!(status::status))
        .routes(routes!(status::watch))
        .routes(routes!(status::members))
        .routes(routes!(status::member))
        .routes(routes!(status::items))
        .routes(routes!(status::item))
        .routes(routes!(item_commands::resources))
        .routes(routes!(item_commands::stops))
        .routes(routes!(status::systems))
        .routes(routes!(events::events))
        .routes(routes!(page::page))
        .routes(routes!(explain::why))
        .routes(routes!(explain::moves))
        .routes(routes!(explain::plan_now, explain::plan))
        .routes(routes!(explain::outages))
        .routes(routes!(explain::metrics))
        .routes(routes!(status::keys, commands::key_add))
        .routes(routes!(edit::edit))
        .routes(routes!(edit::catalog))
        .routes(routes!(sites::list, sites::add))
        .routes(routes!(sites::remove))
        .routes(routes!(link::list, link::add))
        .routes(routes!(link::get, link::remove, link::patch, link::put))
        .routes(routes!(link::failover))
        .routes(routes!(link::lock))
        .routes(routes!(endpoints::list, endpoints::add))
        .routes(routes!(endpoints::get, endpoints::remove, endpoints::patch, endpoints::put))
        .routes(routes!(endpoints::failover))
        .routes(routes!(endpoints::hosts))
        .routes(routes!(link::version))
        .routes(routes!(commands::key_use))
        .routes(routes!(commands::key_remove))
        .routes(routes!(commands::drain))
        .routes(routes!(commands::undrain))
        .routes(routes!(commands::confirm_released))
        .routes(routes!(commands::retry))
        .routes(routes!(item_commands::stop))
        .routes(routes!(item_commands::start))
        .routes(routes!(item_commands::restart))
        .routes(routes!(item_commands::pause))
        .routes(routes!(item_commands::resume))
        .routes(routes!(commands::announce))
        .routes(routes!(commands::announce_all))
        .routes(routes!(commands::reload, commands::reload_preview))
        .routes(routes!(commands::check))
}
