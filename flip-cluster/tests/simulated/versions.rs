//! A system replaces another one, with another number of shards.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::test::Network;
use flip::{Cluster, ErrorKind, Lease, Shard, System};
use tokio::time::{Instant, sleep};

use crate::support::{SECRET, Warnings, join_all, member, network, secs, until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    Old,
    New,
}

impl Version {
    const fn shards(self) -> usize {
        match self {
            Self::Old => 12,
            Self::New => 20,
        }
    }
}

/// All leases that any member has had.
#[derive(Clone, Default)]
struct Leases(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    leases: Vec<(Version, Lease<Shard>)>,
    overlaps: Vec<String>,
}

impl Leases {
    async fn run(&self, cluster: &Cluster, version: Version) -> System<Shard> {
        let system = match version {
            Version::Old => cluster.system("carts"),
            Version::New => cluster.system("carts2").replaces("carts"),
        };
        let leases = self.clone();
        let handler = move |lease| leases.clone().serve(version, lease);
        system.shards(version.shards() as u32).warm_up(secs(5)).run(handler).await.unwrap()
    }

    async fn serve(self, version: Version, lease: Lease<Shard>) -> Result<(), String> {
        self.begin(version, &lease);
        sleep(Duration::from_millis(200)).await;
        lease.ready();
        lease.revoked().await;
        sleep(Duration::from_millis(200)).await;
        Ok(())
    }

    fn begin(&self, version: Version, lease: &Lease<Shard>) {
        let Ledger { leases, overlaps } = &mut *self.0.lock().unwrap();
        for (_, other) in leases.iter().filter(|(other, _)| *other != version) {
            if other.is_held() || other.token() >= lease.token() {
                overlaps.push(format!("{version:?} {lease:?} begins beside or below {other:?}"));
            }
        }
        leases.push((version, lease.clone()));
    }

    /// Returns how many shards of a version are held. Panics if both versions ever were.
    fn held(&self, version: Version) -> usize {
        let Ledger { leases, overlaps } = &*self.0.lock().unwrap();
        assert!(overlaps.is_empty(), "{:#?}", &overlaps[..overlaps.len().min(3)]);
        leases.iter().filter(|(other, lease)| *other == version && lease.is_held()).count()
    }

    async fn until_served(&self, version: Version) -> Duration {
        until(secs(30), "all shards are held", || self.held(version) == version.shards()).await
    }

    async fn start(&self, net: &Network, members: usize) -> Vec<Cluster> {
        let clusters = join_all((1..=members).map(|n| member(net, n))).await;
        for cluster in &clusters {
            self.run(cluster, Version::Old).await;
        }
        self.until_served(Version::Old).await;
        clusters
    }

    /// Starts a member, and waits until it is ready.
    async fn add(&self, net: &Network, n: usize, version: Version) -> Cluster {
        let cluster = join_all([member(net, n)]).await.remove(0);
        self.run(&cluster, version).await;
        until(secs(30), "it is ready", || cluster.health().is_ready).await;
        cluster
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_update_and_its_rollback_switch_with_their_last_member() {
    let (net, leases) = (network(1), Leases::default());
    let mut clusters = leases.start(&net, 5).await;
    let warnings = Warnings::collect();

    for (from, to) in
        [(Version::Old, Version::New), (Version::New, Version::Old), (Version::Old, Version::New)]
    {
        for (at, cluster) in clusters.iter_mut().enumerate() {
            leases.until_served(from).await;
            cluster.leave().await.unwrap();
            if at == 4 {
                assert!(leases.until_served(to).await < secs(1));
            }
            *cluster = leases.add(&net, at + 1, to).await;
        }
        sleep(secs(20)).await;
    }

    assert_eq!(leases.held(Version::New), Version::New.shards());
    assert_eq!(warnings.text(), "");
}

#[tokio::test(start_paused = true)]
async fn a_new_member_routes_to_the_old_owners_meanwhile() {
    let (net, leases) = (network(2), Leases::default());
    let _old = leases.start(&net, 3).await;

    let cluster = join_all([member(&net, 4)]).await.remove(0);
    let new = leases.run(&cluster, Version::New).await;
    let old = cluster.system("carts").shards(12).observe().await.unwrap();
    sleep(secs(10)).await;

    assert_eq!(new.owner_of("alice"), None);
    assert_ne!(old.owner_of("alice").unwrap(), cluster.me());
}

/// It is declared down long before its leases end, and the new members see no holder then.
#[tokio::test(start_paused = true)]
async fn the_new_version_outwaits_the_leases_of_a_last_old_member_that_is_cut_off() {
    for seed in 0..10 {
        let (net, leases) = (network(seed), Leases::default());
        let mut clusters = leases.start(&net, 5).await;
        for (at, cluster) in clusters.iter_mut().enumerate().take(4) {
            cluster.leave().await.unwrap();
            *cluster = leases.add(&net, at + 1, Version::New).await;
        }
        leases.until_served(Version::Old).await;
        sleep(secs(10)).await;

        net.loss(seed as f64 / 100.0);
        net.isolate(clusters[4].me().addr());
        leases.until_served(Version::New).await;

        // The old member is back, and has to wait now.
        net.heal();
        let healed = Instant::now();
        while healed.elapsed() < secs(10) {
            assert_eq!(leases.held(Version::Old), 0, "seed {seed}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_of_the_new_version_waits_for_nothing() {
    let (net, leases) = (network(3), Leases::default());
    let clusters = join_all((1..=3).map(|n| member(&net, n))).await;
    for cluster in &clusters {
        leases.run(cluster, Version::New).await;
    }
    leases.until_served(Version::New).await;
}

#[tokio::test(start_paused = true)]
async fn replacements_that_could_not_work_are_refused() {
    let (net, leases) = (network(4), Leases::default());
    let clusters = leases.start(&net, 3).await;
    let idle = |lease: Lease<Shard>| async move {
        lease.revoked().await;
        Ok::<(), String>(())
    };
    clusters[1].system("orders").shards(4).run(idle).await.unwrap();

    for (name, old, kind, text) in [
        ("carts2", "carts", ErrorKind::InvalidInput, "cannot run both carts2 and carts"),
        ("carts2", "carts2", ErrorKind::InvalidInput, "cannot replace itself"),
        ("carts2", "no name", ErrorKind::InvalidInput, "no name"),
        ("orders", "orders0", ErrorKind::Conflict, "does not replace orders0"),
    ] {
        let error = clusters[0].system(name).shards(4).replaces(old).run(idle).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[tokio::test]
#[ignore = "system"]
async fn with_real_sockets_the_new_version_begins_when_the_old_member_has_left() {
    let leases = Leases::default();
    let settings = || Cluster::builder("test", SECRET).bind("127.0.0.1:0");
    let old = settings().join().await.unwrap();
    leases.run(&old, Version::Old).await;
    leases.until_served(Version::Old).await;

    let new = settings().seeds([old.me().addr()]).join().await.unwrap();
    leases.run(&new, Version::New).await;
    until(secs(30), "it is ready", || new.health().is_ready).await;
    assert_eq!(leases.held(Version::New), 0);

    old.leave().await.unwrap();
    leases.until_served(Version::New).await;
    new.leave().await.unwrap();
}
