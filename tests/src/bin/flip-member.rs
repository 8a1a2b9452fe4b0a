//! A member for benchmarks and tests of flip-cluster. It prints each change of the members, and leaves
//! on SIGINT.
//!
//! Its environment has `SECRET`, `ID`, `ADDR` and `SEEDS`. With `SHARDS` it serves that many, and prints when each
//! begins and ends. With `FAST` it takes that profile, and with `STATE` that state dir.

use std::env::var;
use std::hint::black_box;
use std::time::Instant;

use flip::{Cluster, Lease, Profile, Shard, System};
use flip_runtime::clock;
use tokio::signal::unix::{SignalKind, signal};

/// One run of a handler. At its end it prints whether it has returned, or was dropped with its lease.
struct Run {
    lease: Lease<Shard>,
    has_returned: bool,
}

impl Run {
    fn print(&self, what: &str) {
        println!("{what} {} {} {}", self.lease.item(), self.lease.token(), clock::now().as_nanos());
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.print(if self.has_returned { "end" } else { "dropped" });
    }
}

async fn serve(lease: Lease<Shard>) {
    let mut run = Run { lease, has_returned: false };
    run.print("begin");
    run.lease.revoked().await;
    run.has_returned = true;
}

fn time_owner_of(shards: &System<Shard>) {
    const CALLS: usize = 1_000_000;
    let keys: Vec<_> = (0..1000).map(|n| format!("customer-{n:06}")).collect();
    let start = Instant::now();
    let owned = keys.iter().cycle().take(CALLS).filter_map(|key| shards.owner_of(black_box(key))).count();
    println!("owner_of {} {owned}", start.elapsed().as_secs_f64() * 1e9 / CALLS as f64);
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let (mut interrupt, mut measure) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::user_defined1())?);
    let mut builder = Cluster::builder("bench", var("SECRET")?)
        .id(var("ID")?)
        .bind(var("ADDR")?)
        .seeds(var("SEEDS")?.split(','))
        .profile(if var("FAST").is_ok() { Profile::Fast } else { Profile::default() });
    if let Ok(dir) = var("STATE") {
        builder = builder.state_dir(dir);
    }

    let cluster = builder.join().await?;
    let shards = match var("SHARDS") {
        Ok(count) => Some(cluster.shards("carts", count.parse()?, serve).await?),
        Err(_) => None,
    };
    let mut changes = cluster.changes();
    loop {
        tokio::select! {
            Some(change) = changes.next() => println!("{change}"),
            _ = measure.recv() => shards.iter().for_each(time_owner_of),
            _ = interrupt.recv() => return Ok(cluster.leave().await?),
        }
    }
}
