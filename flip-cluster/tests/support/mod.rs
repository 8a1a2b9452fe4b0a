//! Clusters for tests, and a judge of their leases.
#![allow(dead_code, reason = "each target uses only a part")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::test::Network;
use flip::{Builder, Cluster, Lease, Shard, System};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
pub const SEEDS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a network. With `FLIP_LOG` set, its members log.
pub fn network(seed: u64) -> Network {
    if std::env::var_os("FLIP_LOG").is_some() {
        let _ = tracing_subscriber::fmt().with_timer(Uptime(Instant::now())).with_target(false).try_init();
    }
    Network::new(seed)
}

struct Uptime(Instant);

impl tracing_subscriber::fmt::time::FormatTime for Uptime {
    fn format_time(&self, writer: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:8.3}", self.0.elapsed().as_secs_f64())
    }
}

/// The warnings and errors that this thread logs while it lives.
pub struct Warnings {
    text: LogText,
    _guard: tracing::subscriber::DefaultGuard,
}

#[derive(Clone, Default)]
struct LogText(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for LogText {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Warnings {
    pub fn collect() -> Self {
        // With a single subscriber, a thread without one could disable a log line for all threads.
        let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());

        let text = LogText::default();
        let writer = text.clone();
        let format = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
        let subscriber = format.without_time().with_writer(move || writer.clone()).finish();
        Self { text, _guard: tracing::subscriber::set_default(subscriber) }
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.text.0.lock().unwrap().clone()).unwrap()
    }

    pub fn contains(&self, part: &str) -> bool {
        self.text().contains(part)
    }
}

impl std::fmt::Debug for Warnings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text())
    }
}

/// Returns the settings of member `n`, from 1. The first three are the seeds.
pub fn member(net: &Network, n: usize) -> Builder {
    let addr = format!("10.0.{}.{}", n / 250, n % 250 + usize::from(n >= 250));
    Cluster::builder("test", SECRET).id(format!("m{n}")).bind(addr).seeds(SEEDS).network(net)
}

/// Starts all at once, and returns them in this order.
pub async fn join_all(builders: impl IntoIterator<Item = Builder>) -> Vec<Cluster> {
    let joins: Vec<_> = builders.into_iter().map(|builder| tokio::spawn(builder.join())).collect();
    let mut clusters = Vec::new();
    for join in joins {
        clusters.push(tokio::time::timeout(secs(120), join).await.expect("it joins").unwrap().unwrap());
    }
    clusters
}

pub async fn leave_all(clusters: impl IntoIterator<Item = Cluster>) {
    let leaves = clusters.into_iter().map(|cluster| async move { cluster.leave().await.unwrap() });
    JoinSet::from_iter(leaves).join_all().await;
}

/// Waits until a condition holds, and returns how long that took.
pub async fn until(limit: Duration, what: &str, condition: impl Fn() -> bool) -> Duration {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
        sleep(Duration::from_millis(10)).await;
    }
    start.elapsed()
}

/// Watches the handlers of all members.
#[derive(Clone, Default)]
pub struct Judge(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    shards: BTreeMap<Shard, Tenure>,
    longest_gap: Duration,
    starts: usize,
    violations: Vec<String>,
}

struct Tenure {
    member: String,
    lease: Lease<Shard>,
    returned_at: Option<Instant>,
}

impl Judge {
    /// Declares shards whose handlers report here, and take 20 ms to flush.
    pub async fn shards(&self, cluster: &Cluster, count: u32) -> System<Shard> {
        self.try_shards(cluster, count).await.unwrap()
    }

    pub async fn try_shards(&self, cluster: &Cluster, count: u32) -> Result<System<Shard>, flip::Error> {
        let (judge, member) = (self.clone(), cluster.me().id().to_owned());
        let handler = move |lease| judge.clone().serve(member.clone(), lease);
        cluster.shards("carts", count, handler).await
    }

    /// Declares the shards on all members at once.
    pub async fn shards_on_all(&self, clusters: &[Cluster], count: u32) -> Vec<System<Shard>> {
        let declare = |cluster: &Cluster| {
            let (judge, cluster) = (self.clone(), cluster.clone());
            tokio::spawn(async move { judge.shards(&cluster, count).await })
        };
        let mut systems = Vec::new();
        for task in Vec::from_iter(clusters.iter().map(declare)) {
            systems.push(task.await.unwrap());
        }
        systems
    }

    async fn serve(self, member: String, lease: Lease<Shard>) {
        self.begin(member, &lease);
        lease.revoked().await;
        sleep(Duration::from_millis(20)).await;
        let mut ledger = self.0.lock().unwrap();
        let tenure = ledger.shards.get_mut(lease.item()).unwrap();
        if tenure.lease.token() == lease.token() {
            tenure.returned_at = Some(Instant::now());
        } else {
            ledger.violations.push(format!("{lease:?} ran after its successor had begun"));
        }
    }

    fn begin(&self, member: String, lease: &Lease<Shard>) {
        let ledger = &mut *self.0.lock().unwrap();
        ledger.starts += 1;
        let new = Tenure { member, lease: lease.clone(), returned_at: None };
        let Some(old) = ledger.shards.insert(*lease.item(), new) else { return };
        if old.lease.is_held() || old.lease.token() >= lease.token() {
            ledger.violations.push(format!("{lease:?} follows {:?} of {}", old.lease, old.member));
        }
        ledger.longest_gap =
            ledger.longest_gap.max(old.returned_at.map_or(Duration::ZERO, |at| at.elapsed()));
    }

    /// Returns how many shards each member serves. Panics if there ever were two owners.
    pub fn loads(&self) -> BTreeMap<String, usize> {
        let ledger = self.0.lock().unwrap();
        assert!(ledger.violations.is_empty(), "{:#?}", ledger.violations);
        let mut loads = BTreeMap::new();
        for tenure in ledger.shards.values().filter(|it| it.lease.is_held() && it.returned_at.is_none()) {
            *loads.entry(tenure.member.clone()).or_default() += 1;
        }
        loads
    }

    pub fn served(&self) -> usize {
        self.loads().values().sum()
    }

    /// Waits until all shards are spread evenly over this many members.
    pub async fn until_even(&self, shards: usize, members: usize) {
        let start = Instant::now();
        loop {
            let loads = self.loads();
            let is_fair = |load: &usize| (shards / members..=shards.div_ceil(members)).contains(load);
            if self.served() == shards && loads.len() == members.min(shards) && loads.values().all(is_fair) {
                return;
            }
            assert!(start.elapsed() < secs(60), "{shards} shards are not even on {members}: {loads:?}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the longest time between a handler's return and its successor's start.
    pub fn longest_gap(&self) -> Duration {
        self.0.lock().unwrap().longest_gap
    }

    pub fn forget_gaps(&self) {
        self.0.lock().unwrap().longest_gap = Duration::ZERO;
    }

    pub fn starts(&self) -> usize {
        self.0.lock().unwrap().starts
    }

    pub fn tokens(&self) -> Vec<(String, u64)> {
        let ledger = self.0.lock().unwrap();
        ledger.shards.values().map(|it| (it.member.clone(), it.lease.token().get())).collect()
    }
}
