//! Prints on exactly one member. `docs/embedding.md` shows how to start it.

use std::env::var;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let seeds = var("SEEDS")?;
    if seeds.trim_matches([',', ' ']).is_empty() {
        return Err("SEEDS is empty, so each process would be alone".into());
    }

    let cluster = flip::Cluster::builder("chat", var("SECRET")?)
        .bind(var("ADDR")?)
        .seeds(seeds.split(','))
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
