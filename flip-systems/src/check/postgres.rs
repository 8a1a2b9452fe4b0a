//! The health check of PostgreSQL. Each run logs in, verifies the server's role (primary or
//! standby) if the check names one, runs the check's query, and logs out.

mod connector;
pub(super) mod pgbouncer;
mod session;

use std::net::IpAddr;

use flip_core::CheckFault;
use flip_core::config::checks::{DatabaseLogin, PostgresRole};

use self::session::PostgresSession;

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
