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
//! `ZONE`, `ALSO_ACCEPT` and `RECOVER_AFTER_S` go to the builder, if they are set. `SHARDS` is 64
//! by default, and `LOAD_MS` makes the store slow. The repository's `examples/deployment` has a
//! manifest for Kubernetes.

use std::collections::HashMap;
use std::env::var;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::http::{Request, StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flip::{Cluster, Lease, Local, Member, Router, Shard};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

type Error = Box<dyn std::error::Error + Send + Sync>;
/// The state of a shard.
type Carts = Mutex<HashMap<String, String>>;

/// Marks a request that must not be forwarded again.
const FORWARDED: &str = "x-forwarded-by-member";
/// How long a shard may take to load, and to save.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a request may take, with all attempts to forward it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

fn file_of(shard: &Shard) -> Result<PathBuf, Error> {
    Ok(PathBuf::from(var("STORE")?).join(format!("{shard}.json")))
}

async fn load(lease: Lease<Shard>) -> Result<Carts, Error> {
    let carts = match tokio::fs::read(file_of(lease.item())?).await {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() == ErrorKind::NotFound => Carts::default(),
        Err(error) => return Err(error.into()),
    };

    let delay_ms = optional_var("LOAD_MS").map_or(Ok(0), |text| text.parse())?;
    sleep(Duration::from_millis(delay_ms)).await;
    Ok(carts)
}

/// Replaces the file of a shard atomically. A store that checks the token would also refuse a
/// former owner that was paused before this call.
async fn save(lease: Lease<Shard>, carts: Carts) -> Result<(), Error> {
    let file = file_of(lease.item())?;
    let draft = file.with_extension(lease.token().to_string());
    tokio::fs::write(&draft, serde_json::to_vec(&carts)?).await?;
    tokio::fs::rename(draft, file).await?;
    Ok(())
}

fn answer(carts: &Local<Shard, Carts>, key: &str, request: &Parts, body: &str) -> Response {
    let mut carts = carts.lock().unwrap();
    if request.method == "PUT" {
        carts.insert(key.to_owned(), body.to_owned());
    }
    carts.get(key).cloned().ok_or(StatusCode::NOT_FOUND).into_response()
}

struct Shop {
    cluster: Cluster,
    carts: Router<Shard, Carts>,
}

/// Empty until this process has joined. It answers probes before that, because `join` may wait for
/// a long time.
static SHOP: OnceLock<Shop> = OnceLock::new();

/// Answers a request here or at the owner of its key. GET and PUT are safe to repeat.
async fn cart(Path(key): Path<String>, request: Parts, body: String) -> Result<Response, StatusCode> {
    let carts = &SHOP.get().ok_or(StatusCode::SERVICE_UNAVAILABLE)?.carts;
    let shard = carts.system().shard_of(&key);
    let here = |local| std::future::ready(answer(&local, &key, &request, &body));
    if request.headers.contains_key(FORWARDED) {
        return Ok(here(carts.local(&shard).ok_or(StatusCode::SERVICE_UNAVAILABLE)?).await);
    }

    let routed = timeout(REQUEST_TIMEOUT, carts.route(&shard, here, |owner| forward(owner, &request, &body)));
    routed.await.ok().and_then(Result::ok).ok_or(StatusCode::SERVICE_UNAVAILABLE)
}

async fn forward(owner: Member, request: &Parts, body: &str) -> Result<Response, Error> {
    let address = owner.tag("http").ok_or("the owner has no tag `http`")?;
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let mut forwarded = Request::from_parts(request.clone(), body.to_owned());
    forwarded.headers_mut().insert(FORWARDED, 1.into());
    let response = sender.send_request(forwarded).await?;
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        return Err("it does not have the shard".into());
    }
    Ok(response.map(Body::new))
}

async fn ready() -> Result<(), (StatusCode, String)> {
    let why_not = match SHOP.get() {
        Some(shop) => shop.cluster.health().not_ready.map(|why| why.to_string()),
        None => Some("is joining the cluster".to_owned()),
    };
    why_not.map_or(Ok(()), |why| Err((StatusCode::SERVICE_UNAVAILABLE, why)))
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
    let seeds = var("SEEDS")?;
    if seeds.trim_matches([',', ' ']).is_empty() {
        return Err("SEEDS is empty, so each process would be alone".into());
    }

    let mut builder = Cluster::builder("shop", var("SECRET")?)
        .also_accept(optional_var("ALSO_ACCEPT").unwrap_or_default())
        .bind(var("ADDR")?)
        .seeds(seeds.split(','))
        .tag("http", http);
    if let Some(zone) = optional_var("ZONE") {
        builder = builder.zone(zone);
    }
    if let Some(seconds) = optional_var("RECOVER_AFTER_S") {
        builder = builder.recover_after(Duration::from_secs(seconds.parse()?));
    }
    let cluster = builder.join().await?;

    let shards = optional_var("SHARDS").map_or(Ok(64), |text| text.parse())?;
    let system = cluster.system("carts").shards(shards).warm_up(STORE_TIMEOUT).grace(STORE_TIMEOUT);
    let carts = system.serve(load, save).await?;
    Ok(Shop { cluster, carts })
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
