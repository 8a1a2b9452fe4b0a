//! A member as in a Deployment, for tests of flip-cluster. It leads a singleton, and prints its token.
//!
//! Its environment has `SECRET`, `ADDR` and `SEEDS`.

use std::env::var;
use std::time::Duration;

use flip::{Cluster, Lease, Profile};

const PODS: usize = 3;

/// Prints the end of a handler, also if its future is dropped.
struct Leading;

impl Drop for Leading {
    fn drop(&mut self) {
        println!("end");
    }
}

async fn lead(lease: Lease<String>) {
    println!("{}", lease.token());
    let _leading = Leading;
    lease.revoked().await;
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let cluster = Cluster::builder("pods", var("SECRET")?)
        .bind(var("ADDR")?)
        .seeds([var("SEEDS")?])
        .profile(Profile::Fast)
        .recover_after(Duration::from_secs(2))
        .join()
        .await?;

    // Two pods are enough for a lease, but the test cuts one off as soon as there is a leader.
    let mut changes = cluster.changes();
    while cluster.members().len() < PODS {
        changes.next().await;
    }

    let _leader = cluster.singleton("leader", lead).await?;
    std::future::pending().await
}
