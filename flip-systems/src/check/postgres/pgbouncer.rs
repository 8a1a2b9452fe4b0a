//! The health check of pgbouncer, a connection pooler for PostgreSQL. It logs in to the admin
//! console, and asks:
//!
//! - with the setting `pool`: whether that database exists and is neither paused nor disabled,
//! - with the setting `max_waiting`: whether more clients than that wait for a connection.
//!
//! In `SHOW POOLS`, the columns `cl_*` count clients, and `sv_*` count connections to the server.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::config::checks::DatabaseLogin;
use tokio_postgres::SimpleQueryRow;

use super::session::PostgresSession;

/// How long pgbouncer may take to accept or refuse the first client of a database.
const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Queries the console of a pgbouncer.
pub(in crate::check) async fn probe(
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
        check_database(console, login, source, pool).await?;
        if let Some(state) = paused_state(console, &version, pool).await? {
            return Err(format!("pgbouncer is {state} for all databases").into());
        }
    }
    if let Some(max_waiting) = max_waiting {
        check_waiting_clients(console, pool, max_waiting).await?;
    }
    Ok(())
}

/// Checks that the database `pool` exists, and is neither paused nor disabled.
async fn check_database(
    console: &mut PostgresSession,
    login: &DatabaseLogin,
    source: Option<IpAddr>,
    pool: &str,
) -> Result<(), CheckFault> {
    let mut databases = console.rows("SHOW DATABASES").await?;
    if find_database(&databases, pool).is_none() {
        // pgbouncer creates a database from its `*` entry when the first client names it, even if
        // that client is refused.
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
    let waiting = sum_columns(&pools, Some(pool), |column| column == "cl_waiting");
    if waiting == 0 || sum_columns(&pools, Some(pool), |column| column.starts_with("sv_")) > 0 {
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

async fn check_waiting_clients(
    console: &mut PostgresSession,
    pool: Option<&str>,
    max_waiting: u64,
) -> Result<(), CheckFault> {
    let pools = console.rows("SHOW POOLS").await?;
    let waiting = sum_columns(&pools, pool, |column| column == "cl_waiting");
    if waiting > max_waiting {
        let why = format!("{waiting} clients are waiting for a connection, expected at most {max_waiting}");
        return Err(why.into());
    }
    Ok(())
}

/// Returns the sum of these columns over the pools of one database, or of all.
fn sum_columns(pools: &[SimpleQueryRow], database: Option<&str>, wanted: impl Fn(&str) -> bool) -> u64 {
    let pools = pools.iter().filter(|row| database.is_none_or(|name| value(row, "database") == Some(name)));
    let cells = pools.flat_map(|row| row.columns().iter().map(move |column| (row, column.name())));
    let cells = cells.filter(|(_, column)| wanted(column));
    cells.filter_map(|(row, column)| value(row, column)?.parse::<u64>().ok()).sum()
}

fn value<'r>(row: &'r SimpleQueryRow, column: &str) -> Option<&'r str> {
    row.try_get(column).ok().flatten()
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
