//! A sharded key-value service with axum. Any process takes a request, and forwards it to the owner of
//! its key. The owner keeps its shards in memory, and saves them before they move, so a rolling update
//! loses no request and no value. A crash loses what was written since the shard has arrived.
//!
//! Start it like `members.rs`, with `HTTP=127.0.0.1:8001`, and with `STORE` a folder that all share:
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
use flip::{Cluster, Lease, Member, Shard, System};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

type Error = Box<dyn std::error::Error + Send + Sync>;
type Carts = HashMap<String, String>;
type OpenShard = (Lease<Shard>, Carts);

/// Marks a request that must not be forwarded again.
const FORWARDED: &str = "x-forwarded-by-member";
/// How long a shard may take to load, and to save.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);

/// The shards that this process serves.
#[derive(Clone, Default)]
struct OpenShards(Arc<Mutex<HashMap<Shard, OpenShard>>>);

impl OpenShards {
    /// The handler: serves a shard until it is revoked. Its next owner starts when this has returned.
    async fn serve(self, store: PathBuf, lease: Lease<Shard>) -> Result<(), Error> {
        let (shard, file) = (*lease.item(), store.join(format!("{}.json", lease.item())));
        let carts = match tokio::fs::read(&file).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Carts::new(),
            bytes => serde_json::from_slice(&bytes?)?,
        };
        sleep(Duration::from_millis(optional("LOAD_MS").map_or(Ok(0), |ms| ms.parse())?)).await;
        self.0.lock().unwrap().insert(shard, (lease.clone(), carts));
        lease.ready();

        lease.revoked().await;
        let (_, carts) = self.0.lock().unwrap().remove(&shard).ok_or("the shard is not open")?;
        // A store that checks `lease.token()` would also refuse an owner that was paused here.
        let draft = file.with_extension(lease.token().to_string());
        tokio::fs::write(&draft, serde_json::to_vec(&carts)?).await?;
        Ok(tokio::fs::rename(draft, file).await?)
    }

    /// Answers a request if this process holds the shard.
    fn answer(&self, shard: Shard, key: &str, request: &Parts, body: &str) -> Option<Response> {
        let mut shards = self.0.lock().unwrap();
        let (_, carts) = shards.get_mut(&shard).filter(|(lease, _)| lease.is_held())?;
        if request.method == "PUT" {
            carts.insert(key.to_owned(), body.to_owned());
        }
        Some(carts.get(key).cloned().ok_or(StatusCode::NOT_FOUND).into_response())
    }
}

struct Shop {
    cluster: Cluster,
    shards: System<Shard>,
    open: OpenShards,
}

/// Empty until this process has joined. It answers probes before that, because `join` may wait for
/// long.
static SHOP: OnceLock<Shop> = OnceLock::new();

async fn cart(Path(key): Path<String>, request: Parts, body: String) -> Response {
    let Some(Shop { shards, open, .. }) = SHOP.get() else {
        let is_forwarded = request.headers.contains_key(FORWARDED);
        let status =
            if is_forwarded { StatusCode::MISDIRECTED_REQUEST } else { StatusCode::SERVICE_UNAVAILABLE };
        return status.into_response();
    };
    let shard = shards.shard_of(&key);

    // The owner may be outdated for a moment. GET and PUT are safe to repeat.
    let attempts = async {
        loop {
            if let Some(response) = open.answer(shard, &key, &request, &body) {
                return response;
            } else if request.headers.contains_key(FORWARDED) {
                return StatusCode::MISDIRECTED_REQUEST.into_response();
            } else if let Ok(owner) = shards.wait_for_owner(&shard).await
                && let Ok(Ok(response)) =
                    timeout(Duration::from_secs(2), forward(&owner, &request, &body)).await
                && response.status() != StatusCode::MISDIRECTED_REQUEST
            {
                return response;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    let response = timeout(Duration::from_secs(15), attempts).await;
    response.unwrap_or_else(|_| StatusCode::SERVICE_UNAVAILABLE.into_response())
}

async fn forward(owner: &Member, request: &Parts, body: &str) -> Result<Response, Error> {
    let stream = TcpStream::connect(owner.tag("http").ok_or("the owner has no tag `http`")?).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut request = Request::from_parts(request.clone(), body.to_owned());
    request.headers_mut().insert(FORWARDED, 1.into());
    Ok(sender.send_request(request).await?.map(Body::new))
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
fn optional(name: &str) -> Option<String> {
    var(name).ok().filter(|value| !value.is_empty())
}

async fn join(http: SocketAddr) -> Result<Shop, Error> {
    let mut builder = Cluster::builder("shop", var("SECRET")?)
        .also_accept(optional("ALSO_ACCEPT").unwrap_or_default())
        .bind(var("ADDR")?)
        .seeds(var("SEEDS")?.split(','))
        .tag("http", http);
    if let Some(zone) = optional("ZONE") {
        builder = builder.zone(zone);
    }
    if let Some(seconds) = optional("RECOVER_AFTER_S") {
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
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let listener = TcpListener::bind(var("HTTP")?).await?;
    let http = listener.local_addr()?;

    let app = axum::Router::new()
        .route("/carts/{key}", get(cart).put(cart))
        .route("/live", get(()))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics));
    let (stop, stopped) = oneshot::channel::<()>();
    let server =
        axum::serve(listener, app).with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
    let server = tokio::spawn(server.into_future());

    let shop = join(http).await?;
    let shop = SHOP.get_or_init(|| shop);
    println!("started");

    // Other members forward to this one until it has left.
    let left = shop.cluster.leave_on_signal().await;
    drop(stop);
    server.await??;
    Ok(left?)
}
