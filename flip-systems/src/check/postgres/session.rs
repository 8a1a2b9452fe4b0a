//! One login to PostgreSQL or pgbouncer, for one run of a health check.
//!
//! It uses the simple query protocol. That needs no prepared statements, which a pooler may not
//! support, and pgbouncer's console speaks nothing else. A check that times out drops its session,
//! which then cancels the running query on the server.

use std::error::Error as _;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::config::checks::DatabaseLogin;
use flip_runtime::os::describe_os_error;
use flip_runtime::text_file::{self, MAX_SECRET_BYTES};
use tokio::task::JoinSet;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{CancelToken, Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};

use super::connector::PostgresConnector;
use crate::check::run_blocking;
use crate::linux::privileges::why_unreadable;

/// How long cancelling a query may take.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long closing a session may take. It only waits for room in the socket's buffer.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// pgbouncer has one SQLSTATE for all errors, also for a database that is down. So only these words
/// tell a refused login.
const PGBOUNCER_REFUSALS: [&str; 5] =
    ["authentication failed", "no such user", "login rejected", "not allowed", "no more connections allowed"];

/// A session for one run of a check. Dropping it closes the connection and cancels its query.
pub(super) struct PostgresSession {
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
    pub(super) async fn open(login: &DatabaseLogin, source: Option<IpAddr>) -> Result<Self, CheckFault> {
        let connector = PostgresConnector::new(login, source).await?;

        let mut config = Config::new();
        config.user(&login.user).dbname(&login.database).application_name("flip");
        if let Some(file) = &login.password_file {
            let path = file.clone();
            let content = run_blocking(move || text_file::open(path, MAX_SECRET_BYTES)).await?;
            let password = content.map_err(|error| {
                CheckFault::NotAsked(format!(
                    "cannot read the password file {file}: {}",
                    why_unreadable(&error)
                ))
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

    pub(super) async fn rows(&mut self, query: &str) -> Result<Vec<SimpleQueryRow>, CheckFault> {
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
    pub(super) async fn close(self) {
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
    let is_inconclusive = match (error.as_db_error(), error.source()) {
        (Some(answer), _) => is_refusal(answer),
        // A cause other than the connection is the client's own: it lacks the password, or the
        // method of login, for which the server asks.
        (None, cause) => cause.is_some_and(|cause| !cause.is::<io::Error>()),
    };
    if is_inconclusive { CheckFault::NotAsked(describe(error)) } else { CheckFault::Failed(describe(error)) }
}

/// Returns whether the server is at its connection limit, or refuses the check's login (SQLSTATE
/// class 28) or rights.
fn is_refusal(answer: &DbError) -> bool {
    let state = answer.code();
    if *state == SqlState::PROTOCOL_VIOLATION {
        return PGBOUNCER_REFUSALS.iter().any(|words| answer.message().contains(words));
    }
    state.code().starts_with("28")
        || [SqlState::TOO_MANY_CONNECTIONS, SqlState::INSUFFICIENT_PRIVILEGE].contains(state)
}

/// Returns the message of the server or the operating system, which is in the cause.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(db_error) = error.as_db_error() {
        return format!("{} ({})", db_error.message(), db_error.code().code());
    }
    error.source().map_or_else(|| error.to_string(), describe_os_error)
}
