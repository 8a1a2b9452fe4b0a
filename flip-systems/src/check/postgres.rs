//! Checks of PostgreSQL and pgbouncer, both by the simple query protocol. It needs no prepared
//! statements, which a pooler may not support, and pgbouncer's console speaks nothing else.
//!
//! The entry points are `probe` and `probe_pgbouncer`. Each run logs in, sends its queries and logs
//! out:
//!
//! - PostgreSQL: verifies the server's role (primary or standby) if the check names one, then runs
//!   the check's query.
//! - pgbouncer: asks the admin console whether the check's database (`pool`) exists and is neither
//!   paused nor disabled, and whether more than `max_waiting` clients are waiting.

use std::error::Error as _;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::config::checks::{CheckEndpoint, DatabaseLogin, DatabaseTlsMode, PostgresRole};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{CancelToken, Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};
use tokio_rustls::TlsConnector;

use super::tcp;
use crate::linux::privileges::why_unreadable;
use crate::net::tls::{self, TrustAnchors};
use flip_runtime::os::describe_os_error;

/// How long cancelling a query may take.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long closing a session may take. It only waits for room in the socket's buffer.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long pgbouncer may take to accept or refuse the first client of a database.
const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection, over TCP or a Unix socket.
trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// A connection, plain or wrapped in TLS.
type PostgresStream<'a> = Box<dyn AsyncStream + 'a>;

/// How to reach a server. It is used to run a query, and again to cancel it.
#[derive(Clone)]
struct PostgresConnector {
    login: DatabaseLogin,
    source: Option<IpAddr>,
    /// `None` if the connection is not encrypted.
    tls: Option<PostgresTls>,
}

impl PostgresConnector {
    async fn new(login: &DatabaseLogin, source: Option<IpAddr>) -> Result<Self, String> {
        let (name, ca_file) = match &login.tls {
            DatabaseTlsMode::Off => return Ok(Self { login: login.clone(), source, tls: None }),
            DatabaseTlsMode::Prefer | DatabaseTlsMode::Require => (None, None),
            DatabaseTlsMode::Verify { name, ca_file } => (name.as_ref(), ca_file.clone()),
        };
        let verifies = matches!(login.tls, DatabaseTlsMode::Verify { .. });

        let client = super::run_blocking(move || match &ca_file {
            Some(file) => tls::client_config(TrustAnchors::File(file)),
            None if verifies => tls::client_config(TrustAnchors::Host),
            None => tls::client_config(TrustAnchors::AcceptAny),
        });
        let server = tls::server_name(name.unwrap_or(&login.host))?;
        let tls = PostgresTls { client: Arc::new(client.await??), server, started: Arc::default() };
        Ok(Self { login: login.clone(), source, tls: Some(tls) })
    }

    async fn connect(&self) -> Result<PostgresStream<'static>, CheckFault> {
        let DatabaseLogin { host, port, .. } = &self.login;
        if host.starts_with('/') {
            let path = format!("{host}/.s.PGSQL.{port}");
            let connected = UnixStream::connect(&path).await;
            let stream = connected.map_err(|error| format!("{path}: {}", describe_os_error(&error)))?;
            return Ok(Box::new(stream));
        }

        let to = CheckEndpoint { host: host.clone(), port: *port };
        Ok(Box::new(tcp::open(&to, self.source).await?))
    }

    fn ssl_mode(&self) -> SslMode {
        match self.login.tls {
            DatabaseTlsMode::Off => SslMode::Disable,
            DatabaseTlsMode::Prefer => SslMode::Prefer,
            DatabaseTlsMode::Require | DatabaseTlsMode::Verify { .. } => SslMode::Require,
        }
    }

    /// Returns whether to retry without TLS after a failed login. Like libpq, `prefer` retries even
    /// if the server agreed to TLS, because the server's rules (`pg_hba.conf`) may admit a client
    /// only without TLS.
    fn may_fall_back(&self) -> bool {
        let tls_started = self.tls.as_ref().is_some_and(|tls| tls.started.load(Relaxed));
        tls_started && matches!(self.login.tls, DatabaseTlsMode::Prefer)
    }

    /// The same server without TLS.
    fn without_tls(mut self) -> Self {
        self.login.tls = DatabaseTlsMode::Off;
        self.tls = None;
        self
    }

    async fn cancel(self, token: CancelToken) -> Result<(), String> {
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
struct PostgresTls {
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
    /// Returns none: SCRAM proves passwords without channel binding, and libpq does the same when
    /// the certificate is verified.
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

/// A session for one run of a check. Dropping it closes the connection and cancels its query.
struct PostgresSession {
    client: Client,
    /// The one task that reads and writes for the session. Dropping the set aborts it.
    connection: JoinSet<()>,
    running: RunningQuery,
}

/// The query that the server is working on for a session.
struct RunningQuery {
    connector: PostgresConnector,
    /// Set while a query runs.
    cancel_token: Option<CancelToken>,
}

impl Drop for RunningQuery {
    fn drop(&mut self) {
        if let Some(token) = self.cancel_token.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // Without cancelling, a slow server would get one more query at each run.
            let connector = self.connector.clone();
            runtime.spawn(async move { tokio::time::timeout(CANCEL_TIMEOUT, connector.cancel(token)).await });
        }
    }
}

impl PostgresSession {
    async fn open(login: &DatabaseLogin, source: Option<IpAddr>) -> Result<Self, CheckFault> {
        let connector = PostgresConnector::new(login, source).await?;

        let mut config = Config::new();
        config.user(&login.user).dbname(&login.database).application_name("flip");
        if let Some(file) = &login.password_file {
            let path = file.clone();
            let content = super::run_blocking(move || std::fs::read(path)).await?;
            let password = content.map_err(|error| {
                format!("cannot read the password file {file}: {}", why_unreadable(&error))
            })?;
            config.password(password.trim_ascii());
        }

        let mut result = Self::log_in(connector.clone(), &mut config).await;
        if let Err(fault) = &result
            && connector.may_fall_back()
        {
            let with_tls = fault.clone().text();
            let retry = Self::log_in(connector.without_tls(), &mut config).await;
            result =
                retry.map_err(|fault| fault.map(|without_tls| join_login_errors(with_tls, &without_tls)));
        }

        result.map_err(|fault| fault.map(|why| format!("cannot log in: {why}")))
    }

    async fn log_in(connector: PostgresConnector, config: &mut Config) -> Result<Self, CheckFault> {
        config.ssl_mode(connector.ssl_mode());
        let stream = connector.connect().await?;

        // The task drops the result of the connection, because `client` reports the same errors.
        let mut task = JoinSet::new();
        let client = if let Some(tls) = connector.tls.clone() {
            let (client, connection) =
                config.connect_raw(stream, tls).await.map_err(|error| classify(&error))?;
            task.spawn(async move { drop(connection.await) });
            client
        } else {
            let (client, connection) =
                config.connect_raw(stream, NoTls).await.map_err(|error| classify(&error))?;
            task.spawn(async move { drop(connection.await) });
            client
        };

        Ok(Self { client, connection: task, running: RunningQuery { connector, cancel_token: None } })
    }

    async fn rows(&mut self, query: &str) -> Result<Vec<SimpleQueryRow>, CheckFault> {
        self.running.cancel_token = Some(self.client.cancel_token());
        let result = self.client.simple_query(query).await;
        self.running.cancel_token = None;

        let messages =
            result.map_err(|error| classify(&error).map(|why| format!("the query failed: {why}")))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Closes the session properly: servers log a line for each client that disconnects without it.
    async fn close(self) {
        let Self { client, mut connection, running: _running } = self;
        // The connection sends its Terminate message once the client is dropped.
        drop(client);
        let _elapsed = tokio::time::timeout(CLOSE_TIMEOUT, connection.join_next()).await;
    }
}

/// Joins the errors of both attempts to log in, unless they are the same.
fn join_login_errors(with_tls: String, without_tls: &str) -> String {
    if with_tls == without_tls { with_tls } else { format!("{with_tls}; without TLS: {without_tls}") }
}

/// Returns the fault for an error of the client. A server that only refuses the check may still
/// work for its real clients, so a refusal is inconclusive (`NotAsked`) rather than a failure.
fn classify(error: &tokio_postgres::Error) -> CheckFault {
    if error.code().is_some_and(is_refusal) {
        CheckFault::NotAsked(describe(error))
    } else {
        CheckFault::Failed(describe(error))
    }
}

/// Returns whether the server is at its connection limit, or refuses the check's login (SQLSTATE
/// class 28) or rights.
fn is_refusal(state: &SqlState) -> bool {
    state.code().starts_with("28")
        || [SqlState::TOO_MANY_CONNECTIONS, SqlState::INSUFFICIENT_PRIVILEGE].contains(state)
}

/// Runs a query on a PostgreSQL server.
pub(super) async fn probe(
    login: &DatabaseLogin,
    source: Option<IpAddr>,
    query: &str,
    role: Option<PostgresRole>,
) -> Result<(), CheckFault> {
    let mut session = PostgresSession::open(login, source).await?;
    let result = check_role_and_query(&mut session, query, role).await;
    session.close().await;
    result
}

async fn check_role_and_query(
    session: &mut PostgresSession,
    query: &str,
    role: Option<PostgresRole>,
) -> Result<(), CheckFault> {
    if let Some(expected) = role {
        let rows = session.rows("SELECT pg_catalog.pg_is_in_recovery()").await?;
        let found = match rows.first().and_then(|row| row.get(0)) {
            Some("f") => PostgresRole::Primary,
            Some("t") => PostgresRole::Standby,
            other => return Err(format!("pg_is_in_recovery() is {other:?}, expected t or f").into()),
        };
        if found != expected {
            let why = format!("the database is a {}, expected a {}", role_name(found), role_name(expected));
            return Err(CheckFault::OtherRole(why));
        }
    }

    session.rows(query).await.map(drop)
}

fn role_name(role: PostgresRole) -> &'static str {
    PostgresRole::NAMES.iter().find(|(_, known)| *known == role).map_or("", |(name, _)| name)
}

/// Queries the console of a pgbouncer.
pub(super) async fn probe_pgbouncer(
    login: &DatabaseLogin,
    source: Option<IpAddr>,
    pool: Option<&str>,
    max_waiting: Option<u64>,
) -> Result<(), CheckFault> {
    let mut console = PostgresSession::open(login, source).await?;
    let result = check_pooler(&mut console, login, source, pool, max_waiting).await;
    console.close().await;
    result
}

async fn check_pooler(
    console: &mut PostgresSession,
    login: &DatabaseLogin,
    source: Option<IpAddr>,
    pool: Option<&str>,
    max_waiting: Option<u64>,
) -> Result<(), CheckFault> {
    // Without `pool` and `max_waiting`, an answer to this query is the whole check.
    let version = console.rows("SHOW VERSION").await?;

    if let Some(pool) = pool {
        let mut databases = console.rows("SHOW DATABASES").await?;
        if find_database(&databases, pool).is_none() {
            // pgbouncer creates a database from its `*` entry when the first client names it, even
            // if that client is refused.
            let login = DatabaseLogin { database: pool.to_owned(), ..login.clone() };
            let _elapsed = tokio::time::timeout(FIRST_CLIENT_TIMEOUT, log_in_and_out(&login, source)).await;
            databases = console.rows("SHOW DATABASES").await?;
        }

        let Some(row) = find_database(&databases, pool) else {
            return Err(format!("pgbouncer has no database \"{pool}\"").into());
        };
        for state in ["paused", "disabled"] {
            if value(row, state).is_some_and(|value| value != "0") {
                return Err(format!("the database \"{pool}\" is {state} in pgbouncer").into());
            }
        }
        if let Some(state) = paused_state(console, &version, pool).await? {
            return Err(format!("pgbouncer is {state} for all databases").into());
        }
    }

    if let Some(max_waiting) = max_waiting {
        let pools = console.rows("SHOW POOLS").await?;
        let waiting = sum(&pools, pool, |column| column == "cl_waiting");
        if waiting > max_waiting {
            let why =
                format!("{waiting} clients are waiting for a connection, expected at most {max_waiting}");
            return Err(why.into());
        }
    }
    Ok(())
}

fn find_database<'r>(databases: &'r [SimpleQueryRow], name: &str) -> Option<&'r SimpleQueryRow> {
    databases.iter().find(|row| value(row, "name") == Some(name))
}

async fn log_in_and_out(login: &DatabaseLogin, source: Option<IpAddr>) {
    if let Ok(session) = PostgresSession::open(login, source).await {
        session.close().await;
    }
}

/// Returns `paused` or `suspended` if the whole of pgbouncer is, which `SHOW DATABASES` does not
/// show.
async fn paused_state(
    console: &mut PostgresSession,
    version: &[SimpleQueryRow],
    pool: &str,
) -> Result<Option<String>, CheckFault> {
    if version.first().and_then(|row| row.get(0)).is_some_and(supports_show_state) {
        let states = console.rows("SHOW STATE").await?;
        let state = states.iter().find(|row| value(row, "value") == Some("yes"));
        let name = state.and_then(|row| value(row, "key")).filter(|name| *name != "active");
        return Ok(name.map(str::to_owned));
    }

    // Older versions reveal the paused state only as the reason for refusing a command. They log
    // each refusal, so this is tried only while clients wait and no connection to the server exists
    // or is being opened.
    let pools = console.rows("SHOW POOLS").await?;
    let waiting = sum(&pools, Some(pool), |column| column == "cl_waiting");
    if waiting == 0 || sum(&pools, Some(pool), |column| column.starts_with("sv_")) > 0 {
        return Ok(None);
    }

    // The console's own database cannot be paused: this changes nothing. pgbouncer gives all
    // console errors the same SQLSTATE (08P01), so only the text tells the reasons apart.
    let refused = console.rows("PAUSE pgbouncer").await.err().map(CheckFault::text).unwrap_or_default();
    Ok(refused.contains("already suspended/paused").then(|| "paused".to_owned()))
}

/// Returns whether a pgbouncer of this version, such as `PgBouncer 1.19.0`, has `SHOW STATE`.
fn supports_show_state(version: &str) -> bool {
    let numbers = version.rsplit(' ').next().unwrap_or_default();
    let mut numbers = numbers.split('.').map(|number| number.parse::<u32>().unwrap_or_default());
    (numbers.next(), numbers.next()) >= (Some(1), Some(19))
}

/// Returns the sum of these columns over the pools of one database, or of all.
fn sum(pools: &[SimpleQueryRow], database: Option<&str>, wanted: impl Fn(&str) -> bool) -> u64 {
    let pools = pools.iter().filter(|row| database.is_none_or(|name| value(row, "database") == Some(name)));
    let cells = pools.flat_map(|row| row.columns().iter().map(move |column| (row, column.name())));
    let cells = cells.filter(|(_, column)| wanted(column));
    cells.filter_map(|(row, column)| value(row, column)?.parse::<u64>().ok()).sum()
}

fn value<'r>(row: &'r SimpleQueryRow, column: &str) -> Option<&'r str> {
    row.try_get(column).ok().flatten()
}

/// Returns the message of the server or the operating system, which is in the cause.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(db_error) = error.as_db_error() {
        return format!("{} ({})", db_error.message(), db_error.code().code());
    }
    error.source().map_or_else(|| error.to_string(), describe_os_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_poolers_show_their_state() {
        for (version, shows) in [
            ("PgBouncer 1.18.0", false),
            ("PgBouncer 1.19.0", true),
            ("PgBouncer 1.25.1", true),
            ("PgBouncer 2.0", true),
            ("PgBouncer 1.9.0", false),
            ("", false),
        ] {
            assert_eq!(supports_show_state(version), shows, "{version}");
        }
    }
}
