//! A sharded key-value service with axum. Any process takes a request, and forwards it to the owner
//! of its key. The owner keeps its shards in memory, and saves them before they move, so a rolling
//! update loses no request and no value. A crash loses what was written since the shard arrived,
//! and so does a pause or a partition that outlasts the lease of two seconds.
//!
//! Start it like `members.rs`, with `HTTP=127.0.0.1:8001`, and with a shared folder as `STORE`:
//!
//! ```sh
//! curl -X PUT -d 'two apples' 127.0.0.1:8001/carts/alice
//! curl 127.0.0.1:8002/carts/alice
//! curl 127.0.0.1:8002/ready 127.0.0.1:8002/metrics
//! ```
//!
//! `ZONE`, `ALSO_ACCEPT` and `RECOVER_AFTER_S` go to the builder, if they are set. `LOAD_MS` makes
//! the store slow. The repository's `examples/deployment` has a manifest for Kubernetes.

use std::collections::HashMap;
use std::env::var;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::http::{Request, StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flip::{Cluster, Lease, Member, Shard, System, Token};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

type Error = Box<dyn std::error::Error + Send + Sync>;
type Carts = HashMap<String, String>;

/// Marks a request that must not be forwarded again.
const FORWARDED: &str = "x-forwarded-by-member";
/// How long a shard may take to load, and to save.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a request may take, with all attempts to forward it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one of those attempts may take.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A shard that is loaded into memory.
struct OpenShard {
    lease: Lease<Shard>,
    carts: Carts,
}

/// The shards that this process serves.
#[derive(Clone, Default)]
struct OpenShards(Arc<Mutex<HashMap<Shard, OpenShard>>>);

impl OpenShards {
    /// The handler: serves a shard until it is revoked. The next owner starts when this returns.
    async fn serve(self, store: PathBuf, lease: Lease<Shard>) -> Result<(), Error> {
        let shard = *lease.item();
        let file = store.join(format!("{shard}.json"));

        let carts = load(&file).await?;
        self.0.lock().unwrap().insert(shard, OpenShard { lease: lease.clone(), carts });
        lease.ready();

        lease.revoked().await;

        let closed = self.0.lock().unwrap().remove(&shard).ok_or("the shard is not open")?;
        save(&file, &closed.carts, lease.token()).await
    }

    /// Answers a request if this process holds the shard.
    fn answer_if_held(&self, shard: Shard, key: &str, request: &Parts, body: &str) -> Option<Response> {
        let mut shards = self.0.lock().unwrap();
        let OpenShard { lease, carts } = shards.get_mut(&shard)?;
        if !lease.is_held() {
            return None;
        }

        if request.method == "PUT" {
            carts.insert(key.to_owned(), body.to_owned());
        }
        match carts.get(key) {
            Some(cart) => Some(cart.clone().into_response()),
            None => Some(StatusCode::NOT_FOUND.into_response()),
        }
    }
}

async fn load(file: &std::path::Path) -> Result<Carts, Error> {
    let carts = match tokio::fs::read(file).await {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() == ErrorKind::NotFound => Carts::new(),
        Err(error) => return Err(error.into()),
    };

    let delay_ms = match optional_var("LOAD_MS") {
        Some(text) => text.parse()?,
        None => 0,
    };
    sleep(Duration::from_millis(delay_ms)).await;
    Ok(carts)
}

/// Replaces the file of a shard atomically. A store that checks the token would also refuse a
/// former owner that was paused before this call.
async fn save(file: &std::path::Path, carts: &Carts, token: Token) -> Result<(), Error> {
    let draft = file.with_extension(token.to_string());
    tokio::fs::write(&draft, serde_json::to_vec(carts)?).await?;
    tokio::fs::rename(draft, file).await?;
    Ok(())
}

struct Shop {
    cluster: Cluster,
    shards: System<Shard>,
    open: OpenShards,
}

/// Empty until this process has joined. It answers probes before that, because `join` may wait for
/// a long time.
static SHOP: OnceLock<Shop> = OnceLock::new();

impl Shop {
    /// Answers a request here or at the owner of its key, and tries again until one of them does.
    /// The known owner may be outdated for a moment, and GET and PUT are safe to repeat.
    async fn route(&self, key: &str, request: &Parts, body: &str) -> Response {
        let shard = self.shards.shard_of(key);
        loop {
            if let Some(response) = self.open.answer_if_held(shard, key, request, body) {
                return response;
            }
            if is_forwarded(request) {
                // The member that has forwarded it tries again.
                return StatusCode::MISDIRECTED_REQUEST.into_response();
            }

            if let Ok(response) = self.forward_to_owner(shard, request, body).await
                && response.status() != StatusCode::MISDIRECTED_REQUEST
            {
                return response;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn forward_to_owner(&self, shard: Shard, request: &Parts, body: &str) -> Result<Response, Error> {
        let owner = self.shards.wait_for_owner(&shard).await?;
        timeout(FORWARD_TIMEOUT, forward(&owner, request, body)).await?
    }
}

async fn cart(Path(key): Path<String>, request: Parts, body: String) -> Response {
    let Some(shop) = SHOP.get() else {
        if is_forwarded(&request) {
            return StatusCode::MISDIRECTED_REQUEST.into_response();
        }
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };

    match timeout(REQUEST_TIMEOUT, shop.route(&key, &request, &body)).await {
        Ok(response) => response,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

fn is_forwarded(request: &Parts) -> bool {
    request.headers.contains_key(FORWARDED)
}

async fn forward(owner: &Member, request: &Parts, body: &str) -> Result<Response, Error> {
    let address = owner.tag("http").ok_or("the owner has no tag `http`")?;
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let mut forwarded = Request::from_parts(request.clone(), body.to_owned());
    forwarded.headers_mut().insert(FORWARDED, 1.into());
    let response = sender.send_request(forwarded).await?;
    Ok(response.map(Body::new))
}

async fn ready() -> StatusCode {
    let is_ready = SHOP.get().is_some_and(|shop| shop.cluster.health().is_ready);
    if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

async fn metrics() -> Result<String, StatusCode> {
    let shop = SHOP.get().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    shop.cluster.metrics().await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns a variable of the environment, unless it is missing or empty.
fn optional_var(name: &str) -> Option<String> {
    var(name).ok().filter(|value| !value.is_empty())
}

/// Joins the cluster, and offers to serve shards. The others forward requests to `http`.
async fn join(http: SocketAddr) -> Result<Shop, Error> {
    let mut builder = Cluster::builder("shop", var("SECRET")?)
        .also_accept(optional_var("ALSO_ACCEPT").unwrap_or_default())
        .bind(var("ADDR")?)
        .seeds(var("SEEDS")?.split(','))
        .tag("http", http);
    if let Some(zone) = optional_var("ZONE") {
        builder = builder.zone(zone);
    }
    if let Some(seconds) = optional_var("RECOVER_AFTER_S") {
        builder = builder.recover_after(Duration::from_secs(seconds.parse()?));
    }
    let cluster = builder.join().await?;

    let open = OpenShards::default();
    let store = PathBuf::from(var("STORE")?);
    let handler = {
        let open = open.clone();
        move |lease| open.clone().serve(store.clone(), lease)
    };

    let system = cluster.system("carts").shards(64).warm_up(STORE_TIMEOUT).grace(STORE_TIMEOUT);
    let shards = system.run(handler).await?;
    Ok(Shop { cluster, shards, open })
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    // flip logs on the thread that renews the leases. A slow disk or a full pipe must not block it.
    let (log, _flush_on_drop) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();

    let listener = TcpListener::bind(var("HTTP")?).await?;
    let http = listener.local_addr()?;

    let app = axum::Router::new()
        .route("/carts/{key}", get(cart).put(cart))
        .route("/live", get(()))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics));

    let (stop_server, stop_requested) = oneshot::channel::<()>();
    let server = axum::serve(listener, app).with_graceful_shutdown(async {
        // It completes with an error when the sender is dropped.
        let _ = stop_requested.await;
    });
    let server_task = tokio::spawn(server.into_future());

    let shop = join(http).await?;
    let shop = SHOP.get_or_init(|| shop);
    println!("started");

    // Other members forward to this one until it has left, so the HTTP server stops last.
    let leave_result = shop.cluster.leave_on_signal().await;
    drop(stop_server);
    server_task.await??;
    Ok(leave_result?)
}
