//! Requests that a `Router` leads to the state of their shard.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::{Cluster, Lease, Local, Member, Router, Shard};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{join_all, member, network, secs, until};

/// A counter for each shard.
type Counters = Router<Shard, AtomicU32>;
type Store = Arc<Mutex<BTreeMap<Shard, u32>>>;

async fn declare(cluster: &Cluster, store: &Store) -> Counters {
    let (read, written) = (Arc::clone(store), Arc::clone(store));
    let load = move |lease: Lease<Shard>| {
        let count = read.lock().unwrap().get(lease.item()).copied().unwrap_or_default();
        async move {
            sleep(Duration::from_millis(200)).await;
            Ok::<_, std::io::Error>(AtomicU32::new(count))
        }
    };
    let save = move |lease: Lease<Shard>, count: AtomicU32| {
        written.lock().unwrap().insert(*lease.item(), count.into_inner());
        ready(Ok(()))
    };
    cluster.system("counters").shards(6).serve(load, save).await.unwrap()
}

/// Three members, and their routers by id.
async fn three(net: &flip::test::Network, store: &Store) -> (Vec<Cluster>, BTreeMap<String, Counters>) {
    let clusters = join_all((1..=3).map(|n| member(net, n))).await;
    let mut routers = BTreeMap::new();
    for cluster in &clusters {
        routers.insert(cluster.me().id().to_owned(), declare(cluster, store).await);
    }
    until(secs(30), "all are ready", || clusters.iter().all(|it| it.health().is_ready)).await;
    (clusters, routers)
}

async fn increment(counter: Local<Shard, AtomicU32>) -> u32 {
    sleep(Duration::from_millis(5)).await;
    counter.fetch_add(1, Ordering::Relaxed) + 1
}

fn shard_on(router: &Counters) -> Shard {
    (0..6).map(Shard).find(|shard| router.local(shard).is_some()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn no_request_fails_and_no_write_is_lost_while_the_shard_moves() {
    let (clusters, routers) = three(&network(1), &Store::default()).await;
    let shard = shard_on(&routers["m3"]);
    let forward = |owner: Member| {
        let local = routers[owner.id()].local(&shard);
        async { Ok::<_, &str>(increment(local.ok_or("not here")?).await) }
    };

    let requests = async {
        for expected in 1..=1000 {
            assert_eq!(routers["m1"].route(&shard, increment, forward).await.unwrap(), expected);
        }
    };
    let leaves = async {
        for cluster in [&clusters[2], &clusters[1]] {
            sleep(secs(1)).await;
            cluster.leave().await.unwrap();
        }
    };
    timeout(secs(30), async { tokio::join!(requests, leaves) }).await.unwrap();
    assert!(routers["m1"].local(&shard).is_some_and(|local| local.lease().is_held()));
}

#[tokio::test(start_paused = true)]
async fn a_request_to_a_dead_owner_goes_to_its_successor() {
    let net = network(2);
    let (clusters, routers) = three(&net, &Store::default()).await;
    let shard = shard_on(&routers["m3"]);
    net.pause(clusters[2].me().addr());

    let forward = |owner: Member| {
        let local = routers[owner.id()].local(&shard).filter(|_| owner.id() != "m3");
        async move {
            let Some(local) = local else { return pending().await };
            Ok::<_, &str>(increment(local).await)
        }
    };
    let routed = timeout(secs(5), routers["m1"].route(&shard, increment, forward)).await;
    assert_eq!(routed.unwrap().unwrap(), 1);
    assert!(routers["m3"].local(&shard).is_none(), "its lease has run out");
}

#[tokio::test(start_paused = true)]
async fn a_gateway_sends_a_request_for_a_silent_owner_to_its_successor() {
    let net = network(2);
    let (clusters, routers) = three(&net, &Store::default()).await;
    let gateway = member(&net, 4).join().await.unwrap();
    let counters = gateway.system("counters").shards(6).observe().await.unwrap();
    let shard = shard_on(&routers["m3"]);
    counters.wait_for_owner(&shard).await.unwrap();
    net.pause(clusters[2].me().addr());

    let mut asked = Vec::new();
    let send = |owner: Member| {
        asked.push(owner.id().to_owned());
        let local = routers[owner.id()].local(&shard).filter(|_| owner.id() != "m3");
        async move {
            let Some(local) = local else { return pending().await };
            Ok::<_, &str>(increment(local).await)
        }
    };
    assert_eq!(timeout(secs(5), counters.forward(&shard, send)).await.unwrap().unwrap(), 1);
    assert!(asked.len() == 2 && asked[0] == "m3", "{asked:?}");
    assert!(counters.contains(&Shard(5)) && !counters.contains(&Shard(6)));
}

#[tokio::test(start_paused = true)]
async fn a_system_contains_an_item_from_its_addition_to_its_removal() {
    let cluster = Cluster::local().await.unwrap();
    let tenants = cluster.spread("tenants", [7], |lease| async move { lease.revoked().await }).await.unwrap();
    assert!(tenants.contains(&7) && !tenants.contains(&8));

    tenants.add(8).await.unwrap();
    assert!(tenants.contains(&8));
    tenants.remove(&7).await.unwrap();
    assert!(!tenants.contains(&7));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_begins_no_save() {
    let (net, store) = (network(4), Store::default());
    let (clusters, routers) = three(&net, &store).await;
    let shard = shard_on(&routers["m3"]);
    let lease = routers["m3"].system().lease(&shard).unwrap();
    store.lock().unwrap().clear();

    net.isolate(clusters[2].me().addr());
    lease.revoked().await;
    assert!(!lease.has_time_to_finish());
    sleep(secs(10)).await;
    assert_eq!(*store.lock().unwrap(), BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_for_the_requests_that_have_the_state() {
    let store = Store::default();
    let (clusters, routers) = three(&network(3), &store).await;
    let shard = shard_on(&routers["m3"]);
    let request = routers["m3"].local(&shard).unwrap();

    assert!(timeout(secs(5), clusters[2].leave()).await.is_err());
    assert!(routers["m3"].local(&shard).is_none() && request.lease().is_held());
    increment(request).await;
    clusters[2].leave().await.unwrap();
    assert_eq!(store.lock().unwrap()[&shard], 1);
}

/// Returns how long it takes from the first of 200 loads, which sleep for 2 s, until all are
/// served.
async fn time_to_load(max_loads: usize) -> Duration {
    let cluster = Cluster::local().await.unwrap();
    let began = Arc::new(std::sync::OnceLock::new());
    let first_load = Arc::clone(&began);
    let load = move |_| {
        first_load.get_or_init(Instant::now);
        async {
            sleep(secs(2)).await;
            Ok::<_, std::io::Error>(())
        }
    };

    let system = cluster.system("slow").shards(200).warm_up(secs(3)).max_loads(max_loads);
    let router = system.serve(load, |_, ()| ready(Ok(()))).await.unwrap();
    for shard in 0..200 {
        router.system().wait_for_owner(&Shard(shard)).await.unwrap();
    }
    assert_eq!(cluster.health().failing, 0);
    began.get().unwrap().elapsed()
}

#[tokio::test(start_paused = true)]
async fn loads_wait_only_for_a_fixed_limit_and_the_wait_is_no_part_of_their_warm_up() {
    let unlimited = time_to_load(usize::MAX).await;
    assert!(unlimited < Duration::from_millis(2200), "{unlimited:?}");
    assert_eq!(time_to_load(20).await.as_secs(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_shard_that_cannot_exist_fails_at_once() {
    let router = declare(&Cluster::local().await.unwrap(), &Store::default()).await;
    let error = router.route(&Shard(6), increment, |_| ready(Err("unused"))).await.unwrap_err();
    assert_eq!(error.to_string(), "counters has no shard 6, only 0 to 5");
}

#[tokio::test(start_paused = true)]
async fn a_local_cluster_keeps_its_state_at_a_breakpoint() {
    let router = declare(&Cluster::local().await.unwrap(), &Store::default()).await;
    let request = || router.route(&Shard(0), increment, |_| ready(Err("unused")));
    assert_eq!(request().await.unwrap(), 1);
    let token = router.local(&Shard(0)).unwrap().lease().token();

    tokio::time::advance(secs(600)).await;
    sleep(secs(10)).await;
    assert_eq!(request().await.unwrap(), 2);
    assert_eq!(router.local(&Shard(0)).unwrap().lease().token(), token);
}
