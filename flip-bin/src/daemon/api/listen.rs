//! The listeners of the HTTP/1.1 API: a Unix socket with full rights, a read-only one, and TCP if
//! it is configured. The first runs on the event loop's thread, and the other two on a separate
//! thread.
//!
//! Each listener has `MAX_CONNECTIONS` slots. When a Unix socket is full, new clients wait. When
//! TCP is full and a client is waiting, all connections older than `EVICTION_DELAY` are closed
//! (evicted), except streams and those that have sent an admin's request.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::http::Extensions;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::process::{getegid, geteuid};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::access::{AccessControl, ClientRole};
use super::guard::ApiPeer;
use super::write_timeout::{WRITE_TIMEOUT, WriteTimeoutStream};
use crate::paths::{self, DaemonPaths};
use flip_runtime::state::is_disk_unwritable;

/// The connection limit of each listener, so that a flood on one does not block the others.
pub const MAX_CONNECTIONS: usize = 128;
/// How long a TCP connection is safe from eviction. A client's rights are known only once its
/// request arrives, so without eviction, read-only clients could fill all slots and lock out
/// admins.
const EVICTION_DELAY: Duration = Duration::from_secs(1);
/// The timeout for a TLS handshake, for request headers, and for an idle connection.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between attempts to create the socket on a full disk.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Limits the request headers and the read-ahead.
const MAX_READ_BUFFER_BYTES: usize = 64 * 1024;

/// The slot of a connection, in the extensions of its requests. A handler whose clients have a
/// separate limit, like that of `flip run`, drops the `permit` to free the slot for other clients.
#[derive(Clone)]
pub struct ConnectionSlot {
    pub permit: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
    is_eviction_exempt: Arc<AtomicBool>,
}

impl ConnectionSlot {
    fn new(permit: OwnedSemaphorePermit) -> Self {
        Self { permit: Arc::new(Mutex::new(Some(permit))), is_eviction_exempt: Arc::default() }
    }

    /// Exempts the connection of a request from eviction.
    pub fn exempt_from_eviction(request: &Extensions) {
        if let Some(slot) = request.get::<Self>() {
            slot.is_eviction_exempt.store(true, Ordering::Relaxed);
        }
    }

    /// Completes when the connection must close to make room for a waiting one.
    async fn wait_for_eviction(self, mut is_full: watch::Receiver<bool>) {
        tokio::time::sleep(EVICTION_DELAY).await;
        let has_listener_stopped = is_full.wait_for(|is_full| *is_full).await.is_err();
        if has_listener_stopped || self.is_eviction_exempt.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}

/// Serves the read-only socket and TCP on a separate thread until the process exits, so that their
/// clients cannot stall the event loop.
pub fn serve_readers(
    socket: &mut UnixApiListener,
    tcp: Option<TcpApiListener>,
    router: Router,
) -> io::Result<()> {
    let runtime = crate::shared::runtime()?;
    runtime.spawn(socket.serve(router.clone()));
    if let Some(tcp) = tcp {
        runtime.spawn(tcp.serve(router));
    }

    std::thread::Builder::new()
        .name("api".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}

/// A Unix socket, removed when this is dropped.
pub struct UnixApiListener {
    path: PathBuf,
    /// `None` if the socket could not be created, and once `serve` has taken it.
    listener: Option<std::os::unix::net::UnixListener>,
    rights: ClientRole,
}

impl UnixApiListener {
    /// Binds the socket. The caller holds the lock of the state dir, so an existing socket is a
    /// leftover.
    pub fn bind(path: &Path) -> anyhow::Result<Self> {
        let shown = path.display();
        let listener = match bind_unix(path, 0o600) {
            Err(error) if is_disk_unwritable(&error) => {
                tracing::error!(
                    "cannot create the socket {shown}: {error}; clients cannot connect to it yet. Continuing \
                     without the socket and retrying every {} s",
                    BIND_RETRY_INTERVAL.as_secs()
                );
                None
            }
            listener => {
                let help = "choose another path (at most 107 bytes) with --socket";
                Some(listener.with_context(|| format!("cannot create the socket {shown}; {help}"))?)
            }
        };
        Ok(Self { path: path.to_owned(), listener, rights: ClientRole::Admin })
    }

    /// Binds the read-only socket. A failure is only logged.
    pub fn bind_read_only(paths: &DaemonPaths) -> Self {
        let path = &paths.read_only_socket;
        let created =
            paths::create_read_only_socket_dir(&paths.state_dir, geteuid().as_raw(), getegid().as_raw());
        let listener = created.and_then(|()| bind_unix(path, 0o666));
        if let Err(error) = &listener {
            let path = path.display();
            tracing::info!("cannot create {path}: {error}; only root and the daemon's user can connect");
        }
        Self { path: path.to_owned(), listener: listener.ok(), rights: ClientRole::Read }
    }

    /// Serves clients until the future is dropped.
    pub fn serve(&mut self, router: Router) -> impl Future<Output = ()> + Send + use<> {
        let listener = self.listener.take();
        let path = self.path.clone();
        let rights = self.rights;
        async move {
            let listener = match listener {
                Some(listener) => listener,
                // The daemon works without the read-only socket, so only the main socket is
                // retried.
                None if rights == ClientRole::Read => return,
                None => retry_bind_unix(&path).await,
            };
            let listener = match UnixListener::from_std(listener) {
                Ok(listener) => listener,
                Err(error) => return tracing::error!(%error, "cannot serve {}", path.display()),
            };

            accept_unix_clients(listener, rights, router).await;
        }
    }
}

/// Accepts connections whenever a slot is free, and serves each in a task.
async fn accept_unix_clients(listener: UnixListener, rights: ClientRole, router: Router) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = Arc::clone(&slots).acquire_owned().await {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                back_off_after_accept_error(&error).await;
                continue;
            }
        };

        // Changes by an unknown peer could not be attributed to anybody.
        let Ok(credentials) = stream.peer_cred() else { continue };
        let peer = match rights {
            ClientRole::Read => ApiPeer::ReadOnly { uid: credentials.uid() },
            ClientRole::Admin => ApiPeer::Local { uid: credentials.uid(), pid: credentials.pid() },
        };
        tokio::spawn(serve_connection(stream, peer, router.clone(), ConnectionSlot::new(permit)));
    }
}

/// Creates a socket in place of an old one.
fn bind_unix(path: &Path, mode: u32) -> io::Result<std::os::unix::net::UnixListener> {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    listener.into_std()
}

/// Creates the socket as soon as the disk has room for it.
async fn retry_bind_unix(path: &Path) -> std::os::unix::net::UnixListener {
    loop {
        // The kernel does not report free space, so poll.
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        match bind_unix(path, 0o600) {
            Ok(listener) => return listener,
            Err(error) => tracing::debug!(%error, "still cannot create the API socket"),
        }
    }
}

impl Drop for UnixApiListener {
    fn drop(&mut self) {
        // Leave no stale socket for clients to find.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The TCP listener at `admin.listen`.
pub struct TcpApiListener {
    listener: std::net::TcpListener,
    pub access: Arc<AccessControl>,
}

impl TcpApiListener {
    pub async fn bind(access: AccessControl) -> anyhow::Result<Self> {
        let listen = access.admin.listen;
        let listener = TcpListener::bind(listen).await.with_context(|| {
            format!("cannot listen on {listen}; choose another address with admin.listen")
        })?;
        Ok(Self { listener: listener.into_std()?, access: Arc::new(access) })
    }

    /// Serves clients until the future is dropped.
    async fn serve(self, router: Router) {
        let listener = match TcpListener::from_std(self.listener) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot serve {}", self.access.admin.listen),
        };

        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let is_full = watch::Sender::new(false);
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    back_off_after_accept_error(&error).await;
                    continue;
                }
            };

            // While this client waits for a slot, older connections are evicted.
            is_full.send_replace(slots.available_permits() == 0);
            let Ok(permit) = Arc::clone(&slots).acquire_owned().await else { return };
            is_full.send_replace(false);

            let slot = ConnectionSlot::new(permit);
            let evicted = slot.clone().wait_for_eviction(is_full.subscribe());
            let served = handshake_and_serve(stream, Arc::clone(&self.access), router.clone(), slot);
            tokio::spawn(async move {
                tokio::select! {
                    () = served => {}
                    () = evicted => {}
                }
            });
        }
    }
}

async fn back_off_after_accept_error(error: &io::Error) {
    tracing::warn!(%error, "cannot accept a connection to the API");
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Performs the TLS handshake, if TLS is configured, and serves the client.
async fn handshake_and_serve(
    stream: TcpStream,
    access: Arc<AccessControl>,
    router: Router,
    slot: ConnectionSlot,
) {
    let Ok(addr) = stream.peer_addr() else { return };
    // Responses are small, and the client waits for each.
    let _ = stream.set_nodelay(true);

    let tls = access.tls();
    let peer = ApiPeer::Remote { addr, tls: tls.is_some(), access };
    let Some(tls) = tls else { return serve_connection(stream, peer, router, slot).await };
    match timeout(HEADER_READ_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
        Ok(Ok(stream)) => serve_connection(stream, peer, router, slot).await,
        Ok(Err(error)) => tracing::debug!(%addr, %error, "API: TLS handshake failed"),
        Err(_) => tracing::debug!(%addr, "API: no TLS handshake within {HEADER_READ_TIMEOUT:?}"),
    }
}

/// Serves one connection until it closes.
async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    peer: ApiPeer,
    router: Router,
    slot: ConnectionSlot,
) {
    let inner = TowerToHyperService::new(router);
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(slot.clone());
        inner.call(request)
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_READ_BUFFER_BYTES)
        .serve_connection(TokioIo::new(WriteTimeoutStream::new(stream, WRITE_TIMEOUT)), service);
    // Clients may close their connection at any time, so this line is only for debugging.
    if let Err(error) = connection.await {
        tracing::debug!(?peer, %error, "API: connection closed with an error");
    }
}
