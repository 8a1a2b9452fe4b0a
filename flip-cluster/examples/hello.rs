//! The program of flip's README. It prints on exactly one of three processes on this machine.

use std::env::var;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let seeds = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
    let cluster =
        flip::Cluster::builder("chat", var("SECRET")?).bind(var("ADDR")?).seeds(seeds).join().await?;

    let lead = |lease: flip::Lease<String>| async move {
        println!("leading with token {}", lease.token());
        lease.revoked().await;
    };
    cluster.singleton("billing", lead).await?;
    Ok(cluster.leave_on_signal().await?)
}
