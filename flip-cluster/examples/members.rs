//! Prints the members as they come and go. Start it several times:
//!
//! ```sh
//! export SECRET=$(openssl rand -hex 32) SEEDS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
//! ADDR=127.0.0.1:7001 cargo run --example members
//! ```

use std::env::var;

use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The log says why a join has to wait.
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();

    let seeds = var("SEEDS")?;
    if seeds.trim_matches([',', ' ']).is_empty() {
        return Err("SEEDS is empty, so each process would be alone".into());
    }

    let cluster = flip::Cluster::builder("chat", var("SECRET")?)
        .bind(var("ADDR")?)
        .seeds(seeds.split(','))
        .tag("http", 8080)
        .join()
        .await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut changes = cluster.changes();
    loop {
        tokio::select! {
            Some(change) = changes.next() => println!("{change}"),
            _ = terminate.recv() => break,
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    cluster.leave().await?;
    Ok(())
}
