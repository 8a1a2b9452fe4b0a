//! Handlers that need time before they serve.

use std::convert::Infallible;
use std::time::Duration;

use flip::{Cluster, Lease, Shard, System};
use tokio::time::{sleep, timeout};

use crate::support::{Warnings, join_all, member, network, secs, until};

/// Declares shards that take this long to load, and may take a minute.
async fn declare(cluster: &Cluster, count: u32, load: Duration) -> System<Shard> {
    let handler = move |lease: Lease<Shard>| async move {
        if timeout(load, lease.revoked()).await.is_err() {
            lease.ready();
            lease.revoked().await;
        }
        Ok::<(), Infallible>(())
    };
    cluster.system("carts").shards(count).warm_up(secs(60)).run(handler).await.unwrap()
}

/// Returns how many shards these members serve.
fn served(systems: &[System<Shard>], count: u32) -> usize {
    let of_member = |system: &System<Shard>| (0..count).filter_map(|n| system.lease(&Shard(n))).count();
    systems.iter().map(of_member).sum()
}

#[tokio::test(start_paused = true)]
async fn a_shard_has_no_owner_until_its_handler_is_ready() {
    let cluster = member(&network(1), 1).seeds([""]).join().await.unwrap();
    let carts = declare(&cluster, 100, secs(30)).await;
    until(secs(30), "all warm up at once", || cluster.health().starting == 100).await;
    assert!(!cluster.health().is_ready && carts.lease(&Shard(0)).is_none());

    let took = until(secs(31), "one has an owner", || carts.owner(&Shard(0)).is_some()).await;
    assert!(took >= secs(29), "{took:?}");
    until(secs(3), "it is ready", || cluster.health().is_ready && cluster.health().starting == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_rolling_update_that_waits_for_readiness_has_few_shards_unserved_and_no_warning() {
    const SHARDS: u32 = 100;
    let net = network(2);
    let ip = |n: usize| std::net::IpAddr::from([10, 0, 0, n as u8]);
    let pod = |n| member(&net, n).seeds(["shop.svc"]);
    net.dns("shop.svc", (1..=10).map(ip));

    let mut all = join_all((1..=10).map(pod)).await;
    let mut systems = Vec::new();
    for cluster in &all {
        systems.push(declare(cluster, SHARDS, secs(30)).await);
    }
    until(secs(600), "all are ready", || all.iter().all(|cluster| cluster.health().is_ready)).await;
    until(secs(60), "all are served", || served(&systems, SHARDS) == SHARDS as usize).await;

    let warnings = Warnings::collect();
    let mut fewest = SHARDS as usize;
    for n in 11..=20 {
        net.dns("shop.svc", (n - 10..=n).map(ip));
        let new = pod(n).join().await.unwrap();
        systems.push(declare(&new, SHARDS, secs(30)).await);
        while !new.health().is_ready {
            fewest = fewest.min(served(&systems, SHARDS));
            sleep(Duration::from_millis(100)).await;
        }

        all.push(new);
        all.remove(0).leave().await.unwrap();
        systems.remove(0);
    }

    assert!(fewest >= 80, "only {fewest} shards were served");
    assert_eq!(warnings.text(), "");
}

#[tokio::test(start_paused = true)]
async fn a_second_member_gets_a_tenth_of_the_shards_at_a_time() {
    let net = network(3);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let mut systems = vec![declare(&all[0], 40, secs(30)).await];
    until(secs(60), "all are served", || served(&systems, 40) == 40).await;

    systems.push(declare(&all[1], 40, secs(30)).await);
    let took = until(secs(200), "it has its share", || {
        assert!(served(&systems, 40) >= 36);
        all[1].health().is_ready
    });
    assert!(took.await >= secs(5 * 30));
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_does_not_get_ready_in_time_goes_to_another_member() {
    let (net, warnings) = (network(4), Warnings::collect());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let slow = declare(&all[0], 1, secs(3600)).await;
    until(secs(30), "it warms up", || all[0].health().starting == 1).await;
    declare(&all[1], 1, secs(1)).await;

    let took = until(secs(65), "the other one serves", || slow.owner(&Shard(0)) == Some(all[1].me())).await;
    assert!(took >= secs(59) && all[0].health().failing == 1);
    assert!(warnings.contains("carts/0 has not called `Lease::ready` within its `warm_up` of 60s"));
}

#[tokio::test(start_paused = true)]
async fn neither_a_leave_nor_a_cut_waits_for_a_warm_up() {
    for is_cut in [false, true] {
        let net = network(5);
        let all = join_all((1..=3).map(|n| member(&net, n))).await;
        declare(&all[0], 1, secs(50)).await;
        until(secs(30), "it warms up", || all[0].health().starting == 1).await;
        let carts = declare(&all[1], 1, secs(1)).await;

        if is_cut {
            net.isolate(all[0].me().addr());
        } else {
            timeout(secs(20), all[0].leave()).await.unwrap().unwrap();
        }
        until(secs(5), "the other one serves", || carts.owner(&Shard(0)) == Some(all[1].me())).await;
        assert_eq!(all[0].health().starting, 0);
    }
}
