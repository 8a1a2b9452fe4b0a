//! Prints on exactly one member. `docs/embedding.md` shows this program, and how to start it.

use std::env::var;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = flip::Cluster::builder("chat", var("SECRET")?)
        .bind(var("ADDR")?)
        .seeds(var("SEEDS")?.split(','))
        .join()
        .await?;
    cluster.singleton("billing", lead).await?;
    cluster.leave_on_signal().await?; // SIGTERM or SIGINT
    Ok(())
}

async fn lead(lease: flip::Lease<String>) {
    println!("leading with token {}", lease.token());
    lease.revoked().await;
}
