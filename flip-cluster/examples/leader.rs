//! A leader that writes invoices to PostgreSQL, which refuses a former leader by its fencing token.
//!
//! Start it like `members.rs`, with `DATABASE="host=… user=…"` and these tables:
//!
//! ```sql
//! CREATE TABLE fence (token bigint NOT NULL);
//! INSERT INTO fence VALUES (0);
//! CREATE TABLE invoices (id serial, token bigint);
//! ```

use std::env::var;
use std::time::Duration;

use flip::{Cluster, Lease};
use tokio_postgres::NoTls;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Raises the fence to the token, and writes only if the fence was not higher. The lock on its row
/// orders the writes of two leaders.
const FENCED_INSERT: &str = "
    WITH fenced AS (UPDATE fence SET token = $1 WHERE token <= $1 RETURNING token)
    INSERT INTO invoices (token) SELECT token FROM fenced";

/// Writes ten invoices a second, for as long as this process leads.
async fn bill(lease: &Lease<String>) -> Result<(), Error> {
    let (database, connection) = tokio_postgres::connect(&var("DATABASE")?, NoTls).await?;
    tokio::spawn(connection);

    let token = i64::try_from(lease.token().get())?;
    while lease.is_held() {
        // From here on, the process may pause, or the query may be held up in the network. So the
        // database has to check the token too.
        let inserted_rows = database.execute(FENCED_INSERT, &[&token]).await?;
        if inserted_rows == 0 {
            return Err("a later leader has written".into());
        }
        println!("wrote an invoice with token {token}");

        tokio::select! {
            () = lease.revoked() => break,
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    // flip logs on the thread that renews the lease. A slow disk or a full pipe must not block it.
    let (log, _flush_on_drop) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();

    let seeds = var("SEEDS")?;
    if seeds.trim_matches([',', ' ']).is_empty() {
        return Err("SEEDS is empty, so each process would be alone".into());
    }

    let cluster =
        Cluster::builder("billing", var("SECRET")?).bind(var("ADDR")?).seeds(seeds.split(',')).join().await?;

    cluster.system("billing").run(|lease| async move { bill(&lease).await }).await?;
    cluster.leave_on_signal().await?;
    Ok(())
}
