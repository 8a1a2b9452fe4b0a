//! Prints on exactly one member. `docs/embedding.md` shows this program, and how to start it.

use std::env::var;

use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = flip::Cluster::builder("chat", var("SECRET")?)
        .bind(var("ADDR")?)
        .seeds(var("SEEDS")?.split(','))
        .join()
        .await?;
    cluster.singleton("billing", lead).await?;

    // systemd and Kubernetes stop a process with SIGTERM.
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    cluster.leave().await?;
    Ok(())
}

async fn lead(lease: flip::Lease<String>) {
    println!("leading with token {}", lease.token());
    lease.revoked().await;
}
