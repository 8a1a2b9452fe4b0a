//! Rolling updates that wait for readiness, with good and bad releases.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::test::Network;
use flip::{Cluster, Lease, NotReady, Shard, System};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Warnings, join_all, member, network, secs, until};

const LOAD_TIME: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
struct Release {
    has_warm_up: bool,
    /// The items whose handlers fail after they have loaded.
    fails: fn(&str) -> bool,
}

const GOOD: Release = Release { has_warm_up: true, fails: |_| false };
const BAD: Release = Release { fails: |_| true, ..GOOD };

struct Pod {
    cluster: Cluster,
    carts: System<Shard>,
}

/// Pods with a singleton and shards.
struct Deployment {
    net: Network,
    shards: u32,
    /// The oldest first.
    pods: Vec<Pod>,
    started: usize,
    /// By item, how often a handler has begun.
    starts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl Deployment {
    async fn new(seed: u64, pods: usize, shards: u32, release: Release) -> Self {
        let mut this =
            Self { net: network(seed), shards, pods: Vec::new(), started: pods, starts: Arc::default() };
        this.update_dns();
        for cluster in join_all((1..=pods).map(|n| member(&this.net, n).seeds(["shop.svc"]))).await {
            let pod = this.declare(cluster, release).await;
            this.pods.push(pod);
        }

        until(secs(60), "all are ready", || this.pods.iter().all(|pod| pod.cluster.health().is_ready)).await;
        sleep(secs(10)).await;
        this.starts.lock().unwrap().clear();
        this
    }

    fn update_dns(&self) {
        self.net.dns("shop.svc", (1..=self.started).map(|n| IpAddr::from([10, 0, 0, n as u8])));
    }

    async fn declare(&self, cluster: Cluster, release: Release) -> Pod {
        let (mut billing, mut carts) =
            (cluster.system("billing"), cluster.system("carts").shards(self.shards));
        if release.has_warm_up {
            (billing, carts) = (billing.warm_up(secs(20)), carts.warm_up(secs(20)));
        }

        let (starts, same) = (Arc::clone(&self.starts), Arc::clone(&self.starts));
        billing.run(move |lease| serve(lease, release, Arc::clone(&starts))).await.unwrap();
        let carts = carts.run(move |lease| serve(lease, release, Arc::clone(&same))).await.unwrap();
        Pod { cluster, carts }
    }

    /// Starts a pod. Returns whether it gets ready within a minute.
    async fn add(&mut self, release: Release) -> bool {
        self.started += 1;
        self.update_dns();
        let cluster = member(&self.net, self.started).seeds(["shop.svc"]).join().await.unwrap();
        let pod = self.declare(cluster.clone(), release).await;
        self.pods.push(pod);

        let ready = until(secs(3600), "it is ready", || cluster.health().is_ready);
        timeout(secs(60), ready).await.is_ok()
    }

    async fn delete(&mut self, at: usize) {
        self.pods.remove(at).cluster.leave().await.unwrap();
    }

    /// Replaces `count` pods, as far as the new ones get ready. Returns how many have.
    async fn roll(&mut self, count: usize, release: Release, surge: bool) -> usize {
        for replaced in 0..count {
            // Kubernetes does not promise to stop the oldest one first.
            let old = (replaced * 7) % (count - replaced);
            if !surge {
                self.delete(old).await;
            }
            if !self.add(release).await {
                return replaced;
            }
            sleep(secs(1)).await;
            if surge {
                self.delete(old).await;
            }
        }
        count
    }

    fn loads(&self) -> Vec<usize> {
        let load = |pod: &Pod| (0..self.shards).filter_map(|n| pod.carts.lease(&Shard(n))).count();
        self.pods.iter().map(load).collect()
    }

    async fn until_even(&self) {
        let share = self.shards as usize / self.pods.len();
        let is_even = |loads: Vec<usize>| {
            loads.iter().sum::<usize>() == self.shards as usize
                && loads.iter().all(|load| (share..=share + 1).contains(load))
        };
        until(secs(60), "the shares are even", || is_even(self.loads())).await;
    }

    /// Returns the starts of the singleton, and those of all shards.
    fn starts(&self) -> (usize, usize) {
        let mut starts = self.starts.lock().unwrap().clone();
        (starts.remove("billing").unwrap_or_default(), starts.values().sum())
    }
}

async fn serve<T: Display>(
    lease: Lease<T>,
    release: Release,
    starts: Arc<Mutex<BTreeMap<String, usize>>>,
) -> Result<(), &'static str> {
    let item = lease.item().to_string();
    *starts.lock().unwrap().entry(item.clone()).or_default() += 1;
    sleep(LOAD_TIME).await;
    if (release.fails)(&item) {
        return Err("cannot load");
    }

    lease.ready();
    lease.revoked().await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_good_release_moves_nearly_all_shards_once_and_logs_no_warning() {
    // Without a surge, the first pod's shards find only old pods, and the last pod only new ones.
    for (seed, surge, has_warm_up, most) in
        [(1, true, true, 1.1), (2, true, false, 1.1), (3, false, true, 1.35)]
    {
        let (warnings, release) = (Warnings::collect(), Release { has_warm_up, ..GOOD });
        let mut shop = Deployment::new(seed, 10, 256, release).await;
        assert_eq!(shop.roll(10, release, surge).await, 10);
        shop.until_even().await;
        sleep(secs(60)).await;

        let (of_singleton, of_shards) = shop.starts();
        println!("surge {surge}, warm-up {has_warm_up}: {of_shards} moves, {of_singleton} of the singleton");
        assert!(of_shards as f64 <= 256.0 * most && of_singleton <= 2, "{of_shards}, {of_singleton}");
        assert_eq!(warnings.text(), "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_release_stops_at_the_first_pod_and_interrupts_few_shards() {
    for has_warm_up in [true, false] {
        let mut shop = Deployment::new(4, 3, 24, Release { has_warm_up, ..GOOD }).await;
        assert_eq!(shop.roll(3, Release { has_warm_up, ..BAD }, true).await, 0);

        // It has made four attempts in its minute, and each has cost another shard two starts.
        let starts = shop.starts.lock().unwrap().clone();
        assert_eq!(Vec::from_iter(starts.into_values()), [2; 4]);

        // Nor does it get the items of a pod that dies.
        drop(shop.pods.remove(0));
        until(secs(5), "the good ones serve all", || shop.loads() == [12, 12, 0]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_that_fails_some_shards_stops_too() {
    let mut shop = Deployment::new(5, 3, 96, GOOD).await;
    let fails_even_shards = |item: &str| item.parse::<u32>().is_ok_and(|shard| shard % 2 == 0);
    assert_eq!(shop.roll(3, Release { fails: fails_even_shards, ..GOOD }, true).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_fails_everywhere_stops_no_rollout() {
    let corrupt: [fn(&str) -> bool; 3] = [|item| item == "7", |item| item == "21", |item| item == "23"];
    for (seed, fails) in (6..).zip(corrupt) {
        let release = Release { has_warm_up: seed != 7, fails };
        let mut shop = Deployment::new(seed, 3, 24, release).await;
        assert_eq!(shop.roll(3, release, true).await, 3, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_pod_costs_three_shards_while_nothing_can_be_loaded() {
    static IS_DATABASE_DOWN: AtomicBool = AtomicBool::new(false);

    for (seed, has_warm_up) in [(13, true), (14, false)] {
        let release = Release { has_warm_up, fails: |_| IS_DATABASE_DOWN.load(Ordering::Relaxed) };
        let mut shop = Deployment::new(seed, 3, 48, release).await;

        let warnings = Warnings::collect();
        IS_DATABASE_DOWN.store(true, Ordering::Relaxed);
        assert!(!shop.add(release).await);
        sleep(secs(120)).await;
        let interrupted = shop.starts.lock().unwrap().len();
        assert_eq!(interrupted, 3, "seed {seed}");

        let why = shop.pods[3].cluster.health().not_ready;
        assert!(matches!(&why, Some(NotReady::FailedItem { .. } | NotReady::TooFewItems { .. })), "{why:?}");
        // About two lines for each of four pods in each of three minutes.
        assert!(warnings.text().lines().count() <= 36, "{}", warnings.text());

        IS_DATABASE_DOWN.store(false, Ordering::Relaxed);
        until(secs(600), "it is ready", || shop.pods[3].cluster.health().is_ready).await;
        shop.until_even().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_rollout_and_its_rollback_end_in_even_shares() {
    let mut shop = Deployment::new(9, 6, 84, GOOD).await;
    for _ in 0..3 {
        assert!(shop.add(GOOD).await);
        shop.delete(0).await;
    }
    assert!(shop.add(GOOD).await);
    assert_eq!(shop.loads()[6], 1, "it waits for the shards of an old pod");
    shop.until_even().await;

    shop.delete(6).await;
    for _ in 0..3 {
        assert!(shop.add(GOOD).await);
        shop.delete(3).await;
    }
    shop.until_even().await;
}

#[tokio::test(start_paused = true)]
async fn a_cold_start_with_a_warm_up_spreads_the_shards_at_once() {
    let net = network(10);
    let shop = Deployment { net, shards: 64, pods: Vec::new(), started: 0, starts: Arc::default() };
    let mut pods = Vec::new();
    for cluster in join_all((1..=6).map(|n| member(&shop.net, n))).await {
        pods.push(shop.declare(cluster, GOOD).await);
        sleep(Duration::from_millis(100)).await;
    }

    let shop = Deployment { pods, ..shop };
    shop.until_even().await;
    assert_eq!(shop.starts(), (1, 64));
}

#[tokio::test(start_paused = true)]
async fn a_member_is_ready_only_when_no_declaration_is_expected() {
    let shop = Deployment::new(11, 3, 24, GOOD).await;
    let gateway = member(&shop.net, 4).join().await.unwrap();
    let began = Instant::now();
    until(secs(11), "it is ready without a system", || gateway.health().is_ready).await;
    assert!(began.elapsed() > secs(9), "the others run systems that it may be about to declare");

    let observer = member(&shop.net, 5).join().await.unwrap();
    let _billing = observer.system("billing").observe().await.unwrap();
    let _carts = observer.system("carts").shards(24).observe().await.unwrap();
    until(secs(3), "it has all systems", || observer.health().is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_comes_to_fail_all_its_items_is_no_longer_ready() {
    let shop = Deployment::new(12, 3, 24, GOOD).await;
    let late = member(&shop.net, 4).join().await.unwrap();
    let breaks_at = Instant::now() + secs(20);
    let handler = move |lease: Lease<Shard>| async move {
        tokio::time::timeout_at(breaks_at, lease.revoked()).await.map_err(|_| "it has broken")
    };
    let _carts = late.system("carts").shards(24).run(handler).await.unwrap();

    until(secs(15), "it is ready", || late.health().is_ready).await;
    until(secs(20), "it is not ready", || !late.health().is_ready).await;
    until(secs(5), "the others serve all", || shop.loads() == [8; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn a_system_that_a_release_adds_is_spread_while_an_old_pod_remains() {
    let mut shop = Deployment::new(1, 4, 48, GOOD).await;
    let mut orders = Vec::new();
    for number in 5..=7 {
        shop.started = number;
        shop.update_dns();
        let cluster = member(&shop.net, number).seeds(["shop.svc"]).join().await.unwrap();
        shop.pods.push(shop.declare(cluster.clone(), GOOD).await);
        orders
            .push(cluster.shards("orders", 48, |lease| async move { lease.revoked().await }).await.unwrap());

        until(secs(60), "it is ready", || cluster.health().is_ready).await;
        shop.delete(0).await;
    }

    let load = |system: &System<Shard>| (0..48).filter_map(|n| system.lease(&Shard(n))).count();
    until(secs(10), "the shares are even", || orders.iter().all(|system| load(system) == 16)).await;
}
