//! Requests that a `Router` leads to the state of their shard.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::{Cluster, Lease, Local, Member, Router, Shard};
use tokio::time::{sleep, timeout};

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
