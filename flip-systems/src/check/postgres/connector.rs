//! Opens the connection of a database check: over TCP or a Unix socket, with or without TLS.
//!
//! tokio-postgres speaks the protocol over a stream that is opened here. PostgreSQL negotiates TLS
//! inside that protocol, so the library starts TLS itself, through the `TlsConnect` of this file.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use flip_core::CheckFault;
use flip_core::config::checks::{CheckEndpoint, DatabaseLogin, DatabaseTlsMode};
use flip_runtime::os::describe_os_error;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{CancelToken, NoTls};
use tokio_rustls::TlsConnector;

use crate::check::{run_blocking, tcp};
use crate::net::tls::{self, TrustAnchors};

/// A connection, over TCP or a Unix socket.
pub(super) trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// A connection, plain or wrapped in TLS.
pub(super) type PostgresStream<'a> = Box<dyn AsyncStream + 'a>;

/// How to reach a server. It is used to run a query, and again to cancel it.
#[derive(Clone)]
pub(super) struct PostgresConnector {
    login: DatabaseLogin,
    source: Option<IpAddr>,
    /// `None` if the connection is not encrypted.
    pub(super) tls: Option<PostgresTls>,
}

impl PostgresConnector {
    pub(super) async fn new(login: &DatabaseLogin, source: Option<IpAddr>) -> Result<Self, CheckFault> {
        let (name, ca_file) = match &login.tls {
            DatabaseTlsMode::Off => return Ok(Self { login: login.clone(), source, tls: None }),
            DatabaseTlsMode::Prefer | DatabaseTlsMode::Require => (None, None),
            DatabaseTlsMode::Verify { name, ca_file } => (name.as_ref(), ca_file.clone()),
        };
        let verifies = matches!(login.tls, DatabaseTlsMode::Verify { .. });

        let client = run_blocking(move || match &ca_file {
            Some(file) => tls::client_config(TrustAnchors::File(file)),
            None if verifies => tls::client_config(TrustAnchors::Host),
            None => tls::client_config(TrustAnchors::AcceptAny),
        });
        let server = tls::server_name(name.unwrap_or(&login.host))?;
        let client = client.await?.map_err(CheckFault::NotAsked)?;
        let tls = PostgresTls { client: Arc::new(client), server, started: Arc::default() };
        Ok(Self { login: login.clone(), source, tls: Some(tls) })
    }

    pub(super) async fn connect(&self) -> Result<PostgresStream<'static>, CheckFault> {
        let DatabaseLogin { host, port, .. } = &self.login;
        if host.starts_with('/') {
            let path = format!("{host}/.s.PGSQL.{port}");
            let connected = UnixStream::connect(&path).await;
            let stream = connected.map_err(|error| format!("{path}: {}", describe_os_error(&error)))?;
            return Ok(Box::new(stream));
        }

        let to = CheckEndpoint { host: host.clone(), port: *port };
        Ok(Box::new(tcp::connect_from(&to, self.source).await?))
    }

    pub(super) fn ssl_mode(&self) -> SslMode {
        match self.login.tls {
            DatabaseTlsMode::Off => SslMode::Disable,
            DatabaseTlsMode::Prefer => SslMode::Prefer,
            DatabaseTlsMode::Require | DatabaseTlsMode::Verify { .. } => SslMode::Require,
        }
    }

    /// Returns whether to retry without TLS after a failed login. Like libpq, `prefer` retries even
    /// if the server agreed to TLS, because the server's rules (`pg_hba.conf`) may admit a client
    /// only without TLS.
    pub(super) fn may_fall_back(&self) -> bool {
        let tls_started = self.tls.as_ref().is_some_and(|tls| tls.started.load(Relaxed));
        tls_started && matches!(self.login.tls, DatabaseTlsMode::Prefer)
    }

    /// The same server without TLS.
    pub(super) fn without_tls(mut self) -> Self {
        self.login.tls = DatabaseTlsMode::Off;
        self.tls = None;
        self
    }

    pub(super) async fn cancel(self, token: CancelToken) -> Result<(), String> {
        let stream = self.connect().await.map_err(CheckFault::text)?;
        let done = match self.tls {
            None => token.cancel_query_raw(stream, NoTls).await,
            Some(tls) => token.cancel_query_raw(stream, tls).await,
        };
        done.map_err(|error| error.to_string())
    }
}

/// Starts TLS at the point that PostgreSQL's protocol defines.
#[derive(Clone)]
pub(super) struct PostgresTls {
    client: Arc<ClientConfig>,
    server: ServerName<'static>,
    /// Set once a server has agreed to TLS.
    started: Arc<AtomicBool>,
}

impl<'a> TlsConnect<PostgresStream<'a>> for PostgresTls {
    type Stream = PostgresStream<'a>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<PostgresStream<'a>>> + Send + 'a>>;

    fn connect(self, stream: PostgresStream<'a>) -> Self::Future {
        self.started.store(true, Relaxed);
        let connected = TlsConnector::from(self.client).connect(self.server, stream);
        Box::pin(async move {
            let stream =
                connected.await.map_err(|error| io::Error::new(error.kind(), tls::explain(&error)))?;
            Ok(Box::new(stream) as PostgresStream<'a>)
        })
    }
}

impl TlsStream for PostgresStream<'_> {
    /// Offers no channel binding, so SCRAM authenticates without tying the login to the TLS
    /// session.
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}
